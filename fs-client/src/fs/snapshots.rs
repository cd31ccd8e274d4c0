//! Requests below a `.snap`. A node id there is the engine's alias, so nothing is counted or forgotten.
//!
//! What a snapshot has never changes, so the kernel keeps names and pages without a lease. Only the names of a `.snap` come and go.

use super::{ALWAYS_READY, Answer, ROOT_NODE, UNCACHED, ZabFs};
use crate::fuse::abi::fopen;
use crate::fuse::operation::LockKind;
use crate::fuse::{Entry, Opened, Operation, Reply, RequestHeader};
use crate::snapshot::JobSnapshot;
use protocol::{Attr, EntryName, Errno, InodeId};
use std::rc::Rc;
use std::time::Duration;

/// How long the kernel keeps the names and attributes of a job's snapshot. The job finds out by itself if that is deleted.
const JOB_VALID: Duration = Duration::from_secs(3600);

impl ZabFs {
    /// An entry of a directory that is live, a `.snap`, or in a snapshot.
    pub(super) fn snapshot_entry(&self, directory: InodeId, attr: Attr) -> Entry {
        let is_frozen = self.engine.snapshots().is_frozen(directory) && !self.names.lending.is_off();
        let attr_valid = self.snapshot_attr_valid();
        let entry_valid = if is_frozen { self.meta.until_horizon().max(attr_valid) } else { UNCACHED };
        let node = if self.state.snapshot_root.get() == Some(attr.inode) { ROOT_NODE } else { attr.inode.0 };
        Entry { node, generation: 0, attr: self.shown_attr(attr), entry_valid, attr_valid }
    }

    fn snapshot_attr_valid(&self) -> Duration {
        if self.engine.snapshots().is_job() { JOB_VALID } else { UNCACHED }
    }

    /// Makes a directory at `path` in the root's `.snap` the root of this mount.
    pub(crate) async fn enter_snapshot(&self, path: &str) -> Result<(), Errno> {
        self.state.snapshot_root.set(Some(self.engine.snapshots().resolve(self.config.root, path).await?));
        Ok(())
    }

    /// Makes the snapshot of a job the root of this mount.
    pub(crate) async fn enter_job(&self, job: &JobSnapshot) -> Result<(), Errno> {
        let snapshots = self.engine.snapshots();
        let top = snapshots.enter_job(job).await?;
        self.state.snapshot_root.set(Some(top));
        match snapshots.lookup(top, EntryName::new(crate::special::NAME)?).await {
            Err(Errno::ENOENT) => Ok(()),
            found => found.map(|_| self.state.hides_special.set(true)),
        }
    }

    /// The alias that a request is about, if any.
    pub(super) fn alias_of(&self, node: u64, operation: &Operation) -> Option<InodeId> {
        match operation {
            _ if node != ROOT_NODE => Some(InodeId(node)).filter(|inode| crate::engine::is_alias(*inode)),
            Operation::Lookup { name } if self.is_special(node, name) && !self.state.hides_special.get() => {
                None
            }
            _ => self.state.snapshot_root.get(),
        }
    }

    /// The mount of a snapshot has no live files, so it shows the original inode numbers. They are the same in every snapshot.
    pub(super) fn shown_number(&self, inode: InodeId) -> InodeId {
        self.state.snapshot_root.get().map_or(inode, |_| self.engine.snapshots().original(inode))
    }

    fn shown_attr(&self, attr: Attr) -> Attr {
        Attr { inode: self.shown_number(attr.inode), ..attr }
    }

    /// EACCES if running a snapshot's program would give its caller privileges. The mode stays visible, so that copies keep it.
    async fn check_unprivileged(&self, request: RequestHeader) -> Result<(), Errno> {
        let program = self.engine.snapshots().attr(InodeId(request.node)).await?;
        let has = |bits| program.mode & bits == bits;
        if (has(libc::S_ISUID) && program.uid != request.uid)
            || (has(libc::S_ISGID | libc::S_IXGRP) && program.gid != request.gid)
        {
            return Err(Errno::EACCES);
        }
        match self.engine.namespace.xattr(program.inode, protocol::terms::CAPABILITY_XATTR.to_vec()).await {
            Ok(_) if request.uid != 0 => Err(Errno::EACCES),
            Ok(_) | Err(Errno::ENODATA) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    pub(super) async fn snapshot_operation(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: Operation,
    ) -> Answer {
        let answer = self.answer_in_snapshot(request, operation).await;
        answer.inspect_err(|errno| self.engine.snapshots().note_error(InodeId(request.node), *errno))
    }

    async fn answer_in_snapshot(self: &Rc<Self>, request: RequestHeader, operation: Operation) -> Answer {
        let (node, inode) = (request.node, InodeId(request.node));
        let (snapshots, namespace) = (self.engine.snapshots(), &self.engine.namespace);
        match operation {
            Operation::Lookup { name } => {
                let found = match &name[..] {
                    b"." => inode,
                    b".." => snapshots.parent(inode).await?,
                    _ => {
                        return Ok(Reply::Entry(
                            self.snapshot_entry(inode, snapshots.lookup(inode, EntryName::new(name)?).await?),
                        ));
                    }
                };
                let attr = namespace.attr(found).await?;
                Ok(Reply::Entry(if crate::engine::is_alias(found) {
                    self.snapshot_entry(inode, attr)
                } else {
                    self.entry(attr, None)
                }))
            }
            Operation::GetAttr { .. } => snapshots
                .attr(inode)
                .await
                .map(|attr| Reply::Attributes(self.shown_attr(attr), self.snapshot_attr_valid())),
            Operation::Statx { .. } => snapshots
                .attr(inode)
                .await
                .map(|attr| Reply::Statx(self.shown_attr(attr), self.snapshot_attr_valid())),
            Operation::ReadLink => Ok(Reply::Data(namespace.read_link(inode).await?.into())),
            Operation::Open { flags, .. }
                if flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY =>
            {
                if flags & super::open::OPEN_TO_EXECUTE != 0 {
                    self.check_unprivileged(request).await?;
                }
                let limitations = self.kernel.limitations();
                let has_pages = self.meta.writes_behind()
                    || limitations.no_shared_mappings
                    || limitations.loses_positions;
                Ok(Reply::Opened(Opened {
                    handle: self.engine.files.next_number(),
                    flags: fopen::NOFLUSH | if has_pages { fopen::KEEP_CACHE } else { fopen::DIRECT_IO },
                }))
            }
            Operation::Read { offset, size, .. } => {
                snapshots.read(inode, offset, size).await.map(Reply::DataParts)
            }
            Operation::Seek { offset, whence, .. } => {
                snapshots.seek(inode, offset, whence as i32 == libc::SEEK_DATA).await.map(Reply::Seek)
            }
            Operation::OpenDir { flags } => Ok(self.opendir(node, flags)),
            Operation::ReadDir { handle, offset, size, plus } => {
                self.readdir(request, handle, offset, size, plus).await
            }
            Operation::ReleaseDir { handle, .. } => {
                self.handles.remove(handle);
                Ok(Reply::Done)
            }
            Operation::GetXattr { name, size } if name == crate::snapshot::MARK_XATTR.as_bytes() => {
                super::xattrs::sized(Vec::new(), size)
            }
            Operation::GetXattr { name, size } => {
                super::xattrs::sized(namespace.xattr(inode, name).await?, size)
            }
            Operation::ListXattr { size } => self.listxattr(request, size).await,
            Operation::StatFs => self.statfs(self.config.root).await,
            Operation::Release { .. }
            | Operation::Flush { .. }
            | Operation::Fsync { .. }
            | Operation::FsyncDir { .. } => Ok(Reply::Done),
            // Nobody gets an exclusive lock, so none is in the way of a shared one.
            Operation::SetLock { lock, .. } if lock.lock.kind != LockKind::Write => Ok(Reply::Done),
            Operation::GetLock(lock) => Ok(Reply::Lock(super::locking::shown(None, lock.lock))),
            Operation::Poll { .. } => Ok(Reply::Poll(ALWAYS_READY)),
            Operation::Ioctl { .. } => Err(Errno::ENOTTY),
            // The kernel then reads and writes.
            Operation::CopyFileRange { .. } => Err(Errno::EOPNOTSUPP),
            Operation::Access { .. } | Operation::SyncFs => Err(Errno::ENOSYS),
            _ => Err(Errno::EROFS),
        }
    }
}
