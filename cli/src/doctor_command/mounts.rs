//! Checks the mounts of this host: whether they have stopped, and whether `sync`, `umount` and a shutdown wait for them.

use super::Finding;
use crate::mounts::Mounted;
use fs_client::fuse::mount::BLOCK_FILE_SYSTEM_TYPE;
use fs_client::fuse::mountinfo::{self, MountInfo};
use fs_client::rescue::Saved;
use protocol::presence::is_kubelets;
use protocol::text::escape_path;
use std::path::Path;
use std::time::Duration;

const CHECK: &str = "mount";
/// `.zabfs/status` answers within a second, whatever the servers do.
pub(super) const PATIENCE: Duration = Duration::from_secs(3);

/// Of the mounts of `cluster`, or of all if that is not known.
pub(super) fn check(cluster: Option<&str>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for mount in mountinfo::all().unwrap_or_default().iter().filter(|mount| mount.is_zabfs()) {
        // Another user's mount, a dead one and a bind mount of a subdirectory have nothing to say.
        let status =
            Mounted::at(&mount.mountpoint).ok().and_then(|mounted| mounted.read("status", PATIENCE).ok());
        if let Some(status) = status.filter(|status| cluster.is_none_or(|cluster| status.contains(cluster))) {
            let has_helper = Path::new("/sbin").join(format!("umount.{}", mount.kind)).exists();
            findings.extend(judge(mount, &status, has_helper));
        }
    }
    let cure = "Run 'zabfs rescue restore' or 'zabfs rescue delete' with that name.";
    findings
        .extend(Saved::reminders(&[], cluster).into_iter().map(|saved| Finding::warning(CHECK, saved, cure)));
    findings.extend(fstab(&std::fs::read_to_string("/etc/fstab").unwrap_or_default()));
    findings
}

fn judge(mount: &MountInfo, status: &str, has_helper: bool) -> Vec<Finding> {
    let (shown, is_block) = (escape_path(&mount.mountpoint), mount.kind == BLOCK_FILE_SYSTEM_TYPE);
    let mut findings = Vec::new();
    let is_volume = is_kubelets(&mount.mountpoint.to_string_lossy());
    if let Some(stop) = status.lines().find_map(|line| line.strip_prefix("STOPPED: ")) {
        let cure = match is_volume {
            true => "Delete the volume's pods on this node.",
            false => "Redo the lost work after 'zabfs resume'. Unmount an exclusive mount instead.",
        };
        findings.push(Finding::error(CHECK, format!("{shown}: {stop}"), cure));
    }
    // The driver syncs a volume before it unmounts it, and a backup job only reads.
    if is_volume
        || mount.source.to_str().is_some_and(|source| source.starts_with("job:") && !source.contains('/'))
    {
        return findings;
    }
    if !status.contains("sync and syncfs wait") {
        let cure = match is_block {
            true => "Upgrade to Linux 6.18 or later. Until then use fsync, or read .zabfs/sync.",
            false => {
                "Run 'zabfs config set fuseblk on' and mount again; that takes root, loop devices and Linux 6.18. \
                      Otherwise use fsync, or read .zabfs/sync."
            }
        };
        findings.push(Finding::warning(
            CHECK,
            format!("{shown}: sync and syncfs make nothing durable there"),
            cure,
        ));
    }
    if let Some(limit) = status
        .lines()
        .find_map(|line| line.strip_prefix("  kernel: ").filter(|limit| limit.starts_with("io_uring")))
    {
        let cure = "Have programs give offsets, or mount with -o write_through=always.";
        findings.push(Finding::warning(CHECK, format!("{shown}: {limit}"), cure));
    }
    if !is_block && !has_helper {
        findings.push(Finding::warning(
            CHECK,
            format!("{shown}: umount and a shutdown do not wait until its writes are durable"),
            "Link /sbin/umount.fuse.zabfs to the zabfs program, or use 'zabfs umount'.",
        ));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, format!("{shown}: sync, syncfs and umount wait for it")));
    }
    findings
}

/// systemd orders such a line among the local file systems, whatever the mount says later.
fn fstab(text: &str) -> Vec<Finding> {
    let lacking = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [source, mountpoint, "zabfs" | "fuse.zabfs", ref rest @ ..] if !source.starts_with('#') => {
            let has_it =
                rest.first().is_some_and(|options| options.split(',').any(|option| option == "_netdev"));
            let message =
                format!("{mountpoint}: its line in /etc/fstab lets the network stop before it is unmounted");
            (!has_it).then(|| Finding::warning(CHECK, message, "Add the option _netdev."))
        }
        _ => None,
    };
    text.lines().filter_map(lacking).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_fstab_need_netdev() {
        let found = fstab(
            "#a:/ /old zabfs ro\nb:/ /good zabfs ro,_netdev 0 0\n/etc/zabfs\t/bad fuse.zabfs\r\n/dev/x / ext4 ro",
        );
        assert!(matches!(&found[..], [one] if one.message.starts_with("/bad:")), "{found:?}");
    }
}
