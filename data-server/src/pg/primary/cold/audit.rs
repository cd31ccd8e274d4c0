//! Has holders check their fragments, and marks the damaged ones in their records. A job then rebuilds those.
//!
//! | occasion | check |
//! |---|---|
//! | a read has met damage | the chunk's fragments are read |
//! | a tenure begins, a holder has started, or a light scrub | all fragments are looked up |
//! | a deep scrub | all fragments are read |
//!
//! A marked fragment is always read, and loses its mark if it is intact: its disk may be back.

use super::scan::RECORDS_PER_STEP;
use super::{Turn, unavailable, wait_unless};
use crate::pg::cold::{Answer, Layout, Presence, Slot, Urgency};
use crate::pg::primary::order::{Judged, Verdict};
use crate::pg::types::Tick;
use bytes::Bytes;
use protocol::cold::fragment::{Damage, FragmentId, Reply, Request};
use protocol::replication::GroupObject;
use std::collections::{BTreeMap, BTreeSet};

/// Further suspects are found again by the next read or scrub.
const SUSPECTS_MAX: usize = 1024;
/// A batch ends with the chunk with which its holders read so much.
const BATCH_BYTES: u64 = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Occasion {
    Suspect(GroupObject),
    Restart,
    Scrub,
}

/// A pass through all records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pass {
    after: Option<GroupObject>,
    is_deep: bool,
    is_done: bool,
}

#[derive(Debug, Default)]
pub(in crate::pg::primary) struct Audit {
    suspects: BTreeSet<GroupObject>,
    restart: Pass,
    scrub: Option<Pass>,
    batch: Option<Batch>,
    not_before: Tick,
}

#[derive(Debug)]
struct Batch {
    occasion: Occasion,
    /// Where the pass is after this batch, once the holders are asked.
    pass: Pass,
    deadline: Tick,
    /// The chunks whose records are still to be updated; `None` before the holders are asked.
    chunks: Option<Vec<GroupObject>>,
    calls: Vec<(Vec<FragmentId>, Slot<Answer>)>,
    damage: BTreeMap<FragmentId, Damage>,
    is_complete: bool,
}

impl Audit {
    pub(super) fn suspect(&mut self, chunk: GroupObject) {
        self.suspects.extend((self.suspects.len() < SUSPECTS_MAX).then_some(chunk));
    }

    pub(super) fn handle_layout(&mut self, before: Option<&Layout>, now: &Layout) {
        let start_of = |layout: &Layout, id| {
            layout.servers.get(&id).and_then(|server| Some((server.store, server.session?)))
        };
        let has_started = |id| {
            start_of(now, id)
                .is_some_and(|start| before.and_then(|before| start_of(before, id)) != Some(start))
        };
        if now.servers.keys().copied().any(has_started) {
            self.restart = Pass::default();
            self.batch.take_if(|batch| batch.occasion == Occasion::Restart);
        }
    }

    /// A scrub of the group begins anew.
    pub(in crate::pg::primary) fn forget_scrub(&mut self) {
        self.scrub = None;
        self.batch.take_if(|batch| batch.occasion == Occasion::Scrub);
    }

    /// Whether the fragments are checked for the running scrub. The first call begins that.
    pub(in crate::pg::primary) fn scrub(&mut self, is_deep: bool) -> bool {
        self.scrub.get_or_insert(Pass { is_deep, ..Pass::default() }).is_done
    }

    pub(in crate::pg::primary) fn holds_up_scrub(&self) -> bool {
        self.scrub.is_some_and(|pass| !pass.is_done)
    }

    /// Whether records may take damaged fragments for intact.
    pub(super) fn has_doubts(&self) -> bool {
        !self.suspects.is_empty() || !self.restart.is_done
    }

    pub(super) fn is_busy(&self) -> bool {
        self.batch.is_some()
    }

    pub(super) fn abandon(&mut self) {
        self.batch = None;
    }

    fn next(&self) -> Option<(Occasion, Pass)> {
        let suspect = self
            .suspects
            .first()
            .map(|chunk| (Occasion::Suspect(*chunk), Pass { is_deep: true, ..Pass::default() }));
        let all = [
            suspect,
            Some((Occasion::Restart, self.restart)),
            self.scrub.map(|pass| (Occasion::Scrub, pass)),
        ];
        all.into_iter().flatten().find(|(_, pass)| !pass.is_done)
    }

    pub(super) fn wanted(&self, now: Tick) -> Option<Urgency> {
        let (occasion, _) = self.next().filter(|_| self.not_before <= now)?;
        Some(if occasion == Occasion::Scrub { Urgency::Scrub } else { Urgency::Upkeep })
    }

    pub(super) fn start(&mut self, deadline: Tick) {
        let (chunks, calls, damage) = Default::default();
        self.batch = self.next().map(|(occasion, pass)| Batch {
            occasion,
            pass,
            deadline,
            chunks,
            calls,
            damage,
            is_complete: true,
        });
    }
}

pub(super) fn pump(t: &mut Turn<'_, '_>) {
    let Some(mut batch) = t.p.cold.audit.batch.take() else { return };
    let (outcome, audit) = (batch.step(t), &mut t.p.cold.audit);
    match (outcome, batch.occasion) {
        (Err(Verdict::Wait), _) if t.cx.now < batch.deadline => audit.batch = Some(batch),
        (Err(_), _) => audit.not_before = Tick(t.cx.now.0 + t.g.settings.retry_ms),
        (Ok(()), Occasion::Suspect(chunk)) => _ = audit.suspects.remove(&chunk),
        (Ok(()), Occasion::Restart) => audit.restart = batch.pass,
        (Ok(()), Occasion::Scrub) => audit.scrub = Some(batch.pass),
    }
}

impl Batch {
    fn step(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        if self.chunks.is_none() {
            self.ask(t)?;
        }
        wait_unless(self.calls.iter().all(|(_, answer)| answer.is_filled()))?;
        for (ids, answer) in self.calls.drain(..) {
            match answer.take() {
                Some((Ok(Reply::Verified(damage)), _)) => self.damage.extend(ids.into_iter().zip(damage)),
                _ => self.is_complete = false,
            }
        }
        while let Some(object) = self.chunks.iter().flatten().next_back() {
            self.mark(t, *object)?;
            self.chunks.as_mut().and_then(Vec::pop);
        }
        if self.is_complete { Ok(()) } else { unavailable("a holder does not answer") }
    }

    fn ask(&mut self, t: &mut Turn<'_, '_>) -> Judged<()> {
        let listed = match self.occasion {
            Occasion::Suspect(chunk) => vec![chunk],
            _ => t.recorded(self.pass.after, RECORDS_PER_STEP)?,
        };
        t.warm(&listed)?;
        let (layout, mut asked, mut chunks, mut bytes) =
            (t.placer().layout, BTreeMap::<_, Vec<_>>::new(), Vec::new(), 0);
        while let Some(object) = listed.get(chunks.len()).filter(|_| bytes < BATCH_BYTES) {
            for stripe in t.load(*object)?.iter().flat_map(|chunk| chunk.record.stripes.values()) {
                for fragment in
                    stripe.fragments.iter().filter(|one| layout.presence(&one.place) == Presence::Up)
                {
                    let crc = (self.pass.is_deep || fragment.is_damaged()).then_some(fragment.crc);
                    bytes += crc.map_or(0, |_| u64::from(stripe.fragment_bytes));
                    asked.entry(fragment.place.server).or_default().push((fragment.place.id, crc));
                }
            }
            chunks.push(*object);
        }
        for (server, fragments) in asked {
            let ids = fragments.iter().map(|(id, _)| *id).collect();
            self.calls.push((
                ids,
                t.g.cold.call(server, Request::Verify { pool: t.g.copy.pg.pool, fragments }, Bytes::new()),
            ));
        }
        self.pass.is_done = chunks.len() == listed.len() && listed.len() < RECORDS_PER_STEP;
        (self.pass.after, self.chunks) = (chunks.last().copied(), Some(chunks));
        Ok(())
    }

    fn mark(&self, t: &mut Turn<'_, '_>, object: GroupObject) -> Judged<()> {
        let Some(mut chunk) = t.load(object)? else { return Ok(()) };
        let (mut record, mut found) = (chunk.record.clone(), Vec::new());
        for fragment in record.stripes.values_mut().flat_map(|stripe| &mut stripe.fragments) {
            let Some(damage) = self.damage.get(&fragment.place.id) else { continue };
            found.extend((!damage.is_empty() && !fragment.is_damaged()).then_some(fragment.place.server));
            fragment.damage.clone_from(damage);
        }
        if record != chunk.record {
            t.store(&mut chunk, record)?;
            t.examine(&chunk);
        }
        for server in found {
            tracing::warn!(
                "the fragment of {} on data server {server} is missing or corrupt",
                t.g.copy.key(object)
            );
            t.g.copy.scrub.found += 1;
        }
        Ok(())
    }
}
