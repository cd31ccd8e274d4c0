//! Recursive totals of directories, and the quotas that limit them. `docs/reference/SEMANTICS.md` has the rules.

use crate::id::InodeId;
use crate::meta::Space;
use serde::{Deserialize, Serialize};

/// Extended attribute of a directory: [`Totals::bytes`] in decimal. Like the next two it is read-only and not listed.
pub const BYTES_XATTR: &[u8] = b"zabfs.rbytes";
/// Likewise [`Totals::files`].
pub const FILES_XATTR: &[u8] = b"zabfs.rfiles";
/// Likewise [`Totals::directories`].
pub const DIRECTORIES_XATTR: &[u8] = b"zabfs.rsubdirs";
/// Most quotas in a cluster.
pub const QUOTAS_MAX: u32 = 16_384;

/// What is below a directory, without the directory itself. An inode counts once, under its oldest link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Totals {
    /// The sum of the sizes of regular files.
    pub bytes: u64,
    /// Inodes other than directories.
    pub files: u64,
    /// Directories.
    pub directories: u64,
}

impl Totals {
    /// Totals with these fields.
    pub fn new(bytes: u64, files: u64, directories: u64) -> Self {
        Self { bytes, files, directories }
    }

    /// What counts against [`Limits::inodes`].
    pub fn inodes(&self) -> u64 {
        self.files.saturating_add(self.directories)
    }

    /// The value that an extended attribute shows; `None` if it is none of the three.
    pub fn xattr(&self, name: &[u8]) -> Option<u64> {
        match name {
            BYTES_XATTR => Some(self.bytes),
            FILES_XATTR => Some(self.files),
            DIRECTORIES_XATTR => Some(self.directories),
            _ => None,
        }
    }
}

/// Hard limits on a directory's totals. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Limits {
    /// On [`Totals::bytes`].
    pub bytes: Option<u64>,
    /// On [`Totals::inodes`].
    pub inodes: Option<u64>,
}

/// A change of [`Limits`]. `None` keeps a limit, `Some(None)` removes it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "as in `Limits`")]
pub struct LimitsChange {
    pub bytes: Option<Option<u64>>,
    pub inodes: Option<Option<u64>>,
}

impl LimitsChange {
    /// Removes the quota.
    pub const REMOVE: Self = Self::new(Some(None), Some(None));

    /// A change with these fields.
    pub const fn new(bytes: Option<Option<u64>>, inodes: Option<Option<u64>>) -> Self {
        Self { bytes, inodes }
    }

    /// The limits after the change.
    pub fn apply(self, old: Limits) -> Limits {
        Limits { bytes: self.bytes.unwrap_or(old.bytes), inodes: self.inodes.unwrap_or(old.inodes) }
    }
}

/// A directory's totals and its own limits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The directory.
    pub directory: InodeId,
    /// In a list of quotas: its path, unless that is too long.
    pub path: Option<Vec<u8>>,
    /// Its totals.
    pub totals: Totals,
    /// Its limits.
    pub limits: Limits,
    /// Some silent mounts that have deferred work below it, which the totals lack.
    #[doc(hidden)]
    pub silent: crate::growth::Since<27, Vec<(crate::SessionId, crate::meta::ClientInfo)>>,
}

/// What the quotas above an inode allow of bytes or of inodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowance {
    /// The nearest limit.
    pub limit: u64,
    /// What counts against it.
    pub used: u64,
    /// What every limit above the inode leaves.
    pub available: u64,
}

impl Allowance {
    /// What the pairs of limit and use allow, nearest first. `None` if there is no pair.
    pub fn of(quotas: impl IntoIterator<Item = (u64, u64)>) -> Option<Self> {
        let own = |(limit, used): (u64, u64)| Self { limit, used, available: limit.saturating_sub(used) };
        let within = |near: Self, far: Self| Self { available: near.available.min(far.available), ..near };
        quotas.into_iter().map(own).reduce(within)
    }
}

/// What `statfs` shows for an inode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Of its pool.
    pub space: Space,
    /// If a quota limits bytes.
    pub bytes: Option<Allowance>,
    /// If a quota limits inodes.
    pub inodes: Option<Allowance>,
}

/// Every request may be repeated. Those that need totals get EAGAIN while the tree is being counted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// With every change that has returned in another session → [`Reply::Report`]
    Report(InodeId),
    /// From committed state; it recalls nothing → [`Reply::Capacity`]
    Capacity(InodeId),
    /// The quotas of directories with higher numbers, from committed state → [`Reply::Quotas`]
    List {
        /// 0, or from the previous page.
        after: InodeId,
    },
    /// For administrators → [`Reply::Done`]
    Set(InodeId, LimitsChange),
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The change is committed.
    Done,
    /// Of one directory.
    Report(Report),
    /// Of one inode.
    Capacity(Capacity),
    /// A page of quotas, and where the next page starts if there is one.
    Quotas(Vec<Report>, Option<InodeId>),
}
