//! Listings.

use super::error::Context;
use super::thread::Caller;
use super::vfs::Order;
use super::{FileType, Metadata, Result};
use crate::core::cache::Listed;
use protocol::InodeId;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct DirEntry(pub(super) Listed);

impl DirEntry {
    /// The name in its directory.
    pub fn file_name(&self) -> &OsStr {
        OsStr::from_bytes(self.0.name.as_bytes())
    }

    /// The kind of the file.
    pub fn file_type(&self) -> FileType {
        FileType::of(self.0.target.1)
    }

    /// The inode number.
    pub fn ino(&self) -> u64 {
        self.0.target.0.0
    }

    /// The attributes, if they came with the listing and the user may search the directory. Otherwise ask
    /// [`Dir::symlink_metadata`](super::Dir::symlink_metadata).
    pub fn metadata(&self) -> Option<Metadata> {
        self.0.attr.map(Metadata)
    }

    /// The place behind this entry, for [`ReadDir::resume_after`].
    pub fn cookie(&self) -> u64 {
        self.0.target.2
    }
}

/// A listing. It shows once each name that exists throughout, and ends although others keep adding names.
#[derive(Debug)]
pub struct ReadDir {
    caller: Caller,
    handle: u64,
    path: PathBuf,
    fetched: VecDeque<DirEntry>,
    /// The cookie of the last entry that was fetched.
    after: Option<u64>,
}

impl ReadDir {
    pub(super) fn new(caller: &Caller, (directory, handle): (InodeId, u64), path: PathBuf) -> Self {
        Self {
            caller: Caller { directory, ..caller.clone() },
            handle,
            path,
            fetched: VecDeque::new(),
            after: None,
        }
    }

    /// Goes on behind an entry of any listing of this directory, by any client, even if that entry is gone.
    #[must_use]
    pub fn resume_after(mut self, cookie: u64) -> Self {
        self.fetched.clear();
        self.after = Some(cookie);
        self
    }

    /// The next entry; `None` at the end.
    pub async fn next_entry(&mut self) -> Result<Option<DirEntry>> {
        if self.fetched.is_empty() {
            self.fetched = self.next_batch().await?.into();
        }
        Ok(self.fetched.pop_front())
    }

    /// The next entries, 1,024 at most; none at the end.
    pub async fn next_batch(&mut self) -> Result<Vec<DirEntry>> {
        if !self.fetched.is_empty() {
            return Ok(self.fetched.drain(..).collect());
        }
        let (handle, after) = (self.handle, self.after);
        let batch = self
            .caller
            .call(Order::Tree { changes: false }, 0, async move |call| call.list(handle, after).await);
        let batch: Vec<_> = batch.await.at("list", &self.path)?.into_iter().map(DirEntry).collect();
        self.after = batch.last().map(DirEntry::cookie).or(after);
        Ok(batch)
    }
}

impl Drop for ReadDir {
    fn drop(&mut self) {
        let handle = self.handle;
        self.caller.release(Order::Close(self.caller.directory), async move |call| {
            call.close_listing(handle);
            Ok(())
        });
    }
}
