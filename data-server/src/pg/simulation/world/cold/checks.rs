//! The invariants of stripes. They are checked on the stores, without the primary's own view of a chunk.

use super::*;
use crate::pg::cold::{RECORDS, Record, Stripe, codec, record_of};
use crate::pg::simulation::store::SimObject;
use crate::store::ObjectKey;
use protocol::replication::{GroupObject, LogEntry, LogOp, Unit};
use protocol::{InodeId, ObjectId};

/// A chunk as clients see it: its bytes, and the blocks that are no holes.
type View = (Vec<u8>, BTreeSet<usize>);
type Views = BTreeMap<GroupObject, View>;

#[derive(Default)]
pub(super) struct Oracle {
    /// Every fragment that was ever sent, with its chunk.
    sent: BTreeMap<FragmentId, (GroupObject, Bytes)>,
    pub(super) spoiled: BTreeSet<FragmentId>,
    /// The bytes of stripes, at their offsets in the chunk.
    decoded: BTreeMap<FragmentId, Vec<u8>>,
    /// Each serving primary's chunks after its last step, with its configuration and its log's sequence.
    views: BTreeMap<(DataServerId, PgId), (u64, u64, Views)>,
}

fn record_in(objects: &Objects, pg: PgId, chunk: GroupObject) -> Option<Record> {
    let key = ObjectKey { pg: pg.to_u64(), inode: record_of(chunk).inode.0, chunk: chunk.chunk };
    Record::decode(&objects.get(&key)?.data)
}

impl Oracle {
    fn view(&mut self, object: &SimObject, record: Record) -> View {
        let (mut bytes, stored) = (object.data.clone(), object.blocks.clone().expect("this store has holes"));
        let mut blocks = stored.clone();
        let punched = record
            .punch
            .filter(|bytes| !stored.contains(&(bytes.start as usize / HOLE_BYTES)))
            .unwrap_or_default();
        for stripe in record.stripes.values() {
            let coded = self.decoded.entry(stripe.id).or_insert_with(|| {
                let parts = stripe
                    .fragments
                    .iter()
                    .map(|one| Some((0..stripe.fragment_bytes, self.sent[&one.place.id].1.clone())));
                let bytes = codec::decode(stripe, &Vec::from_iter(parts), &(0..stripe.units.len()))
                    .expect("it was verified");
                [&vec![0; stripe.units[0].bytes.start as usize][..], &bytes].concat()
            });
            let covered = stripe
                .cover
                .iter()
                .cloned()
                .flatten()
                .filter(|at| !punched.contains(at))
                .map(|at| at as usize);
            for at in covered.filter(|at| *at < object.data.len() && !stored.contains(&(at / HOLE_BYTES))) {
                bytes[at] = coded[at];
                blocks.insert(at / HOLE_BYTES);
            }
        }
        (bytes, blocks)
    }

    fn views(&mut self, objects: &Objects, pg: PgId) -> Views {
        let live = objects.iter().filter(|(key, _)| key.pg == pg.to_u64() && key.inode < RECORDS.start);
        let view = |(key, object): (&ObjectKey, _)| {
            let chunk = GroupObject { inode: InodeId(key.inode), chunk: key.chunk };
            (chunk, self.view(object, record_in(objects, pg, chunk).unwrap_or_default()))
        };
        live.map(view).collect()
    }
}

impl ColdWorld {
    pub(super) fn note_call(&mut self, request: &Request, payload: &Bytes) {
        match request {
            Request::Put { id, chunk, .. } => {
                assert!(self.oracle.sent.insert(*id, (*chunk, payload.clone())).is_none(), "an id is new")
            }
            Request::Read { id, .. } if self.oracle.spoiled.contains(id) => {
                self.note("a spoiled fragment was read")
            }
            Request::Read { .. } => self.note("a fragment was read"),
            _ => {}
        }
    }
}

fn is_cut(entry: &LogEntry) -> bool {
    !matches!(entry.op, LogOp::Write { cut: None, .. } | LogOp::Zero { cut: None, .. })
}

/// What is wrong with a chunk after these operations on it. Only clients and truncations may change it.
fn judge(entries: &[&LogEntry], before: &View, after: &View) -> Option<&'static str> {
    let allocated: i64 =
        entries.iter().filter(|entry| entry.request.is_some()).map(|entry| entry.allocated).sum();
    let grown = (after.1.len() as i64 - before.1.len() as i64) * HOLE_BYTES as i64;
    match entries {
        _ if entries.iter().any(|entry| is_cut(entry)) => None,
        _ if entries.iter().all(|entry| entry.request.is_none()) => {
            (before != after).then_some("background work has changed it")
        }
        // After a truncation, a write also reports what its cut has freed.
        [.., LogEntry { op: LogOp::Write { truncate_seq: 0, .. }, request: Some(_), .. }]
            if allocated != grown =>
        {
            Some("a write has miscounted")
        }
        _ => (allocated > grown).then_some("a change has counted too much"),
    }
}

impl World {
    pub(super) fn check_step(&mut self, server: DataServerId, pg: PgId) {
        let (node, cold) = (&self.nodes[&server], self.cold.as_mut().expect("this world codes"));
        let Some(replica) = node.replicas.get(&pg).filter(|replica| replica.is_active()) else { return };
        let (version, head) = (replica.version(), replica.position().sequence);
        if cold.oracle.views.get(&(server, pg)).is_some_and(|last| (last.0, last.1) == (version, head)) {
            return;
        }
        let after = cold.oracle.views(node.store.objects(), pg);
        let last = cold.oracle.views.insert((server, pg), (version, head, after.clone()));
        let Some((_, from, before)) = last.filter(|last| last.0 == version) else { return };
        let (entries, none, mut freed) =
            (Vec::from_iter(replica.group.copy.log.after(from)), View::default(), Vec::new());
        for chunk in before.keys().chain(after.keys()) {
            let own = entries
                .iter()
                .copied()
                .filter(|entry| crate::pg::group::touches(entry.op.unit(), Unit::Object(*chunk)));
            let (before, after) = (before.get(chunk).unwrap_or(&none), after.get(chunk).unwrap_or(&none));
            if let Some(wrong) = judge(&Vec::from_iter(own), before, after) {
                self.problem = Some(format!(
                    "{chunk:?}: {wrong}: {before:?} to {after:?} by {entries:?} ({})",
                    self.now
                ));
            }
        }
        for entry in entries.iter().filter(|entry| entry.request.is_none()) {
            cold.steps.0 += 1;
            match entry.op {
                LogOp::Zero { object, cut: None, offset, .. } if object.inode.0 < RECORDS.start => {
                    freed.push(
                        record_in(node.store.objects(), pg, object)
                            .and_then(|mut record| record.stripes.remove(&offset)),
                    );
                }
                LogOp::Zero { truncate_seq: 1.., .. } => cold.note("a write has cut a coded chunk"),
                LogOp::Write { object, .. } if object.inode.0 < RECORDS.start => {
                    cold.note("bytes were promoted")
                }
                LogOp::Write { object, .. }
                    if RECORDS.contains(&object.inode.0)
                        && record_in(node.store.objects(), pg, object)
                            .is_some_and(|record| record.punch.is_some()) =>
                {
                    cold.note("a punch was recorded")
                }
                _ => {}
            }
        }
        freed.into_iter().for_each(|stripe| self.check_freeing(&stripe.expect("freed bytes have a stripe")));
    }

    /// Replicas are freed only after all fragments were durable in their places.
    fn check_freeing(&mut self, stripe: &Stripe) {
        self.cold().note(if stripe.k() == 1 {
            "a segment was compressed"
        } else {
            "a segment was erasure-coded"
        });
        let cold = self.cold.as_ref().expect("this world codes");
        let places = || stripe.fragments.iter().map(|fragment| fragment.place);
        for place in places() {
            let (node, host) =
                (&self.nodes[&place.server], |server: DataServerId| cold.hosts[server.0 as usize]);
            let is_durable = node.store.durable_objects().contains_key(&holder::key(PG.pool, place.id));
            let is_apart = places().filter(|other| other.server == place.server).count() == 1
                && places().filter(|other| host(other.server) == host(place.server)).count()
                    <= stripe.per_domain.into();
            if !is_apart || !(is_durable || node.destroyed || cold.oracle.spoiled.contains(&place.id)) {
                self.problem = Some(format!(
                    "replicas were freed before {place:?} was durable and apart: {stripe:?} ({})",
                    self.now
                ));
            }
        }
    }

    /// No fragment is deleted that a member's record needs, now or after a power loss.
    pub(super) fn check_deletion(&mut self, ids: &[FragmentId]) {
        let map = self.meta.map();
        for id in ids {
            let Some(&(chunk, _)) = self.cold().oracle.sent.get(id) else { continue };
            let (pg, config) = map
                .locate(ObjectId { pool: PG.pool, inode: chunk.inode, chunk: chunk.chunk })
                .expect("it has a group");
            for member in &config.in_sync {
                let store = &self.nodes[&member.server].store;
                let records = [store.objects(), store.durable_objects()]
                    .into_iter()
                    .flat_map(|objects| self.records_in(objects, pg));
                if records
                    .into_iter()
                    .any(|record| record.fragments().any(|fragment| fragment.place.id == *id))
                {
                    self.problem = Some(format!(
                        "a fragment of {chunk:?} is deleted that {member:?} needs ({})",
                        self.now
                    ));
                }
            }
        }
    }

    /// The records on all members.
    fn records(&self) -> impl Iterator<Item = Record> {
        let members = self
            .meta
            .groups
            .iter()
            .flat_map(|(pg, config)| config.in_sync.iter().map(move |member| (pg, member.server)));
        members.flat_map(|(pg, server)| self.records_in(self.nodes[&server].store.objects(), *pg))
    }

    /// Those of a group, and of children that a split has made and the map does not have yet.
    fn records_in<'a>(&'a self, objects: &'a Objects, pg: PgId) -> impl Iterator<Item = Record> {
        let counts =
            move |own: PgId| own == pg || (own.seed != FRAGMENT_SEED && !self.meta.groups.contains_key(&own));
        objects
            .iter()
            .filter(move |(key, _)| RECORDS.contains(&key.inode) && counts(PgId::from_u64(key.pg)))
            .filter_map(|(_, object)| Record::decode(&object.data))
    }

    /// Whether every stripe could lose a fragment, also one that is being written.
    pub(in crate::pg::simulation) fn are_stripes_whole(&self) -> bool {
        let Some(cold) = &self.cold else { return true };
        self.records().all(|record| {
            record.fragments().map(|fragment| &fragment.place).chain(&record.loose).all(|place| {
                let node = &self.nodes[&place.server];
                // A restart replays a put that was not durable yet, which undoes its spoiling.
                let stored = node.store.objects().get(&holder::key(PG.pool, place.id));
                let is_as_sent = || stored.is_some_and(|object| object.data == cold.oracle.sent[&place.id].1);
                !node.destroyed
                    && (!cold.oracle.spoiled.contains(&place.id) || is_as_sent())
                    && !node.store.damaged.contains(&(holder::key(PG.pool, place.id), 0))
            })
        })
    }

    /// Why the stripes are not at rest. At rest, stored fragments equal named ones, and the report is exact.
    pub(in crate::pg::simulation) fn unrest(&self) -> Option<String> {
        let Some(report) = self.cold_report() else {
            return Some("groups are counting or scrubbing".to_owned());
        };
        if report.queued > 0 || report.tally.unclean + report.tally.lost > 0 || !self.are_stripes_whole() {
            return Some(format!("work is left: {report:?}"));
        }
        let (mut named, mut held) = (BTreeSet::new(), BTreeMap::<_, u64>::new());
        for stripe in self.records().flat_map(|record| record.stripes.into_values()) {
            for fragment in
                stripe.fragments.iter().filter(|one| named.insert((one.place.server, one.place.id)))
            {
                *held.entry(fragment.place.server).or_default() += u64::from(stripe.fragment_bytes);
            }
        }
        let stored = BTreeSet::from_iter(
            self.ids().into_iter().flat_map(|id| self.fragments_on(id).into_iter().map(move |one| (id, one))),
        );
        match stored.symmetric_difference(&named).next() {
            Some(odd) => {
                Some(format!("{odd:?} is only {}", if stored.contains(odd) { "stored" } else { "named" }))
            }
            None => {
                (held != report.tally.held).then(|| format!("{held:?} is held, and the report is {report:?}"))
            }
        }
    }

    /// Each stripe's inode and the servers of its fragments, by the primary's records.
    pub(in crate::pg::simulation) fn holders(&self) -> Vec<(u64, Vec<DataServerId>)> {
        let objects = self.nodes[&self.meta.config().primary.expect("the group serves")].store.objects();
        let records = objects.iter().filter(|(key, _)| key.pg == PG.to_u64() && RECORDS.contains(&key.inode));
        let stripes = records.flat_map(|(key, object)| {
            let stripes = Record::decode(&object.data).expect("it is intact").stripes.into_values();
            stripes.map(|stripe| {
                (key.inode - RECORDS.start, stripe.fragments.iter().map(|one| one.place.server).collect())
            })
        });
        stripes.collect()
    }

    pub(in crate::pg::simulation) fn record_count(&self) -> usize {
        self.records().count()
    }
}
