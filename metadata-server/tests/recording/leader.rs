//! A core with a quorum that the run controls, and the trace of all that the core does.

use bytes::Bytes;
use metadata_server::core::{Action, Broadcast, Core, CoreConfig, Now};
use metadata_server::quorum::PeerStatus;
use metadata_server::state::key::Key;
use protocol::call::Reply;
use protocol::crc32c::crc32c;
use protocol::identity::ClusterId;
use protocol::meta::Refusals;
use protocol::ticket::TicketSecret;
use protocol::version::Version;
use protocol::{MetadataServerId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use zab::{ChangeError, Membership, MembershipChange, ProposeError, ReadError, Role, Zxid};

#[derive(Default)]
pub(super) struct Quorum {
    pub(super) epoch: u64,
    pub(super) has_lease: bool,
    pub(super) is_overloaded: bool,
    counter: u64,
    proposed: Vec<(Zxid, Bytes)>,
    rounds: Vec<u64>,
    trace: String,
}

impl Broadcast for Quorum {
    fn propose(&mut self, txn: Bytes) -> Result<Zxid, ProposeError> {
        self.trace += &format!("propose {} {:08x}\n", txn.len(), crc32c(&txn));
        if self.is_overloaded {
            return Err(ProposeError::Overloaded);
        }
        self.counter += 1;
        self.proposed.push((Zxid::new(self.epoch, self.counter), txn));
        Ok(Zxid::new(self.epoch, self.counter))
    }

    fn read_index(&mut self, number: u64) -> Result<(), ReadError> {
        self.trace += "round\n";
        self.rounds.push(number);
        Ok(())
    }

    fn read_index_soon(&mut self, number: u64) -> Result<(), ReadError> {
        self.trace += "periodic ";
        self.read_index(number)
    }

    fn lease_valid(&self) -> bool {
        self.has_lease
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
        self.propose(Bytes::new()).map_err(|_| ChangeError::Overloaded)
    }
}

type Server = Core<BTreeMap<Key, Bytes>, u64>;

pub(super) struct Leader {
    pub(super) core: Server,
    pub(super) quorum: Quorum,
    pub(super) ms: u64,
    /// Actions that the peers have not seen yet.
    pub(super) actions: Vec<Action<u64>>,
    /// The kind of each request, by its token.
    kinds: Vec<String>,
    /// The kinds that have succeeded.
    pub(super) served: BTreeSet<String>,
    pub(super) trace: String,
}

/// A version that does not name the release.
pub(super) fn version(newest: u16) -> Version {
    let mut version = Version::up_to(newest);
    version.release.clear();
    version
}

impl Leader {
    pub(super) fn new() -> Self {
        let config = CoreConfig {
            id: MetadataServerId(1),
            cluster: ClusterId([7; 16]),
            voters: BTreeMap::new(),
            pool_size: 2,
            down_out_ms: 3_000,
            space_reserve: 1,
            tickets: TicketSecret([9; 32]),
        };
        let core = Core::new(config, BTreeMap::new()).expect("an empty state");
        let (quorum, actions, kinds, served, trace) = Default::default();
        Self { core, quorum, ms: 1_000, actions, kinds, served, trace }
    }

    pub(super) fn now(&self) -> Now {
        let (seconds, nanoseconds) =
            (1_800_000_000 + self.ms as i64 / 1000, self.ms as u32 % 1000 * 1_000_000);
        Now { ms: self.ms, wall: Timestamp { seconds, nanoseconds } }
    }

    /// The token for a request with these variants.
    pub(super) fn token(&mut self, variants: &[&str]) -> u64 {
        self.kinds.push(variants.join(" "));
        self.kinds.len() as u64 - 1
    }

    /// Hands one event to the core, and traces its effects.
    pub(super) fn handle(&mut self, event: impl FnOnce(&mut Server, &mut Quorum, Now)) {
        let now = self.now();
        event(&mut self.core, &mut self.quorum, now);
        self.trace += &std::mem::take(&mut self.quorum.trace);
        while let Some(action) = self.core.poll_action() {
            self.trace += &format!("{action:?}");
            assert!(!matches!(action, Action::Fatal(_)), "the server stops: {action:?}");
            if let Action::Answer { token, response } = &action {
                let kind = &self.kinds[*token as usize];
                self.trace +=
                    &format!(" to {kind} #{:08x}", crc32c(&postcard::to_vec(response).expect("it encodes")));
                if !matches!(response, Err(_) | Ok(Reply::Queued(_))) {
                    self.served.insert(kind.clone());
                }
            }
            self.trace.push('\n');
            self.actions.push(action);
        }
        self.trace += &format!("due {:?}, {} wait\n", self.core.next_deadline(), self.core.waiting());
    }

    pub(super) fn change_role(&mut self, leads: bool) {
        let epoch = self.quorum.epoch + 1;
        self.quorum = Quorum { epoch, has_lease: true, ..Quorum::default() };
        self.handle(|core, _, now| {
            if core.is_leader() {
                core.handle_lost_proposals();
            }
            core.handle_role_changed(if leads { Role::Leading { epoch } } else { Role::Looking }, now);
        });
    }

    /// Commits the proposals so far, ends the rounds so far, and ticks if that is due.
    pub(super) fn advance(&mut self) {
        for (zxid, txn) in std::mem::take(&mut self.quorum.proposed) {
            self.handle(|core, quorum, now| core.handle_applied(zxid, &txn, quorum, now));
        }
        for number in std::mem::take(&mut self.quorum.rounds) {
            self.handle(|core, quorum, now| core.handle_read_ready(number, quorum, now));
        }
        if self.core.next_deadline().is_some_and(|at| at <= self.ms) {
            self.handle(|core, quorum, now| core.handle_tick(quorum, now));
        }
    }
}
