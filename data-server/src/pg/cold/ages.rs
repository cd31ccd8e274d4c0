//! Which chunks are cold. Objects have no times, so every replica samples the sequence of its log while its pool codes.

use serde::{Deserialize, Serialize};

/// Samples per `cold_after`. A chunk becomes cold at most one such interval late.
const SAMPLES: u64 = 8;
const SAMPLES_MAX: usize = 64;

/// Seconds since 1970, each with the log's sequence then. Both rise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::pg) struct Ages(Vec<(u64, u64)>);

impl Ages {
    /// Returns whether it has taken a sample.
    pub(in crate::pg) fn note(&mut self, now_s: u64, head: u64, after_s: u64) -> bool {
        // A clock may be set back, and a log rolled back.
        self.0.iter_mut().for_each(|(at, sequence)| (*at, *sequence) = (now_s.min(*at), head.min(*sequence)));
        let (at, sequence) = self.0.last().copied().unwrap_or_default();
        if after_s == 0 || sequence == head || now_s - at < after_s.div_ceil(SAMPLES) {
            return false;
        }
        let outdated = self.0.iter().rposition(|(at, _)| now_s - at > after_s).unwrap_or(0);
        self.0.drain(..outdated.max(self.0.len().saturating_sub(SAMPLES_MAX)));
        self.0.push((now_s, head));
        true
    }

    /// Chunks whose last change has at most this sequence are cold.
    pub(in crate::pg) fn cold_upto(&self, now_s: u64, head: u64, after_s: u64) -> u64 {
        let old = self.0.iter().rfind(|(at, _)| now_s.saturating_sub(*at) > after_s);
        if after_s == 0 { head } else { old.map_or(0, |(_, sequence)| *sequence) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_cold_after_its_time_and_at_most_an_eighth_later() {
        let mut ages = Ages::default();
        for now in 1000..3000 {
            ages.note(now, now, 80);
            let age = now - ages.cold_upto(now, now, 80);
            assert!(age > 80 && (age <= 90 || now <= 1080) && ages.0.len() <= 10, "{age} at {now}");
        }
    }

    #[test]
    fn a_clock_that_was_ahead_stops_nothing() {
        let mut ages = Ages::default();
        ages.note(9_000_000, 5, 80);
        ages.note(1000, 5, 80);
        assert_eq!([1080, 1081].map(|now| ages.cold_upto(now, 5, 80)), [0, 5]);
    }
}
