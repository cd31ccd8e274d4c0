//! `zabfs leave`: this machine hands its data over, and forgets its cluster.

use super::Here;
use super::disk::delete;
use super::removal::{connect, end_maintenance, remove_servers};
use crate::client_arguments::ClientArguments;
use crate::machine::serve::locks;
use crate::machine::{CLUSTER_FILE, MACHINE_FILE, Machine, SETTINGS_FILE, install};
use crate::runtime;
use anyhow::{Context as _, bail};
use clap::Args;
use protocol::access::is_revoked_message;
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
}

impl LeaveCommand {
    /// It may be run again after a failure.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let mut machine = self.here.open()?;
        let is_emptied = !self.force
            && match runtime::block_on_local(hand_over(&machine)) {
                Ok(()) => true,
                Err(error) if is_revoked_message(&format!("{error:#}")) && is_locked_out(&machine) => false,
                Err(error) => {
                    return Err(error
                        .context("this machine has not left (--force leaves without asking the cluster)"));
                }
            };
        let servers: Vec<_> = machine.servers().cloned().collect();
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
            servers.iter().for_each(delete);
        } else {
            let dirs = servers.iter().map(|server| &server.dir).filter(|dir| dir.exists()).chain([&kept]);
            println!("These are kept; delete them once the cluster is known to do without them:");
            dirs.for_each(|dir| println!("    {}", escape_path(dir)));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Whether all its certificates are revoked. While one of a server is not, the cluster may count on that.
fn is_locked_out(machine: &Machine) -> bool {
    machine.identity_dirs().into_iter().all(|dir| {
        let client = ClientArguments { identity: Some(dir), ..machine.client() };
        runtime::block_on_local(connect(&client)).is_err_and(|error| is_revoked_message(&error.to_string()))
    })
}

async fn hand_over(machine: &Machine) -> anyhow::Result<()> {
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
    let data: Vec<DataServerId> = machine.disks().map(|disk| DataServerId(disk.id)).collect();
    remove_servers(&client, machine.metadata.as_ref().map(|server| MetadataServerId(server.id)), &data)
        .await?;
    let (admin, status) = connect(&client).await?;
    end_maintenance(&admin, &status, &machine.name).await;
    match admin.fleet(fleet::Request::Leave).await {
        // The revocation may close the connection before it is answered.
        Err(error) if !is_revoked_message(&error.to_string()) => Err(error),
        _ => Ok(()),
    }
}
