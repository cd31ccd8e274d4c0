//! Reads that have to wait for the disk do so on other threads, before their group sees them: meanwhile this one serves what
//! is in memory and sends heartbeats, and the disk has several things to do at once.

use super::Driver;
use crate::store::{BLOCK_BYTES, ObjectKey};
use protocol::PgId;
use protocol::data::ObjectContext;
use std::time::Duration;

/// Reads that wait for the disk at once; more wait for these.
pub(super) const READS_MAX: usize = 32;
/// A small read looks so often whether its block has arrived, with a turn of all other tasks in between, before it takes a thread.
const LOOKS_MAX: usize = 16;
/// After so long the group reads by itself. A disk that answers no read then stops the server, and others take over.
const PATIENCE: Duration = Duration::from_secs(5);

impl Driver {
    /// Returns when the bytes that a request reads are in memory.
    pub(super) async fn warm_up(&self, pg: PgId, context: &ObjectContext, offset: u32, length: u32) {
        if length == 0 {
            return;
        }
        let key = ObjectKey { pg: pg.to_u64(), inode: context.object.inode.0, chunk: context.object.chunk };
        let cold = || self.store.cold(key, offset.into(), length.into());
        // The first look sets the disk to work on a block, and a fast one is done before a thread is awake.
        if length as usize <= BLOCK_BYTES {
            for _ in 0..LOOKS_MAX {
                if cold().is_none() {
                    return;
                }
                tokio::task::yield_now().await;
            }
        }
        let Some(wait) = cold() else { return };
        let waiting = async {
            let thread = self.cold_reads.clone().acquire_owned().await;
            tokio::task::spawn_blocking(move || {
                wait();
                drop(thread);
            })
            .await
        };
        // However it ended: the read finds out for itself.
        let _ = tokio::time::timeout(PATIENCE, waiting).await;
    }
}
