//! Joins the pages that the kernel writes back one by one.
//!
//! It does that whenever it drops dirty pages: for an invalidation, and at every `open` and `mmap` of the file. It waits for each
//! answer, so a round trip to the servers for every page would take minutes for a large mapping. From the second page on they are
//! answered at once, and sent together.

use super::FilePages;
use super::write_back::Pages;
use crate::fs::ZabFs;
use crate::fuse::operation::Write;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_local;
use tokio::time::sleep;

/// The largest page of any machine.
const PAGE_BYTES_MAX: usize = 64 << 10;
/// Pages are sent when there are this many bytes, or none has come for this long.
const RUN_BYTES_MAX: usize = 1 << 20;
const LINGER: Duration = Duration::from_millis(2);

/// Adjacent pages that are answered and not sent. They count as a write-back of [`RUN_BYTES_MAX`].
struct Run {
    pages: Pages,
    bytes: Vec<u8>,
    room: OwnedSemaphorePermit,
}

/// Of one file.
#[derive(Default)]
pub(in crate::fs) struct Gatherer {
    run: RefCell<Option<Run>>,
    /// Where the last write-back ended if it was one page, and how many fills there had been by then.
    last: Cell<Option<(u64, u64)>>,
    is_timed: Cell<bool>,
}

impl ZabFs {
    /// Takes a write-back if it is a further page of such a series. Otherwise what was gathered is sent ahead of it.
    pub(in crate::fs) fn gather(self: &Rc<Self>, node: &Rc<FilePages>, write: &Write) -> bool {
        let (gatherer, fills) = (&node.write_backs.gatherer, node.cached_pages.fills());
        let this = (write.data.len() <= PAGE_BYTES_MAX)
            .then(|| (write.offset.saturating_add(write.data.len() as u64), fills));
        let (is_adjacent, is_in_series) = match (gatherer.last.get(), this) {
            // A fill in between shows a program at work.
            (Some((end, before)), Some(_)) if before == fills => {
                (end == write.offset, node.cached_pages.are_being_invalidated())
            }
            _ => (false, false),
        };
        let fits = |run: &&mut Run| is_adjacent && run.bytes.len() + write.data.len() <= RUN_BYTES_MAX;
        let is_added = gatherer
            .run
            .borrow_mut()
            .as_mut()
            .filter(fits)
            .map(|run| run.bytes.extend(&write.data[..]))
            .is_some();
        if !is_added {
            self.send_gathered(node);
        }
        gatherer.last.set(this);
        is_added || ((is_adjacent || is_in_series) && self.begin_run(node, write))
    }

    /// `false` if there is no room: then the kernel has to wait.
    fn begin_run(self: &Rc<Self>, node: &Rc<FilePages>, write: &Write) -> bool {
        let Ok(room) = self.pages.page_room.free.clone().try_acquire_many_owned(RUN_BYTES_MAX as u32) else {
            return false;
        };
        let range = write.offset..write.offset.saturating_add(RUN_BYTES_MAX as u64);
        let pages = self.begin_pages(node.clone(), range, write.kill_suid_gid);
        node.write_backs.gatherer.run.replace(Some(Run { pages, bytes: write.data.to_vec(), room }));
        if !node.write_backs.gatherer.is_timed.replace(true) {
            spawn_local(self.clone().send_when_idle(node.clone()));
        }
        true
    }

    async fn send_when_idle(self: Rc<Self>, node: Rc<FilePages>) {
        let gatherer = &node.write_backs.gatherer;
        while gatherer.run.borrow().is_some() {
            let before = gatherer.last.get();
            sleep(LINGER).await;
            if gatherer.last.get() == before {
                self.send_gathered(&node);
            }
        }
        gatherer.is_timed.set(false);
    }

    /// Ends the series. This has to precede whatever changes the file's baselines without waiting for its write-backs.
    pub(in crate::fs) fn send_gathered(self: &Rc<Self>, node: &FilePages) {
        node.write_backs.gatherer.last.set(None);
        let Some(Run { mut pages, bytes, mut room }) = node.write_backs.gatherer.run.take() else { return };
        let write_back = &mut pages.write_back;
        write_back.range.end = write_back.range.start + bytes.len() as u64;
        node.write_backs.under_way.borrow_mut().insert(write_back.number, write_back.range.clone());
        node.write_backs.ended.notify_waiters();
        // Each is a task and a request, so even one page counts for the largest.
        drop(room.split(RUN_BYTES_MAX - bytes.len().max(PAGE_BYTES_MAX)));
        pages.filled = self.last_fill(node.inode, write_back.range.clone());
        let (offset, bytes) = (write_back.range.start, Bytes::from(bytes));
        let changes = pages.take_changes(self, offset, &bytes);
        if !changes.is_empty() {
            let unsent = self.engine.files.rescues().pages.add(node.inode, offset, bytes);
            self.finish_pages(node.inode, self.clone().write_pages(pages, changes, unsent, room));
        }
    }
}
