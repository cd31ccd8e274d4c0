//! The memory allocator.

use std::thread;
use std::time::Duration;

/// Every request makes and frees dozens of small pieces of memory that live differently long: the C library's
/// allocator spends a third of a metadata server's time on them. (Without huge pages: with them a server takes 200 MiB
/// instead of 70, and the kernel spends its time clearing them.)
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const PURGE_EVERY: Duration = Duration::from_millis(250);

/// Starts a thread that returns freed memory to the system. mimalloc does that only once in thousands of allocations, so a
/// process would keep the buffers of its last burst.
pub(crate) fn purge_periodically() {
    let started = thread::Builder::new().name("purge".into()).spawn(|| {
        loop {
            thread::sleep(PURGE_EVERY);
            mimalloc::collect(true);
        }
    });
    if let Err(error) = started {
        tracing::warn!(
            "freed memory will return to the system late, because a thread cannot be started: {error}"
        );
    }
}
