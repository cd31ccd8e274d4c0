//! A restore on a machine that has lost its operating system, or never had zabfs. The backup has the authority for new certificates.

use super::backup::Backup;
use super::intent::Intent;
use super::survey::Running;
use super::{Flags, Restore, Stage, gather};
use crate::authority::restored;
use crate::client::Order;
use crate::command::{Site, Source};
use crate::machine::certificates;
use crate::machine::cluster_file::ServerEntry;
use crate::machine::disks::add::add;
use crate::machine::disks::stores::{Store, take_all};
use crate::machine::setup::{self, Parts};
use crate::plan::{Facts, Plan, action};
use protocol::access::machine_of;
use protocol::identity::Role;
use protocol::text::escape_path;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// In the directory of an unfinished setup: says that a restore has begun it.
const MARKER: &str = "restore";

pub(super) fn is_meant(facts: &Facts, flags: &Flags, intent: Option<&Intent>) -> Plan<bool> {
    // After a failure the machine is set up, and a restore that has no flags of a setup is an ordinary one.
    let has_site = !flags.site.disks.is_empty() || flags.site.foreground;
    let is_begun = intent.is_some_and(|intent| intent.sets_up && (has_site || !intent.has_failed))
        || facts.exists(&setup::pending(facts, MARKER)?)?;
    Ok(facts.machine_if_any()?.is_none() || (is_begun && matches!(flags.source, Source::File(_))))
}

/// Where metadata servers may run. A backup does not have their addresses.
fn guesses(backup: &Backup<'_>, site: &Site, own: IpAddr) -> Vec<SocketAddr> {
    let ips = BTreeSet::from_iter(backup.inventory.addresses.iter().copied().chain([own]));
    ips.into_iter().map(|ip| SocketAddr::new(ip, site.port(Role::Metadata))).collect()
}

/// The identity directories of the cluster's stores on the machine's disks.
pub(super) fn store_dirs(facts: &Facts, site: &Site, backup: &Backup<'_>) -> Plan<Vec<PathBuf>> {
    let mut found = Vec::new();
    for disk in site.all_disks() {
        found.extend(
            Store::all_on(facts, disk, &backup.cluster.to_string())?
                .iter()
                .map(|store| store.dir.join("tls")),
        );
    }
    Ok(found)
}

pub(super) fn check(facts: &Facts, restore: &mut Restore) -> Plan {
    let flags @ Flags { site, source, lost, force, .. } = &restore.flags.clone();
    let Source::File(file) = source else {
        fail!("{} has no machine.json; on a new system, name a backup", escape_path(facts.dir()?))
    };
    let backup = Backup::open(facts, file, flags)?;
    backup.check(None)?;
    let (cluster, stores) = (backup.cluster.to_string(), store_dirs(facts, site, &backup)?);
    for tls in &stores {
        restore.seen = restore.seen.max(facts.mark(tls, tls)?);
    }
    ensure!(
        !stores.is_empty() || *force,
        "no data of the backup's cluster is on this machine; give --disk for each of its disks, or --force if it has none"
    );
    if let Some(machine) = site.check(facts, restore.intent.as_ref().is_some_and(|intent| intent.sets_up))? {
        ensure!(
            facts.cluster_file()?.cluster == cluster,
            "this machine has begun to restore another cluster"
        );
        restore.resume(facts)?;
        if matches!(restore.stage, Stage::Prepare) && certificates::newest_mark(facts)?.generation > 0 {
            restore.admit(&Running::around(facts, machine.metadata.as_ref())?, machine.metadata.as_ref())?;
        }
        return Ok(());
    }
    let (name, (ip, _)) = (site.machine_name(facts)?, site.own_address(facts, None)?);
    ensure!(!lost.contains(&name), "{name} is this machine, which is not lost");
    let holder = certificates::holder(&name, Role::Admin, backup.unused_id());
    restore.needs_joins = restored::check(facts, backup.inventory, &stores)?;
    let (mut probe, servers) =
        (facts.once(action::certify(backup.authority, &holder, None))?, guesses(&backup, site, ip));
    // Servers that have replaced the backup's authority would refuse it, and pass for stopped.
    for tls in &stores {
        if restored::newer_than(facts, backup.authority, std::slice::from_ref(tls))?.is_some() {
            probe = facts.credentials(tls)?;
        }
    }
    restore.admit(
        &Running::among(
            &facts.cluster().probing(probe.clone(), servers.clone()),
            servers,
            Default::default(),
        )?,
        None,
    )?;
    (restore.name, restore.file, restore.stage) = (name, Some(file.clone()), Stage::SetUp);
    Ok(())
}

/// Writes the files of a machine that has only a metadata server.
pub(super) fn set_up(facts: &Facts, restore: &Restore) -> Plan {
    let (backup, site) = (restore.backup(facts)?, &restore.flags.site);
    let (id, (ip, _)) = (backup.unused_id(), site.own_address(facts, None)?);
    facts.once(action::create_dir(&setup::pending(facts, MARKER)?))?;
    let (roles, substitute) =
        ([Role::Metadata, Role::Admin, Role::Client], restore.substitute(facts, &backup)?);
    let (holders, mut certificates) =
        (roles.map(|role| certificates::holder(&restore.name, role, id)), Vec::new());
    for (role, holder) in roles.into_iter().zip(&holders) {
        certificates.push((
            holder,
            facts
                .once(action::certify(
                    substitute.as_ref().unwrap_or(backup.authority),
                    holder,
                    Some(setup::key(facts, role)?.pem),
                ))?
                .clone(),
        ));
    }
    let servers = vec![ServerEntry { id, address: SocketAddr::new(ip, site.port(Role::Metadata)).into() }];
    let superseded = if restore.flags.lost.is_empty() { Vec::new() } else { guesses(&backup, site, ip) };
    site.install(facts, Parts { name: &restore.name, ip: Some(ip), certificates, servers, superseded })
}

/// The certificates that the machine has lost with its system. Those of its disks are replaced when they are taken back.
pub(super) fn former_certificates(backup: &Backup<'_>, machine: &str) -> BTreeSet<String> {
    let is_former =
        |name: &&String| machine_of(name) == Some(machine) && !name.starts_with(&format!("{machine}.data-"));
    backup.inventory.certificates.iter().filter(is_former).cloned().collect()
}

pub(super) fn take_disks(facts: &Facts, site: &Site) -> Plan {
    gather::leader(facts)?;
    // The restored cluster has to know the machine before it gives it disks.
    facts.identity_dirs()?.iter().try_for_each(|tls| facts.cluster().by(tls).order(Order::CheckIn))?;
    site.all_disks().iter().try_for_each(|disk| take_all(facts, disk, true, None).map(drop))
}

pub(super) fn add_disks(facts: &Facts, site: &Site) -> Plan {
    site.disks.iter().try_for_each(|disk| add(facts, disk, None, false).map(drop))
}
