//! What changes do to attributes. The leader executes these rules, and a mount predicts its deferred changes by them.

use crate::attr::{Attr, FileKind, Timestamp};
use crate::id::InodeId;
use crate::meta::{NewNode, SetAttr, SetTime};
use crate::posix_acl::Acl;

const PERMISSION_BITS: u32 = 0o777;

/// Most names of one file, as on ext4.
pub const LINKS_MAX: u32 = 65_000;

/// The attributes of a new inode in `directory`, without allocated blocks.
pub fn created(directory: &Attr, node: &NewNode, inode: InodeId, time: Timestamp) -> Attr {
    let is_device = matches!(node.kind, FileKind::CharDevice | FileKind::BlockDevice);
    let (mut mode, mut gid) = (node.mode & 0o7777, node.gid);
    // mkdir(2): below a setgid directory the group is inherited, and by directories the bit too.
    if directory.mode & libc::S_ISGID != 0 {
        gid = directory.gid;
        if node.kind == FileKind::Directory {
            mode |= libc::S_ISGID;
        }
    }
    Attr {
        inode,
        kind: node.kind,
        mode,
        nlink: if node.kind == FileKind::Directory { 2 } else { 1 },
        uid: node.uid,
        gid,
        rdev: if is_device { node.rdev } else { 0 },
        size: node.target.len() as u64,
        blocks: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
    }
}

/// Gives a new inode the mode that its directory's default ACL allows. `unmasked` is the mode before the umask.
pub fn inherit_mode(attr: &mut Attr, default: &Acl, unmasked: Option<u32>) {
    attr.mode = attr.mode & !PERMISSION_BITS | unmasked.unwrap_or(attr.mode) & default.mode();
}

/// Gives an inode the mode of its new access ACL.
pub fn follow_acl(attr: &mut Attr, access: &Acl, clears_setgid: bool) {
    let cleared = if clears_setgid { libc::S_ISGID } else { 0 };
    attr.mode = attr.mode & !(PERMISSION_BITS | cleared) | access.mode();
}

/// Applies everything in `change` but the size and the removal of privileges.
pub fn set(attr: &mut Attr, change: &SetAttr, now: Timestamp) {
    let at = |time| match time {
        SetTime::Now => now,
        SetTime::At(time) => time,
    };
    attr.mode = change.mode.map_or(attr.mode, |mode| mode & 0o7777);
    attr.uid = change.uid.unwrap_or(attr.uid);
    attr.gid = change.gid.unwrap_or(attr.gid);
    attr.atime = change.atime.map_or(attr.atime, at);
    attr.mtime = change.mtime.map_or(attr.mtime, at);
    attr.ctime = change.ctime.map_or(now, at);
}

/// Removes setuid, and setgid where it means "run as group". Directories keep both.
pub fn kill_privileges(attr: &mut Attr) {
    if attr.kind == FileKind::Directory {
        return;
    }
    attr.mode &= !libc::S_ISUID;
    if attr.mode & libc::S_IXGRP != 0 {
        attr.mode &= !libc::S_ISGID;
    }
}

/// utimensat(2): nanoseconds are below a second.
pub fn has_legal_times(change: &SetAttr) -> bool {
    [change.atime, change.mtime, change.ctime].iter().all(|time| match time {
        Some(SetTime::At(time)) => time.nanoseconds < 1_000_000_000,
        Some(SetTime::Now) | None => true,
    })
}

/// The rule of `relatime`: a read updates an access time that is not after the last change, or is a day old.
pub fn is_atime_due(attr: &Attr, now: Timestamp) -> bool {
    const DAY_S: i64 = 24 * 60 * 60;
    attr.atime <= attr.mtime.max(attr.ctime) || now.seconds.saturating_sub(attr.atime.seconds) >= DAY_S
}
