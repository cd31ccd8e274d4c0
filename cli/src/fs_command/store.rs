//! The two ends of a copy, the local disk and the cluster, behind one interface.

use anyhow::Result;
use bytes::Bytes;
use fs_client::client::FileType;
use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Begins the name that a replacement has for a moment.
pub(super) const TEMPORARY_PREFIX: &str = ".zabfs-copy-";

/// Marks the topmost directory that a copy has created, until it and those below it have their attributes.
pub(super) const UNFINISHED_XATTR: &str = "user.zabfs.unfinished";
pub(super) const ACL_XATTR: &str = "system.posix_acl_access";

/// What a copy knows of a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Info {
    pub(super) kind: FileType,
    pub(super) size: u64,
    /// It may have holes.
    pub(super) is_sparse: bool,
    /// The inode number and the birth time, which are the same on a mount and in the cluster.
    pub(super) identity: (u64, Option<SystemTime>),
    pub(super) kept: Kept,
}

/// The attributes that a copy gets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Kept {
    pub(super) permissions: u32,
    pub(super) modified: SystemTime,
    /// The user and the group. Without them the copy has those of the file that it replaces, or of the user who makes it.
    pub(super) owner: Option<(u32, u32)>,
}

/// The directory that holds `path`.
pub(super) fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

pub(super) trait Store {
    type Reader: Reader;
    type Writer: Writer;

    /// `None` if there is no such file.
    async fn stat(&self, path: &Path, follows: bool) -> Result<Option<Info>>;
    /// The entries of a directory, with their attributes if those come at no cost.
    async fn list(&self, path: &Path) -> Result<Vec<(OsString, Option<Info>)>>;
    async fn read_link(&self, path: &Path) -> Result<PathBuf>;
    async fn open(&self, path: &Path) -> Result<Self::Reader>;
    /// `None` if the file has no such extended attribute, or it may not be read.
    async fn xattr(&self, path: &Path, name: &'static str) -> Result<Option<Vec<u8>>>;
    /// Creates a directory that only its owner can use, with [`UNFINISHED_XATTR`] if it `is_topmost`. `false` if the name exists.
    async fn create_dir(&self, path: &Path, is_topmost: bool) -> Result<bool>;
    async fn unmark_dir(&self, path: &Path) -> Result<()>;
    async fn finish_dir(&self, path: &Path, kept: Kept) -> Result<()>;
    /// Creates a symbolic link, or replaces a file with it.
    async fn create_link(&self, path: &Path, target: &Path, kept: Kept) -> Result<()>;
    /// Begins a file that is to have the name `path`.
    async fn create(&self, path: &Path) -> Result<Self::Writer>;
}

pub(super) trait Reader {
    /// The first range of data from `offset` on. If there is none, the empty range at the end of the file.
    async fn data_after(&self, offset: u64) -> Result<Range<u64>>;
    /// Fewer bytes than `length` only at the end of the file.
    async fn read(&self, offset: u64, length: usize) -> Result<Bytes>;
}

/// A file without its name. Dropping it leaves nothing behind.
pub(super) trait Writer {
    async fn write(&self, offset: u64, data: Bytes) -> Result<()>;
    async fn set_len(&self, size: u64) -> Result<()>;
    /// Gives the file its attributes, and then its name in one step. Without any, it has those of the file that it replaces.
    async fn publish(self, kept: Option<Kept>) -> Result<()>;
}
