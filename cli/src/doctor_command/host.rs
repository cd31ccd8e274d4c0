//! The checks that need no cluster: kernel, FUSE, file systems, time service and socket buffers.

use super::Finding;
use crate::{chart, file_system};
use fs_client::fuse::KernelOffer;
use fs_client::fuse::mount::{FUSERMOUNT, is_privileged};
use fs_client::status_text::bytes;
use metadata_server::MetadataServerConfig;
use protocol::text::escape_path;
use protocol::transport::{TransportConfig, socket_buffer_limits};
use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub(super) fn check(disks: &[PathBuf]) -> Vec<Finding> {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut findings = match chart::is_pod() {
        // It mounts nothing.
        true => Vec::new(),
        false => vec![kernel(release.trim(), KernelOffer::ask()), fuse()],
    };
    findings.extend(disks.iter().map(|dir| disk(dir)));
    findings.extend([socket_buffers(), time_service()]);
    findings
}

const KERNEL_CURE: &str = "Upgrade to Linux 6.18 or later on hosts that mount.";

/// By what it offers, because distributions backport.
fn kernel(release: &str, offer: std::io::Result<KernelOffer>) -> Finding {
    const CHECK: &str = "kernel";
    let Ok(offer) = offer else {
        return Finding::ok(
            CHECK,
            format!("Linux {release}; only a user who may mount can ask what it offers"),
        );
    };
    let message = format!("Linux {release}: {}", offer.limits.join("; "));
    match (offer.is_sufficient, offer.limits.is_empty()) {
        (false, _) => Finding::error(CHECK, message, KERNEL_CURE),
        (true, false) => Finding::warning(CHECK, message, KERNEL_CURE),
        (true, true) => Finding::ok(CHECK, format!("Linux {release} has every capability that zabfs uses")),
    }
}

/// Servers need no FUSE, so its absence is only a warning.
fn fuse() -> Finding {
    const CHECK: &str = "fuse";
    let path = std::env::var_os("PATH").unwrap_or_default();
    match OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Err(error) => {
            let cure = match error.kind() {
                ErrorKind::PermissionDenied => "Run 'chmod 666 /dev/fuse' as root.",
                _ => "Run 'modprobe fuse'; give a container '--device /dev/fuse --cap-add SYS_ADMIN'.",
            };
            Finding::warning(CHECK, format!("this user cannot mount: /dev/fuse: {error}"), cure)
        }
        Ok(_) if is_privileged() => Finding::ok(CHECK, "this user can mount"),
        Ok(_) if std::env::split_paths(&path).any(|dir| dir.join(FUSERMOUNT).exists()) => {
            Finding::ok(CHECK, format!("this user can mount through {FUSERMOUNT}"))
        }
        Ok(_) => Finding::warning(
            CHECK,
            format!("this user cannot mount without {FUSERMOUNT}"),
            "Install the package fuse3.",
        ),
    }
}

fn disk(dir: &Path) -> Finding {
    const CHECK: &str = "file system";
    let shown = escape_path(dir);
    let absolute = std::path::absolute(dir).unwrap_or_default();
    let Some(stat) = absolute.ancestors().find_map(|path| rustix::fs::statvfs(path).ok()) else {
        return Finding::error(
            CHECK,
            format!("{shown} cannot be examined"),
            "Check the path and its permissions.",
        );
    };
    let free = stat.f_bavail.saturating_mul(stat.f_frsize);
    if stat.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        Finding::error(
            CHECK,
            format!("{shown} is read-only"),
            "Look for disk errors in 'dmesg', then remount it.",
        )
    } else if free < MetadataServerConfig::SPACE_RESERVE_DEFAULT {
        Finding::error(
            CHECK,
            format!("{shown} has only {} free", bytes(free)),
            "Free space there, or enlarge it.",
        )
    } else if let Some(why) = file_system::unsupported_at(dir) {
        Finding::warning(CHECK, format!("{shown} is on {why}"), "Move the directory to ext4 or XFS.")
    } else {
        Finding::ok(CHECK, format!("{shown} is on ext4 or XFS, with {} free", bytes(free)))
    }
}

fn socket_buffers() -> Finding {
    const CHECK: &str = "buffers";
    let wanted = TransportConfig::default().socket_buffer_bytes;
    let limits = match socket_buffer_limits(wanted) {
        Ok(limits) => limits,
        Err(error) => {
            return Finding::error(
                CHECK,
                format!("cannot make a UDP socket: {error}"),
                "Allow this process UDP.",
            );
        }
    };
    let Some(granted) = limits.iter().map(|(_, granted)| *granted).min() else {
        return Finding::ok(CHECK, format!("this user gets socket buffers of {}", bytes(wanted as u64)));
    };
    let settings: Vec<String> = limits.iter().map(|(name, _)| format!("{name}={wanted}")).collect();
    Finding::warning(
        CHECK,
        format!("this user gets socket buffers of only {}, so bursts lose packets", bytes(granted as u64)),
        format!(
            "Run 'sysctl -w {}' as root{}, and add that to /etc/sysctl.d.",
            settings.join(" "),
            chart::advice("", " on this pod's node")
        ),
    )
}

fn time_service() -> Finding {
    const CHECK: &str = "clock";
    #[allow(unsafe_code, reason = "adjtimex(2) has no safe wrapper in our dependencies")]
    // SAFETY: all zeros is a valid `timex`, and with no mode set the call only writes to it.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    match state {
        libc::TIME_OK..libc::TIME_ERROR => Finding::ok(CHECK, "a time service keeps it synchronized"),
        _ => Finding::warning(
            CHECK,
            "the kernel knows of no time service that keeps it synchronized",
            super::network::CLOCK_CURE,
        ),
    }
}
