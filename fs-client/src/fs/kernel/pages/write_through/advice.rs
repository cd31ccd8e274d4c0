//! Suggests `write_through=always` when the kernel could answer many of a mount's requests.

use super::Scope;
use crate::fs::ZabFs;
use crate::meta::CacheKind;
use crate::os;
use std::cell::Cell;
use std::time::Duration;

/// Larger reads cost little more than the page cache would.
const READ_BYTES_MAX: u32 = 64 << 10;
const READS_PER_SECOND_MIN: u128 = 1000;
const LOG_EVERY: Duration = Duration::from_secs(3600);

/// The small reads of writable descriptors that one mount has answered from its block cache.
#[derive(Default)]
pub(in crate::fs) struct Advice {
    reads: Cell<u64>,
    logged_at: Cell<Option<Duration>>,
}

impl Advice {
    /// Runs a direct read of `size` bytes.
    pub(in crate::fs) async fn count<T>(
        &self,
        fs: &ZabFs,
        (handle, size): (u64, u32),
        reading: impl Future<Output = T>,
    ) -> T {
        let hits = || fs.meta.counts.of(CacheKind::Blocks).0;
        let (before, read) = (hits(), reading.await);
        let would_help = size <= READ_BYTES_MAX
            && hits() > before
            && fs.pages.writes_through.get() != Scope::All
            && !fs.names.lending.is_off()
            && fs.handles.file(handle).is_ok_and(|file| {
                file.may_map() && file.flags & (libc::O_APPEND | libc::O_DIRECT) == 0 && !file.is_in_view()
            });
        self.reads.update(|reads| reads + u64::from(would_help));
        read
    }

    /// Whether there were many in the `interval` since the last call. Then the log says so now and again.
    pub(in crate::fs) fn is_due(&self, interval: Duration) -> bool {
        let (rate, now) =
            (u128::from(self.reads.take()) * 1000 / interval.as_millis().max(1), os::boottime());
        let is_due = rate >= READS_PER_SECOND_MIN;
        if is_due && self.logged_at.get().is_none_or(|at| now >= at + LOG_EVERY) {
            self.logged_at.set(Some(now));
            tracing::info!(
                "this mount answers {rate} small reads per second of files that are open for writing, as for a database; \
                 with -o write_through=always the kernel would answer them (docs/use/DATABASES.md)"
            );
        }
        is_due
    }
}
