//! Reads that have to wait for the disk do so on other threads, before their group sees them: meanwhile this one serves what
//! is in memory and sends heartbeats, and the disk has several things to do at once.

use super::Driver;
use crate::store::ObjectKey;
use protocol::PgId;
use protocol::data::DataRequest;
use std::time::Duration;

/// Reads that wait for the disk at once; more wait for these.
pub(super) const READS_MAX: usize = 32;
/// After so long the group reads by itself. A disk that answers no read then stops the server, and others take over.
const PATIENCE: Duration = Duration::from_secs(5);

impl Driver {
    /// Returns when the bytes that a request reads are in memory.
    pub(super) async fn warm_up(&self, pg: PgId, request: &DataRequest) {
        // A reader that is near takes the bytes from the disk itself.
        let DataRequest::Read { context, offset, length: length @ 1.., near: false, .. } = request else {
            return;
        };
        let key = ObjectKey { pg: pg.to_u64(), inode: context.object.inode.0, chunk: context.object.chunk };
        let Some(wait) = self.store.cold(key, (*offset).into(), (*length).into()) else { return };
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
