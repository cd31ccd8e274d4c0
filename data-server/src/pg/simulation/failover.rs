//! One group of three, step by step: requests without a primary lease, and members that cannot be reached.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use protocol::data::{DataError, DataRequest, DataResponse, ObjectContext};
use protocol::failover::UNRESPONSIVE_MS;
use protocol::map::{Member, PgChange, PgConfig};
use protocol::replication::PeerMessage;
use protocol::{DataServerId, InodeId, MapEpoch, ObjectId, StoreUuid};

use super::store::SimStore;
use super::world::{CHUNK, PG};
use crate::pg::{Context, GroupView, Me, Output, Replica, RequestToken, Settings, Tick};

const LEASE_END: u64 = 1000;

fn view(version: u64, primary: u32, activated: bool) -> GroupView {
    let member =
        |id| Member { server: DataServerId(id), store: StoreUuid(1), incarnation: 1, uncertain: false };
    let (primary, in_sync) = (Some(DataServerId(primary)), [1, 2, 3].map(member).to_vec());
    let config = PgConfig { version, primary, in_sync, activated, pg_num: 1, ..PgConfig::default() };
    GroupView { config, size: 3, min_size: 2, pg_num: 1, ..GroupView::default() }
}

/// Server 1 is primary. Every primary lease ends at [`LEASE_END`].
struct Trio {
    servers: BTreeMap<u32, (Replica, SimStore)>,
    now: u64,
    in_flight: VecDeque<(u32, u32, PeerMessage)>,
    /// Messages to these wait.
    delayed: BTreeSet<u32>,
    replies: BTreeMap<u64, DataResponse>,
    proposals: Vec<PgChange>,
}

impl Trio {
    fn new() -> Self {
        let start = |id| {
            let (me, mut store) =
                (Me { server: DataServerId(id), store: StoreUuid(1), incarnation: 1 }, SimStore::default());
            let mut replica = Replica::load(PG, me, Settings::default(), &mut store).expect("an empty store");
            replica.set_primary_lease(Tick(LEASE_END));
            (id, (replica, store))
        };
        let (in_flight, delayed, replies, proposals) = Default::default();
        let mut trio =
            Self { servers: [1, 2, 3].map(start).into(), now: 0, in_flight, delayed, replies, proposals };
        for id in [3, 2, 1] {
            trio.step(id, |replica, cx| replica.handle_view(cx, view(5, 1, true)));
        }
        trio.deliver();
        trio
    }

    fn step(&mut self, id: u32, event: impl FnOnce(&mut Replica, &mut Context<'_>)) {
        let (replica, store) = self.servers.get_mut(&id).expect("one of three");
        event(replica, &mut Context { now: Tick(self.now), unix_s: 0, lease_until: Tick(u64::MAX), store });
        while let Some(output) = replica.poll_output() {
            match output {
                Output::Send { to, message, .. } => self.in_flight.push_back((id, to.0, message)),
                Output::Reply { token, response, .. } => drop(self.replies.insert(token.0, response)),
                Output::Propose { change, .. } => self.proposals.push(change),
                _ => {}
            }
        }
    }

    fn deliver(&mut self) {
        while let Some(at) = self.in_flight.iter().position(|(_, to, _)| !self.delayed.contains(to)) {
            let (from, to, message) = self.in_flight.remove(at).expect("it was found");
            self.step(to, |replica, cx| {
                replica.handle_message(cx, DataServerId(from), message, Bytes::new())
            });
        }
    }

    fn read(&mut self, token: u64) {
        let context = ObjectContext {
            object: ObjectId { pool: PG.pool, inode: InodeId(50), chunk: 0 },
            pg_num: 1,
            chunk_size: CHUNK,
            truncations: Vec::new(),
            fence: MapEpoch(0),
            ticket: Default::default(),
        };
        let read =
            DataRequest::Read { context, offset: 0, length: 8, floor: None, near: false, lease: false };
        self.step(1, |replica, cx| {
            replica.handle_request(cx, RequestToken(token), (read, None), Bytes::new(), None)
        });
    }

    fn served(&self) -> Vec<u64> {
        self.replies.iter().filter(|(_, response)| response.is_ok()).map(|(token, _)| *token).collect()
    }

    /// Lets time pass for one server until it proposes a change. Returns how long that took.
    fn until_proposal(&mut self, id: u32) -> (u64, PgChange) {
        let since = self.now;
        while self.proposals.is_empty() {
            self.step(id, Replica::handle_tick);
            self.deliver();
            self.now += 100;
            assert!(self.now < since + 60_000, "nothing is proposed");
        }
        (self.now - 100 - since, self.proposals.remove(0))
    }
}

#[test]
fn without_a_primary_lease_every_member_confirms_each_request() {
    let mut trio = Trio::new();
    trio.read(1);
    assert_eq!((trio.served(), trio.in_flight.len()), (vec![1], 0), "under the lease nobody is asked");
    (trio.now, trio.delayed) = (LEASE_END, [3].into());
    trio.read(2);
    trio.deliver();
    assert_eq!(trio.served(), [1], "server 3 may be the successor");
    // Server 3 answers before the next read arrives, and the answer is delayed.
    trio.delayed = [1].into();
    trio.deliver();
    trio.read(3);
    trio.delayed = [3].into();
    trio.deliver();
    assert_eq!(trio.served(), [1, 2]);
    trio.delayed.clear();
    trio.deliver();
    assert_eq!(trio.served(), [1, 2, 3]);
}

#[test]
fn a_replaced_primary_answers_nothing_after_its_primary_lease() {
    let mut trio = Trio::new();
    (trio.now, trio.delayed) = (LEASE_END, [1].into());
    trio.step(2, |replica, cx| replica.handle_view(cx, view(6, 2, false)));
    trio.in_flight.clear();
    trio.delayed.clear();
    trio.read(1);
    trio.deliver();
    assert!(trio.replies.is_empty());
    trio.step(1, |replica, cx| replica.handle_view(cx, view(6, 2, false)));
    assert_eq!(trio.replies[&1], Err(DataError::NotPrimary { version: 6 }));
}

#[test]
fn a_new_primary_lease_releases_what_waits_and_the_wait_is_bounded() {
    let mut trio = Trio::new();
    trio.now = LEASE_END;
    let most = Settings::default().queue_max as u64;
    (0..=most).for_each(|token| trio.read(token));
    assert_eq!(trio.replies, [(most, Err(DataError::Overloaded))].into());
    trio.step(1, |replica, cx| {
        replica.set_primary_lease(Tick(2 * LEASE_END));
        replica.handle_tick(cx);
    });
    assert_eq!(trio.served().len() as u64, most);
}

#[test]
fn an_unreachable_member_is_dropped_sooner_than_a_slow_one() {
    let dropped_after = |unreachable: &[u32], silent: &[u32]| {
        let mut trio = Trio::new();
        (trio.now, trio.delayed) = (LEASE_END, silent.iter().copied().collect());
        for id in unreachable {
            trio.step(1, |replica, cx| replica.handle_link(cx, DataServerId(*id), false));
        }
        trio.read(1);
        trio.until_proposal(1)
    };
    let drop = PgChange::Drop(DataServerId(3));
    assert_eq!(dropped_after(&[3], &[3]), (UNRESPONSIVE_MS, drop.clone()));
    assert_eq!(dropped_after(&[], &[3]), (Settings::default().drop_after_ms, drop));
    assert_eq!(dropped_after(&[2, 3], &[2, 3]), (2000, PgChange::Resign), "it is cut off itself");
}

#[test]
fn a_successor_waits_for_the_primary_lease_of_its_predecessor() {
    let mut trio = Trio::new();
    trio.delayed = [1].into();
    trio.step(2, |replica, cx| {
        replica.set_primary_lease(Tick(LEASE_END));
        replica.handle_link(cx, DataServerId(1), false);
        replica.handle_view(cx, view(6, 2, false));
    });
    assert_eq!(trio.until_proposal(2), (UNRESPONSIVE_MS, PgChange::Drop(DataServerId(1))));
}
