//! Numbers of the kernel's FUSE protocol, version 7.45 (Linux 6.18).
//! Source: `include/uapi/linux/fuse.h`. All integers are in the machine's byte order.

/// Node id of the root of a mount.
pub const ROOT_NODE: u64 = 1;

/// Largest READ or WRITE in bytes.
pub(crate) const IO_SIZE_MAX: usize = 1 << 20;

/// Pages that the largest READ or WRITE touches in a program's memory. Each of the up to 1,024 segments of a `writev` can begin
/// and end inside a page of its own.
pub(crate) const IO_PAGES_MAX: u16 = (IO_SIZE_MAX / 4096) as u16 + 2 * 1024;

/// Opcodes of requests.
#[allow(missing_docs, reason = "the kernel's names")]
pub mod opcode {
    pub const LOOKUP: u32 = 1;
    pub(crate) const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub(crate) const READLINK: u32 = 5;
    pub(crate) const SYMLINK: u32 = 6;
    pub(crate) const MKNOD: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const UNLINK: u32 = 10;
    pub const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub const LINK: u32 = 13;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub(crate) const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FSYNC: u32 = 20;
    pub const SETXATTR: u32 = 21;
    pub(crate) const GETXATTR: u32 = 22;
    pub(crate) const LISTXATTR: u32 = 23;
    pub(crate) const REMOVEXATTR: u32 = 24;
    pub const FLUSH: u32 = 25;
    pub(crate) const OPENDIR: u32 = 27;
    pub(crate) const READDIR: u32 = 28;
    pub(crate) const RELEASEDIR: u32 = 29;
    pub const FSYNCDIR: u32 = 30;
    pub(crate) const GETLK: u32 = 31;
    pub(crate) const SETLK: u32 = 32;
    pub const SETLKW: u32 = 33;
    pub const ACCESS: u32 = 34;
    pub const CREATE: u32 = 35;
    pub(crate) const INTERRUPT: u32 = 36;
    #[cfg(test)]
    pub(crate) const BMAP: u32 = 37;
    pub(crate) const DESTROY: u32 = 38;
    pub(crate) const IOCTL: u32 = 39;
    pub(crate) const POLL: u32 = 40;
    pub(crate) const NOTIFY_REPLY: u32 = 41;
    pub(crate) const BATCH_FORGET: u32 = 42;
    pub(crate) const FALLOCATE: u32 = 43;
    pub(crate) const READDIRPLUS: u32 = 44;
    pub(crate) const RENAME2: u32 = 45;
    pub(crate) const LSEEK: u32 = 46;
    pub(crate) const COPY_FILE_RANGE: u32 = 47;
    pub(crate) const SYNCFS: u32 = 50;
    pub const TMPFILE: u32 = 51;
    pub(crate) const STATX: u32 = 52;
    pub(crate) const COPY_FILE_RANGE_64: u32 = 53;
}

/// Codes of notifications.
#[allow(missing_docs, reason = "the kernel's names")]
pub mod notify {
    pub(crate) const POLL: i32 = 1;
    pub(crate) const INVAL_INODE: i32 = 2;
    pub const INVAL_ENTRY: i32 = 3;
    pub const STORE: i32 = 4;
    pub const DELETE: i32 = 6;
    pub(crate) const INC_EPOCH: i32 = 8;
    /// Flag of INVAL_ENTRY: look the name up again at its next use; do not drop it.
    pub(crate) const EXPIRE_ONLY: u32 = 1;
}

/// Flags of [`Opened`](super::Opened).
pub mod fopen {
    /// READ and WRITE bypass the page cache.
    pub const DIRECT_IO: u32 = 1;
    /// Keep what the page cache holds.
    pub const KEEP_CACHE: u32 = 1 << 1;
    /// lseek(2) fails.
    pub(crate) const NONSEEKABLE: u32 = 1 << 2;
    /// No file position at all.
    pub(crate) const STREAM: u32 = 1 << 4;
    /// No FLUSH at close. Also suppresses the release of fcntl locks: special files only.
    pub(crate) const NOFLUSH: u32 = 1 << 5;
    /// Several direct writes to one inode at a time.
    pub(crate) const PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
}

/// Bits of SETATTR's `valid`.
#[allow(missing_docs, reason = "the kernel's names")]
pub mod fattr {
    pub const MODE: u32 = 1;
    pub const UID: u32 = 1 << 1;
    pub const GID: u32 = 1 << 2;
    pub const SIZE: u32 = 1 << 3;
    pub(crate) const ATIME: u32 = 1 << 4;
    pub(crate) const MTIME: u32 = 1 << 5;
    pub(crate) const FH: u32 = 1 << 6;
    pub(crate) const ATIME_NOW: u32 = 1 << 7;
    pub(crate) const MTIME_NOW: u32 = 1 << 8;
    pub(crate) const LOCKOWNER: u32 = 1 << 9;
    pub(crate) const CTIME: u32 = 1 << 10;
    pub(crate) const KILL_SUIDGID: u32 = 1 << 11;
}

/// Small flags of single requests.
#[allow(missing_docs, reason = "the kernel's names")]
pub mod flag {
    pub(crate) const GETATTR_FH: u32 = 1;
    pub(crate) const OPEN_KILL_SUIDGID: u32 = 1;
    pub(crate) const WRITE_CACHE: u32 = 1;
    pub(crate) const WRITE_LOCKOWNER: u32 = 1 << 1;
    pub(crate) const WRITE_KILL_SUIDGID: u32 = 1 << 2;
    pub(crate) const READ_LOCKOWNER: u32 = 1 << 1;
    pub(crate) const RELEASE_FLUSH: u32 = 1;
    pub(crate) const RELEASE_FLOCK_UNLOCK: u32 = 1 << 1;
    pub(crate) const FSYNC_FDATASYNC: u32 = 1;
    pub(crate) const LK_FLOCK: u32 = 1;
    pub(crate) const SETXATTR_ACL_KILL_SGID: u32 = 1;
    pub(crate) const POLL_SCHEDULE_NOTIFY: u32 = 1;
}
