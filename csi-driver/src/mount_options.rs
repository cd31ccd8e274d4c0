//! The mount options that a StorageClass or a PersistentVolume may have. Pure.

use anyhow::ensure;
use fs_client::mount_options::{MountConfig, OptionList};
use protocol::text::escape;
use std::path::PathBuf;

/// The others would reach outside the volume, or into the node.
const ALLOWED: [&str; 23] = [
    "ro",
    "rw",
    "noexec",
    "nosuid",
    "nodev",
    "noatime",
    "nodiratime",
    "relatime",
    "sync",
    "dirsync",
    "cache",
    "memory",
    "read_ahead",
    "timeout",
    "session_timeout",
    "errors",
    "write_through",
    "nowrite_through",
    "async_dio",
    "noasync_dio",
    "nokernel_cache",
    "nosnapdir",
    "defaults",
];

/// Checks the entries, each of which may have several options, and returns them one by one.
pub(crate) fn check(entries: &[String]) -> anyhow::Result<Vec<String>> {
    let options = entries.iter().flat_map(|entry| entry.split(',')).map(str::trim);
    let options: Vec<&str> = options.filter(|option| !option.is_empty()).collect();
    for option in &options {
        ensure!(
            ALLOWED.contains(&option.split('=').next().unwrap_or_default()),
            "the mount option '{}' is not allowed; allowed are {}",
            escape(option),
            ALLOWED.join(", ")
        );
    }
    let mut unused = MountConfig::new(Vec::new(), PathBuf::new(), PathBuf::new());
    OptionList::new(options.iter().copied(), false).for_mount(&mut unused)?;
    Ok(options.into_iter().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_option_leaves_the_volume() {
        assert_eq!(check(&["noexec, memory=1G".into(), "ro".into()]).unwrap(), ["noexec", "memory=1G", "ro"]);
        for wrong in
            ["subtree=/", "ro,subtree=/", "suid", "noprivate_names", "rescue_dir=/etc", "cache=fast", "ro=1"]
        {
            assert!(check(&[wrong.into()]).is_err(), "{wrong}");
        }
    }
}
