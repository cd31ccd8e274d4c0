//! `zabfs disk`: the disks of this machine. Each has a data server of its own.

use super::Here;
use super::enrollment::enroll;
use super::removal::{connect, remove_servers};
use crate::access_command::Listing;
use crate::machine::flags::check_unused;
use crate::machine::serve::{ensure_running, wait_until_serving};
use crate::machine::{DEFAULT_DIR, Machine, Server};
use crate::runtime;
use anyhow::{Context as _, bail, ensure};
use clap::Subcommand;
use fs_client::status_text::bytes;
use protocol::DataServerId;
use protocol::fleet::DISKS_MAX;
use protocol::identity::Role;
use protocol::text::{escape, escape_path};
use serde::Serialize;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum DiskCommand {
    /// Show this machine's disks
    List(Listing),
    /// Store data on further disks
    Add {
        #[command(flatten)]
        here: Here,
        /// Where each is mounted
        #[arg(required = true, value_name = "MOUNTPOINT")]
        disks: Vec<PathBuf>,
    },
    /// Put a new disk in the place of a dead or working one
    Replace {
        #[command(flatten)]
        here: Here,
        /// The old disk: its number in 'zabfs disk list', or its mountpoint
        old: String,
        /// Where the new one is mounted [default: where the old one was]
        new: Option<PathBuf>,
    },
    /// Move a disk's data to others, and stop using it
    ///
    /// It is refused if the other disks cannot hold all replicas. It can be run again.
    Remove {
        #[command(flatten)]
        here: Here,
        /// Its number in 'zabfs disk list', or its mountpoint
        disk: String,
    },
}

impl DiskCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(listing) => runtime::block_on_local(list(&listing))?,
            Self::Add { here, disks } => {
                disks.iter().try_for_each(|disk| check_disk(disk).map(drop))?;
                let mut machine = running(&here)?;
                for disk in disks {
                    let id = add_disk(&mut machine, &disk, None)?;
                    println!(
                        "{} is data server {id}. 'zabfs recovery wait' waits until it has its share.",
                        escape_path(&disk)
                    );
                }
            }
            Self::Replace { here, old, new } => {
                let mut machine = running(&here)?;
                let old = find(&machine, &old)?;
                ensure!(
                    new.is_some() || fs_client::fuse::mountinfo::top_at(mountpoint(&old))?.is_some(),
                    "nothing is mounted on {}; mount the new disk there, or name the directory that is to take its place",
                    escape_path(mountpoint(&old))
                );
                let id =
                    add_disk(&mut machine, &new.unwrap_or_else(|| mountpoint(&old).to_owned()), Some(&old))?;
                remove(&mut machine, &old)?;
                println!(
                    "Data server {id} has replaced {}. 'zabfs recovery wait' waits until all replicas are back.",
                    old.id
                );
            }
            Self::Remove { here, disk } => {
                let mut machine = running(&here)?;
                let disk = find(&machine, &disk)?;
                ensure!(
                    machine.servers().count() > 1,
                    "it has this machine's last server; see 'zabfs disk replace' and 'zabfs leave'"
                );
                remove(&mut machine, &disk)?;
                println!(
                    "Data server {} is removed, and {} can be unmounted.",
                    disk.id,
                    escape_path(mountpoint(&disk))
                );
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn running(here: &Here) -> anyhow::Result<Machine> {
    let machine = here.open()?;
    ensure!(
        machine.has_servers(),
        "this machine has joined as a client; run 'zabfs leave', and join with the role data"
    );
    ensure!(
        ensure_running(&machine)?,
        "start 'zabfs serve' first, or start it again if it is of an earlier release"
    );
    Ok(machine)
}

fn mountpoint(disk: &Server) -> &Path {
    disk.dir.parent().unwrap_or(&disk.dir)
}

fn is_at(disk: &Server, place: &Path) -> bool {
    let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
    [mountpoint(disk), &disk.dir].into_iter().any(|path| resolve(path) == resolve(place))
}

/// Of several at one mountpoint, the oldest: a replacement was interrupted.
fn find(machine: &Machine, named: &str) -> anyhow::Result<Server> {
    let by_number = machine.disks().find(|disk| named.trim().parse() == Ok(disk.id));
    let found = by_number.or_else(|| machine.disks().find(|disk| is_at(disk, Path::new(named))));
    found
        .cloned()
        .with_context(|| format!("this machine has no disk '{}'; see 'zabfs disk list'", escape(named)))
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

/// Returns the number of its data server, once that has registered. A disk that was added before stays as it is.
pub(in crate::machine) fn add_disk(
    machine: &mut Machine,
    disk: &Path,
    replaced: Option<&Server>,
) -> anyhow::Result<u32> {
    let path = check_disk(disk)?;
    let others = || machine.disks().filter(|one| Some(*one) != replaced);
    if let Some(same) = others().find(|one| is_at(one, &path)) {
        let (id, shown) = (same.id, escape_path(disk));
        ensure!(
            same.is_present(),
            "{shown} had data server {id}, which is missing; mount its disk, or run 'zabfs disk replace {id}'"
        );
        let is_in =
            wait_until_serving(machine)?.data.iter().any(|server| server.id.0 == id && server.in_cluster);
        ensure!(is_in, "{shown} is data server {id}, which is out; 'zabfs data in {id}' takes it back");
        return Ok(id);
    }
    ensure!(
        replaced.is_none_or(|old| !is_at(old, &path) || !old.is_present()),
        "the old disk is still mounted on {}; mount the new one there instead, or name its mountpoint",
        escape_path(disk)
    );
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    if let Some(sharing) = others().find(|one| device(&one.dir) == device(&path)) {
        eprintln!(
            "zabfs: warning: {} is on the same file system as data server {}",
            escape_path(disk),
            sharing.id
        );
    }
    let (listen, cluster) = (free_address(machine)?, machine.cluster_file()?.cluster);
    let dir_of = |id| path.join(format!("data-{id}"));
    let enrollment = runtime::block_on_local(enroll(machine, Role::Data, |holder| {
        let tls = dir_of(holder.id).join("tls");
        let is_added = machine.disks().any(|one| one.id == holder.id);
        if is_added {
            std::fs::remove_file(machine.dir.join("new-data.key"))?;
            bail!("an earlier attempt was interrupted; run this command again");
        }
        check_unused(&tls, &cluster, holder).map(|()| tls)
    }))?;
    let server = Server { id: enrollment.holder.id, dir: dir_of(enrollment.holder.id), listen };
    for dir in [&server.dir, &path] {
        std::fs::File::open(dir)
            .and_then(|dir| dir.sync_all())
            .with_context(|| format!("cannot sync {}", escape_path(dir)))?;
    }
    machine.update(|machine| machine.change_disks(|disks| disks.push(server.clone())))?;
    enrollment.finish()?;
    // The other disks may be dead.
    let alone =
        Machine { metadata: None, data: Some(server.clone()), further_disks: Vec::new(), ..machine.clone() };
    wait_until_serving(&alone)
        .context("the disk is added, but does not serve; the log of 'zabfs serve' says why")?;
    Ok(server.id)
}

fn free_address(machine: &Machine) -> anyhow::Result<SocketAddr> {
    let ip = machine.servers().next().context("this machine has no server")?.listen.ip();
    let addresses =
        (machine.first_data_port()..=u16::MAX).take(DISKS_MAX).map(|port| SocketAddr::new(ip, port));
    let mut unused = addresses.filter(|address| machine.servers().all(|server| server.listen != *address));
    let found = unused.find(|address| UdpSocket::bind(address).is_ok());
    found.with_context(|| {
        format!("none of the {DISKS_MAX} UDP ports from {ip}:{} on is free", machine.first_data_port())
    })
}

fn remove(machine: &mut Machine, disk: &Server) -> anyhow::Result<()> {
    runtime::block_on_local(remove_servers(&machine.client(), None, &[DataServerId(disk.id)]))?;
    machine.update(|machine| machine.change_disks(|disks| disks.retain(|one| one.id != disk.id)))?;
    delete(disk);
    Ok(())
}

/// Deletes the directory of a server that the cluster has removed. It may still be writing.
pub(super) fn delete(server: &Server) {
    let is_gone = || {
        let is_gone = std::fs::remove_dir_all(&server.dir).is_ok() || !server.dir.exists();
        std::thread::sleep(Duration::from_millis(200));
        is_gone && !server.dir.exists()
    };
    if !(0..10).any(|_| is_gone()) {
        eprintln!("zabfs: warning: cannot delete {}, which is not needed any more", escape_path(&server.dir));
    }
}

async fn list(listing: &Listing) -> anyhow::Result<()> {
    #[derive(Serialize)]
    struct Disk {
        id: u32,
        mountpoint: String,
        address: SocketAddr,
        state: &'static str,
        used: Option<u64>,
        capacity: Option<u64>,
    }
    let machine = Machine::open(listing.client.dir.as_deref().unwrap_or(Path::new(DEFAULT_DIR)))?;
    let status =
        connect(&machine.client()).await.inspect_err(|error| eprintln!("zabfs: warning: {error:#}")).ok();
    let describe = |disk: &Server| {
        let known =
            status.as_ref().and_then(|(_, status)| status.data.iter().find(|server| server.id.0 == disk.id));
        let state = match known.map(|server| (server.up, server.in_cluster, server.failure.is_some())) {
            _ if !disk.is_present() => "missing",
            None => "unknown",
            Some((true, true, _)) => "up",
            Some((true, false, _)) => "out",
            Some((false, _, true)) => "failed",
            Some((false, _, false)) => "down",
        };
        let (used, capacity) = known.map(|server| (server.used, server.capacity)).unzip();
        Disk {
            id: disk.id,
            mountpoint: mountpoint(disk).to_string_lossy().into_owned(),
            address: disk.listen,
            state,
            used,
            capacity,
        }
    };
    let disks: Vec<Disk> = machine.disks().map(describe).collect();
    listing.print(&disks, ["id", "state", "used", "capacity", "address", "mountpoint"], |disk| {
        let size = |size: Option<u64>| size.map_or("-".to_owned(), bytes);
        let place = escape(&disk.mountpoint).to_string();
        [
            disk.id.to_string(),
            disk.state.to_owned(),
            size(disk.used),
            size(disk.capacity),
            disk.address.to_string(),
            place,
        ]
    })
}
