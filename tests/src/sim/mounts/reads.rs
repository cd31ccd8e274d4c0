//! Reads on the [kernel model](super::kernel): direct ones, and those through its page cache.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use fs_client::fuse::Operation;
use protocol::Errno;

use super::kernel::{Caller, Kernel, PAGE, Page, Stat};
use super::syscalls::{File, bytes_of};

impl Kernel {
    async fn request_bytes(
        &self,
        caller: Caller,
        file: &File,
        offset: u64,
        size: u64,
        is_direct: bool,
    ) -> Result<Vec<u8>, Errno> {
        let (handle, flags, lock_owner) =
            (file.handle, file.flags as u32, is_direct.then_some(caller.pid.into()));
        let operation = Operation::Read { handle, offset, size: size as u32, flags, lock_owner };
        bytes_of(self.request(caller, file.dentry.inode.node, operation).await?)
    }

    pub(super) async fn pread(
        &self,
        caller: Caller,
        file: &File,
        offset: u64,
        size: u64,
    ) -> Result<Vec<u8>, Errno> {
        if let Some(library) = self.library(caller) {
            return library.pread(file, offset, size).await;
        }
        if file.is_direct {
            return self.request_bytes(caller, file, offset, size, true).await;
        }
        // `fuse_cache_read_iter` with AUTO_INVAL_DATA. It uses the inode's size, also if it has ignored the reply.
        let inode = &file.dentry.inode;
        self.attributes(caller, inode, Some(file.handle)).await?;
        self.env.counts.borrow_mut().cached_reads += 1;
        self.copy_pages(caller, file, offset..offset + size, true).await
    }

    /// `filemap_splice_read`, which asks for no attributes. The receiver takes the bytes at once.
    pub(super) async fn sendfile(&self, caller: Caller, file: &File, size: u64) -> Result<Vec<u8>, Errno> {
        if let Some(library) = self.library(caller) {
            return library.pread(file, 0, size).await;
        }
        self.scheduler.senders.borrow_mut().insert(caller.pid);
        self.copy_pages(caller, file, 0..size, false).await
    }

    async fn copy_pages(
        &self,
        caller: Caller,
        file: &File,
        Range { start: offset, end }: Range<u64>,
        may_copy_late: bool,
    ) -> Result<Vec<u8>, Errno> {
        let (mut bytes, end) = (Vec::new(), || end.min(file.last_stat().size));
        loop {
            self.preempt(caller).await;
            let at = offset + bytes.len() as u64;
            if at >= end() {
                return Ok(bytes);
            }
            let page = self.take_page(caller, file, at / PAGE).await?;
            self.preempt(caller).await;
            let length = end().saturating_sub(at).min(PAGE - at % PAGE) as usize;
            if may_copy_late {
                self.preempt(caller).await;
            }
            bytes.extend(&page.borrow()[(at % PAGE) as usize..][..length]);
            if at + (length as u64) < (at / PAGE + 1) * PAGE {
                return Ok(bytes);
            }
        }
    }

    /// A page through the page cache, as a mapping or `sendfile` reads it.
    pub(super) async fn page(&self, caller: Caller, file: &File, page: u64) -> Result<Vec<u8>, Errno> {
        if let Some(library) = self.library(caller) {
            return library
                .pread(file, page * PAGE, PAGE)
                .await
                .map(|bytes| [bytes, vec![0; PAGE as usize]].concat()[..PAGE as usize].to_vec());
        }
        Ok(self.take_page(caller, file, page).await?.borrow().clone())
    }

    pub(super) async fn take_page(&self, caller: Caller, file: &File, page: u64) -> Result<Page, Errno> {
        let inode = &file.dentry.inode;
        let _lock = self.scheduler.await_page(caller, inode.page_lock.lock()).await;
        if let Some(bytes) = inode.pages.borrow().get(&page) {
            return Ok(bytes.clone());
        }
        inode.filling.set(Some(page));
        let version = self.version.get();
        let read = self.request_bytes(caller, file, page * PAGE, PAGE, false).await;
        inode.filling.set(None);
        let mut bytes = read?;
        let (stat, end) = (inode.stat.get(), page * PAGE + bytes.len() as u64);
        // `fuse_read_update_size`. If it keeps the size, the reader gets the padding.
        if end < stat.size.min((page + 1) * PAGE) && !inode.has_changed_since(version) {
            self.bump_version(inode);
            inode.stat.set(Stat { size: end, ..stat });
            inode.expire();
        }
        // Pages past the end of the file cannot be mapped.
        let exists = !bytes.is_empty();
        bytes.resize(PAGE as usize, 0);
        let bytes = Rc::new(RefCell::new(bytes));
        inode.pages.borrow_mut().extend(exists.then(|| (page, bytes.clone())));
        Ok(bytes)
    }
}
