//! The cluster on a bare replica: without a core, and without any namespace.

use super::half::ClusterHalf;
use super::interface::{
    Decide, Namespace, Summary, Visit, create_default_pool, finish_map, mark_down, raise_version,
};
use super::{Context, Features, Flow, Step, Transaction, map};
use crate::replica::testing::{Quorum, at, config, peer};
use crate::replica::{AnyReplica, Client, Loan, Next, Replica, expired};
use crate::state::key::{self, Key};
use crate::state::txn::Txn;
use crate::state::{Draft, NewSession, PrepError, Session, SessionKind, StoreError, View, encode, load};
use bytes::Bytes;
use protocol::fleet::Usage;
use protocol::identity::Role;
use protocol::map::PgChange;
use protocol::meta::{ClientInfo, DataServerRegistration, MetaError};
use protocol::{DataServerId, PoolId, SessionId, StoreUuid, Timestamp, version};
use std::collections::BTreeMap;

/// A transaction in a state that has no files, so its sessions own nothing.
struct Bare<'a> {
    draft: Draft<'a>,
    revision: u64,
    time: Timestamp,
}

impl Transaction for Bare<'_> {
    fn draft(&self) -> &Draft<'_> {
        &self.draft
    }

    fn put(&mut self, key: Key, value: Bytes) {
        self.draft.put(key, value);
    }

    fn delete(&mut self, key: Key) {
        self.draft.delete(key);
    }

    fn revision(&self) -> u64 {
        self.revision
    }

    fn time(&self) -> Timestamp {
        self.time
    }

    fn raise_format(&mut self) {}

    fn open_session(&mut self, new: NewSession) -> Result<SessionId, PrepError> {
        let (NewSession { nonce, timeout_ms, certificate, info, kind }, id) = (new, SessionId(self.revision));
        let session = Session { nonce, timeout_ms, certificate, info, kind, opened: self.time };
        self.put(key::session(id), encode(&session));
        Ok(id)
    }

    fn end_session(&mut self, id: SessionId, _: bool) -> Result<(), PrepError> {
        if let Some(Session { kind: SessionKind::Data(server), .. }) = load(&self.draft, &key::session(id))? {
            mark_down(self, server, id)?;
        }
        self.delete(key::session(id));
        Ok(())
    }

    fn release_pool(&mut self, _: PoolId, _: &str) -> Result<(), PrepError> {
        Ok(())
    }

    fn note_salvage(&mut self) -> Result<(), PrepError> {
        Ok(())
    }
}

/// Has neither files nor clients.
struct NoNamespace;

impl Namespace for NoNamespace {
    fn propose(&mut self, (loan, _): Visit<'_>, decide: Decide<'_>) -> Result<(), MetaError> {
        let machine = &loan.replica.machine;
        assert!(!machine.has_proposals(), "the test applies each proposal at once");
        let (state, revision, time) = (machine.proposed(), machine.progress().revision + 1, loan.now.wall);
        let mut bare = Bare { draft: Draft::new(&state), revision, time };
        decide(&mut bare).and_then(|()| finish_map(&mut bare)).expect("nothing is refused");
        let txn = Txn { revision, time, writes: bare.draft.into_writes(), pushes: Vec::new() };
        drop(state);
        loan.replica.submit(loan.quorum, loan.now.ms, txn).map(drop)
    }

    fn evict(&mut self, _: Visit<'_>, _: SessionId, _: &str) -> Result<(), MetaError> {
        Err(MetaError::SessionExpired)
    }

    fn is_stale(&self, _: SessionId) -> bool {
        false
    }

    fn recall_deferred_work(&mut self, _: Visit<'_>) -> Result<Vec<(ClientInfo, bool)>, MetaError> {
        Ok(Vec::new())
    }

    fn usage(&self, _: &AnyReplica<'_>) -> Result<Usage, StoreError> {
        Ok(Usage::default())
    }

    fn summary(&mut self, _: Visit<'_>) -> Summary {
        Summary::default()
    }
}

struct Leader {
    replica: Replica<BTreeMap<Key, Bytes>>,
    half: ClusterHalf,
    quorum: Quorum,
    ms: u64,
}

impl Leader {
    /// Handles an event, applies what it has proposed, and takes the steps that waited for that.
    fn run<V>(&mut self, work: impl FnOnce(&mut Features, &mut Context<'_>) -> V) -> V {
        let (replica, quorum) = (&mut self.replica, &mut self.quorum);
        let loan = Loan { replica, quorum, now: at(self.ms), has_held_requests: false };
        let value = self.half.run(loan, &mut NoNamespace, work);
        for (zxid, txn) in self.quorum.proposed.drain(..) {
            let applied = self.replica.machine.apply(zxid, &txn).expect("it is the next one");
            self.replica.update_clocks(&applied.sessions, self.ms).expect("memory");
        }
        std::mem::take(&mut self.half.waits).into_iter().for_each(|(_, step)| self.take(step));
        value
    }

    fn serve(&mut self, request: impl FnOnce(&mut Features, &mut Context<'_>) -> Flow) {
        if let Next::Wait(_, step) = self.run(request).expect("it is served") {
            self.take(step);
        }
    }

    fn take(&mut self, step: Step) {
        if let Step::Then(_, then) = step {
            self.serve(|all, cx| then.run(all, cx));
        }
    }

    /// Connects a data server, under its own number.
    fn register(&mut self, id: u32) {
        let address = ([127, 0, 0, 1], id as u16).into();
        self.replica
            .clients
            .insert(id.into(), Client::new(peer(Role::Data, id), &Default::default(), address));
        let said = DataServerRegistration {
            store: StoreUuid(id.into()),
            incarnation: 1,
            clean: true,
            starts: Vec::new(),
            address,
            host: format!("host{id}"),
            capacity: 1 << 40,
            timeout_ms: 10_000,
            positions: Vec::new(),
        };
        self.serve(|_, cx| map::begin_registration(cx, id.into(), said));
    }

    /// Lets time pass. The `living` servers send heartbeats, activate their groups, and fill their learners.
    fn pass(&mut self, seconds: u64, living: &[u32]) {
        for _ in 0..2 * seconds {
            self.ms += 500;
            for id in living {
                self.serve(|_, cx| map::begin_data_heartbeat(cx, (*id).into(), Default::default()));
            }
            for session in expired(&mut self.replica.clocks, &mut self.replica.last_tick, self.ms) {
                self.run(|_, cx| cx.propose(|txn| txn.end_session(session, true))).expect("it ends");
            }
            self.run(|_, cx| map::take_out_overdue(cx));
            self.run(|all, cx| all.planner.make_plan(cx, &mut all.failovers, &all.disks));
            for (pg, group) in self.replica.machine.map().pgs.clone() {
                let learner = group.learners.iter().find(|learner| living.contains(&learner.server.0));
                let change = if group.activated {
                    learner.copied().map(PgChange::Promote)
                } else {
                    Some(PgChange::Activate)
                };
                if let Some((primary, change)) = group.primary.filter(|id| living.contains(&id.0)).zip(change)
                {
                    self.serve(|all, cx| {
                        map::propose_group(cx, &all.failovers, primary.0.into(), (pg, group.version), &change)
                    });
                }
            }
        }
    }

    /// In how many active groups each of the four servers is in sync.
    fn replicas(&self) -> [usize; 4] {
        let active = self.replica.machine.map().pgs.values().filter(|group| group.activated);
        [1, 2, 3, 4]
            .map(|id| active.clone().filter_map(|group| group.in_sync_member(DataServerId(id))).count())
    }
}

#[test]
fn the_groups_of_a_dead_server_move_to_the_others() {
    let replica = Replica::new(config(), BTreeMap::new()).expect("an empty state");
    let mut leader = Leader { replica, half: ClusterHalf::default(), quorum: Quorum::default(), ms: 0 };
    let form = |txn: &mut dyn Transaction| {
        create_default_pool(txn, 3);
        raise_version(txn, version::NEWEST)
    };
    leader.run(|_, cx| cx.propose(form)).expect("it is formed");
    (1..=4).for_each(|id| leader.register(id));
    leader.pass(2, &[1, 2, 3, 4]);
    let [one, two, three, four] = leader.replicas();
    assert!(one + two + three + four == 96 && four > 0, "32 groups have three replicas each");

    leader.pass(5, &[1, 2, 3]);
    assert_eq!(leader.replicas(), [one, two, three, 0], "its groups go on without it");
    leader.pass(15, &[1, 2, 3]);
    assert_eq!(leader.replicas(), [32, 32, 32, 0], "it is out, and its groups are copied");

    let rows = leader.replica.machine.committed().scan(&[], &[0xff], usize::MAX).expect("memory");
    assert!(rows.iter().all(|(row, _)| [key::SESSION, key::SYSTEM, key::MAP, key::PG].contains(&row[0])));
}
