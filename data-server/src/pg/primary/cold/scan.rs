//! Two walks through a group, a page at a time, which queue the chunks that need a job.
//!
//! One reads all records and counts their stripes, whenever the layout changes. The other goes through the index for chunks
//! that have become cold.

use super::{Cold, Turn};
use crate::pg::cold::{Placer, RECORDS, Record, Urgency};
use crate::pg::primary::order::Judged;
use crate::pg::types::Tick;
use protocol::cold::Tally;
use protocol::replication::GroupObject;
use std::collections::BTreeMap;

pub(super) const RECORDS_PER_STEP: usize = if cfg!(test) { 5 } else { 64 };
const CHUNKS_PER_STEP: usize = 4 * RECORDS_PER_STEP;
/// The walk through the index pauses so many times as long as it took, unless space is running out.
const PAUSE_FACTOR: u64 = 4;
/// Unreadable records are tried again after so many times `Settings::retry_ms`.
const UNREADABLE_FACTOR: u64 = 60;

/// The group's stripes under one layout. Every change of a record keeps it exact.
#[derive(Debug)]
pub(super) struct Count {
    pub(super) placer: Placer,
    pub(super) tally: Tally,
    /// The chunks whose records no replica could read, and the bytes that count as lost for each.
    unreadable: BTreeMap<GroupObject, u64>,
}

#[derive(Debug, Default)]
pub(super) struct Scan {
    count: Option<Count>,
    /// The next count, and the last chunk in it.
    recount: Option<(Count, Option<GroupObject>)>,
    recount_at: Option<Tick>,
    /// Chunks with versions up to this were examined while they were cold.
    examined: u64,
    walk: Option<Walk>,
    next_walk: Tick,
    /// A step has to wait for the disk or a repair.
    not_before: Tick,
}

#[derive(Clone, Copy, Debug)]
struct Walk {
    after: Option<GroupObject>,
    upto: u64,
    began: Tick,
}

impl Scan {
    pub(super) fn count(&self) -> Option<&Count> {
        self.count.as_ref()
    }

    pub(super) fn forget_chunks(&mut self) {
        (self.examined, self.walk, self.next_walk) = Default::default();
    }

    /// Chunks with later versions are not cold any more, and have to be examined again.
    pub(super) fn forget_after(&mut self, version: u64) {
        self.examined = self.examined.min(version);
        self.walk.iter_mut().for_each(|walk| walk.upto = walk.upto.min(version));
    }

    pub(super) fn note_change(&mut self, chunk: GroupObject, old: &Record, new: &Record) {
        let passed = self.recount.as_mut().filter(|(_, last)| Some(chunk) <= *last).map(|(count, _)| count);
        for count in self.count.iter_mut().chain(passed) {
            match count.unreadable.remove(&chunk) {
                Some(bytes) => count.tally.lost -= bytes,
                None => count.tally.subtract(&count.placer.tally(chunk, old)),
            }
            count.tally.add(&count.placer.tally(chunk, new));
        }
    }

    /// A record was replaced whose old contents are unknown.
    pub(super) fn recount_soon(&mut self) {
        self.recount_at = Some(Tick(0));
    }
}

fn needs_count(cold: &Cold, now: Tick) -> bool {
    cold.scan.recount.is_some()
        || cold.scan.count.as_ref().map(|count| &count.placer) != cold.placer.as_ref()
        || cold.scan.recount_at.is_some_and(|at| at <= now)
        || (cold.queue.needs_refill() && cold.scan.walk.is_none())
}

/// Whether chunks may need a job that are not queued yet.
pub(super) fn is_behind(cold: &Cold) -> bool {
    cold.scan.recount.is_some() || cold.scan.walk.is_some() || cold.scan.examined < cold.cold_upto
}

pub(super) fn wanted(cold: &Cold, now: Tick) -> Option<Urgency> {
    match () {
        () if now < cold.scan.not_before => None,
        () if needs_count(cold, now) => Some(Urgency::Upkeep),
        () if !is_behind(cold) || now < cold.scan.next_walk => None,
        () => Some(if cold.is_hurried { Urgency::Hurried } else { Urgency::Conversion }),
    }
}

pub(super) fn step(t: &mut Turn<'_, '_>) {
    let outcome = if needs_count(&t.p.cold, t.cx.now) { count_page(t) } else { walk_page(t) };
    if outcome.is_err() {
        t.p.cold.scan.not_before = Tick(t.cx.now.0 + t.g.settings.retry_ms / 50);
    }
}

fn count_page(t: &mut Turn<'_, '_>) -> Judged<()> {
    let (mut count, mut last) = t.p.cold.scan.recount.take().unwrap_or_else(|| {
        t.p.cold.scan.recount_at = None;
        if t.p.cold.queue.begin_refill() {
            t.p.cold.scan.forget_chunks();
        }
        (Count { placer: t.placer(), tally: Tally::default(), unreadable: BTreeMap::new() }, None)
    });
    let outcome = t.recorded(last, RECORDS_PER_STEP).and_then(|chunks| {
        t.warm(&chunks)?;
        chunks.iter().try_for_each(|chunk| count_one(t, &mut count, *chunk).map(|()| last = Some(*chunk)))?;
        Ok(chunks.len() < RECORDS_PER_STEP)
    });
    match outcome {
        Ok(true) => t.p.cold.scan.count = Some(count),
        _ => t.p.cold.scan.recount = Some((count, last)),
    }
    outcome.map(drop)
}

fn count_one(t: &mut Turn<'_, '_>, count: &mut Count, object: GroupObject) -> Judged<()> {
    let Some(chunk) = t.load(object)? else {
        let bytes = t.p.info_of(t.g, t.cx, object)?.map_or(0, |info| info.size);
        count.tally.lost += bytes;
        count.unreadable.insert(object, bytes);
        t.p.cold.scan.recount_at.get_or_insert(Tick(t.cx.now.0 + UNREADABLE_FACTOR * t.g.settings.retry_ms));
        if bytes == 0 {
            t.p.cold.queue.push(Urgency::Upkeep, object);
        }
        return Ok(());
    };
    count.tally.add(&count.placer.tally(object, &chunk.record));
    if chunk.record == Record::default() && t.p.cold.queue.len() == 0 {
        // A predecessor may have left it. This must not fill the queue, which would call for the next scan.
        t.p.cold.queue.push(Urgency::Upkeep, object);
    }
    t.examine(&chunk);
    Ok(())
}

fn walk_page(t: &mut Turn<'_, '_>) -> Judged<()> {
    let (cold, now) = (&mut t.p.cold, t.cx.now);
    let walk = *cold.scan.walk.get_or_insert(Walk { after: None, upto: cold.cold_upto, began: now });
    let versions = cold.scan.examined + 1..=walk.upto;
    let (page, least) =
        (t.list(walk.after, RECORDS.start, CHUNKS_PER_STEP)?, u64::from(t.g.cold.geometry().least));
    let due = page.iter().filter(|(_, info)| versions.contains(&info.version) && info.size >= least);
    let due: Vec<GroupObject> = due.map(|(object, _)| *object).collect();
    t.warm(&due)?;
    for object in due {
        t.load(object)?.iter().for_each(|chunk| t.examine(chunk));
    }
    let (factor, scan) = (if t.p.cold.is_hurried { 0 } else { PAUSE_FACTOR }, &mut t.p.cold.scan);
    scan.walk = page.get(CHUNKS_PER_STEP - 1).map(|(last, _)| Walk { after: Some(*last), ..walk });
    if scan.walk.is_none() {
        scan.examined = walk.upto;
        scan.next_walk = Tick(now.0 + t.g.settings.retry_ms.max(factor * now.since(walk.began)));
    }
    Ok(())
}
