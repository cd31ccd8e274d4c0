//! A quorum of one, and the other surroundings of a leader in a unit test.

use super::{Broadcast, CoreConfig, Now};
use crate::quorum::PeerStatus;
use bytes::Bytes;
use protocol::identity::{ClusterId, Fingerprint, Limits, PeerIdentity, Role};
use protocol::meta::Refusals;
use protocol::ticket::TicketSecret;
use protocol::{MetadataServerId, Timestamp};
use std::collections::VecDeque;
use std::sync::Arc;
use zab::{ChangeError, Membership, MembershipChange, ProposeError, ReadError, Zxid};

const CLUSTER: ClusterId = ClusterId([7; 16]);

pub(crate) fn config() -> CoreConfig {
    CoreConfig {
        id: MetadataServerId(1),
        cluster: CLUSTER,
        voters: [].into(),
        pool_size: 3,
        down_out_ms: 5_000,
        space_reserve: 1,
        tickets: TicketSecret([9; 32]),
    }
}

pub(crate) fn at(ms: u64) -> Now {
    Now { ms, wall: Timestamp { seconds: 1_800_000_000 + ms as i64 / 1000, nanoseconds: 0 } }
}

pub(crate) fn peer(role: Role, id: u32) -> Arc<PeerIdentity> {
    let (name, fingerprint) = (format!("{role}-{id}"), Fingerprint([0; 32]));
    Arc::new(PeerIdentity { cluster: CLUSTER, role, name, id, limits: Limits::NONE, fingerprint })
}

/// Takes everything. The test commits the proposals, and ends the rounds.
#[derive(Default)]
pub(crate) struct Quorum {
    pub(crate) proposed: VecDeque<(Zxid, Bytes)>,
    pub(crate) rounds: VecDeque<u64>,
    counter: u64,
}

impl Broadcast for Quorum {
    fn propose(&mut self, txn: Bytes) -> Result<Zxid, ProposeError> {
        self.counter += 1;
        self.proposed.push_back((Zxid::new(1, self.counter), txn));
        Ok(Zxid::new(1, self.counter))
    }

    fn read_index(&mut self, number: u64) -> Result<(), ReadError> {
        self.rounds.push_back(number);
        Ok(())
    }

    fn lease_valid(&self) -> bool {
        true
    }

    fn peers(&self) -> Vec<PeerStatus> {
        Vec::new()
    }

    fn refusals(&self) -> Refusals {
        Refusals::default()
    }

    fn membership(&self) -> (Membership, bool) {
        (Membership::default(), true)
    }

    fn change_membership(&mut self, _: &MembershipChange) -> Result<Zxid, ChangeError> {
        Err(ChangeError::NotLeading)
    }
}
