//! The chunks of a group that need a job. An entry is only a hint: the job plans anew.

use crate::pg::cold::Urgency;
use crate::pg::types::Tick;
use protocol::replication::GroupObject;
use std::collections::{BTreeMap, BTreeSet};

/// Chunks of one urgency. Another scan finds those beyond it.
const CHUNKS_MAX: usize = if cfg!(test) { 4 } else { 4096 };
/// Pauses double with so many failures in a row, from an eighth of `Settings::retry_ms`.
const DOUBLINGS_MAX: u32 = 7;

#[derive(Debug, Default)]
struct Class {
    chunks: BTreeSet<GroupObject>,
    /// Chunks take turns, so one that keeps failing blocks no other.
    last: Option<GroupObject>,
    left_out: u64,
    failures: u32,
    not_before: Tick,
}

#[derive(Debug, Default)]
pub(super) struct Queue(BTreeMap<Urgency, Class>);

impl Queue {
    pub(super) fn push(&mut self, urgency: Urgency, chunk: GroupObject) {
        let class = self.0.entry(urgency).or_default();
        if class.chunks.len() < CHUNKS_MAX {
            class.chunks.insert(chunk);
        } else {
            class.left_out += u64::from(!class.chunks.contains(&chunk));
        }
    }

    pub(super) fn pop(&mut self, urgency: Urgency) -> Option<GroupObject> {
        let class = self.0.get_mut(&urgency)?;
        let later = class.last.and_then(|last| class.chunks.range(last..).find(|chunk| **chunk > last));
        class.last = later.or(class.chunks.first()).copied();
        class.chunks.take(&class.last?)
    }

    /// The urgencies that have chunks and do not pause, in order.
    pub(super) fn due(&self, now: Tick) -> impl Iterator<Item = Urgency> {
        self.0
            .iter()
            .filter(move |(_, class)| !class.chunks.is_empty() && class.not_before <= now)
            .map(|(urgency, _)| *urgency)
    }

    pub(super) fn has(&self, urgency: Urgency) -> bool {
        self.0.get(&urgency).is_some_and(|class| !class.chunks.is_empty())
    }

    pub(super) fn len(&self) -> u64 {
        self.0.values().map(|class| class.chunks.len() as u64 + class.left_out).sum()
    }

    pub(super) fn needs_refill(&self) -> bool {
        self.0.values().any(|class| class.left_out > 0 && class.chunks.len() <= CHUNKS_MAX / 4)
    }

    /// A scan of the records begins. Returns whether chunks without one may have been left out too.
    pub(super) fn begin_refill(&mut self) -> bool {
        self.0.values_mut().map(|class| std::mem::take(&mut class.left_out)).sum::<u64>() > 0
    }

    pub(super) fn note_success(&mut self, urgency: Urgency) {
        self.0.entry(urgency).or_default().failures = 0;
    }

    /// Returns whether this failure has brought the pause to its longest.
    pub(super) fn note_failure(&mut self, urgency: Urgency, now: Tick, retry_ms: u64) -> bool {
        let class = self.0.entry(urgency).or_default();
        class.not_before = Tick(now.0 + ((retry_ms / 8) << class.failures.min(DOUBLINGS_MAX)));
        class.failures = class.failures.saturating_add(1);
        class.failures == DOUBLINGS_MAX
    }

    pub(super) fn retry_now(&mut self) {
        self.0.values_mut().for_each(|class| (class.failures, class.not_before) = Default::default());
    }
}
