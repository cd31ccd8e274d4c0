//! Pages that programs changed through mappings, and that the kernel writes back.
//!
//! Whoever waits for a write-back (msync, close, the end of a program) waits inside the kernel, where no signal ends it. So one
//! that lasts is answered before it is done, and whatever has to see its pages, or to make sure of them, waits for them here,
//! with a request that a fatal signal ends:
//!
//! * write-backs that overlap go out in their order, though the kernel takes the first for done;
//! * READ, WRITE, FSYNC, FLUSH and changes of size or time come behind them, and for a while so do releases of locks, which pages of
//!   any file may have relied on;
//! * one that fails after its answer makes every fsync and close of the descriptors fail that are open then.
//!
//! Whatever waits here waits for what came before it and for nothing later: so nobody waits for each other.
//!
//! Together they have [`ROOM_BYTES`]. What finds no room for [`PATIENCE`] fails, which the kernel reports to msync and fsync.

use super::bare::Comparison;
use super::baselines::Changes;
use super::flush::Flush;
use super::{FilePages, gather};
use crate::fs::{Answer, ZabFs};
use crate::fuse::Reply;
use crate::fuse::operation::Write;
use crate::rescue::UnsentRun;
use bytes::Bytes;
use protocol::{Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_local;
use tokio::time::timeout;

/// Most bytes of mapped pages that are on their way from one mount.
const ROOM_BYTES: usize = 64 << 20;
/// How long a write-back waits for room, and the end of a mount for all of them.
pub(crate) const PATIENCE: Duration = Duration::from_secs(120);
/// A write-back that takes longer is answered before it is done.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);

/// Room for the pages of one mount.
pub(in crate::fs) struct PageRoom {
    pub(super) free: Arc<Semaphore>,
    patience: Duration,
}

impl Default for PageRoom {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(ROOM_BYTES)), patience: PATIENCE }
    }
}

impl PageRoom {
    /// First come, first served. `None` if there was none in time.
    async fn take(&self, bytes: u32) -> Option<OwnedSemaphorePermit> {
        timeout(self.patience, self.free.clone().acquire_many_owned(bytes)).await.ok()?.ok()
    }

    /// Whether no page is on its way.
    fn is_all_free(&self) -> bool {
        self.free.available_permits() == ROOM_BYTES
    }
}

/// Those of one file that have not ended.
#[derive(Default)]
pub(crate) struct WriteBacks {
    begun: Cell<u64>,
    pub(super) under_way: RefCell<BTreeMap<u64, ops::Range<u64>>>,
    pub(super) ended: Notify,
    pub(super) gatherer: gather::Gatherer,
}

impl WriteBacks {
    /// How many have begun.
    pub(in crate::fs) fn begun(&self) -> u64 {
        self.begun.get()
    }

    /// How many have finished.
    pub(in crate::fs) fn finished(&self) -> u64 {
        self.begun() - self.under_way.borrow().len() as u64
    }

    /// Whether one that touches `range` has not finished.
    pub(super) fn touches(&self, range: &ops::Range<u64>) -> bool {
        self.under_way.borrow().values().any(|other| other.start < range.end && range.start < other.end)
    }

    /// Waits for those that began so far and touch `range`.
    pub(in crate::fs) async fn settle(&self, range: ops::Range<u64>) {
        self.outlast(self.begun(), &range).await;
    }

    /// Waits for the first `begun`.
    pub(in crate::fs) async fn settle_first(&self, begun: u64) {
        self.outlast(begun, &(0..u64::MAX)).await;
    }

    /// Waits for those that touch `range` and have a lower number than `before`.
    async fn outlast(&self, before: u64, range: &ops::Range<u64>) {
        loop {
            let ended = self.ended.notified();
            tokio::pin!(ended);
            ended.as_mut().enable();
            let overlaps = |other: &ops::Range<u64>| other.start < range.end && range.start < other.end;
            if !self.under_way.borrow().range(..before).any(|(_, other)| overlaps(other)) {
                return;
            }
            ended.await;
        }
    }
}

/// One that is under way.
pub(super) struct WriteBack {
    node: Rc<FilePages>,
    pub(super) number: u64,
    pub(super) range: ops::Range<u64>,
}

impl WriteBack {
    pub(super) fn begin(node: Rc<FilePages>, range: ops::Range<u64>) -> Self {
        let all = &node.write_backs;
        let number = all.begun.replace(all.begun.get() + 1);
        all.under_way.borrow_mut().insert(number, range.clone());
        Self { node, number, range }
    }

    /// Waits for what it overwrites.
    pub(super) async fn turn(&self) {
        self.node.write_backs.outlast(self.number, &self.range).await;
    }
}

impl Drop for WriteBack {
    fn drop(&mut self) {
        self.node.write_backs.under_way.borrow_mut().remove(&self.number);
        self.node.write_backs.ended.notify_waiters();
    }
}

/// A write-back, and the circumstances under which the kernel sent it.
pub(super) struct Pages {
    pub(super) write_back: WriteBack,
    generation: u64,
    /// Operations of callers that are gone.
    earlier: Vec<u64>,
    /// When its pages were last filled.
    pub(super) filled: u64,
    kill_privileges: bool,
    /// There is one while bare pages among them have not been compared.
    comparison: Option<Comparison>,
}

impl Pages {
    /// What a mapping changed in them.
    pub(super) fn take_changes(&mut self, fs: &Rc<ZabFs>, offset: u64, data: &Bytes) -> Changes {
        let node = &self.write_back.node;
        let changes = fs.pages.mappings.baselines.borrow_mut().take_changes(node.inode, offset, data);
        if !changes.bare.is_empty() {
            self.comparison = Some(Comparison::begin(node));
            fs.pages.evict_baselines();
        }
        changes
    }
}

impl ZabFs {
    pub(in crate::fs) async fn write_back(self: &Rc<Self>, id: u64, write: Write) -> Answer {
        let length = write.data.len() as u32;
        let node = self.pages.get(self.inode(id));
        let inode = node.inode;
        if self.gather(&node, &write) {
            return Ok(Reply::Written(length));
        }
        let range = write.offset..write.offset.saturating_add(length.into());
        let mut pages = self.begin_pages(node, range, write.kill_suid_gid);
        let changes = pages.take_changes(self, write.offset, &write.data);
        if changes.is_empty() {
            return Ok(Reply::Written(length));
        }
        let unsent = self.engine.files.rescues().pages.add(inode, write.offset, write.data);
        let Some(room) = self.pages.page_room.take(length).await else {
            self.engine.files.note_losses([]);
            self.roll_back_changes(changes.rollback);
            tracing::error!(%inode, "changed pages of a mapping are lost: no server took any for {PATIENCE:?}; msync and fsync say EIO");
            return Err(Errno::EIO);
        };
        let mut writing = Box::pin(self.clone().write_pages(pages, changes, unsent, room));
        match timeout(ANSWER_WITHIN, &mut writing).await {
            Ok(written) => written?,
            Err(_) => self.finish_pages(inode, writing),
        }
        Ok(Reply::Written(length))
    }

    pub(super) fn begin_pages(
        &self,
        node: Rc<FilePages>,
        range: ops::Range<u64>,
        kill_privileges: bool,
    ) -> Pages {
        Pages {
            generation: node.cached_pages.generation(self.meta.generation()),
            earlier: self.waiting.changes_to(self.node_id(node.inode)),
            filled: self.last_fill(node.inode, range.clone()),
            kill_privileges,
            comparison: None,
            write_back: WriteBack::begin(node, range),
        }
    }

    /// Goes on with a write-back that is answered.
    pub(super) fn finish_pages(
        self: &Rc<Self>,
        inode: InodeId,
        writing: impl Future<Output = Result<(), Errno>> + 'static,
    ) {
        let fs = self.clone();
        spawn_local(async move {
            if let Err(errno) = writing.await {
                fs.lose_pages(inode, errno);
            }
        });
    }

    pub(super) async fn write_pages(
        self: Rc<Self>,
        pages: Pages,
        mut changes: Changes,
        unsent: UnsentRun,
        _room: OwnedSemaphorePermit,
    ) -> Result<(), Errno> {
        let Pages { write_back, generation, earlier, filled, kill_privileges, comparison } = pages;
        self.fence.searches_finished().await;
        // A claim is granted only when those who lost it have closed the file.
        let is_fenced =
            self.handles.has_lost_locks(write_back.node.inode) && !write_back.node.sharing.is_claimed();
        if is_fenced || self.meta.is_stopped() {
            self.drop_pages(&write_back, filled);
            return Ok(());
        }
        let writing = async {
            if let Some(comparison) = comparison {
                changes.writes.extend(comparison.run(&self, &changes.bare).await?);
            }
            self.outlast(earlier).await;
            write_back.turn().await;
            let inode = write_back.node.inode;
            self.engine.contents.write_back(inode, changes.writes, generation, kill_privileges).await
        };
        let mut written = writing.await;
        if written.is_err() {
            write_back.node.retention.note_failure();
        }
        if written.is_err() && self.state.is_leaving.get() {
            unsent.keep();
        }
        if written.is_err() && self.meta.generation() != generation {
            self.drop_pages(&write_back, filled);
            written = Ok(());
        } else if written.is_err() {
            self.roll_back_changes(changes.rollback);
        }
        written
    }

    /// Has the kernel write back every dirty page.
    pub(crate) async fn flush_mappings(self: &Rc<Self>) {
        let mut mapped = self.pages.all();
        mapped.retain(|node| node.may_be_dirty());
        Flush::new(self).run(&mapped).await;
    }

    /// The same, for as long as servers take pages. Returns whether they have all.
    pub(crate) async fn flush_mappings_while_served(self: &Rc<Self>) -> bool {
        let flush = async {
            self.flush_mappings().await;
            self.settle_pages().await;
        };
        let (nodes, mut flushing) = (self.pages.all(), Box::pin(flush));
        let finished = || nodes.iter().map(|node| node.write_backs.finished()).sum::<u64>();
        loop {
            let before = finished();
            let is_flushed = timeout(super::UNLOCK_TIMEOUT, &mut flushing).await.is_ok();
            if is_flushed || finished() == before {
                return is_flushed;
            }
        }
    }

    /// Waits for all pages that are on their way now, of any file.
    pub(crate) async fn settle_pages(&self) {
        if self.pages.page_room.is_all_free() {
            return;
        }
        let under_way: Vec<_> =
            self.pages.all().into_iter().map(|node| (node.write_backs.begun(), node)).collect();
        for (begun, node) in under_way {
            node.write_backs.settle_first(begun).await;
        }
    }

    /// Reports pages that may not be written any more to the descriptors that can have mapped them. An error to the kernel would
    /// fail the next read or close of any process, the lock's new holder among them.
    fn drop_pages(self: &Rc<Self>, write_back: &WriteBack, filled: u64) {
        let inode = write_back.node.inode;
        // The pages and their baselines now differ from the file.
        self.invalidate(write_back.node.clone(), write_back.range.clone());
        self.engine.files.note_losses([]);
        for file in self.handles.files() {
            let may_be_its = file.inode() == inode && file.may_map() && file.opened_at_fill.get() < filled;
            if may_be_its {
                self.engine.files.fail_once(&file.open);
            }
            if may_be_its && !file.dropped_pages.replace(true) {
                tracing::error!(%inode, "changed pages of a mapping are dropped after the loss of a lock or the session; msync says EIO");
            }
        }
    }

    fn lose_pages(&self, inode: InodeId, errno: Errno) {
        tracing::error!(%inode, %errno, "changed pages of a mapping are lost; fsync and close of the file say EIO");
        self.engine.files.lose_bytes(inode);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::tests::{Setup, run, setup};
    use crate::engine::testing::{chunk_view, open_held};
    use crate::fs::{FileHandle, FsConfig, Handle};
    use crate::fuse::abi::opcode;
    use crate::fuse::{Operation, RequestHeader};
    use protocol::data::DataError;
    use std::task::{Context, Waker};
    use std::time::Instant;

    const FILE: u64 = 9;

    fn pages(offset: u64, byte: u8) -> Write {
        Write {
            handle: 0,
            offset,
            data: Bytes::from(vec![byte; 4096]),
            flags: 0,
            lock_owner: None,
            from_cache: true,
            kill_suid_gid: false,
        }
    }

    /// A file of 100,000 bytes whose size nobody else changes.
    fn held_file(setup: &Setup) -> (Rc<ZabFs>, Rc<FileHandle>) {
        setup.world.borrow_mut().size = 100_000;
        let config = FsConfig {
            root: InodeId(1),
            read_only: false,
            host: "h".to_owned(),
            mountpoint: "/mnt".to_owned(),
            relatime: false,
            timeout: None,
        };
        let fs = ZabFs::new(setup.client.meta().clone(), setup.client.clone(), config, Default::default());
        let open = open_held(&fs.engine, chunk_view(FILE, 100_000, 100_000));
        let file = FileHandle::new(open, fs.pages.get(InodeId(FILE)), libc::O_RDWR as u32);
        fs.handles.insert(file.open.number(), Handle::File(file.clone()));
        fs.finish_fill(&file.pages, 0, 8192, &[]);
        (fs, file)
    }

    #[test]
    fn a_write_back_that_lasts_is_answered_and_others_wait_for_it() {
        run(async {
            let setup = setup().await;
            let (fs, file) = held_file(&setup);
            let (node, number) = (&file.pages, file.open.number());
            setup.world.borrow_mut().held_writes = Some(1);
            assert_eq!(fs.write_back(FILE, pages(4096, 1)).await, Ok(Reply::Written(4096)));
            // The same page again: not before the first is there.
            assert_eq!(fs.write_back(FILE, pages(4096, 2)).await, Ok(Reply::Written(4096)));
            node.write_backs.settle(0..4096).await;
            let syncing = spawn_local({
                let fs = fs.clone();
                async move { fs.fsync(number).await }
            });
            tokio::task::yield_now().await;
            assert!(!syncing.is_finished(), "its pages are not there");
            setup.world.borrow_mut().held_writes = None;
            setup.world.borrow().released.notify_waiters();
            assert_eq!(syncing.await.expect("no panic"), Ok(Reply::Done));
            assert_eq!(setup.world.borrow().writes(), 2);

            setup.world.borrow_mut().held_writes = Some(0);
            assert_eq!(fs.write_back(FILE, pages(0, 3)).await, Ok(Reply::Written(4096)));
            setup.world.borrow_mut().errors.push_back(DataError::Full);
            assert_eq!(fs.write_back(FILE, pages(0, 4)).await, Ok(Reply::Written(4096)));
            setup.world.borrow_mut().held_writes = None;
            setup.world.borrow().released.notify_waiters();
            assert_eq!(fs.fsync(number).await, Err(Errno::EIO), "it was told that they are written");
            assert_eq!(fs.flush(FILE, number, 0).await, Err(Errno::EIO), "close(2) says so, too");
        });
    }

    #[test]
    fn pages_that_were_refused_are_written_when_the_program_repeats_its_stores() {
        run(async {
            let setup = setup().await;
            let (fs, _file) = held_file(&setup);
            setup.world.borrow_mut().errors.push_back(DataError::Full);
            assert_eq!(fs.write_back(FILE, pages(0, 1)).await, Err(Errno::ENOSPC));
            let before = setup.world.borrow().writes();
            assert_eq!(fs.write_back(FILE, pages(0, 1)).await, Ok(Reply::Written(4096)));
            assert_eq!(setup.world.borrow().writes(), before + 1);
        });
    }

    /// An OPEN that came while pages waited for room, and whose caller was killed, waits for them; not they for it.
    #[test]
    fn pages_do_not_wait_for_who_waits_for_them() {
        run(async {
            let setup = setup().await;
            let (fs, _node) = held_file(&setup);
            let all = fs.pages.page_room.take(ROOM_BYTES as u32).await;
            let writing = spawn_local({
                let fs = fs.clone();
                async move { fs.write_back(FILE, pages(0, 1)).await }
            });
            tokio::task::yield_now().await;
            let header = RequestHeader { unique: 7, node: FILE, uid: 0, gid: 0, pid: 1 };
            fs.waiting.register(header, &Operation::StatFs, opcode::OPEN, Instant::now());
            let opening = spawn_local({
                let fs = fs.clone();
                async move {
                    fs.outlast_changes(FILE).await;
                    fs.waiting.finish(7);
                }
            });
            tokio::task::yield_now().await;
            fs.waiting.abandon(7);
            drop(all);
            assert_eq!(writing.await.expect("no panic"), Ok(Reply::Written(4096)));
            opening.await.expect("no panic");
        });
    }

    #[tokio::test]
    async fn those_that_overlap_take_turns() {
        let node = Rc::new(FilePages::default());
        let first = WriteBack::begin(node.clone(), 0..4096);
        let again = WriteBack::begin(node.clone(), 0..8192);
        let elsewhere = WriteBack::begin(node.clone(), 8192..12_288);
        elsewhere.turn().await;
        node.write_backs.settle(12_288..u64::MAX).await;
        let mut turn = std::pin::pin!(again.turn());
        let mut context = Context::from_waker(Waker::noop());
        assert!(turn.as_mut().poll(&mut context).is_pending());
        drop(first);
        assert!(turn.as_mut().poll(&mut context).is_ready());
    }

    #[tokio::test]
    async fn room_is_bounded_and_so_is_waiting_for_it() {
        let room = PageRoom { patience: Duration::from_millis(1), ..PageRoom::default() };
        let taken = room.take(ROOM_BYTES as u32).await;
        assert!(taken.is_some() && room.take(1).await.is_none());
        drop(taken);
        assert!(room.take(1).await.is_some());
    }
}
