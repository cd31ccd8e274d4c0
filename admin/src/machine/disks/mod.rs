//! `zabfs disk`: the disks of this machine. Each has a data server of its own.

pub(crate) mod add;
pub(crate) mod remove;
pub(crate) mod replace;
pub(crate) mod stores;

use super::state::{Machine, Server};
use super::{clones, service};
use crate::plan::{Catch as _, Facts, Plan};
use protocol::fleet::DISKS_MAX;
use protocol::text::{escape, escape_path};
use std::net::SocketAddr;
use std::path::Path;

/// The machine, once its servers run.
fn running(facts: &Facts) -> Plan<&Machine> {
    let machine = clones::original(facts)?;
    ensure!(
        machine.has_servers(),
        "this machine has joined as a client; run 'zabfs leave', and join with the role data"
    );
    ensure!(
        service::ensure_running(facts)?,
        "start 'zabfs serve' first, or start it again if it is of an earlier release"
    );
    Ok(machine)
}

/// The resolved path of a directory that can take a server.
pub(crate) fn check_disk<'a>(facts: &'a Facts, disk: &Path) -> Plan<&'a Path> {
    let (path, shown) = (facts.resolved(disk)?, escape_path(disk));
    ensure!(
        facts.stat(path)?.is_some_and(|found| found.is_dir),
        "{shown} is not a directory; mount the disk there first"
    );
    ensure!(!facts.is_on_zabfs(path)?, "{shown} is on a zabfs mount");
    let lines = facts.text(Path::new("/etc/fstab"))?.unwrap_or_default().lines();
    let mut targets = lines
        .filter(|line| !line.trim_start().starts_with('#'))
        .filter_map(|line| line.split_whitespace().nth(1));
    let is_listed = targets.any(|target| Path::new(&target.replace("\\040", " ")) == path);
    ensure!(
        !is_listed || facts.is_mountpoint(path)?,
        "{shown} is in /etc/fstab and not mounted; mount it first"
    );
    Ok(path)
}

fn is_on_root(facts: &Facts, path: &Path) -> Plan<bool> {
    Ok(facts.device(path)? == facts.device(Path::new("/"))?)
}

/// Asks before an empty directory of the root file system is used: its disk may not be mounted.
fn confirm_disk(facts: &Facts, path: &Path) -> Plan {
    ensure!(
        !facts.names(path)?.is_empty() || !is_on_root(facts, path)? || facts.accepts_root_disk(path)?,
        "nothing was changed"
    );
    Ok(())
}

fn is_at(facts: &Facts, disk: &Server, place: &Path) -> Plan<bool> {
    let place = facts.resolved(place)?;
    Ok(facts.resolved(disk.mountpoint())? == place || facts.resolved(&disk.dir)? == place)
}

/// The oldest disk at `place` but `except`. There are two while a replacement is unfinished.
fn disk_at<'a>(facts: &'a Facts, place: &Path, except: Option<u32>) -> Plan<Option<&'a Server>> {
    for disk in facts.machine()?.disks().filter(|disk| Some(disk.id) != except) {
        if is_at(facts, disk, place)? {
            return Ok(Some(disk));
        }
    }
    Ok(None)
}

/// The disk with this number or mountpoint.
fn find<'a>(facts: &'a Facts, named: &str) -> Plan<&'a Server> {
    if let Some(disk) = facts.machine()?.disks().find(|disk| named.trim().parse() == Ok(disk.id)) {
        return Ok(disk);
    }
    let found = disk_at(facts, Path::new(named), None).caught()?.ok().flatten();
    found.ok_or_else(|| format!("this machine has no disk '{}'; see 'zabfs disk list'", escape(named)).into())
}

fn free_address(facts: &Facts) -> Plan<SocketAddr> {
    let machine = facts.machine()?;
    let Some(ip) = machine.servers().next().map(|server| server.listen.ip()) else {
        fail!("this machine has no server")
    };
    let addresses =
        (machine.first_data_port()..=u16::MAX).take(DISKS_MAX).map(|port| SocketAddr::new(ip, port));
    for address in addresses.filter(|address| machine.servers().all(|server| server.listen != *address)) {
        if facts.probe_port(address).caught()?.is_ok() {
            return Ok(address);
        }
    }
    fail!("none of the {DISKS_MAX} UDP ports from {ip}:{} on is free", machine.first_data_port())
}

/// Fails if other machines do not reach a new data server's port. A firewall lets its own calls out in any case.
pub(crate) fn check_reachable(facts: &Facts, disk: &Server) -> Plan {
    let (all, mut remote) = (facts.listed_servers()?, Vec::new());
    for caller in all {
        remote.extend((!facts.is_own_address(caller.ip())?).then_some(*caller));
    }
    ensure!(
        facts.is_reachable(
            &disk.identity_dir(),
            disk.listen,
            if remote.is_empty() { all.clone() } else { remote }
        )?,
        "other machines cannot reach {}, so it gets no data; let UDP port {} through the firewall, and run this again",
        disk.listen,
        disk.listen.port()
    );
    Ok(())
}
