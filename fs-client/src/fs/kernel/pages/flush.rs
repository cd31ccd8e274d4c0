//! Having the kernel write dirty pages back without dropping them.
//!
//! FUSE has no message for that, so a thread of the mount opens the file and calls `sync_file_range`. Where that fails, the pages
//! are invalidated.

use super::{FilePages, WHOLE_FILE};
use crate::fs::{UNCACHED, ZabFs};
use crate::fuse::abi::fopen;
use crate::fuse::{Opened, Operation, Reply, RequestHeader};
use crate::self_calls;
use protocol::{Attr, FileKind, Timestamp};
use std::rc::Rc;
use tokio::task::{JoinHandle, spawn_local};

/// The handle of that thread's descriptor, which is in no table.
const NO_HANDLE: u64 = u64::MAX;

/// One request for the dirty pages of some files.
pub(in crate::fs) struct Flush<'a> {
    fs: &'a Rc<ZabFs>,
    /// A thread that may have a descriptor of the files, or 0.
    caller: u32,
    /// The session generation to which the pages belong.
    generation: u64,
}

impl<'a> Flush<'a> {
    pub(in crate::fs) fn new(fs: &'a Rc<ZabFs>) -> Self {
        Self { fs, caller: 0, generation: fs.meta.generation() }
    }

    pub(in crate::fs) fn by(self, caller: u32) -> Self {
        Self { caller, ..self }
    }

    pub(super) fn in_generation(self, generation: u64) -> Self {
        Self { generation, ..self }
    }

    /// Returns when the servers have what was stored into the files so far.
    pub(in crate::fs) async fn run(self, nodes: &[Rc<FilePages>]) {
        let running: Vec<_> =
            nodes.iter().filter(|node| node.may_be_dirty()).map(|node| self.start(node)).collect();
        for flush in running {
            let _ = flush.await;
        }
        for node in nodes {
            self.fs.settle_invalidated(node).await;
        }
    }

    /// Resolves when the kernel has sent the file's dirty pages. It goes on if the handle is dropped.
    pub(super) fn start(&self, node: &Rc<FilePages>) -> JoinHandle<()> {
        let (fs, node, caller, generation) = (self.fs.clone(), node.clone(), self.caller, self.generation);
        node.cached_pages.flushes.begin(generation);
        spawn_local(async move {
            let thread = fs.pages.mappings.threads.acquire().await;
            let id = fs.node_id(node.inode);
            let is_flushed = fs.kernel.self_calls.flush((id, fs.file_of(id)), caller).await;
            drop(thread);
            if !is_flushed {
                let _ = fs.invalidate_in(generation, node.clone(), WHOLE_FILE).await;
            }
            node.cached_pages.flushes.end(generation);
        })
    }

    /// The reply if the request is part of that thread's `open`. It waits for nothing, as the flush's caller may have the file's
    /// lock, and it leaves the kernel's pages and attributes as they are.
    pub(in crate::fs) fn answer(fs: &ZabFs, request: RequestHeader, operation: &Operation) -> Option<Reply> {
        let is_meant =
            || self_calls::is_flushing(request.pid) && fs.pages.find(fs.inode(request.node)).is_some();
        match operation {
            Operation::Open { .. } if is_meant() => {
                let flags = fopen::DIRECT_IO | fopen::KEEP_CACHE | fopen::NOFLUSH;
                Some(Reply::Opened(Opened { handle: NO_HANDLE, flags }))
            }
            Operation::GetAttr { .. } if is_meant() => {
                // So the kernel discards the reply, and checks access against the mode that it has.
                fs.kernel.invalidate_attributes(request.node);
                fs.names.lending.note_acl_copy(request.node, false);
                let (inode, kind, never) = (fs.inode(request.node), FileKind::File, Timestamp::default());
                let (atime, mtime, ctime, btime) = (never, never, never, never);
                let attr = Attr {
                    inode,
                    kind,
                    mode: 0,
                    nlink: 1,
                    uid: 0,
                    gid: 0,
                    rdev: 0,
                    size: 0,
                    blocks: 0,
                    atime,
                    mtime,
                    ctime,
                    btime,
                };
                Some(Reply::Attributes(attr, UNCACHED))
            }
            _ => None,
        }
    }
}
