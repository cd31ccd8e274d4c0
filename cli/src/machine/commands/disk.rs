//! `zabfs disk`: the disks of this machine. Each has a data server of its own.

use super::checks::can_do_without;
use super::new_disk::{add_disk, check_disk, check_replacement, confirm_disk, wait_for_disk};
use super::removal::{Refused, Removal, connect, forecast};
use super::{DryRun, Here};
use crate::access_command::Listing;
use crate::admin::LOOK_EVERY;
use crate::machine::serve::ensure_running;
use crate::machine::{DEFAULT_DIR, Machine, Server, stores};
use crate::runtime;
use anyhow::{Context as _, anyhow, ensure};
use clap::Subcommand;
use fs_client::status_text::bytes;
use protocol::DataServerId;
use protocol::meta::MetaRequest;
use protocol::text::{escape, escape_path};
use serde::Serialize;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How many emptied disks a machine remembers.
const RETIRED_MAX: usize = 256;
/// How long an emptied disk's server may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(crate) enum DiskCommand {
    /// Show this machine's disks
    List(Listing),
    /// Store data on further disks, or take over those that have data of this cluster
    Add {
        #[command(flatten)]
        here: Here,
        /// Where each is mounted
        #[arg(required = true, value_name = "MOUNTPOINT")]
        disks: Vec<PathBuf>,
        /// Use their stores although the cluster has revoked them, or given them up; for administrators
        #[arg(long)]
        take_back: bool,
    },
    /// Put a new disk in the place of a dead or working one
    Replace {
        #[command(flatten)]
        here: Here,
        /// The old disk: its number in 'zabfs disk list', or its mountpoint
        old: String,
        /// Where the new one is mounted [default: where the old one was]
        new: Option<PathBuf>,
        #[command(flatten)]
        dry: DryRun,
    },
    /// Move a disk's data to others, and stop using it
    ///
    /// It is refused if the other disks cannot hold all replicas. It can be run again.
    Remove {
        #[command(flatten)]
        here: Here,
        /// Its number in 'zabfs disk list', or its mountpoint
        disk: String,
        #[command(flatten)]
        dry: DryRun,
    },
}

impl DiskCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List(listing) => runtime::block_on_local(list(&listing))?,
            Self::Add { here, disks, take_back } => {
                disks.iter().try_for_each(|disk| confirm_disk(&check_disk(disk)?))?;
                let mut machine = running(&here)?;
                for disk in disks {
                    let id = add_disk(&mut machine, &disk, None, take_back)?;
                    println!(
                        "{} is data server {id}. 'zabfs recovery wait' waits until it has its share.",
                        escape_path(&disk)
                    );
                }
            }
            Self::Replace { here, old, new, dry } => replace(&mut running(&here)?, &old, new, dry)?,
            Self::Remove { here, disk, dry } => {
                let mut machine = running(&here)?;
                let disk = find(&machine, &disk)?;
                ensure!(
                    machine.servers().count() > 1,
                    "it has this machine's last server; see 'zabfs disk replace' and 'zabfs leave'"
                );
                if runtime::block_on_local(remove(&mut machine, &disk, None, dry))? {
                    println!(
                        "Data server {} is removed, and {} can be unmounted.",
                        disk.id,
                        escape_path(disk.mountpoint())
                    );
                }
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

pub(super) fn is_at(disk: &Server, place: &Path) -> bool {
    let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
    [disk.mountpoint(), &disk.dir].into_iter().any(|path| resolve(path) == resolve(place))
}

/// Of several at one mountpoint, the oldest: a replacement was interrupted.
fn find(machine: &Machine, named: &str) -> anyhow::Result<Server> {
    let by_number = machine.disks().find(|disk| named.trim().parse() == Ok(disk.id));
    let found = by_number.or_else(|| machine.disks().find(|disk| is_at(disk, Path::new(named))));
    found
        .cloned()
        .with_context(|| format!("this machine has no disk '{}'; see 'zabfs disk list'", escape(named)))
}

fn replace(machine: &mut Machine, old: &str, new: Option<PathBuf>, dry: DryRun) -> anyhow::Result<()> {
    let old = find(machine, old)?;
    runtime::block_on_local(stores::check_unneeded(machine, &old))?;
    ensure!(
        new.is_some() || fs_client::fuse::mountinfo::top_at(old.mountpoint())?.is_some(),
        "nothing is mounted on {}; mount the new disk there, or name the directory that is to take its place",
        escape_path(old.mountpoint())
    );
    let new = new.unwrap_or_else(|| old.mountpoint().to_owned());
    // Without --dry-run the new disk is added in any case: a salvage needs it.
    if dry.dry_run {
        check_replacement(&check_disk(&new)?, Some(&old))?;
        let leaving = [DataServerId(old.id)];
        let (found, stripes) = runtime::block_on_local(async {
            let (admin, _) = connect(&machine.client()).await?;
            Ok((forecast(&admin, &leaving).await?, crate::cold::stripes(&admin).await?))
        })?;
        can_do_without(&found, &leaving).and(stripes.can_do_without(&leaving)).map_err(|why| {
            anyhow!("{why}. Without --dry-run the new disk would be added, and the old one kept")
        })?;
    }
    if dry.ends(format_args!(
        "{} would replace data server {}, if it turns out to have the room",
        escape_path(&new),
        old.id
    )) {
        return Ok(());
    }
    confirm_disk(&new)?;
    let id = add_disk(machine, &new, Some(&old), false)?;
    if id == old.id {
        println!(
            "{} has the store of data server {id}, which is back. Nothing is replaced.",
            escape_path(&new)
        );
        return Ok(());
    }
    let (old, mut new) = (find(machine, &old.id.to_string())?, find(machine, &id.to_string())?);
    runtime::block_on_local(inherit_class(machine, old.id, id))?;
    // Firewalls open a machine's first ports.
    new.listen = new.listen.min(old.listen);
    runtime::block_on_local(remove(machine, &old, Some(&new), dry))
        .map_err(|error| error.downcast().map_or_else(|other| other, |Refused(why)| anyhow!(why)))
        .with_context(|| format!("data server {id} is added ('zabfs disk remove {id}' undoes that), and the removal of {} has failed", old.id))?;
    wait_for_disk(machine, new)?;
    println!(
        "Data server {id} has replaced {}. 'zabfs recovery wait' waits until all replicas are back.",
        old.id
    );
    Ok(())
}

/// Only a machine with an administrator's certificate can do it.
async fn inherit_class(machine: &Machine, old: u32, new: u32) -> anyhow::Result<()> {
    let (admin, status) = connect(&machine.client()).await?;
    let class_of =
        |id| status.data.iter().find(|server| server.id.0 == id).and_then(|server| server.class.clone());
    if let (Some(class), None) = (class_of(old), class_of(new)) {
        match admin
            .ask(&MetaRequest::SetClass { server: DataServerId(new), class: Some(class.clone()) })
            .await
        {
            Ok(_) => println!("Data server {new} has the class {}, as {old} had.", escape(&class)),
            Err(error) => eprintln!(
                "zabfs: warning: the new disk still needs 'zabfs data class {new} {}': {error:#}",
                escape(&class)
            ),
        }
    }
    Ok(())
}

/// Returns whether the cluster has removed its server. A disk that has moved to another machine is only forgotten here.
async fn remove(
    machine: &mut Machine,
    disk: &Server,
    successor: Option<&Server>,
    dry: DryRun,
) -> anyhow::Result<bool> {
    stores::check_unneeded(machine, disk).await?;
    let removal =
        Removal::check(&machine.client(), Some(&machine.name), None, &[DataServerId(disk.id)]).await?;
    let is_own = removal.has_disks();
    if dry.ends(format_args!("this machine would do without data server {}", disk.id)) {
        return Ok(false);
    } else if is_own {
        removal.drain().await?;
        machine.update(|machine| {
            machine.retired.push(disk.id);
            machine.retired.drain(..machine.retired.len().saturating_sub(RETIRED_MAX));
        })?;
        let began = Instant::now();
        while UdpSocket::bind(disk.listen).is_err() && began.elapsed() < STOP_TIMEOUT {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        let may_delete = removal.finish().await?;
        dispose(disk, may_delete);
    } else {
        println!("Data server {} has moved to another machine, and stays there.", disk.id);
    }
    machine.update(|machine| {
        machine.change_disks(|disks| disks.retain(|one| one.id != disk.id));
        successor.into_iter().for_each(|new| machine.put_disk(new.clone()));
    })?;
    Ok(is_own)
}

/// Deletes the directory of a server that the cluster has removed. It may still be writing.
pub(super) fn dispose(server: &Server, may_delete: bool) {
    if !may_delete && server.dir.join("store").exists() {
        let (dir, disk) = (escape_path(&server.dir), escape_path(server.mountpoint()));
        return println!(
            "{dir} is kept, as it may have what other data lacks. 'zabfs disk add {disk} --take-back' uses it again. \
             Delete it once the cluster is healthy."
        );
    }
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
            Some(_) if known.is_some_and(|server| server.address.ip() != disk.listen.ip()) => "unknown",
            Some((true, true, _)) => "up",
            Some((true, false, _)) => "out",
            Some((false, _, true)) => "failed",
            Some((false, _, false)) => "down",
        };
        let (used, capacity) = known.map(|server| (server.used, server.capacity)).unzip();
        Disk {
            id: disk.id,
            mountpoint: disk.mountpoint().to_string_lossy().into_owned(),
            address: disk.listen,
            state,
            used,
            capacity,
        }
    };
    for disk in machine.disks().filter(|_| status.is_some()) {
        if let Err(advice) = stores::check_unneeded(&machine, disk).await {
            eprintln!("zabfs: warning: {advice:#}");
        }
    }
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
