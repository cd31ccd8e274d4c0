//! `zabfs leave`: this machine hands its data over, and forgets its cluster.

use super::disk::dispose;
use super::removal::{Removal, connect, end_maintenance};
use super::{DryRun, Here};
use crate::admin::is_revoked;
use crate::machine::serve::locks;
use crate::machine::{CLUSTER_FILE, MACHINE_FILE, Machine, SETTINGS_FILE, clones, install, stores};
use crate::runtime;
use anyhow::{Context as _, bail};
use clap::Args;
use protocol::identity::PeerIdentity;
use protocol::text::{escape, escape_path};
use protocol::{DataServerId, MetadataServerId, fleet};
use std::process::ExitCode;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct LeaveCommand {
    #[command(flatten)]
    here: Here,
    /// Do not ask the cluster, which is gone or out of reach. The servers' directories are kept
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    dry: DryRun,
}

impl LeaveCommand {
    /// It may be run again after a failure.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let mut machine = if self.force { Machine::open(&self.here.dir) } else { self.here.open() }?;
        let is_clone = self.force && runtime::block_on_local(clones::check_original(&machine)).is_err();
        let mut may_delete = false;
        let is_emptied = !self.force
            && match runtime::block_on_local(hand_over(&machine, self.dry)) {
                Ok(verdict) => {
                    may_delete = verdict;
                    true
                }
                Err(error) if is_revoked(&error) && is_locked_out(&machine) => false,
                Err(error) => {
                    return Err(error
                        .context("this machine has not left (--force leaves without asking the cluster)"));
                }
            };
        if self.dry.ends(format_args!("{} would leave its cluster", machine.name)) {
            return Ok(ExitCode::SUCCESS);
        }
        // A disk that another machine has taken over was not emptied.
        let mut servers: Vec<_> = machine
            .servers()
            .filter(|server| stores::other_owner(&machine, server).is_none())
            .cloned()
            .collect();
        install::remove(&machine)?;
        // A copy lets an operator undo this.
        let kept = machine.dir.join(format!("left-{}", crate::metadata_backup_command::now().seconds));
        if !is_emptied {
            std::fs::create_dir(&kept)
                .and_then(|()| std::fs::copy(machine.dir.join(MACHINE_FILE), kept.join(MACHINE_FILE)))?;
        }
        machine.update(|machine| {
            *machine = Machine { dir: machine.dir.clone(), name: machine.name.clone(), ..Machine::default() }
        })?;
        drop(locks::pause(&machine)?);
        // 'zabfs serve' has to see that no server is left, before the file goes.
        if locks::is_served(&machine) {
            std::thread::sleep(Duration::from_secs(1));
        }
        // Otherwise a join would take them over while their originals are down.
        for server in servers.iter_mut().filter(|server| is_clone && server.dir.exists()) {
            let renamed = server.dir.with_extension("clone");
            std::fs::rename(&server.dir, &renamed)
                .with_context(|| format!("cannot rename {}", escape_path(&server.dir)))?;
            server.dir = renamed;
        }
        for name in [
            "admin",
            "client",
            "joining",
            "new-data.key",
            "new-client.key",
            "hosts.json",
            SETTINGS_FILE,
            CLUSTER_FILE,
        ] {
            let path = machine.dir.join(name);
            let removed = match path.symlink_metadata() {
                Err(_) => Ok(()),
                Ok(_) if !is_emptied => std::fs::rename(&path, kept.join(name)),
                Ok(found) if found.is_dir() => std::fs::remove_dir_all(&path),
                Ok(_) => std::fs::remove_file(&path),
            };
            removed.with_context(|| format!("cannot remove {}", escape_path(&path)))?;
        }
        std::fs::remove_file(machine.dir.join(MACHINE_FILE)).context("cannot remove machine.json")?;
        println!("{} has left its cluster, and can join again.", machine.name);
        if is_emptied {
            servers.iter().for_each(|server| dispose(server, may_delete));
        } else {
            let dirs = servers.iter().map(|server| &server.dir).filter(|dir| dir.exists()).chain([&kept]);
            println!(
                "These are kept; delete them once the cluster is known to do without them. While data is lost, 'zabfs disk add \
                 --take-back' on a machine of the cluster uses a store again:"
            );
            dirs.for_each(|dir| println!("    {}", escape_path(dir)));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Whether all its certificates are revoked. While one of a server is not, the cluster may count on that.
fn is_locked_out(machine: &Machine) -> bool {
    machine.identity_dirs().into_iter().all(|dir| {
        runtime::block_on_local(connect(&machine.client_as(dir))).is_err_and(|error| is_revoked(&error))
    })
}

/// Returns whether the stores of its disks may be deleted.
async fn hand_over(machine: &Machine, dry: DryRun) -> anyhow::Result<bool> {
    let client = machine.client();
    let (_, status) = connect(&client).await?;
    let names: Vec<String> = machine
        .identity_dirs()
        .iter()
        .filter_map(|dir| Some(PeerIdentity::of_directory(dir).ok()??.name))
        .collect();
    // Commands and gateways name themselves in parentheses.
    let is_own_mount = |one: &&protocol::meta::SessionStatus| {
        names.contains(&one.certificate) && one.info.mountpoint.starts_with('/')
    };
    if let Some(mount) = status.sessions.iter().find(is_own_mount) {
        bail!("{} is mounted; unmount it first", escape(&mount.info.mountpoint));
    }
    let is_own_gateway = |one: &&protocol::meta::SessionStatus| {
        names.contains(&one.certificate)
            && ["(zabfs-s3)", "(zabfs-nbd)"].contains(&one.info.mountpoint.as_str())
            && std::path::Path::new(&format!("/proc/{}", one.info.pid)).exists()
    };
    if let Some(gateway) = status.sessions.iter().find(is_own_gateway) {
        bail!(
            "process {} {} serves here; stop and disable it first",
            gateway.info.pid,
            gateway.info.mountpoint
        );
    }
    for disk in machine.disks() {
        stores::check_unneeded(machine, disk).await?;
    }
    let data: Vec<DataServerId> = machine.disks().map(|disk| DataServerId(disk.id)).collect();
    let metadata = machine.metadata.as_ref().map(|server| MetadataServerId(server.id));
    let removal = Removal::check(&client, Some(&machine.name), metadata, &data).await?;
    if dry.dry_run {
        return Ok(false);
    }
    removal.drain().await?;
    let may_delete = removal.finish().await?;
    let (admin, status) = connect(&client).await?;
    end_maintenance(&admin, &status, &machine.name).await;
    match admin.fleet(fleet::Request::Leave).await {
        // The revocation may close the connection before it is answered.
        Err(error) if !is_revoked(&error) => Err(error),
        _ => Ok(may_delete),
    }
}
