//! The longest time for which a server's thread did nothing else than one piece of work.

use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(60);

/// The longest turn of the last one to two minutes.
#[derive(Debug, Default)]
pub struct LongestTurn {
    /// Of this period, and of the one before it.
    longest: [Duration; 2],
    period_began: Option<Instant>,
}

impl LongestTurn {
    /// The gauge's description.
    pub const HELP: &str = "The longest piece of work of the last one to two minutes.";

    /// A turn ends now.
    pub fn note(&mut self, began: Instant) {
        if self.period_began.is_none_or(|period| began.saturating_duration_since(period) >= PERIOD) {
            (self.longest, self.period_began) = ([Duration::ZERO, self.longest[0]], Some(began));
        }
        self.longest[0] = self.longest[0].max(began.elapsed());
    }

    /// The gauge's value.
    pub fn seconds(&self) -> f64 {
        self.longest[0].max(self.longest[1]).as_secs_f64()
    }
}
