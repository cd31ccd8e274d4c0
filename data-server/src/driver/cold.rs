//! Reads that have to wait for the disk do so on other threads, before their group sees them: meanwhile this one serves what
//! is in memory and sends heartbeats, and the disk has several things to do at once.

use super::Driver;
use crate::store::ObjectKey;
use protocol::PgId;
use protocol::data::ObjectContext;
use std::time::{Duration, Instant};

/// Reads that wait for the disk at once; more wait for these.
pub(super) const READS_MAX: usize = 32;
/// A read of up to so many bytes polls for them, with a turn of all other tasks in between, for so long before it takes a thread.
const POLLED_BYTES_MAX: u32 = 128 << 10;
const POLL_TIME: Duration = Duration::from_micros(300);
/// It does not poll while more reads than this wait on threads.
const POLLED_BESIDE_MAX: usize = 4;
/// After so long the group reads by itself. A disk that answers no read then stops the server, and others take over.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

impl Driver {
    /// Returns when the bytes that a request reads are in memory.
    pub(super) async fn warm_up(&self, pg: PgId, context: &ObjectContext, offset: u32, length: u32) {
        if length == 0 {
            return;
        }
        let key = ObjectKey { pg: pg.to_u64(), inode: context.object.inode.0, chunk: context.object.chunk };
        let Some(blocks) = self.store.cold_blocks(key, offset.into(), length.into()) else { return };
        // A fast disk is done before a thread is awake. One that has a queue is not worth the processor.
        if length <= POLLED_BYTES_MAX && self.cold_reads.available_permits() + POLLED_BESIDE_MAX >= READS_MAX
        {
            blocks.request();
            let began = Instant::now();
            while began.elapsed() < POLL_TIME {
                tokio::task::yield_now().await;
                if blocks.have_arrived() {
                    return;
                }
            }
        }
        let waiting = async {
            let thread = self.cold_reads.clone().acquire_owned().await;
            tokio::task::spawn_blocking(move || {
                blocks.wait();
                drop(thread);
            })
            .await
        };
        // However it ended: the read finds out for itself.
        let _ = tokio::time::timeout(PATIENCE, waiting).await;
    }
}
