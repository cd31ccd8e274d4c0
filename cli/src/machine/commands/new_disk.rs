//! Giving this machine another disk: one that has a store of its cluster, or an empty one.

use super::disk::is_at;
use super::enrollment::{enroll, forget_key};
use super::removal::connect;
use crate::machine::flags::check_unused;
use crate::machine::serve::{locks, wait_until_serving};
use crate::machine::{Machine, Server, reachability, stores};
use crate::runtime;
use anyhow::{Context as _, ensure};
use protocol::access::Holder;
use protocol::fleet::DISKS_MAX;
use protocol::identity::Role;
use protocol::meta::ClusterStatus;
use protocol::text::escape_path;
use std::io::{IsTerminal as _, Write as _, stdin, stdout};
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// An earlier command was interrupted just before it removed the spare copy.
#[derive(Debug)]
struct KeyIsUsed;

impl std::fmt::Display for KeyIsUsed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the key of another disk is left over")
    }
}

/// The resolved path of a directory that can take a data server.
pub(in crate::machine) fn check_disk(disk: &Path) -> anyhow::Result<PathBuf> {
    let shown = escape_path(disk);
    let path = disk.canonicalize().ok().filter(|path| path.is_dir());
    let path = path.with_context(|| format!("{shown} is not a directory; mount the disk there first"))?;
    ensure!(!crate::tree_command::path::is_on_mount(&path), "{shown} is on a zabfs mount");
    let fstab = protocol::text::read(Path::new("/etc/fstab")).unwrap_or_default();
    let targets = fstab
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .filter_map(|line| line.split_whitespace().nth(1));
    let is_listed = targets.into_iter().any(|target| Path::new(&target.replace("\\040", " ")) == path);
    ensure!(
        !is_listed || fs_client::fuse::mountinfo::top_at(&path)?.is_some(),
        "{shown} is in /etc/fstab and not mounted; mount it first"
    );
    Ok(path)
}

/// On a terminal, asks before an empty directory of the root file system is used.
pub(super) fn confirm_disk(path: &Path) -> anyhow::Result<()> {
    let is_empty = path.read_dir().is_ok_and(|mut entries| entries.next().is_none());
    if is_empty && device(path) == device(Path::new("/")) && stdin().is_terminal() && stdout().is_terminal() {
        print!(
            "{} is on the root file system, so its disk may not be mounted. Use it anyway? [y/N] ",
            escape_path(path)
        );
        stdout().flush()?;
        let answer = stdin().lines().next().transpose()?.unwrap_or_default();
        ensure!(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()), "nothing was changed");
    }
    Ok(())
}

fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|found| found.dev())
}

/// Returns the number of its data server, once that has registered. A disk that was added before stays as it is.
pub(in crate::machine) fn add_disk(
    machine: &mut Machine,
    disk: &Path,
    replaced: Option<&Server>,
    takes_back: bool,
) -> anyhow::Result<u32> {
    let (path, shown) = (check_disk(disk)?, escape_path(disk));
    let _lock = locks::add_disk(machine)?;
    *machine = Machine::open(&machine.dir)?;
    check_replacement(&path, replaced)?;
    let taken = runtime::block_on_local(stores::take_all(machine, &path, takes_back, None))?;
    let same = machine.disks().find(|one| Some(*one) != replaced && is_at(one, &path));
    let server = match taken.first().or(same) {
        Some(same) => same.clone(),
        None => begin_store(machine, &path, replaced)?,
    };
    let id = server.id;
    ensure!(
        server.is_present(),
        "{shown} had data server {id}, which is missing; mount its disk, or run 'zabfs disk replace {id}'"
    );
    let status = wait_for_disk(machine, server)?;
    let is_in = status.data.iter().any(|server| server.id.0 == id && server.in_cluster);
    ensure!(is_in, "{shown} is data server {id}, which is out; 'zabfs data in {id}' takes it back");
    Ok(id)
}

pub(super) fn check_replacement(new: &Path, old: Option<&Server>) -> anyhow::Result<()> {
    ensure!(
        old.is_none_or(|old| !is_at(old, new) || !old.is_present()),
        "the old disk is still mounted on {}; mount the new one there instead, or name its mountpoint",
        escape_path(new)
    );
    Ok(())
}

/// The other disks may be dead.
pub(super) fn wait_for_disk(machine: &Machine, disk: Server) -> anyhow::Result<ClusterStatus> {
    let alone = Machine { metadata: None, data: Some(disk), further_disks: Vec::new(), ..machine.clone() };
    wait_until_serving(&alone)
        .context("the disk is added, but does not serve; the log of 'zabfs serve' says why")
}

/// A dead disk that is replaced hands its port over at once, since the firewall may know no other.
fn begin_store(machine: &mut Machine, path: &Path, replaced: Option<&Server>) -> anyhow::Result<Server> {
    if let Some(sharing) =
        machine.disks().find(|one| Some(*one) != replaced && device(&one.dir) == device(path))
    {
        eprintln!(
            "zabfs: warning: {} is on the same file system as data server {}",
            escape_path(path),
            sharing.id
        );
    } else if device(path) == device(Path::new("/")) {
        eprintln!("zabfs: warning: {} is on the root file system; is its disk mounted?", escape_path(path));
    }
    let (spare, cluster) = (free_address(machine)?, machine.cluster_file()?.cluster);
    let status = runtime::block_on_local(async { Ok(connect(&machine.client()).await?.1) })?;
    let dead = replaced.filter(|old| {
        !old.is_present() || !status.data.iter().any(|server| server.id.0 == old.id && server.up)
    });
    let listen = dead.map_or(spare, |old| old.listen);
    let dir_of = |id| path.join(format!("data-{id}"));
    let place = |holder: &Holder| {
        let tls = dir_of(holder.id).join("tls");
        let is_used = machine.disks().any(|one| one.id == holder.id) || machine.retired.contains(&holder.id);
        ensure!(!is_used, KeyIsUsed);
        check_unused(&tls, &cluster, holder).map(|()| tls)
    };
    let enrollment = match runtime::block_on_local(enroll(machine, Role::Data, place)) {
        Err(error) if error.is::<KeyIsUsed>() => {
            forget_key(machine, Role::Data)?;
            runtime::block_on_local(enroll(machine, Role::Data, place))
        }
        other => other,
    }?;
    let server = Server { id: enrollment.holder.id, dir: dir_of(enrollment.holder.id), listen };
    for dir in [&server.dir, path] {
        std::fs::File::open(dir)
            .and_then(|dir| dir.sync_all())
            .with_context(|| format!("cannot sync {}", escape_path(dir)))?;
    }
    runtime::block_on_local(reachability::check(machine, &server))?;
    machine.update(|machine| {
        dead.into_iter().for_each(|old| machine.put_disk(Server { listen: spare, ..old.clone() }));
        machine.put_disk(server.clone());
    })?;
    enrollment.finish().map(|()| server)
}

pub(in crate::machine) fn free_address(machine: &Machine) -> anyhow::Result<SocketAddr> {
    let ip = machine.servers().next().context("this machine has no server")?.listen.ip();
    let addresses =
        (machine.first_data_port()..=u16::MAX).take(DISKS_MAX).map(|port| SocketAddr::new(ip, port));
    let mut unused = addresses.filter(|address| machine.servers().all(|server| server.listen != *address));
    let found = unused.find(|address| UdpSocket::bind(address).is_ok());
    found.with_context(|| {
        format!("none of the {DISKS_MAX} UDP ports from {ip}:{} on is free", machine.first_data_port())
    })
}
