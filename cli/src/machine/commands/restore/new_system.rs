//! A restore on a machine that has lost its operating system, or never had zabfs. The backup has the authority for new certificates.

use super::follower::certify;
use super::plan::Step;
use super::{Backup, IDS_SINCE_BACKUP, RestoreCommand, gather};
use crate::admin::Admin;
use crate::client_arguments::ClientArguments;
use crate::cluster_file::ServerEntry;
use crate::machine::stores::{self, Store};
use crate::machine::{Machine, cluster_file, commands, history, serve};
use crate::runtime;
use anyhow::{Context as _, ensure};
use protocol::access::{Holder, TokenTerms, machine_of};
use protocol::fleet::Request;
use protocol::history::Memory;
use protocol::identity::Role;
use protocol::text::escape_path;
use std::net::SocketAddr;

/// In the directory of an unfinished setup: the certificate with which running servers are looked for.
const PROBE: &str = "restore";

pub(super) fn is_meant(command: &RestoreCommand) -> anyhow::Result<bool> {
    Ok(Machine::load(&command.flags.dir)?.is_none()
        || (command.file.is_some() && command.flags.pending_dir().join(PROBE).exists()))
}

/// It may be run again after a failure.
pub(super) fn run(command: &RestoreCommand) -> anyhow::Result<()> {
    let flags = &command.flags;
    let file = command.file.as_ref().with_context(|| {
        format!("{} has no machine.json; on a new system, name a backup", escape_path(&flags.dir))
    })?;
    let mut backup = Backup::open(file, None, &command.lost)?;
    let cluster = backup.authority.cluster().to_string();
    let stores: Vec<_> = flags.disks().iter().flat_map(|disk| Store::all_on(disk, &cluster)).collect();
    ensure!(
        !stores.is_empty() || command.force,
        "no data of the backup's cluster is on this machine; give --disk for each of its disks, or --force if it has none"
    );
    backup.succession.seen = stores
        .iter()
        .map(|store| Memory::beside_certificate(&store.dir.join("tls")).get())
        .max()
        .unwrap_or_default();
    let Some(mut machine) =
        flags.begin()?.map_or_else(|| set_up(command, &backup), |begun| Ok(Some(begun)))?
    else {
        return Ok(());
    };
    ensure!(machine.cluster_file()?.cluster == cluster, "this machine has begun to restore another cluster");
    let step = command.next_step(&machine);
    if history::seen(&machine).generation > 0 && !matches!(step, Step::Gather(_)) {
        let known =
            runtime::block_on_local(command.check_alone(&machine.client(), machine.metadata.as_ref()))?;
        backup.succession.seen = backup.succession.seen.max(known);
    }
    if command.dry.ends(format_args!("the interrupted restore would go on")) {
        return Ok(());
    }
    let is_former = |name: &&String| {
        machine_of(name) == Some(&machine.name) && !name.starts_with(&format!("{}.data-", machine.name))
    };
    backup.succession.revoked.extend(backup.inventory.certificates.iter().filter(is_former).cloned());
    let paused = serve::locks::pause(&machine)?;
    command.install(&mut machine, &backup, &step)?;
    drop(paused);
    serve::start(&machine.clone(), flags.foreground, || {
        runtime::block_on_local(take_disks(command, &mut machine))?;
        for disk in &flags.disk {
            commands::add_disk(&mut machine, disk, None, false)?;
        }
        // The servers go on, whatever is missing.
        let gathered = command.gather(&mut machine, &backup);
        flags.finish()?;
        if flags.foreground {
            gathered.or_else(|error| {
                eprintln!("zabfs: {error:#}");
                Ok(())
            })
        } else {
            gathered
        }
    })
    .map(drop)
}

/// Writes the files of a machine that has only a metadata server. `None` after a dry run.
fn set_up(
    command: &RestoreCommand,
    Backup { inventory, authority, .. }: &Backup,
) -> anyhow::Result<Option<Machine>> {
    let flags = &command.flags;
    let (name, (ip, _), port) = (flags.name()?, flags.own_address(None)?, flags.port(Role::Metadata));
    ensure!(!command.lost.contains(&name), "{name} is this machine, which is not lost");
    let (id, probe) = (inventory.next_metadata_id + IDS_SINCE_BACKUP, flags.pending_dir().join(PROBE));
    certify(&Machine { name: name.clone(), ..Machine::default() }, authority, Role::Admin, id, &probe)?;
    // A backup does not have the addresses of the metadata servers.
    let guessed: Vec<_> =
        inventory.addresses.iter().chain([&ip]).map(|ip| SocketAddr::new(*ip, port)).collect();
    let client = ClientArguments {
        dir: None,
        metadata: guessed.iter().map(ToString::to_string).collect(),
        identity: Some(probe.clone()),
    };
    let checked = runtime::block_on_local(command.check_alone(&client, None));
    if checked.is_err()
        || command.dry.ends(format_args!("{name} would become the only voter of the restored cluster"))
    {
        return checked.and(std::fs::remove_dir_all(probe).map_err(Into::into)).map(|()| None);
    }
    let mut certificates = Vec::new();
    for role in [Role::Metadata, Role::Admin, Role::Client] {
        let mut holder = Holder::of_machine(&name, role, id);
        holder.lifetime_s = TokenTerms::default().lifetime_of(role);
        certificates.push((holder.clone(), authority.certify(&holder, &flags.key(role)?.public())?));
    }
    let cluster = cluster_file(
        authority.cluster().to_string(),
        vec![ServerEntry { id, address: SocketAddr::new(ip, port).into() }],
    );
    let mut machine =
        flags.install((&name, Some(ip)), &authority.export().certificate, &certificates, &cluster)?;
    if !command.lost.is_empty() {
        machine.update(|machine| machine.superseded = guessed)?;
    }
    Ok(Some(machine))
}

async fn take_disks(command: &RestoreCommand, machine: &mut Machine) -> anyhow::Result<()> {
    gather::leader(machine).await?;
    for dir in machine.identity_dirs() {
        Admin::new(&machine.client_as(dir))?.fleet(Request::CheckIn(None)).await?;
    }
    for disk in command.flags.disks() {
        stores::take_all(machine, disk, true, None).await?;
    }
    Ok(())
}
