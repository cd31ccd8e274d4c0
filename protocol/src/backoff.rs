//! The pauses between the attempts of a retry loop.
//!
//! A pause is a share of the time that the loop has waited so far, between two limits. With the whole of that time,
//! pauses double. They depend on no clock and no random number, so a simulation repeats them.

use std::time::Duration;

/// A series of growing pauses.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    shortest: Duration,
    longest: Duration,
    /// A pause is the time waited, divided by this.
    divisor: u32,
    /// The shortest pause plus all pauses that [`Self::step`] has returned.
    waited: Duration,
}

impl Backoff {
    /// Pauses that double from `shortest` to `longest`. If the two conflict, `shortest` applies.
    pub const fn new(shortest: Duration, longest: Duration) -> Self {
        Self { shortest, longest, divisor: 1, waited: shortest }
    }

    /// From 2 ms to 50 ms, for an operation that is about to finish.
    pub const fn short() -> Self {
        Self::new(Duration::from_millis(2), Duration::from_millis(50))
    }

    /// Slower growth: a pause is the time waited, divided by `divisor`.
    #[must_use]
    pub const fn slowed_by(self, divisor: u32) -> Self {
        assert!(divisor > 0, "a pause is a share of the time waited");
        Self { divisor, ..self }
    }

    /// The pause after `waited`, for a loop that measures the length of an outage itself.
    pub fn after(&self, waited: Duration) -> Duration {
        (waited / self.divisor).min(self.longest).max(self.shortest)
    }

    /// The pause that follows `earlier` pauses, for a loop that counts its attempts itself.
    pub fn nth(mut self, earlier: u32) -> Duration {
        for _ in 0..earlier {
            if self.step() >= self.longest {
                break;
            }
        }
        self.step()
    }

    /// Returns the next pause, and counts it as waited.
    pub fn step(&mut self) -> Duration {
        let pause = self.after(self.waited);
        self.waited = self.waited.saturating_add(pause);
        pause
    }

    /// Sleeps for the next pause.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.step()).await;
    }

    /// Starts again with the shortest pause.
    pub fn reset(&mut self) {
        self.waited = self.shortest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn it_doubles_up_to_its_limit() {
        let mut backoff = Backoff::new(2 * MS, 9 * MS);
        assert_eq!([0, 1, 2, 3, u32::MAX].map(|earlier| backoff.nth(earlier).as_millis()), [2, 4, 8, 9, 9]);
        let steps: Vec<u128> = (0..5).map(|_| backoff.step().as_millis()).collect();
        assert_eq!(steps, [2, 4, 8, 9, 9]);
        backoff.reset();
        assert_eq!(backoff.step(), 2 * MS);
    }

    #[test]
    fn a_slowed_pause_is_a_share_of_the_outage() {
        let backoff = Backoff::new(200 * MS, 3_000 * MS).slowed_by(4);
        assert_eq!(
            [0, 800, 4_000, 60_000].map(|ms| backoff.after(ms * MS).as_millis()),
            [200, 200, 1_000, 3_000]
        );
    }

    #[test]
    fn the_shortest_pause_overrides_the_longest() {
        assert_eq!(Backoff::new(5 * MS, MS).nth(3), 5 * MS);
    }
}
