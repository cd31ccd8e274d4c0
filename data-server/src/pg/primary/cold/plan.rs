//! The next job of a chunk, from its record alone. So a job that was cut short needs no other memory.

use super::chunk::{ALL, Chunk};
use super::{Turn, is_clean};
use crate::pg::cold::{Layout, Place, Placer, Presence, Record, Urgency, aligned, total};
use protocol::DataServerId;
use std::ops::Range;

/// From so many loose fragments on, no job adds more, and those on servers that are down are left to their sweeps.
pub(super) const LOOSE_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(super) enum Plan {
    Cleanup,
    /// Gives these fragments of a segment's stripe new holders.
    Mend(u32, Vec<(usize, DataServerId)>),
    Encode(Range<u32>),
    Promote(Range<u32>),
}

/// The record without what the chunk has no use for.
pub(super) fn tidied(chunk: &Chunk, layout: &Layout) -> Record {
    let (mut record, coded) = (chunk.clipped(), chunk.coded(&ALL));
    for (segment, _) in
        chunk.record.stripes.iter().filter(|(_, stripe)| coded.iter().all(|(_, used)| used.id != stripe.id))
    {
        record.retire(*segment);
    }
    record
        .skipped
        .retain(|segment, _| *segment < chunk.size() && layout.wanted().is_some_and(|(code, _)| code.k == 1));
    record
}

/// The loose fragments that can be adopted, deleted or forgotten now.
pub(super) fn disposable<'a>(record: &'a Record, layout: &Layout) -> impl Iterator<Item = &'a Place> {
    record
        .loose
        .iter()
        .filter(|place| record.loose.len() >= LOOSE_MAX || layout.presence(place) != Presence::Down)
}

impl Turn<'_, '_> {
    /// Queues the chunk if it needs a job.
    pub(super) fn examine(&mut self, chunk: &Chunk) {
        if let Some((urgency, _)) = self.plan(chunk, &self.placer()) {
            self.p.cold.queue.push(urgency, chunk.object);
        }
    }

    pub(super) fn plan(&self, chunk: &Chunk, placer: &Placer) -> Option<(Urgency, Plan)> {
        let (record, layout, tidied) = (&chunk.record, &placer.layout, tidied(chunk, &placer.layout));
        // A job that tries other holders has just left loose fragments, and goes on.
        let needs_cleanup =
            tidied != *record || (placer.avoided.is_empty() && disposable(record, layout).next().is_some());
        let mends = tidied.stripes.iter().filter(|_| record.loose.len() < LOOSE_MAX).filter_map(
            |(segment, stripe)| {
                let moves =
                    Some(placer.moves(chunk.object, *segment, stripe)).filter(|moves| !moves.is_empty())?;
                let rebuilds =
                    moves.iter().any(|(index, _)| layout.state(&stripe.fragments[*index]) != Presence::Up);
                let urgency =
                    layout.spare(stripe).filter(|_| rebuilds).map_or(Urgency::Move, Urgency::Rebuild);
                Some((urgency, Plan::Mend(*segment, moves)))
            },
        );
        let urgent = mends
            .chain(needs_cleanup.then_some((Urgency::Upkeep, Plan::Cleanup)))
            .min_by_key(|(urgency, _)| *urgency);
        urgent.or_else(|| {
            let step = self.g.cold.geometry().segment;
            let plans = (0..chunk.size()).step_by(step as usize).filter_map(|start| {
                let plan = self.conversion(chunk, layout, start..start + step)?;
                // Adding copies is a repair, but a new stripe needs a clean group.
                let short = record.stripes.get(&start).filter(|stripe| layout.lacks_copies(stripe));
                let spare =
                    short.and_then(|stripe| layout.spare(stripe)).filter(|_| is_clean(self.p, self.g));
                Some((spare.map_or(Urgency::Conversion, Urgency::Rebuild), plan))
            });
            plans.min_by_key(|(urgency, _)| *urgency)
        })
    }

    pub(super) fn is_cold(&self, chunk: &Chunk) -> bool {
        chunk.info.version <= self.p.cold.cold_upto || chunk.info.version == chunk.record.cold_version
    }

    fn conversion(&self, chunk: &Chunk, layout: &Layout, segment: Range<u32>) -> Option<Plan> {
        let stripe = chunk.record.stripes.get(&segment.start);
        if layout.policy.is_none() && !stripe.is_some_and(|stripe| layout.lacks_copies(stripe)) {
            return None;
        }
        let wanted =
            layout.wanted().filter(|_| total(&chunk.data_in(&segment)) >= self.g.cold.geometry().least);
        let Some(stripe) = stripe else {
            let is_skipped = chunk.record.skipped.get(&segment.start) == Some(&chunk.info.version);
            return (wanted.is_some() && self.is_cold(chunk) && !is_skipped).then_some(Plan::Encode(segment));
        };
        if layout.is_lost(stripe) {
            // Its fragments cannot be rebuilt, so only replicas protect what is left.
            let left = (0..stripe.units.len()).filter(|unit| layout.can_decode(stripe, *unit));
            let mut left = left.map(|unit| aligned(&stripe.units[unit].bytes, self.g.cold.geometry().block));
            return left.find(|bytes| chunk.coded_bytes(bytes) > 0).map(Plan::Promote);
        }
        layout.spare(stripe)?;
        let Some((code, policy)) = wanted else { return Some(Plan::Promote(segment)) };
        let changed = total(&chunk.stored_in(&segment)) + stripe.data_bytes() - total(&stripe.cover);
        let is_stale = self.is_cold(chunk) && changed * 8 >= stripe.data_bytes();
        (is_stale || (stripe.code, stripe.is_compressed) != (code, policy.is_compressed))
            .then_some(Plan::Encode(segment))
    }
}
