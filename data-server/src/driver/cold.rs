//! Reads that have to wait for the disk do so on other threads, before their group sees them: meanwhile this one serves what
//! is in memory and sends heartbeats, and the disk has several things to do at once.

use super::Driver;
use crate::pg::{Footprint, Part, Upcoming};
use crate::store::{ColdBlocks, ObjectKey};
use protocol::data::IO_MAX;
use protocol::replication::{Cursor, GroupObject, PeerMessage, StreamBody};
use protocol::{InodeId, PgId};
use std::collections::BTreeMap;
use std::rc::Rc;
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

/// An object, and an offset in it.
pub(super) type Place = (ObjectKey, u32);
/// What groups wait for in the middle of a request, and whether that wait has ended. Unreadable blocks stay cold.
pub(super) type Awaited = BTreeMap<Place, bool>;

impl Driver {
    pub(super) fn resume_when_warm(self: &Rc<Self>, pg: PgId, cold: Vec<(Place, ColdBlocks)>) {
        for (place, blocks) in cold {
            if self.awaited.borrow_mut().insert(place, false).is_some() {
                continue;
            }
            let driver = self.clone();
            tokio::task::spawn_local(async move {
                driver.wait_on_thread(move || blocks.wait()).await;
                driver.awaited.borrow_mut().insert(place, true);
                driver.step(pg, |replica, cx| replica.handle_tick(cx));
                tokio::time::sleep(PATIENCE).await;
                driver.awaited.borrow_mut().remove(&place);
            });
        }
    }

    pub(super) async fn warm_up_for(&self, pg: PgId, message: &PeerMessage) {
        if let PeerMessage::Stream { body: StreamBody::Scrub { after, .. }, .. } = message {
            let first = if let Cursor::At(object) = after {
                *object
            } else {
                GroupObject { inode: InodeId(0), chunk: 0 }
            };
            self.warm_index(key_of(pg, first), Upcoming::OBJECTS_MAX + 1).await;
        }
        let footprints = self.groups.borrow().get(&pg).map(|replica| replica.footprints(message));
        futures_util::future::join_all(
            footprints.into_iter().flatten().map(|one| self.warm_up(pg, Some(one))),
        )
        .await;
    }

    /// Returns when what the group will read is in memory.
    pub(super) async fn warm_up(&self, pg: PgId, footprint: Option<Footprint>) {
        let Some(footprint) = footprint else { return };
        for part in footprint.live() {
            self.warm_part(pg, part, footprint.is_read_once()).await;
        }
        super::stripes::warm_record(self, pg, footprint.object()).await;
        let Some(manifest) = footprint.manifest() else { return };
        self.warm_part(pg, (manifest, 0..IO_MAX), false).await;
        let stored = self.store.read(key_of(pg, manifest), 0, IO_MAX as usize).ok().flatten();
        for part in footprint.versioned(&stored.map(|piece| piece.data).unwrap_or_default()) {
            self.warm_part(pg, part, false).await;
        }
    }

    /// The same for the index of so many objects.
    pub(super) async fn warm_index(&self, first: ObjectKey, objects: usize) {
        if self.store.is_index_slow() {
            let store = self.store.clone();
            self.wait_on_thread(move || store.warm_index(first, objects)).await;
        }
    }

    pub(super) async fn warm_part(&self, pg: PgId, (object, bytes): Part, is_read_once: bool) {
        let (key, length) = (key_of(pg, object), bytes.len() as u32);
        self.warm_index(key, 1).await;
        if length == 0 {
            return;
        }
        let Some(blocks) = self.store.cold_blocks(key, bytes.start.into(), length.into()) else { return };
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
        self.wait_on_thread(move || {
            if is_read_once { blocks.fetch(key, bytes.start.into(), bytes.len()) } else { blocks.wait() }
        })
        .await;
    }

    async fn wait_on_thread(&self, read: impl FnOnce() + Send + 'static) {
        let waiting = async {
            let thread = self.cold_reads.clone().acquire_owned().await;
            tokio::task::spawn_blocking(move || {
                read();
                drop(thread);
            })
            .await
        };
        // However it ended: the read finds out for itself.
        let _ = tokio::time::timeout(PATIENCE, waiting).await;
    }
}

fn key_of(pg: PgId, object: GroupObject) -> ObjectKey {
    ObjectKey { pg: pg.to_u64(), inode: object.inode.0, chunk: object.chunk }
}
