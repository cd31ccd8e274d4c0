//! One job on one segment of a chunk. Encoding, recoding, rebuilding and moving take the same steps:
//!
//! 1. Produce the fragments.
//! 2. Record them as loose, and sync the group. Then no earlier write of the chunk is ever sent to a member again.
//! 3. Put them. Holders answer when they are durable.
//! 4. Adopt them in the record, in which the replaced ones become loose.
//! 5. For a new stripe, free the replicas if no client has changed them.

use super::chunk::Chunk;
use super::fetches::{Fetch, Fetched};
use super::plan::Plan;
use super::{Turn, is_clean, note_room, unavailable, wait_unless};
use crate::pg::cold::codec::{self, Source};
use crate::pg::cold::{Answer, Goal, Place, Placer, Record, Slot, Stripe, Urgency, encloses, total};
use crate::pg::copy::OpBytes;
use crate::pg::primary::order::{Judged, Verdict};
use crate::pg::primary::versions::Space;
use bytes::Bytes;
use protocol::DataServerId;
use protocol::cold::Fullness;
use protocol::cold::fragment::{Allowance, FragmentId, Request};
use protocol::replication::{GroupObject, LogOp, Room, Unit};
use std::ops::Range;

/// A job tries other holders until so many have refused.
const AVOIDED_MAX: usize = 4;

#[derive(Debug)]
enum Stage {
    Plan,
    Promote(Range<u32>),
    Rebuild(Fetch),
    Encode(Slot<Option<(Stripe, Vec<Bytes>)>>),
    Skip,
    Intend(Vec<Bytes>),
    Sync(Vec<Bytes>, u64),
    Put(Vec<Slot<Answer>>),
    Adopt,
    Free,
    Done,
}

#[derive(Debug)]
pub(super) struct Job {
    pub(super) chunk: GroupObject,
    urgency: Urgency,
    random: u128,
    stage: Stage,
    fetch: Option<Fetch>,
    fetched: Option<Fetched>,
    segment: u32,
    /// The chunk's version and the segment's stripe that the fragments are made of.
    version: u64,
    old: Option<Stripe>,
    new: Option<Stripe>,
    /// The new fragments, each with its index in the stripe.
    targets: Vec<(usize, Place)>,
    /// How full the holder of each may be.
    allowances: Vec<Allowance>,
    /// The holders that have refused or not answered, and the last reason.
    avoided: Vec<DataServerId>,
    refusal: Option<String>,
}

impl Job {
    pub(super) fn new(chunk: GroupObject, urgency: Urgency, random: u128) -> Self {
        let (fetch, fetched, segment, version, old, new, targets, allowances, avoided, refusal) =
            Default::default();
        Self {
            chunk,
            urgency,
            random,
            stage: Stage::Plan,
            fetch,
            fetched,
            segment,
            version,
            old,
            new,
            targets,
            allowances,
            avoided,
            refusal,
        }
    }

    pub(super) fn writes(&self, id: FragmentId) -> bool {
        self.targets.iter().any(|(_, place)| place.id == id)
    }

    /// Succeeds when it is done, or has become pointless.
    pub(super) fn step(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        while !matches!(self.stage, Stage::Done) {
            if let Some(fetch) = &mut self.fetch {
                (self.fetched, self.fetch) = (Some(fetch.poll_units(t).ok_or(Verdict::Wait)?), None);
            }
            match self.next_stage(t) {
                Err(Verdict::Fetch(want)) => self.fetch = Some(Fetch::of(*want)),
                next => self.stage = next?,
            }
        }
        Ok(())
    }

    fn next_stage(&mut self, t: &mut Turn<'_, '_>) -> Judged<Stage> {
        Ok(match &mut self.stage {
            Stage::Plan => self.begin(t)?,
            Stage::Promote(segment) => promote(t, self.chunk, segment, self.fetched.as_slice())?,
            Stage::Rebuild(fetch) => Stage::Intend(fetch.poll(t).ok_or(Verdict::Wait)??),
            Stage::Encode(coding) => {
                let Some((stripe, fragments)) = coding.take().ok_or(Verdict::Wait)? else {
                    tracing::error!(
                        "a new stripe does not decode to its source; check this machine's memory"
                    );
                    return unavailable("a new stripe is wrong");
                };
                let saves_little = stripe.k() == 1 && stripe.fragment_bytes * 8 > stripe.data_bytes() * 7;
                self.new = Some(stripe);
                if saves_little && self.old.is_none() { Stage::Skip } else { Stage::Intend(fragments) }
            }
            Stage::Skip => {
                edit(t, self.chunk, |record| _ = record.skipped.insert(self.segment, self.version))?;
                Stage::Done
            }
            Stage::Intend(fragments) => {
                if self.old.is_none() && t.chunk(self.chunk)?.info.version != self.version {
                    return Ok(Stage::Done);
                }
                edit(t, self.chunk, |record| {
                    record.loose.extend(self.targets.iter().map(|(_, place)| place))
                })?;
                Stage::Sync(std::mem::take(fragments), t.g.copy.head().sequence)
            }
            Stage::Sync(fragments, upto) => {
                t.sync(*upto)?;
                let fragments = std::mem::take(fragments);
                Stage::Put(
                    fragments.into_iter().enumerate().map(|(at, bytes)| self.put(t, at, bytes)).collect(),
                )
            }
            Stage::Put(answers) => {
                // Also after one has failed: a deletion must not overtake a put.
                wait_unless(answers.iter().all(Slot::is_filled))?;
                let answers = std::mem::take(answers);
                self.note_refusals(&answers)?
            }
            Stage::Adopt => self.adopt(t)?,
            Stage::Free => self.free(t).map(|()| Stage::Done)?,
            Stage::Done => Stage::Done,
        })
    }

    fn begin(&mut self, t: &mut Turn<'_, '_>) -> Judged<Stage> {
        t.warm(&[self.chunk])?;
        let Some(chunk) = t.load(self.chunk)? else { return Ok(Stage::Done) };
        let placer = Placer { avoided: self.avoided.clone(), ..t.placer() };
        match t.plan(&chunk, &placer).filter(|(urgency, _)| *urgency == self.urgency).map(|(_, plan)| plan) {
            None | Some(Plan::Cleanup) => self.refusal.take().map_or(Ok(Stage::Done), unavailable),
            Some(Plan::Promote(segment)) => Ok(Stage::Promote(segment)),
            Some(Plan::Encode(segment)) => {
                self.encode(t, &placer, &chunk, segment.start..segment.end.min(chunk.size()))
            }
            Some(Plan::Mend(segment, moves)) => {
                let (stripe, goal) = (
                    &chunk.record.stripes[&segment],
                    Goal::Fragments(moves.iter().map(|(index, _)| *index).collect()),
                );
                let allowance = |&(index, server): &(usize, DataServerId)| match &stripe.fragments[index] {
                    fragment if fragment.is_damaged() && fragment.place.server == server => {
                        Allowance::FreesHere
                    }
                    _ if index == moves[0].0 && placer.layout.is_critical(stripe, index) => {
                        Allowance::Ordinary
                    }
                    _ => Allowance::Backfill,
                };
                self.allowances = moves.iter().map(allowance).collect();
                self.aim(t, &chunk, segment, moves);
                Ok(Stage::Rebuild(Fetch::new(self.chunk, stripe.clone(), goal)))
            }
        }
    }

    /// Plans again without the holders that have not taken their fragments.
    fn note_refusals(&mut self, answers: &[Slot<Answer>]) -> Judged<Stage> {
        self.refusal = None;
        for (answer, (_, Place { server, .. })) in answers.iter().zip(&self.targets) {
            if let Some((Err(refusal), _)) = answer.take() {
                self.avoided.push(*server);
                self.refusal = Some(format!("data server {server} takes no fragment: {refusal}"));
            }
        }
        match &self.refusal {
            None => Ok(Stage::Adopt),
            Some(why) if self.avoided.len() > AVOIDED_MAX => unavailable(why),
            Some(_) => {
                // The fragments of the next attempt get other ids.
                (self.new, self.random) = (None, self.random.wrapping_add(1 << u8::BITS));
                Ok(Stage::Plan)
            }
        }
    }

    fn aim(&mut self, t: &Turn<'_, '_>, chunk: &Chunk, segment: u32, holders: Vec<(usize, DataServerId)>) {
        let layout = t.placer().layout;
        let place = |(index, server): (usize, DataServerId)| {
            let [_, _, _, _, id @ ..] = self.random.wrapping_add(index as u128).to_be_bytes();
            (index, Place { id, server, store: layout.servers[&server].store })
        };
        self.targets = holders.into_iter().map(place).collect();
        (self.segment, self.version, self.old) =
            (segment, chunk.info.version, chunk.record.stripes.get(&segment).cloned());
    }

    fn encode(
        &mut self,
        t: &mut Turn<'_, '_>,
        placer: &Placer,
        chunk: &Chunk,
        segment: Range<u32>,
    ) -> Judged<Stage> {
        let data = chunk.data_in(&segment);
        let (code, policy) = placer.layout.wanted().expect("a policy has asked for it");
        // Replicas on another class of disks make no room for fragments.
        let shares_disks =
            t.g.config().in_sync.iter().any(|member| placer.layout.disks.is_eligible(member.server));
        let replicas =
            if shares_disks { u64::from(total(&chunk.stored_in(&segment)) * placer.layout.size) } else { 0 };
        let freed = replicas + chunk.record.stripes.get(&segment.start).map_or(0, Stripe::raw_bytes);
        let frees_space = freed * u64::from(code.k) >= u64::from(total(&data)) * code.width() as u64;
        // Only a disk that gains from conversion may pass the backfill limit.
        let limit = |server| match () {
            () if !frees_space => (Fullness::Plenty, Allowance::Backfill),
            () if t.g.config().in_sync_member(server).is_some() => (Fullness::Full, Allowance::FreesHere),
            () if placer.layout.gaining.contains(&server) => (Fullness::Full, Allowance::FreesElsewhere),
            () => (Fullness::NearlyFull, Allowance::Backfill),
        };
        let Some(holders) = placer.place(self.chunk, segment.start, |server| limit(server).0) else {
            return unavailable("too few disks are up and have space for a new stripe");
        };
        self.allowances = holders.iter().map(|server| limit(*server).1).collect();
        wait_unless(t.cx.store.is_warm(t.g.copy.key(self.chunk), segment.clone()))?;
        let bytes = chunk.read(t.g, t.cx, &segment, self.fetched.as_slice())?;
        self.fetched = None;
        self.aim(t, chunk, segment.start, holders.into_iter().enumerate().collect());
        let (places, geometry) =
            (self.targets.iter().map(|(_, place)| *place).collect(), t.g.cold.geometry());
        let source =
            Source { start: segment.start, bytes, data, code, policy: policy.clone(), places, geometry };
        Ok(Stage::Encode(t.g.cold.compute(move || codec::encode(source))))
    }

    fn put(&self, t: &Turn<'_, '_>, target: usize, bytes: Bytes) -> Slot<Answer> {
        let ((index, Place { id, server, store }), allowance) =
            (self.targets[target], self.allowances[target]);
        let crc =
            self.new.as_ref().or(self.old.as_ref()).expect("a fragment has a stripe").fragments[index].crc;
        t.g.cold.call(
            server,
            Request::Put { pool: t.g.copy.pg.pool, id, store, chunk: self.chunk, crc, allowance },
            bytes,
        )
    }

    fn adopt(&self, t: &mut Turn<'_, '_>) -> Judged<Stage> {
        let layout = t.g.cold.layout(t.g.copy.pg.pool);
        if !layout.is_some_and(|layout| self.targets.iter().all(|(_, place)| layout.accepts(place))) {
            return unavailable("a holder has gone down or out");
        }
        if self.new.is_some() && !is_clean(t.p, t.g) {
            return unavailable("the group is not clean");
        }
        let mut chunk = t.chunk(self.chunk)?;
        let (mut record, is_unchanged) = (chunk.clipped(), chunk.info.version == self.version);
        assert!(
            self.targets.iter().all(|(_, place)| record.loose.contains(place)),
            "only their job ends loose fragments"
        );
        record.loose.retain(|place| !self.writes(place.id));
        let current = record.stripes.get_mut(&self.segment);
        assert!(
            current.as_ref().is_none_or(|now| self.old.as_ref().is_some_and(|old| old.id == now.id)),
            "only a job adds a stripe"
        );
        let mut repaired = 0;
        match (self.new.clone(), current) {
            (None, Some(stripe)) => {
                for (index, place) in &self.targets {
                    let fragment = &mut stripe.fragments[*index];
                    record.loose.push(std::mem::replace(&mut fragment.place, *place));
                    repaired += u64::from(!std::mem::take(&mut fragment.damage).is_empty());
                }
            }
            (Some(mut new), current) if is_unchanged || current.is_some() => {
                if let Some(current) = current.filter(|_| !is_unchanged) {
                    // The holes that are still covered were holes when they were read. So a busy chunk is recoded too.
                    new.cover = current.cover.clone();
                } else if t.is_cold(&chunk) {
                    record.cold_version = t.g.copy.head().sequence + 2;
                }
                record.retire(self.segment);
                record.skipped.remove(&self.segment);
                record.stripes.insert(self.segment, new);
            }
            _ => return Ok(Stage::Done),
        }
        t.store(&mut chunk, record)?;
        t.count_repairs(repaired);
        Ok(if self.new.is_some() { Stage::Free } else { Stage::Done })
    }

    fn free(&self, t: &mut Turn<'_, '_>) -> Judged<()> {
        let (chunk, length) = (t.chunk(self.chunk)?, t.g.cold.geometry().segment);
        let (stored, stripe) = (
            chunk.stored_in(&(self.segment..self.segment + length)),
            // Freeing would pass for the punch that the record expects.
            chunk.record.stripes.get(&self.segment).filter(|_| chunk.record.punch.is_none()),
        );
        // A punch shrinks the cover before it changes the chunk's version.
        let is_covered = |bytes: &Range<u32>| {
            stripe.is_some_and(|stripe| stripe.cover.iter().any(|range| encloses(range, bytes)))
        };
        if chunk.info.version != self.version || stored.is_empty() || !stored.iter().all(is_covered) {
            return Ok(());
        }
        let op = LogOp::Zero { object: self.chunk, cut: None, truncate_seq: 0, offset: self.segment, length };
        t.p.order_own(t.g, t.cx, op, OpBytes::default(), Space::Reserve)?;
        note_room(t.g);
        Ok(())
    }
}

pub(super) fn edit(
    t: &mut Turn<'_, '_>,
    object: GroupObject,
    change: impl FnOnce(&mut Record),
) -> Judged<()> {
    let mut chunk = t.chunk(object)?;
    let mut record = chunk.record.clone();
    change(&mut record);
    t.store(&mut chunk, record)
}

/// Turns a stripe into replicas, one piece per round trip. The cleanup then ends it.
fn promote(
    t: &mut Turn<'_, '_>,
    object: GroupObject,
    segment: &Range<u32>,
    fetched: &[Fetched],
) -> Judged<Stage> {
    let layout = t.placer().layout;
    let has_space =
        |server| layout.servers.get(&server).is_some_and(|server| server.fullness == Fullness::Plenty);
    let mut rooms = t.p.peers.values().map(|peer| peer.room).chain([t.cx.store.room()]);
    if !t.g.config().in_sync.iter().all(|member| has_space(member.server))
        || rooms.any(|room| room != Room::Plenty)
    {
        return unavailable("a member is nearly full");
    }
    t.p.cold.await_promotions(Unit::Group, t.p.committed)?;
    let chunk = t.chunk(object)?;
    Ok(if t.promote(&chunk, segment, fetched, Space::Ordinary)? {
        Stage::Promote(segment.clone())
    } else {
        Stage::Done
    })
}
