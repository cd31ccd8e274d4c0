//! How long the disk takes to sync, for the metadata leader to compare with other servers'. Pure.

use protocol::health::REPORTED_SYNC_MS;

use crate::pg::Tick;

/// Even a busy disk writes so many bytes in a millisecond. That much of a sync is not held against it.
const BYTES_PER_MS: u64 = 20_000;
/// After a sync of so many milliseconds an idle disk is probed, so that the estimate is confirmed or ends.
const SUSPICIOUS_MS: u32 = 100;
const PROBE_AFTER_MS: u64 = 500;
/// An older estimate is not reported.
const VALID_MS: u64 = 20_000;

/// Times one sync after the other.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncTimer {
    /// The ticket that is to become durable, since when, and the bytes that may have to be written for it.
    running: Option<(u64, Tick, u64)>,
    /// Submitted since the last one began.
    bytes: u64,
    /// Milliseconds of the last syncs, the newest first.
    took: [u32; 3],
    ended: Tick,
}

impl SyncTimer {
    pub(super) fn submitted(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }

    pub(super) fn requested(&mut self, now: Tick, ticket: u64) {
        if self.running.is_none() {
            self.running = Some((ticket, now, std::mem::take(&mut self.bytes)));
        }
    }

    pub(super) fn advance(&mut self, now: Tick, durable: u64) {
        if let Some((_, began, bytes)) = self.running.take_if(|(ticket, ..)| *ticket <= durable) {
            let took = now.since(began).saturating_sub((bytes + self.bytes) / BYTES_PER_MS);
            self.took = [took.try_into().unwrap_or(u32::MAX), self.took[0], self.took[1]];
            self.ended = now;
        }
    }

    pub(super) fn wants_probe(&self, now: Tick) -> bool {
        self.running.is_none() && self.took[0] >= SUSPICIOUS_MS && now.since(self.ended) >= PROBE_AFTER_MS
    }

    /// What each of the last syncs took at least, if that is worth a report.
    pub(super) fn estimate(&self, now: Tick) -> Option<u32> {
        let least = self.took.into_iter().min().filter(|_| now.since(self.ended) < VALID_MS);
        least.filter(|ms| *ms >= REPORTED_SYNC_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_slow_syncs_are_reported_but_no_large_ones_and_no_single_stall() {
        let (mut timer, mut now) = (SyncTimer::default(), 0);
        let mut sync = |bytes, ms| {
            timer.submitted(bytes);
            timer.requested(Tick(now), now + 1);
            now += ms;
            timer.advance(Tick(now), now);
            (timer.estimate(Tick(now)), timer.wants_probe(Tick(now + PROBE_AFTER_MS)))
        };
        assert_eq!([sync(0, 4000), sync(0, 2)], [(None, true), (None, false)]);
        assert_eq!([(); 3].map(|()| sync(100 << 20, 2000))[2], (None, false));
        assert_eq!(
            [sync(0, 900), sync(0, 700), sync(0, 800)],
            [(None, true), (None, true), (Some(700), true)]
        );
        assert_eq!(sync(0, 3), (None, false));
    }
}
