//! Keeping what is mounted below a name when its LOOKUP fails.
//!
//! When the kernel revalidates a name and gets any error but ENOMEM (or, since Linux 6.5, EINTR), it takes the name for gone and
//! detaches everything that is mounted on or below it. A timeout must not unmount anything, so such a LOOKUP gets ENOMEM.

use super::mountinfo::{self, MountInfo};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// Whether something is mounted on or below an entry called `name`, anywhere in the mount at `mountpoint`.
pub(super) fn lie_below(mountpoint: &Path, name: &[u8]) -> bool {
    mountinfo::all().is_ok_and(|mounts| any_below(&mounts, mountpoint, name))
}

fn any_below(mounts: &[MountInfo], mountpoint: &Path, name: &[u8]) -> bool {
    let mut inside = mounts.iter().filter_map(|mount| mount.mountpoint.strip_prefix(mountpoint).ok());
    inside.any(|path| path.iter().any(|part| part == OsStr::from_bytes(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_on_the_way_to_a_mount_count() {
        let at = |path: &str| MountInfo {
            major: 0,
            minor: 1,
            mountpoint: path.into(),
            kind: String::new(),
            source: "".into(),
        };
        let mounts = [at("/mnt/z"), at("/mnt/z/home/cache"), at("/mnt/other/tmp")];
        let below = |name: &str| any_below(&mounts, Path::new("/mnt/z"), name.as_bytes());
        assert_eq!(["home", "cache", "tmp", "z", "mnt"].map(below), [true, true, false, false, false]);
    }
}
