//! The atomic broadcast, as far as the core calls it.

use crate::quorum::PeerStatus;
use bytes::Bytes;
use protocol::meta::Refusals;
use protocol::transport::EndpointStats;
use zab::{ChangeError, Membership, MembershipChange, PeerId, ProposeError, ReadError, Zxid};

/// The calls into the quorum. None of them waits, and none calls back: what they cause comes through the core's
/// `handle_*`.
pub trait Broadcast {
    /// Leader: proposes a transaction. It takes effect when it is applied.
    ///
    /// # Errors
    /// It was not taken and has no effect.
    fn propose(&mut self, txn: Bytes) -> Result<Zxid, ProposeError>;

    /// Leader: asks its quorum whether it still leads, with a round begun after this call.
    ///
    /// # Errors
    /// It was not asked.
    fn read_index(&mut self, number: u64) -> Result<(), ReadError>;

    /// As [`read_index`](Self::read_index), but it may wait for the next periodic round.
    ///
    /// # Errors
    /// It was not asked.
    fn read_index_soon(&mut self, number: u64) -> Result<(), ReadError> {
        self.read_index(number)
    }

    /// Leader: whether all of these would be taken now.
    fn has_room(&self, _txns: &[Bytes]) -> bool {
        true
    }

    /// See [`Peer::set_election_timeout`].
    fn set_election_timeout(&mut self, _ms: Option<u64>) {}

    /// See [`Peer::health`].
    fn health(&self) -> zab::Health {
        zab::Health::default()
    }

    /// Leader: a warning and its code for each follower that is catching up from the disk.
    fn catching_up(&self) -> Vec<(String, Option<protocol::diagnosis::Code>)> {
        Vec::new()
    }

    /// Leader: whether no other leader can exist at this moment.
    fn lease_valid(&self) -> bool;

    /// Leader: a client of `follower` waits for what has been proposed. See [`Peer::expedite`].
    fn expedite(&mut self, _follower: PeerId) {}

    /// The other metadata servers, for people.
    fn peers(&self) -> Vec<PeerStatus>;

    /// What was refused, requests of clients not counted. For people.
    fn refusals(&self) -> Refusals;

    /// The newest membership that is known to be committed, and, at the leader, whether it is settled: see
    /// [`Peer::is_membership_settled`].
    fn membership(&self) -> (Membership, bool);

    /// Leader: proposes a change of the membership.
    ///
    /// # Errors
    /// It was not proposed.
    fn change_membership(&mut self, change: &MembershipChange) -> Result<Zxid, ChangeError>;
}

/// The counters of protocol and socket as people see them.
pub(crate) fn refusals(zab: zab::Counters, transport: EndpointStats) -> Refusals {
    Refusals {
        connections: transport.refused,
        malformed: transport.misbehaved,
        requests: 0,
        foreign: zab.malformed + zab.foreign,
        stale: zab.stale,
    }
}
