//! Whom a read asks, and when it asks a second one. Pure: the caller brings the time.
//!
//! The primary is asked first unless another in-sync member is better: nearer, or twice as fast lately, or the primary
//! let others overtake it several times in a row. Whoever is silent for longer than [`ReadPolicy::delay`] is *hedged*:
//! one other is asked too, and the first good answer counts.
//!
//! Bounds, so that load is not amplified where everything is slow: one hedge per read, at most one in twenty reads and
//! ten a second beside that; a hedge that was of no use counts five times.

use crate::backoff::Backoff;
use protocol::DataServerId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Reads up to these sizes in bytes are alike; larger ones, too.
const CLASSES: [u32; 2] = [16 << 10, 128 << 10];
/// Reads of a class that are remembered.
const RECENT_MAX: usize = 64;
/// With fewer reads than this nothing is known of the class, and so often the delay is found anew.
const RECENT_MIN: u64 = 16;
/// The delay before a class is known.
const DELAY_UNKNOWN: Duration = Duration::from_millis(50);
const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_secs(1);
/// What is older says nothing of a server any more.
const STANDING_MAX_AGE: Duration = Duration::from_secs(10);
/// A server that was overtaken so often in a row is asked last for a while, which doubles up to a bound.
const OVERTAKEN_MAX: u32 = 3;
const SLOW_FIRST: Duration = Duration::from_secs(1);
const SLOW_MAX: Duration = Duration::from_secs(8);
/// A hedge, in thousandths.
const HEDGE: i64 = 1000;
const HEDGES_PER_READ: i64 = HEDGE / 20;
const HEDGES_PER_MS: i64 = 10 * HEDGE / 1000;
const HEDGES_MAX: i64 = 16 * HEDGE;
/// What a hedge costs beside, if the one that was asked first was faster after all.
const USELESS: i64 = 4 * HEDGE;

/// Somebody who may answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The server.
    pub id: DataServerId,
    /// It is on the reader's machine.
    pub is_near: bool,
}

/// Who is asked first, and who if that one is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The other member that is asked.
    pub member: DataServerId,
    /// The primary is asked first; otherwise the member.
    pub primary_first: bool,
}

#[derive(Debug, Default)]
struct Standing {
    /// Average of late, per class, and when that was.
    latency: [Option<Duration>; CLASSES.len() + 1],
    at: Duration,
    overtaken: u32,
    slow_until: Duration,
    /// How often it was found slow since its last answer.
    times_slow: u32,
}

/// Reads of a class of late.
#[derive(Debug)]
struct Recent {
    took: VecDeque<Duration>,
    count: u64,
    delay: Duration,
}

impl Default for Recent {
    fn default() -> Self {
        Recent { took: VecDeque::new(), count: 0, delay: DELAY_UNKNOWN }
    }
}

impl Recent {
    fn add(&mut self, took: Duration) {
        self.took.push_back(took);
        if self.took.len() > RECENT_MAX {
            self.took.pop_front();
        }
        self.count += 1;
        if self.count.is_multiple_of(RECENT_MIN) {
            let mut sorted: Vec<Duration> = self.took.iter().copied().collect();
            sorted.sort_unstable();
            self.delay = sorted[sorted.len() * 95 / 100].clamp(DELAY_MIN, DELAY_MAX);
        }
    }
}

/// See the module.
#[derive(Debug)]
pub struct ReadPolicy {
    servers: BTreeMap<DataServerId, Standing>,
    recent: [Recent; CLASSES.len() + 1],
    hedges: i64,
    refilled: Duration,
}

impl Default for ReadPolicy {
    fn default() -> Self {
        let recent = std::array::from_fn(|_| Recent::default());
        ReadPolicy { servers: BTreeMap::new(), recent, hedges: HEDGES_MAX, refilled: Duration::ZERO }
    }
}

/// The class of a read of so many bytes.
fn class_of(bytes: u32) -> usize {
    CLASSES.iter().position(|most| bytes <= *most).unwrap_or(CLASSES.len())
}

impl ReadPolicy {
    /// Whom to ask for `bytes` bytes. Equal members are told apart by `spread`. `None` if there is only the primary.
    pub fn choose(
        &self,
        now: Duration,
        bytes: u32,
        primary: Candidate,
        others: &[Candidate],
        spread: u64,
    ) -> Option<Choice> {
        let count = others.len() as u64;
        let rank = |(index, other): &(usize, &Candidate)| {
            let latency = self.latency(now, other.id, bytes).unwrap_or(DELAY_MAX);
            // What differs by less than the double is equal.
            let speed = latency.as_micros().max(1).ilog2();
            (self.is_slow(now, other.id), !other.is_near, speed, (*index as u64 + spread) % count)
        };
        let (_, best) = others.iter().enumerate().min_by_key(rank)?;
        let slow = (self.is_slow(now, primary.id), self.is_slow(now, best.id));
        let latencies = (self.latency(now, primary.id, bytes), self.latency(now, best.id, bytes));
        let primary_first = match (slow, latencies) {
            ((true, false), _) => false,
            ((false, true), _) => true,
            _ if primary.is_near != best.is_near => primary.is_near,
            (_, (Some(primary), Some(best))) => primary <= 2 * best,
            _ => true,
        };
        Some(Choice { member: best.id, primary_first })
    }

    /// How long to wait for the first answer before another one is asked: the 95th percentile of late.
    pub fn delay(&self, bytes: u32) -> Duration {
        self.recent[class_of(bytes)].delay
    }

    /// Whether one more hedge fits into the bounds; if so, it counts.
    pub(crate) fn may_hedge(&mut self, now: Duration) -> bool {
        let passed = now.saturating_sub(self.refilled);
        self.refilled = now.max(self.refilled);
        let refill = HEDGES_PER_MS.saturating_mul(i64::try_from(passed.as_millis()).unwrap_or(i64::MAX));
        self.hedges = self.hedges.saturating_add(refill).min(HEDGES_MAX);
        let may = self.hedges >= HEDGE;
        self.hedges -= if may { HEDGE } else { 0 };
        may
    }

    /// A server answered a read after `took`.
    pub fn answered(&mut self, now: Duration, server: DataServerId, bytes: u32, took: Duration) {
        self.hedges = (self.hedges + HEDGES_PER_READ).min(HEDGES_MAX);
        self.recent[class_of(bytes)].add(took);
        let standing = self.servers.entry(server).or_default();
        if now.saturating_sub(standing.at) > STANDING_MAX_AGE {
            standing.latency = Default::default();
        }
        (standing.at, standing.overtaken, standing.slow_until) = (now, 0, Duration::ZERO);
        standing.times_slow = 0;
        let latency = &mut standing.latency[class_of(bytes)];
        // One late answer is no reason to turn to another server, which has none of the file in its cache.
        *latency = Some(latency.map_or(took, |before| (before * 7 + took.min(before * 3)) / 8));
    }

    /// One that was asked first was overtaken by the one that was asked after it.
    pub fn overtaken(&mut self, now: Duration, server: DataServerId) {
        let standing = self.servers.entry(server).or_default();
        standing.overtaken += 1;
        if standing.overtaken >= OVERTAKEN_MAX {
            standing.slow_until = now + Backoff::new(SLOW_FIRST, SLOW_MAX).nth(standing.times_slow);
            standing.times_slow = standing.times_slow.saturating_add(1);
            // Asked again after that, it has one chance.
            standing.overtaken = OVERTAKEN_MAX - 1;
        }
    }

    /// A hedge was of no use: the one that was asked first answered first.
    pub(crate) fn useless(&mut self) {
        self.hedges = (self.hedges - USELESS).max(-HEDGES_MAX);
    }

    fn is_slow(&self, now: Duration, server: DataServerId) -> bool {
        self.servers.get(&server).is_some_and(|standing| now < standing.slow_until)
    }

    fn latency(&self, now: Duration, server: DataServerId, bytes: u32) -> Option<Duration> {
        let standing = self.servers.get(&server)?;
        let is_recent = now.saturating_sub(standing.at) <= STANDING_MAX_AGE;
        standing.latency[class_of(bytes)].filter(|_| is_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const SMALL: u32 = 4096;

    fn far(id: u32) -> Candidate {
        Candidate { id: DataServerId(id), is_near: false }
    }

    fn near(id: u32) -> Candidate {
        Candidate { is_near: true, ..far(id) }
    }

    fn choose(policy: &ReadPolicy, now: Duration, primary: Candidate, others: &[Candidate]) -> (u32, bool) {
        let choice = policy.choose(now, SMALL, primary, others, 0).expect("there are others");
        (choice.member.0, choice.primary_first)
    }

    #[test]
    fn the_primary_is_asked_first_unless_another_is_better() {
        let mut policy = ReadPolicy::default();
        assert_eq!(policy.choose(MS, SMALL, far(1), &[], 0), None);
        assert_eq!(choose(&policy, MS, far(1), &[far(2), far(3)]), (2, true), "nothing is known");
        assert_eq!(choose(&policy, MS, far(1), &[far(2), near(3)]), (3, false), "nearer");
        assert_eq!(choose(&policy, MS, near(1), &[far(2), near(3)]), (3, true));
        for (server, took) in [(1, 15 * MS), (2, 10 * MS), (3, 4 * MS)] {
            policy.answered(MS, DataServerId(server), SMALL, took);
        }
        assert_eq!(choose(&policy, MS, far(1), &[far(2)]), (2, true), "not twice as fast");
        assert_eq!(choose(&policy, MS, far(1), &[far(2), far(3)]), (3, false), "more than twice as fast");
        let later = MS + STANDING_MAX_AGE + MS;
        assert_eq!(choose(&policy, later, far(1), &[far(3)]), (3, true), "that was long ago");
    }

    #[test]
    fn equal_members_share_the_groups() {
        let policy = ReadPolicy::default();
        let others = [far(2), far(3), far(4)];
        let chosen = (0..3).filter_map(|spread| policy.choose(MS, SMALL, far(1), &others, spread));
        let chosen: std::collections::BTreeSet<u32> = chosen.map(|choice| choice.member.0).collect();
        assert_eq!(chosen.len(), 3);
    }

    #[test]
    fn who_is_overtaken_again_and_again_is_asked_last_until_it_answers() {
        let mut policy = ReadPolicy::default();
        for _ in 0..2 {
            policy.overtaken(MS, DataServerId(1));
        }
        assert!(choose(&policy, MS, far(1), &[far(2)]).1, "it happens");
        policy.overtaken(MS, DataServerId(1));
        assert!(!choose(&policy, 500 * MS, far(1), &[far(2)]).1);
        assert!(choose(&policy, 1002 * MS, far(1), &[far(2)]).1, "tried again");
        policy.overtaken(1002 * MS, DataServerId(1));
        assert!(!choose(&policy, 2900 * MS, far(1), &[far(2)]).1, "for longer this time");
        policy.answered(2900 * MS, DataServerId(1), SMALL, MS);
        assert!(choose(&policy, 2900 * MS, far(1), &[far(2)]).1);
    }

    #[test]
    fn the_delay_is_the_95th_percentile_within_bounds() {
        let mut policy = ReadPolicy::default();
        assert_eq!(policy.delay(SMALL), DELAY_UNKNOWN);
        for n in 1..=64 {
            policy.answered(MS, DataServerId(1), SMALL, n * MS);
        }
        assert_eq!(policy.delay(SMALL), 61 * MS);
        assert_eq!(policy.delay(1 << 20), DELAY_UNKNOWN, "another class");
        for _ in 0..RECENT_MAX {
            policy.answered(MS, DataServerId(1), SMALL, MS / 10);
        }
        assert_eq!(policy.delay(SMALL), DELAY_MIN);
        for _ in 0..RECENT_MAX {
            policy.answered(MS, DataServerId(1), SMALL, 10 * DELAY_MAX);
        }
        assert_eq!(policy.delay(SMALL), DELAY_MAX);
    }

    #[test]
    fn hedges_are_few_also_where_everything_is_slow() {
        let mut policy = ReadPolicy::default();
        let mut hedges = 0;
        for _ in 0..10_000 {
            hedges += u32::from(policy.may_hedge(MS));
            policy.answered(MS, DataServerId(1), SMALL, MS);
        }
        assert_eq!(hedges, 16 + 10_000 / 20 - 1);
        let mut useless = 0;
        for _ in 0..10_000 {
            if policy.may_hedge(MS) {
                useless += 1;
                policy.useless();
            }
            policy.answered(MS, DataServerId(1), SMALL, MS);
        }
        assert!(useless <= 10_000 / 100 + 1, "{useless}");
        assert!(policy.may_hedge(Duration::from_secs(10)), "whoever waits is not forgotten");
    }
}
