//! `write` and `fsync` on the [kernel model](super::kernel).

use bytes::Bytes;
use fs_client::fuse::operation::Write;
use fs_client::fuse::{Operation, Reply};
use protocol::Errno;

use super::kernel::{Caller, Kernel, Stat};
use super::syscalls::{EPROTO, File};

impl Kernel {
    /// Appends if there is no offset.
    pub(super) async fn write(
        &self,
        caller: Caller,
        file: &File,
        offset: Option<u64>,
        data: Bytes,
    ) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.write(file, offset, data).await;
        }
        let (inode, length) = (&file.dentry.inode, data.len() as u64);
        let _lock = match offset {
            _ if !file.is_direct => (None, None),
            Some(offset) if offset + length <= inode.stat.get().size => (Some(inode.lock.read().await), None),
            _ => (None, Some(inode.lock.write().await)),
        };
        let flags = (file.flags | if offset.is_none() { libc::O_APPEND } else { 0 }) as u32;
        let (handle, offset, lock_owner) =
            (file.handle, offset.unwrap_or(inode.stat.get().size), Some(caller.pid.into()));
        let write =
            Write { handle, offset, data, flags, lock_owner, from_cache: false, kill_suid_gid: false };
        if !file.is_direct {
            return self.write_through(caller, file, write).await;
        }
        self.drop_written_pages(caller, inode, offset..offset + length).await;
        let reply = self.request(caller, inode.node, Operation::Write(write)).await;
        self.drop_written_pages(caller, inode, offset..offset + length).await;
        // `fuse_write_update_attr`
        self.bump_version(inode);
        inode.expire();
        if reply? != Reply::Written(length as u32) {
            return Err(EPROTO);
        }
        let stat = inode.stat.get();
        inode.stat.set(Stat { size: stat.size.max(offset + length), ..stat });
        Ok(())
    }

    pub(super) async fn fsync(&self, caller: Caller, file: &File) -> Result<(), Errno> {
        if let Some(library) = self.library(caller) {
            return library.fsync(file).await;
        }
        let inode = &file.dentry.inode;
        let _lock = inode.lock.write().await;
        self.request(caller, inode.node, Operation::Fsync { handle: file.handle, data_only: false })
            .await
            .map(drop)
    }
}
