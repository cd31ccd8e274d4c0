//! Open files, and everything between a write's return and stable storage.
//!
//! | module | job |
//! |---|---|
//! | `open_file`, `node` | the state of one handle, and of one inode |
//! | `leasing` | write leases, and the views that they keep current |
//! | `buffering` | the tasks that drain the [write buffers](crate::core::write_buffers) |
//! | `gaps` | refusing writes behind buffered ones that failed |
//! | `covering` | the leases and the memory of the block cache |
//! | `sync`, `ledger` | making writes durable, and reporting those that were lost |
//! | `recovery` | lost sessions, and stopping after deferred work was dropped |

mod buffering;
mod covering;
mod gaps;
mod leasing;
mod ledger;
mod node;
mod open_file;
mod privileges;
mod recovery;
mod sync;

pub(super) use buffering::{Resizing, RoundWriter};
pub(super) use leasing::Confirmed;
pub(super) use ledger::DirectoryErrors;
pub(crate) use ledger::Unheard;
pub(super) use node::Node;
pub(crate) use open_file::{Lost, OpenFile};

use super::observer::Observed;
use crate::core::write_buffers::WriteBuffers;
use crate::data::{DataClient, ReadCounts};
use crate::meta::MetaClient;
use crate::mount_options::ErrorMode;
use crate::rescue::Rescues;
use ledger::Ledger;
use node::Nodes;
use protocol::handle::Purpose;
use protocol::inode_flags::Flags;
use protocol::{Errno, FileView, InodeId, Layout};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

/// What a file is opened for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenMode {
    pub(crate) writes: bool,
    /// It only appends, which the append-only flag allows.
    pub(crate) appends: bool,
    pub(crate) purpose: Purpose,
}

/// The open files of one session.
pub(crate) struct Files {
    meta: Rc<MetaClient>,
    data: Rc<DataClient>,
    writer: Weak<dyn RoundWriter>,
    observer: Observed,
    nodes: Nodes,
    open: RefCell<BTreeMap<u64, Rc<OpenFile>>>,
    last_number: Cell<u64>,
    buffers: RefCell<WriteBuffers>,
    /// The task that drains old buffers is running.
    is_timed: Cell<bool>,
    /// So is the one that reviews cached blocks.
    is_reviewing: Cell<bool>,
    /// The block cache stays below this, whatever metadata leaves.
    pub(crate) block_bytes_max: Cell<usize>,
    ledger: RefCell<Ledger>,
    error_mode: Cell<ErrorMode>,
    rescues: Rescues,
}

impl Files {
    pub(super) fn new(
        meta: Rc<MetaClient>,
        data: Rc<DataClient>,
        writer: Weak<dyn RoundWriter>,
        observer: Observed,
        name: String,
    ) -> Self {
        Self {
            rescues: Rescues::new(meta.clone(), name),
            meta,
            data,
            writer,
            observer,
            nodes: Nodes::default(),
            open: RefCell::default(),
            last_number: Cell::new(0),
            buffers: RefCell::default(),
            is_timed: Cell::new(false),
            is_reviewing: Cell::new(false),
            block_bytes_max: Cell::new(usize::MAX),
            ledger: RefCell::default(),
            error_mode: Cell::default(),
        }
    }

    /// A handle number that this process has never used.
    pub(crate) fn next_number(&self) -> u64 {
        self.last_number.update(|last| last + 1);
        self.last_number.get()
    }

    /// The same for a file, which tells the leader whether it `writes`.
    pub(in crate::engine) fn next_handle(&self, purpose: Purpose, writes: bool) -> u64 {
        if writes { Purpose::Writing } else { purpose }.handle(self.next_number())
    }

    pub(super) fn node(&self, inode: InodeId) -> Rc<Node> {
        self.nodes.get(inode)
    }

    pub(super) async fn open(&self, inode: InodeId, mode: OpenMode) -> Result<Rc<OpenFile>, Errno> {
        self.meta.check_open(inode, mode.writes).await?;
        let number = self.next_handle(mode.purpose, mode.writes);
        let (view, flags) = match mode.writes {
            true => self
                .open_to_write(inode, number, mode.appends)
                .await
                .map(|(view, flags)| (view, Some(flags)))?,
            false if self.meta.open_leased(inode, number) => (None, None),
            false => (Some(self.meta.open_to_read(inode, number).await?), None),
        };
        if mode.purpose == Purpose::Execution {
            // It arrives before this session gives up the lease under which it was opened, and so before any change.
            self.meta.announce(inode);
        }
        let file = self.register(number, inode, mode.writes, view);
        file.node.flags.update(|known| flags.unwrap_or(known));
        Ok(file)
    }

    async fn open_to_write(
        &self,
        inode: InodeId,
        handle: u64,
        appends: bool,
    ) -> Result<(Option<FileView>, Flags), Errno> {
        let (view, protection) = self.meta.open_to_write(inode, handle).await?;
        let refusal =
            protection.flags.check(appends).err().or(protection.is_running.then_some(Errno::ETXTBSY));
        if let Some(errno) = refusal {
            self.meta.close_file(inode, handle, false).await;
            return Err(errno);
        }
        Ok((view, protection.flags))
    }

    /// Lists a handle that the session has opened. A file with a write-behind lease comes without a view.
    pub(super) fn register(
        &self,
        number: u64,
        inode: InodeId,
        writes: bool,
        view: Option<FileView>,
    ) -> Rc<OpenFile> {
        let node = self.nodes.get(inode);
        // The answer to an opening may have been overtaken by a change of this session; reads check it anyway.
        if let Some(view) = view.filter(|_| !node.lease.owns_size()) {
            node.note_view(view);
        }
        let file = OpenFile::new(number, node, writes);
        let earlier = self.open.borrow_mut().insert(number, file.clone());
        assert!(earlier.is_none(), "a handle number is used once");
        file
    }

    pub(super) fn begin_close(&self, file: &OpenFile) {
        let listed = self.open.borrow_mut().remove(&file.number());
        assert!(listed.is_some(), "a file is closed once");
        self.data.forget_ahead(file.inode());
        file.close();
    }

    /// Returns the write lease after the last writer, and tells the leader. The file's buffer is drained by now.
    pub(super) async fn finish_close(&self, file: &OpenFile) {
        let node = &file.node;
        if super::is_alias(node.inode) {
            return;
        }
        if node.writers.get() == 0 && node.lease.owns_size() {
            // Returning the write lease would cut the batch short, once for every large file that `tar` extracts.
            self.meta.outlast_deferred(node.inode).await;
        }
        if node.writers.get() == 0 {
            self.return_lease(file).await;
        }
        self.meta.close_file(node.inode, file.number(), false).await;
    }

    /// Returns the file's write lease, unless it is in use again.
    pub(crate) async fn return_lease(&self, file: &OpenFile) {
        file.node.lease.change(|lease, _| lease.close());
        file.node.lease.left().await;
    }

    pub(crate) fn is_open(&self, inode: InodeId) -> bool {
        self.nodes.find(inode).is_some_and(|node| node.opened.get() > 0)
    }

    /// Whether a process executes the file through this session.
    pub(super) fn is_executed(&self, inode: InodeId) -> bool {
        let executions = Purpose::Execution.handle(0)..;
        let executes = |file: &OpenFile| Purpose::of(file.number()) == Purpose::Execution;
        self.open.borrow().range(executions).any(|(_, file)| executes(file) && file.inode() == inode)
    }

    /// Whether the file is open, or still has writes or a lease from when it was.
    pub(crate) fn is_in_use(&self, inode: InodeId) -> bool {
        self.nodes.find(inode).is_some()
    }

    fn open_files(&self, is_wanted: impl Fn(&OpenFile) -> bool) -> Vec<Rc<OpenFile>> {
        self.open.borrow().values().filter(|file| is_wanted(file)).cloned().collect()
    }

    /// Checks a change of an open file's bytes. The leader is asked only if the flags that were seen last forbid it.
    pub(crate) async fn check_flags(&self, inode: InodeId, appends: bool) -> Result<(), Errno> {
        let Some(node) = self.nodes.find(inode) else { return Ok(()) };
        if node.flags.get().check(appends).is_err() {
            node.flags.set(self.meta.flags(inode).await?);
        }
        node.flags.get().check(appends)
    }

    /// The size of a file whose committed size is `committed`, with this session's writes that have returned.
    pub(crate) fn size(&self, inode: InodeId, committed: u64) -> u64 {
        let drained = self.nodes.find(inode).map_or(committed, |node| node.lease.get().size(committed));
        self.buffers.borrow().size(inode, drained)
    }

    /// A file's size as of the leader's last answer, and a lower bound that includes deferred and buffered appends.
    pub(crate) fn last_sizes(&self, inode: InodeId) -> (Option<u64>, u64) {
        let node = self.nodes.get(inode);
        let committed = node.view().map(|view| view.attr.size).or(node.last_inline().map(|(_, size)| size));
        (committed, self.size(inode, committed.unwrap_or(0)))
    }

    /// The number of the view at hand, or 0.
    pub(crate) fn data_revision(&self, inode: InodeId) -> u64 {
        self.nodes.find(inode).and_then(|node| node.view()).map_or(0, |view| view.data_revision)
    }

    /// Whether the file was in its znode when it was last seen.
    pub(crate) fn was_inline(&self, inode: InodeId) -> bool {
        let view = self.nodes.find(inode).and_then(|node| node.view());
        self.meta.read_leased(inode, 0, 0).is_some() || view.is_some_and(|view| view.layout != Layout::Chunks)
    }

    /// Memory of the views of inline files.
    pub(crate) fn inline_bytes(&self) -> usize {
        self.nodes.inline_bytes()
    }

    pub(crate) fn read_counts(&self) -> ReadCounts {
        self.data.read_counts()
    }

    pub(crate) fn unsynced_groups(&self) -> usize {
        self.data.unsynced_groups()
    }
}
