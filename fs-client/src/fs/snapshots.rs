//! Requests below a `.snap`. A node id there is the engine's alias, so nothing is counted or forgotten.
//!
//! What a snapshot has never changes, so the kernel keeps names and pages without a lease. Only the names of a `.snap` come and go.

use super::{ALWAYS_READY, Answer, UNCACHED, ZabFs};
use crate::fuse::abi::fopen;
use crate::fuse::operation::LockKind;
use crate::fuse::{Entry, Opened, Operation, Reply, RequestHeader};
use protocol::{Attr, EntryName, Errno, InodeId};
use std::rc::Rc;

impl ZabFs {
    /// An entry of a directory that is live, a `.snap`, or in a snapshot.
    pub(super) fn snapshot_entry(&self, directory: InodeId, attr: Attr) -> Entry {
        let is_frozen = self.engine.snapshots().is_frozen(directory) && !self.names.lending.is_off();
        let entry_valid = if is_frozen { self.meta.until_horizon() } else { UNCACHED };
        Entry { node: attr.inode.0, generation: 0, attr, entry_valid, attr_valid: UNCACHED }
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
            Operation::GetAttr { .. } => {
                snapshots.attr(inode).await.map(|attr| Reply::Attributes(attr, UNCACHED))
            }
            Operation::Statx { .. } => snapshots.attr(inode).await.map(|attr| Reply::Statx(attr, UNCACHED)),
            Operation::ReadLink => Ok(Reply::Data(namespace.read_link(inode).await?.into())),
            Operation::Open { flags, .. }
                if flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY =>
            {
                if flags & super::open::OPEN_TO_EXECUTE != 0 {
                    self.check_unprivileged(request).await?;
                }
                let has_pages = self.meta.writes_behind() || self.kernel.limitations().no_shared_mappings;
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
