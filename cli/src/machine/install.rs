//! What a machine gets outside its own directories: a systemd unit, and the helpers of mount(8) and umount(8).

use super::systemd::{quote, systemctl};
use super::{DEFAULT_DIR, Machine};
use crate::{mount_helper, umount_helper};
use anyhow::{Context as _, ensure};
use std::path::{Path, PathBuf};

const UNIT: &str = "/etc/systemd/system/zabfs.service";

/// Writes, enables and starts the unit.
pub(super) fn service(machine: &Machine) -> anyhow::Result<()> {
    let unit = unit(&std::env::current_exe().context("cannot find this program's own file")?, machine)?;
    if let Ok(old) = std::fs::read_to_string(UNIT) {
        let dir = format!("--dir {}", quote(&machine.dir)?);
        ensure!(
            old.contains(&dir),
            "{UNIT} exists and is not for this directory; remove it, or give --foreground"
        );
    }
    std::fs::write(UNIT, unit)
        .with_context(|| format!("cannot write {UNIT}; run as root, or give --foreground"))?;
    systemctl(&["daemon-reload"]).and_then(|()| systemctl(&["enable", "--now", "zabfs.service"]))
}

fn unit(program: &Path, machine: &Machine) -> anyhow::Result<String> {
    let dirs = [&machine.metadata, &machine.data].into_iter().flatten().map(|server| quote(&server.dir));
    Ok(format!(
        "[Unit]\n\
         Description=zabfs servers\n\
         After=network-online.target\n\
         Wants=network-online.target\n\
         # Mounts of this machine are unmounted before its servers stop.\n\
         Before=remote-fs-pre.target\n\
         Wants=remote-fs-pre.target\n\
         RequiresMountsFor={}\n\n\
         [Service]\n\
         # ZABFS_METADATA_OPTIONS and ZABFS_DATA_OPTIONS there add flags.\n\
         EnvironmentFile=-/etc/default/zabfs\n\
         ExecStart={} serve --dir {}\n\
         KillMode=mixed\n\
         Restart=always\n\
         RestartSec=5\n\
         LimitNOFILE=524288\n\n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        dirs.collect::<anyhow::Result<Vec<_>>>()?.join(" "),
        quote(program)?,
        quote(&machine.dir)?,
    ))
}

/// Makes `mount -t zabfs` work, which reads the default directory, and `umount` wait. A package's helpers are left alone.
pub(super) fn mount_helper(machine: &Machine) {
    for name in [mount_helper::NAME].into_iter().chain(umount_helper::NAMES) {
        let helper: PathBuf = Path::new("/sbin").join(name);
        if machine.dir == Path::new(DEFAULT_DIR)
            && helper.symlink_metadata().is_err()
            && let Err(error) =
                std::env::current_exe().and_then(|program| std::os::unix::fs::symlink(program, &helper))
        {
            tracing::warn!("cannot make {}: {error}; use 'zabfs mount' and 'zabfs umount'", helper.display());
        }
    }
}
