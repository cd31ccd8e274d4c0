//! The local file systems that servers are supported on.
//!
//! Both kinds of server preallocate their journal and rely on overwriting it when the disk is full, and on fsync reaching
//! stable storage.

use protocol::text::escape_path;
use std::path::Path;

const COPY_ON_WRITE: &str = "it is copy-on-write, so preallocation reserves nothing, and a full disk can stop the \
                             server for good; never let the disk fill up";
const VOLATILE: &str = "it is in memory, so a reboot loses everything";
const UNTESTED: &str = "preallocation and fsync may not keep their guarantees there";

/// Logs a warning unless `dir`, or the directory that it will be created in, is on a supported file system.
pub(crate) fn warn_if_unsupported(dir: &Path) {
    if let (Some(why), Ok(dir)) = (unsupported_at(dir), std::path::absolute(dir)) {
        tracing::warn!("{} is on {why}. The supported file systems are ext4 and XFS", escape_path(&dir));
    }
}

/// Names the file system that `dir` is in, or will be, and its risk; `None` if it is supported.
pub(crate) fn unsupported_at(dir: &Path) -> Option<String> {
    let stat = std::path::absolute(dir).ok()?.ancestors().find_map(|path| rustix::fs::statfs(path).ok())?;
    // The magic numbers have 32 bits; the field's type depends on the architecture.
    unsupported(stat.f_type as u32)
}

/// Names the file system with this statfs(2) magic number and its risk; `None` if it is supported.
fn unsupported(magic: u32) -> Option<String> {
    let (name, risk) = match magic {
        // ext4 (ext2 and ext3 share its number) and XFS.
        0xef53 | 0x5846_5342 => return None,
        0x9123_683e => ("btrfs", COPY_ON_WRITE),
        0x2fc1_2fc1 => ("ZFS", COPY_ON_WRITE),
        0xca45_1a4e => ("bcachefs", COPY_ON_WRITE),
        0x0102_1994 => ("tmpfs", VOLATILE),
        0x8584_58f6 => ("ramfs", VOLATILE),
        0x794c_7630 => ("overlayfs", UNTESTED),
        0x6969 => ("NFS", UNTESTED),
        0x6573_5546 => ("FUSE", UNTESTED),
        _ => return Some(format!("an unsupported file system (type {magic:#x}): {UNTESTED}")),
    };
    Some(format!("{name}, which is not supported: {risk}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ext4_and_xfs_are_supported() {
        assert_eq!(unsupported(libc::EXT4_SUPER_MAGIC as u32), None);
        assert_eq!(unsupported(libc::XFS_SUPER_MAGIC as u32), None);
        let btrfs = unsupported(libc::BTRFS_SUPER_MAGIC as u32).unwrap();
        assert!(btrfs.starts_with("btrfs") && btrfs.contains("preallocation reserves nothing"), "{btrfs}");
        assert!(unsupported(0x1234).unwrap().contains("0x1234"));
    }
}
