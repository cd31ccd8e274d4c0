//! What a machine gets outside its own directories: a systemd unit, and the helpers of mount(8) and umount(8).

use super::systemd::{quote, systemctl};
use super::{DEFAULT_DIR, Machine};
use crate::{mount_helper, umount_helper};
use anyhow::{Context as _, ensure};
use std::path::{Path, PathBuf};

const NAME: &str = "zabfs.service";
const UNIT: &str = "/etc/systemd/system/zabfs.service";
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/zabfs.service";
const PACKAGED_PROGRAM: &str = "/usr/bin/zabfs";
pub(super) const TEMPLATE: &str = include_str!("../../../contrib/systemd/zabfs.service");
/// The keys of the unit that release 0.1.1 wrote, in order. One that has others was edited.
const RELEASED_KEYS: &str = "Description After Wants Before Wants RequiresMountsFor EnvironmentFile ExecStart KillMode Restart \
                             RestartSec LimitNOFILE WantedBy";

/// Whether the unit that systemd would start runs this machine.
pub(super) fn is_unit_for(machine: &Machine) -> bool {
    let text = std::fs::read_to_string(UNIT).or_else(|_| std::fs::read_to_string(PACKAGED_UNIT));
    text.is_ok_and(|text| quote(&machine.dir).is_ok_and(|dir| text.contains(&format!("--dir {dir}"))))
}

/// Writes, enables and starts the unit.
pub(super) fn service(machine: &Machine) -> anyhow::Result<()> {
    ensure!(
        !Path::new(UNIT).exists()
            && (machine.dir == Path::new(DEFAULT_DIR)
                || !Path::new(DEFAULT_DIR).join("machine.json").exists())
            || is_unit_for(machine),
        "{NAME} runs the servers of another directory; give --foreground, or add a disk there with 'zabfs disk add'"
    );
    write_unit(machine)?;
    systemctl(&["daemon-reload"]).and_then(|()| systemctl(&["enable", "--now", NAME, "--quiet"]))
}

/// The package's unit is used if it fits.
fn write_unit(machine: &Machine) -> anyhow::Result<()> {
    let program = std::env::current_exe().context("cannot find this program's own file")?;
    let written = if program == Path::new(PACKAGED_PROGRAM)
        && machine.dir == Path::new(DEFAULT_DIR)
        && Path::new(PACKAGED_UNIT).exists()
    {
        if Path::new(UNIT).exists() { std::fs::remove_file(UNIT) } else { Ok(()) }
    } else {
        let text = TEMPLATE.replace("\"/etc/zabfs\"", &quote(&machine.dir)?);
        std::fs::write(UNIT, text.replace("=/usr/local/bin/zabfs ", &format!("={} ", quote(&program)?)))
    };
    written.with_context(|| format!("cannot write {UNIT}; run as root, or give --foreground"))
}

/// Replaces the unit of release 0.1.1, which stops all servers when one disk is missing. One that was edited stays.
pub(super) fn update_unit(machine: &Machine) -> anyhow::Result<()> {
    let old = std::fs::read_to_string(UNIT).unwrap_or_default();
    let keys: Vec<&str> = old.lines().filter_map(|line| Some(line.split_once('=')?.0)).collect();
    if keys.join(" ") != RELEASED_KEYS || !is_unit_for(machine) || !super::has_systemd() {
        return Ok(());
    }
    let is_enabled = systemctl(&["is-enabled", "--quiet", NAME]).is_ok();
    write_unit(machine)?;
    systemctl(&["daemon-reload"])?;
    if is_enabled { systemctl(&["reenable", "--quiet", NAME]) } else { Ok(()) }
}

/// A start that fails for one server is followed by one without it.
pub(super) fn restart(machine: &Machine) -> anyhow::Result<()> {
    update_unit(machine)?;
    systemctl(&["restart", NAME]).or_else(|_| systemctl(&["start", NAME]))
}

pub(super) fn stop(machine: &Machine) -> anyhow::Result<()> {
    if super::has_systemd() && is_unit_for(machine) { systemctl(&["stop", NAME]) } else { Ok(()) }
}

/// Stops and disables the unit, and removes it unless it is the package's.
pub(super) fn remove(machine: &Machine) -> anyhow::Result<()> {
    if !super::has_systemd() || !is_unit_for(machine) {
        return Ok(());
    }
    systemctl(&["disable", "--now", "--quiet", NAME])?;
    if Path::new(UNIT).exists() {
        std::fs::remove_file(UNIT).with_context(|| format!("cannot remove {UNIT}"))?;
    }
    systemctl(&["daemon-reload"])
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
