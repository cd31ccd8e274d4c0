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
    /// The user and the group. Without them the copy belongs to the user who makes it.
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
    /// Creates a directory that only its owner can use. `false` if the name exists.
    async fn create_dir(&self, path: &Path) -> Result<bool>;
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
    /// Gives the file its attributes, and then its name in one step.
    async fn publish(self, kept: Option<Kept>) -> Result<()>;
}
