//! Attributes of files, and changes of them.

use protocol::meta::{SetAttr, SetTime, XattrMode};
use protocol::quota::Capacity;
use protocol::{Attr, FileKind, Timestamp};
use std::time::{Duration, SystemTime};

/// The kind of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FileType {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A FIFO, a socket or a device, which only a mount can open.
    Special,
}

impl FileType {
    pub(super) fn of(kind: FileKind) -> Self {
        match kind {
            FileKind::File => Self::File,
            FileKind::Directory => Self::Directory,
            FileKind::Symlink => Self::Symlink,
            _ => Self::Special,
        }
    }
}

/// The attributes of a file at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Metadata(pub(crate) Attr);

impl Metadata {
    /// The kind of the file.
    pub fn file_type(&self) -> FileType {
        FileType::of(self.0.kind)
    }

    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.0.kind == FileKind::File
    }

    /// Whether it is a directory.
    pub fn is_dir(&self) -> bool {
        self.0.kind == FileKind::Directory
    }

    /// Whether it is a symbolic link.
    pub fn is_symlink(&self) -> bool {
        self.0.kind == FileKind::Symlink
    }

    /// The size in bytes. A directory's is the number of its entries.
    pub fn size(&self) -> u64 {
        self.0.size
    }

    /// The allocated space in units of 512 bytes.
    pub fn blocks(&self) -> u64 {
        self.0.blocks
    }

    /// The inode number, which is never used again.
    pub fn ino(&self) -> u64 {
        self.0.inode.0
    }

    /// The permission bits, with setuid, setgid and sticky.
    pub fn permissions(&self) -> u32 {
        self.0.mode & 0o7777
    }

    /// The number of names.
    pub fn nlink(&self) -> u32 {
        self.0.nlink
    }

    /// The owner.
    pub fn uid(&self) -> u32 {
        self.0.uid
    }

    /// The group.
    pub fn gid(&self) -> u32 {
        self.0.gid
    }

    /// The access time.
    pub fn accessed(&self) -> SystemTime {
        system_time(self.0.atime)
    }

    /// The time of the last change of the contents.
    pub fn modified(&self) -> SystemTime {
        system_time(self.0.mtime)
    }

    /// The time of the last change of the contents or the attributes.
    pub fn changed(&self) -> SystemTime {
        system_time(self.0.ctime)
    }

    /// The time of the creation.
    pub fn created(&self) -> SystemTime {
        system_time(self.0.btime)
    }
}

fn system_time(Timestamp { seconds, nanoseconds }: Timestamp) -> SystemTime {
    let whole = Duration::from_secs(seconds.unsigned_abs());
    let base = if seconds < 0 { SystemTime::UNIX_EPOCH - whole } else { SystemTime::UNIX_EPOCH + whole };
    base.checked_add(Duration::from_nanos(nanoseconds.into())).unwrap_or(base)
}

fn timestamp(time: SystemTime) -> SetTime {
    let nanoseconds = match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    };
    let (seconds, nanoseconds) =
        (nanoseconds.div_euclid(1_000_000_000), nanoseconds.rem_euclid(1_000_000_000));
    SetTime::At(Timestamp { seconds: seconds as i64, nanoseconds: nanoseconds as u32 })
}

/// Attributes to change in one step, by the rules of `chmod`, `chown` and `utimensat`.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct SetAttributes(pub(super) SetAttr);

impl SetAttributes {
    /// Changes nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the permission bits, with setuid, setgid and sticky.
    pub fn permissions(self, mode: u32) -> Self {
        Self(SetAttr { mode: Some(mode & 0o7777), ..self.0 })
    }

    /// Sets the owner.
    pub fn uid(self, uid: u32) -> Self {
        Self(SetAttr { uid: Some(uid), ..self.0 })
    }

    /// Sets the group.
    pub fn gid(self, gid: u32) -> Self {
        Self(SetAttr { gid: Some(gid), ..self.0 })
    }

    /// Sets the access time.
    pub fn accessed(self, time: SystemTime) -> Self {
        Self(SetAttr { atime: Some(timestamp(time)), ..self.0 })
    }

    /// Sets the modification time.
    pub fn modified(self, time: SystemTime) -> Self {
        Self(SetAttr { mtime: Some(timestamp(time)), ..self.0 })
    }

    /// Sets both times to the cluster's clock, for which write permission is enough.
    pub fn touch(self) -> Self {
        Self(SetAttr { atime: Some(SetTime::Now), mtime: Some(SetTime::Now), ..self.0 })
    }
}

/// Whether setting an extended attribute may create it, replace it, or both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum SetXattr {
    /// Creates or replaces it.
    #[default]
    Either,
    /// Fails with `EEXIST` if it exists.
    Create,
    /// Fails with `ENODATA` unless it exists.
    Replace,
}

impl SetXattr {
    pub(super) fn mode(self) -> XattrMode {
        match self {
            Self::Either => XattrMode::Either,
            Self::Create => XattrMode::Create,
            Self::Replace => XattrMode::Replace,
        }
    }
}

/// The space for files in a directory: that of its pool, or of a quota above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    total: u64,
    available: u64,
}

impl Space {
    pub(super) fn of(Capacity { space, bytes, .. }: Capacity) -> Self {
        let available = bytes.map_or(space.free, |quota| quota.available.min(space.free));
        Self { total: bytes.map_or(space.total, |quota| quota.limit), available }
    }

    /// All bytes.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The bytes that can still be written.
    pub fn available(&self) -> u64 {
        self.available
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_converts_both_ways() {
        for (seconds, nanoseconds) in
            [(0, 0), (-1, 999_999_999), (1_800_000_000, 1), (i64::MIN, 0), (i64::MAX, 5)]
        {
            let time = Timestamp { seconds, nanoseconds };
            assert_eq!(timestamp(system_time(time)), SetTime::At(time));
        }
    }
}
