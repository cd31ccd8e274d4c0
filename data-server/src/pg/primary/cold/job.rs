//! One job on one segment of a chunk. Encoding, recoding, rebuilding and moving take the same steps:
//!
//! 1. Produce the fragments.
//! 2. Record them as loose, and sync the group. Then no earlier write of the chunk is ever sent to a member again.
//! 3. Put them. Holders answer when they are durable.
//! 4. Adopt them in the record, in which the replaced ones become loose.
//! 5. For a new stripe, free the replicas if no client has changed them.

use super::chunk::{ALL, Chunk};
use super::fetches::{Fetch, Fetched};
use super::plan::Plan;
use super::{Turn, is_clean, unavailable, wait_unless};
use crate::pg::cold::codec::{self, Source};
use crate::pg::cold::{Answer, Goal, Place, Record, Slot, Stripe, Urgency, encloses, total};
use crate::pg::copy::OpBytes;
use crate::pg::primary::order::{Judged, Verdict};
use crate::pg::primary::versions::Space;
use bytes::Bytes;
use protocol::DataServerId;
use protocol::cold::Fullness;
use protocol::cold::fragment::{Allowance, FragmentId, Request};
use protocol::replication::{GroupObject, LogOp, Room, Unit};
use std::ops::Range;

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
    frees_space: bool,
}

impl Job {
    pub(super) fn new(chunk: GroupObject, urgency: Urgency, random: u128) -> Self {
        let (fetch, fetched, segment, version, old, new, targets, frees_space) = Default::default();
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
            frees_space,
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
                    self.targets
                        .iter()
                        .zip(fragments)
                        .map(|(target, bytes)| self.put(t, *target, bytes))
                        .collect(),
                )
            }
            Stage::Put(answers) => {
                await_all(answers)?;
                Stage::Adopt
            }
            Stage::Adopt => self.adopt(t)?,
            Stage::Free => self.free(t).map(|()| Stage::Done)?,
            Stage::Done => Stage::Done,
        })
    }

    fn begin(&mut self, t: &mut Turn<'_, '_>) -> Judged<Stage> {
        t.warm(&[self.chunk])?;
        let Some(chunk) = t.load(self.chunk)? else { return Ok(Stage::Done) };
        match t.plan(&chunk).filter(|(urgency, _)| *urgency == self.urgency).map(|(_, plan)| plan) {
            None | Some(Plan::Cleanup) => Ok(Stage::Done),
            Some(Plan::Promote(segment)) => Ok(Stage::Promote(segment)),
            Some(Plan::Encode(segment)) => {
                self.encode(t, &chunk, segment.start..segment.end.min(chunk.size()))
            }
            Some(Plan::Mend(segment, moves)) => {
                let goal = Goal::Fragments(moves.iter().map(|(index, _)| *index).collect());
                self.frees_space = false;
                self.aim(t, &chunk, segment, moves);
                Ok(Stage::Rebuild(Fetch::new(self.chunk, chunk.record.stripes[&segment].clone(), goal)))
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

    fn encode(&mut self, t: &mut Turn<'_, '_>, chunk: &Chunk, segment: Range<u32>) -> Judged<Stage> {
        let (placer, data) = (t.placer(), chunk.data_in(&segment));
        let (code, policy) = placer.layout.wanted().expect("a policy has asked for it");
        // Replicas on another class of disks make no room for fragments.
        let shares_disks =
            t.g.config().in_sync.iter().any(|member| placer.layout.disks.is_eligible(member.server));
        let replicas =
            if shares_disks { u64::from(total(&chunk.stored_in(&segment)) * placer.layout.size) } else { 0 };
        let freed = replicas + chunk.record.stripes.get(&segment.start).map_or(0, Stripe::raw_bytes);
        self.frees_space = freed * u64::from(code.k) >= u64::from(total(&data)) * code.width() as u64;
        let Some(holders) = placer.place(self.chunk, segment.start, self.frees_space) else {
            return unavailable("too few disks are up and have space for a new stripe");
        };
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

    fn put(
        &self,
        t: &Turn<'_, '_>,
        (index, Place { id, server, store }): (usize, Place),
        bytes: Bytes,
    ) -> Slot<Answer> {
        let fragment =
            &self.new.as_ref().or(self.old.as_ref()).expect("a fragment has a stripe").fragments[index];
        let crc = fragment.crc;
        let allowance = match (self.frees_space, t.g.config().in_sync_member(server)) {
            _ if fragment.is_damaged() && fragment.place.server == server => Allowance::FreesHere,
            (false, _) => Allowance::Ordinary,
            (true, None) => Allowance::FreesElsewhere,
            (true, Some(_)) => Allowance::FreesHere,
        };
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
        let (mut record, is_unchanged) = (chunk.record.clone(), chunk.info.version == self.version);
        assert!(
            self.targets.iter().all(|(_, place)| record.loose.contains(place)),
            "only their job ends loose fragments"
        );
        record.loose.retain(|place| !self.writes(place.id));
        record.uncover(chunk.size()..ALL.end);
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
        let counts = &mut t.g.copy.scrub;
        counts.repaired += repaired;
        // A mark survives a handover in the log, while the count of the primary that made it may not.
        counts.found = counts.found.max(counts.repaired);
        Ok(if self.new.is_some() { Stage::Free } else { Stage::Done })
    }

    fn free(&self, t: &mut Turn<'_, '_>) -> Judged<()> {
        let (chunk, length) = (t.chunk(self.chunk)?, t.g.cold.geometry().segment);
        let (stored, stripe) = (
            chunk.stored_in(&(self.segment..self.segment + length)),
            chunk.record.stripes.get(&self.segment),
        );
        // A punch shrinks the cover before it changes the chunk's version.
        let is_covered = |bytes: &Range<u32>| {
            stripe.is_some_and(|stripe| stripe.cover.iter().any(|range| encloses(range, bytes)))
        };
        if chunk.info.version != self.version || stored.is_empty() || !stored.iter().all(is_covered) {
            return Ok(());
        }
        let op = LogOp::Zero { object: self.chunk, cut: None, truncate_seq: 0, offset: self.segment, length };
        t.p.order_own(t.g, t.cx, op, OpBytes::default(), Space::Reserve)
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

/// Waits for all calls, also after one has failed: a deletion must not overtake a put.
fn await_all(answers: &[Slot<Answer>]) -> Judged<()> {
    wait_unless(answers.iter().all(Slot::is_filled))?;
    answers
        .iter()
        .filter_map(Slot::take)
        .try_for_each(|(response, _)| response.map(drop).or_else(unavailable))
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
