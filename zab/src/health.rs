//! Elections that were not needed, and members that are slow.

use std::collections::VecDeque;

use crate::{Config, PeerId, Tick, Zxid};

/// So many needless elections within [`NEEDLESS_WINDOW_MS`] double the timeout, and so does each further one.
const NEEDLESS_MIN: usize = 3;
const NEEDLESS_WINDOW_MS: Tick = 60_000;
const DOUBLINGS_MAX: u32 = 3;
/// Elections are counted for so long. After so long without a needless one, the timeout is halved again.
const MEMORY_MS: Tick = 300_000;
/// Most elections that are counted.
const ELECTIONS_MAX: usize = 100;
/// Whoever is heard within so many timeouts of being given up was only late.
const LATE_TIMEOUTS: Tick = 5;

/// An entry that takes a member so long, and [`SLOW_TIMES`] as long as a quorum, is a slow lap.
const SLOW_MS: Tick = 250;
const SLOW_TIMES: Tick = 5;
/// A member is slow after so many slow laps in a row, which last [`SLOW_FOR_MS`] together.
const SLOW_LAPS: u32 = 3;
const SLOW_FOR_MS: Tick = 3_000;
/// Without further laps, a verdict holds for so long.
const VERDICT_MS: Tick = 60_000;

/// A member whose disk has completed no sync for so long is reported. A leader whose log stays full for so long hands over.
pub(crate) const HUNG_MS: Tick = 10_000;

/// What a peer knows about the well-being of its quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Elections of the last five minutes that a silence caused.
    pub elections: usize,
    /// How long a silence has to last at present, in milliseconds.
    pub timeout_ms: u64,
    /// At the leader: followers that store entries much later than a quorum, and how many milliseconds they take.
    pub slow: Vec<(PeerId, u64)>,
    /// Members whose disks have completed no sync for ten seconds: this peer, and at the leader its followers.
    pub hung: Vec<PeerId>,
}

/// How long a peer waits for the silent. Leases and guards do not depend on it, so peers may differ.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backoff {
    /// Takes the place of a shorter [`Config::election_timeout_ms`].
    pub(crate) setting: Option<Tick>,
    doublings: u32,
    /// When that last changed.
    changed_at: Tick,
    /// Who was given up last (`None`: a quorum), and when.
    suspect: Option<(Option<PeerId>, Tick)>,
    /// Until then this peer's own long absence explains a lost quorum.
    excused_until: Tick,
    elections: VecDeque<Tick>,
    needless: VecDeque<Tick>,
}

impl Backoff {
    pub(crate) fn timeout(&self, config: &Config) -> Tick {
        config.election_timeout_ms.max(self.setting.unwrap_or(0)).saturating_mul(1 << self.doublings)
    }

    fn late_ms(&self, config: &Config) -> Tick {
        self.timeout(config).saturating_mul(LATE_TIMEOUTS)
    }

    /// It is `now`, and this peer was last called `gap` ago.
    pub(crate) fn observe(&mut self, now: Tick, gap: Tick, config: &Config) {
        if gap > self.late_ms(config) {
            self.excused_until = now.saturating_add(self.late_ms(config));
        }
        if self.doublings > 0 && now.saturating_sub(self.changed_at) >= MEMORY_MS {
            (self.doublings, self.changed_at) = (self.doublings - 1, now);
        }
    }

    /// A role ends because of the silence of the leader, or of a quorum.
    pub(crate) fn give_up(&mut self, leader: Option<PeerId>, now: Tick) {
        self.suspect = (now >= self.excused_until).then_some((leader, now));
        self.elections.push_front(now);
        self.elections.truncate(ELECTIONS_MAX);
    }

    pub(crate) fn hear(&mut self, from: PeerId, now: Tick, config: &Config) {
        let Some((_, at)) = self.suspect.take_if(|(who, _)| who.is_none_or(|who| who == from)) else {
            return;
        };
        if now.saturating_sub(at) > self.late_ms(config) {
            return;
        }
        self.needless.retain(|at| now.saturating_sub(*at) < NEEDLESS_WINDOW_MS);
        self.needless.push_back(now);
        self.changed_at = now;
        if self.needless.len() >= NEEDLESS_MIN {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
    }

    pub(crate) fn elections(&self, now: Tick) -> usize {
        self.elections.iter().filter(|at| now.saturating_sub(**at) < MEMORY_MS).count()
    }
}

/// Times one entry after the other on its way to one member's disk, against the time in which a quorum has it.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Laps {
    /// The entry, when it was proposed, and when it was committed.
    running: Option<(Zxid, Tick, Option<Tick>)>,
    /// Slow laps in a row: how many, and when the first began.
    slow: (u32, Tick),
    /// When the last lap ended, and how long it took.
    last: (Tick, Tick),
}

impl Laps {
    pub(crate) fn start(&mut self, proposed: Zxid, now: Tick) {
        self.running.get_or_insert((proposed, now, None));
    }

    pub(crate) fn note(&mut self, commit: Zxid, durable: Zxid, now: Tick) {
        let Some((zxid, began, committed)) = &mut self.running else { return };
        if commit >= *zxid {
            committed.get_or_insert(now);
        }
        if durable >= *zxid {
            let (own, quorum) = (now - *began, committed.unwrap_or(now) - *began);
            self.slow = match self.slow {
                _ if own < SLOW_MS.max(SLOW_TIMES * quorum) => (0, 0),
                (laps @ 1.., since) if now - self.last.0 < VERDICT_MS => (laps.saturating_add(1), since),
                _ => (1, *began),
            };
            (self.running, self.last) = (None, (now, own));
        }
    }

    /// How long a lap takes, if the member is slow.
    pub(crate) fn verdict(&self, now: Tick) -> Option<Tick> {
        let ((laps, since), (ended, took)) = (self.slow, self.last);
        (laps >= SLOW_LAPS && ended - since >= SLOW_FOR_MS && now - ended < VERDICT_MS).then_some(took)
    }
}
