//! How long a silence has to last before it means something.
//!
//! What the others say waits behind everything else that this server has to do, and behind what they have to do. On a machine
//! at its limit the answer to a heartbeat can take as long as an election timeout while nobody is dead, and an election
//! would only add to the work. Silences that ended show how long they are at present; one has to last a few times as long,
//! within bounds, before it counts as the end of a peer.

use crate::{Config, Tick};

/// For how many of the longest silences that ended a silence has to last.
const TIMES_LONGEST: Tick = 3;
/// A silence that ended is remembered for one to two of these, in election timeouts.
const PERIOD_TIMEOUTS: Tick = 10;

/// Silences of others that ended, in time of [`Core::present`](crate::core::Core::present).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Silences {
    /// The longest of this period, and of the one before it.
    longest: [Tick; 2],
    /// When this period ends.
    until: Tick,
}

impl Silences {
    /// Somebody was heard again after `silence`, at `present`.
    pub(crate) fn note(&mut self, silence: Tick, present: Tick, config: &Config) {
        let period = config.election_timeout_ms.saturating_mul(PERIOD_TIMEOUTS);
        if present >= self.until {
            let is_next = present < self.until.saturating_add(period);
            self.longest = [0, if is_next { self.longest[0] } else { 0 }];
            self.until = present.saturating_add(period);
        }
        self.longest[0] = self.longest[0].max(silence);
    }

    /// How long a silence has to last to be the end of a peer.
    pub(crate) fn limit(&self, config: &Config) -> Tick {
        let [now, before] = self.longest;
        let longest = now.max(before).saturating_mul(TIMES_LONGEST);
        longest.clamp(config.election_timeout_ms, config.silence_max_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PeerId;

    #[test]
    fn a_silence_counts_when_it_lasts_longer_than_usual() {
        let config = Config::new(PeerId(1));
        let mut silences = Silences::default();
        assert_eq!(silences.limit(&config), 400, "nothing is known");
        silences.note(50, 50, &config);
        assert_eq!(silences.limit(&config), 400, "three heartbeats are less than the timeout");
        silences.note(200, 250, &config);
        silences.note(50, 300, &config);
        assert_eq!(silences.limit(&config), 600);
        silences.note(390, 690, &config);
        assert_eq!(silences.limit(&config), 1_000, "never more than the configuration allows");
    }

    #[test]
    fn what_was_usual_is_forgotten() {
        let config = Config::new(PeerId(1));
        let mut silences = Silences::default();
        silences.note(200, 200, &config);
        silences.note(50, 4_250, &config);
        assert_eq!(silences.limit(&config), 600, "the period before counts too");
        silences.note(50, 8_300, &config);
        assert_eq!(silences.limit(&config), 400);
        silences.note(200, 9_000, &config);
        silences.note(50, 60_000, &config);
        assert_eq!(silences.limit(&config), 400, "nothing was heard for a minute");
        silences.note(200, 60_000, &config);
        silences.note(50, 68_000, &config);
        assert_eq!(silences.limit(&config), 400, "nor for exactly one period");
    }
}
