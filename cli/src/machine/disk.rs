//! `zabfs disk`: the disks of this machine. Each has a data server of its own.

use super::flags::{DryRun, Here};
use crate::access_command::Listing;
use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::{procedure, runtime};
use admin::{Command, DEFAULT_DIR, Mode};
use clap::Subcommand;
use fs_client::status_text::bytes;
use protocol::text::escape;
use serde::Serialize;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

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
            Self::List(listing) => runtime::block_on_local(list(&listing)).map(|()| ExitCode::SUCCESS),
            Self::Add { here, disks, take_back } => {
                here.run(&Command::AddDisks { disks, take_back }, Mode::Apply)
            }
            Self::Replace { here, old, new, dry } => here.run(&Command::ReplaceDisk { old, new }, dry.mode()),
            Self::Remove { here, disk, dry } => here.run(&Command::RemoveDisk { disk }, dry.mode()),
        }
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
    let dir = listing.client.dir.as_deref().unwrap_or(Path::new(DEFAULT_DIR));
    let machine = procedure::local_machine(dir)?;
    let own = machine.disks().await?;
    let client = ClientArguments { dir: Some(dir.to_owned()), metadata: Vec::new(), identity: None };
    let status = async { super::list::leader_status(&Admin::new(&client)?).await };
    let status = status.await.inspect_err(|error| eprintln!("zabfs: warning: {error:#}")).ok();
    let describe = |disk: &admin::Disk| {
        let known =
            status.as_ref().and_then(|status| status.data.iter().find(|server| server.id.0 == disk.id));
        let state = match known.map(|server| (server.up, server.in_cluster, server.failure.is_some())) {
            _ if !disk.is_present => "missing",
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
            mountpoint: disk.mountpoint.to_string_lossy().into_owned(),
            address: disk.listen,
            state,
            used,
            capacity,
        }
    };
    if status.is_some() {
        machine.warn_of_needed_stores().await?;
    }
    let disks: Vec<Disk> = own.iter().map(describe).collect();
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
