//! When the dispatcher polls for the next request instead of sleeping. Pure.
//!
//! Waking a sleeping thread takes longer than an answer from memory. Polling pays only while requests follow each other closely.

use std::time::{Duration, Instant};

/// How long it polls.
const GAP_MAX: Duration = Duration::from_micros(80);
/// After so many longer gaps in a row it sleeps at once.
const MISSES_MAX: u8 = 2;
/// A poll that takes so long has lost the processor, which a sleeper would get back sooner. Polling pauses for the second time.
const POLL_MAX: Duration = Duration::from_millis(1);
const PAUSE: Duration = Duration::from_millis(30);

#[derive(Default)]
pub(super) struct Polling {
    idle_since: Option<Instant>,
    is_polling: bool,
    paused_until: Option<Instant>,
    credit: u8,
}

impl Polling {
    pub(super) fn note_request(&mut self, now: Instant) {
        let Some(gap) = self.idle_since.take().map(|since| now - since) else { return };
        self.credit = if gap < GAP_MAX { MISSES_MAX } else { self.credit.saturating_sub(1) };
        if self.is_polling && gap >= POLL_MAX {
            self.paused_until = Some(now + PAUSE);
        }
    }

    /// There is no request now. Returns whether to look again.
    pub(super) fn goes_on(&mut self, now: Instant) -> bool {
        self.is_polling = now - *self.idle_since.get_or_insert(now) < GAP_MAX
            && self.credit > 0
            && self.paused_until <= Some(now);
        self.is_polling
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether it begins to poll in each of these gaps, in µs.
    fn polls<const N: usize>(gaps: [u64; N]) -> [bool; N] {
        let (mut polling, mut now) = (Polling::default(), Instant::now());
        gaps.map(|gap| {
            let polls = polling.goes_on(now);
            now += Duration::from_micros(gap);
            polling.note_request(now);
            polls
        })
    }

    #[test]
    fn it_polls_only_between_close_requests() {
        assert_eq!(polls([10, 500, 500, 500, 10, 10]), [false, true, true, false, false, true]);
        let (mut polling, now) = (Polling { credit: MISSES_MAX, ..Polling::default() }, Instant::now());
        assert!(polling.goes_on(now) && !polling.goes_on(now + GAP_MAX));
    }

    #[test]
    fn it_pauses_on_a_busy_machine() {
        assert_eq!(polls([10, 3000, 10, 30_000, 10]), [false, true, false, false, true]);
    }
}
