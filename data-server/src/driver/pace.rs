//! The share of the disk's time for recovery and scrubs. Pure.
//!
//! Each works for one piece, and then rests so long that it keeps its share. Beside busy clients that is the cluster's setting,
//! and it rises as they leave the disk idle.

use protocol::settings::{CONVERSION_SHARE, RECOVERY_SHARE, SCRUB_SHARE, Values, percent};
use std::ops::Range;
use std::time::Duration;

/// The clients' load is averaged over about so many milliseconds.
const WINDOW_MS: f64 = 1_000.0;
/// So many bytes count as one more request.
const REQUEST_BYTES: f64 = 65_536.0;
/// From light to full load, in requests per second.
const REQUESTS: Range<f64> = 40.0..120.0;
/// The same as the part of the time in which a request waits. A slow disk is busy with few requests.
const WAITING: Range<f64> = 0.2..0.6;
const REST_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
pub(super) enum Job {
    Recovery,
    Scrub,
    /// Erasure coding and compression.
    Conversion,
}

#[derive(Debug)]
pub(super) struct Pace {
    /// The setting for each job, from 0.01 to 1.
    shares: [f64; 3],
    /// Decaying sums over the window, which is a second.
    requests: f64,
    waiting: f64,
    decayed_at: u64,
}

impl Default for Pace {
    fn default() -> Self {
        let mut pace = Self { shares: [1.0; 3], requests: 0.0, waiting: 0.0, decayed_at: 0 };
        pace.configure(&Values::default());
        pace
    }
}

impl Pace {
    pub(super) fn configure(&mut self, settings: &Values) {
        for (share, name) in self.shares.iter_mut().zip([RECOVERY_SHARE, SCRUB_SHARE, CONVERSION_SHARE]) {
            *share = percent(settings.of(name)).map_or(*share, |percent| f64::from(percent) / 100.0);
        }
    }

    fn decay(&mut self, now: u64) {
        if now > self.decayed_at {
            let factor = (-((now - self.decayed_at) as f64) / WINDOW_MS).exp();
            (self.requests, self.waiting, self.decayed_at) =
                (self.requests * factor, self.waiting * factor, now);
        }
    }

    /// A client's request was served, here or for another primary.
    pub(super) fn note_request(&mut self, now: u64, bytes: usize, took: Duration) {
        self.decay(now);
        self.requests += 1.0 + bytes as f64 / REQUEST_BYTES;
        // One that waited for a failover says little about the disk.
        self.waiting += took.as_secs_f64().min(WAITING.start);
    }

    /// The clients' load, from 0 for light to 1 for full.
    pub(super) fn load(&mut self, now: u64) -> f64 {
        self.decay(now);
        let within = |value: f64, range: Range<f64>| {
            ((value - range.start) / (range.end - range.start)).clamp(0.0, 1.0)
        };
        within(self.requests, REQUESTS).max(within(self.waiting, WAITING))
    }

    /// The rest after a piece that took so long.
    pub(super) fn rest(&self, job: Job, load: f64, took: Duration) -> Duration {
        let least = self.shares[job as usize];
        let most = match job {
            Job::Recovery | Job::Conversion => 1.0,
            Job::Scrub => least.max(0.5),
        };
        let share = most - (most - least) * load;
        assert!(share > 0.0 && share <= 1.0, "a job neither starves nor gets more than all");
        took.mul_f64(1.0 / share - 1.0).min(REST_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::settings::Setting;

    /// The rests in milliseconds after a piece of 10, beside so many small requests per second that take `each_ms`.
    fn rests(per_second: u64, each_ms: u64) -> [u128; 2] {
        let mut pace = Pace::default();
        let set = |name, value: &str| (Setting::named(name).unwrap(), value.to_owned());
        pace.configure(&[set(RECOVERY_SHARE, "50%"), set(SCRUB_SHARE, "25%")].into_iter().collect());
        (0..5 * per_second)
            .for_each(|at| pace.note_request(at * 1000 / per_second, 4096, Duration::from_millis(each_ms)));
        let load = pace.load(5_000);
        assert!(pace.load(15_000) <= 0.0, "the load is forgotten");
        [Job::Recovery, Job::Scrub].map(|job| pace.rest(job, load, Duration::from_millis(10)).as_millis())
    }

    #[test]
    fn a_light_load_costs_nothing_and_a_full_one_leaves_the_shares() {
        assert_eq!([rests(0, 0), rests(30, 1)], [[0, 10]; 2]);
        assert_eq!([rests(1_000, 0), rests(30, 30)], [[10, 30]; 2]);
    }
}
