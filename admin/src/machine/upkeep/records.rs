//! What a machine copies from its cluster, and what it tells the cluster about itself.

use super::{INTERVAL_MIN, TIMEOUT};
use crate::client::Order;
use crate::error::Error;
use crate::machine::certificates::{self, spare_key};
use crate::machine::clones;
use crate::machine::cluster_file::listed;
use crate::machine::state::{HOSTS_FILE, SETTINGS_FILE};
use crate::plan::{Catch as _, Facts, Plan, action};
use protocol::DataServerId;
use protocol::history::{self, Mark};
use protocol::identity::Role;
use protocol::meta::MetadataServers;
use protocol::transport::HostPort;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The oldest hosts are forgotten.
const HOSTS_MAX: usize = 1024;
/// Within one leadership, a mark is rewritten at most once in this time.
const MARK_INTERVAL: Duration = Duration::from_secs(60);

/// A leader that this machine accepts.
pub(super) struct Leader {
    pub(super) address: SocketAddr,
    /// Only the leader's list counts: a server that was removed has an old one.
    pub(super) servers: MetadataServers,
}

impl Leader {
    pub(super) fn find(facts: &Facts) -> Plan<Self> {
        let (mut addresses, mut asked) = (facts.listed_servers()?.clone(), 0);
        let mut failure = Error::from("no leader has answered");
        while let Some(&address) = addresses.get(asked) {
            asked += 1;
            let servers = match facts.cluster().at(address, INTERVAL_MIN).first_members().caught()? {
                Ok(servers) => servers,
                Err(error) => {
                    failure = if error.is_revoked() { error } else { failure };
                    continue;
                }
            };
            if !servers.settled {
                let named = servers.members.iter().filter_map(|member| member.address);
                addresses.extend(Vec::from_iter(named.filter(|address| !addresses.contains(address))));
                continue;
            }
            match facts.cluster().at(address, TIMEOUT).standing(certificates::newest_mark(facts)?).caught()? {
                Ok(standing) if standing.objection.is_some() => continue,
                Ok(standing) => remember_mark(facts, standing.mark)?,
                Err(_) => {}
            }
            return Ok(Self { address, servers: servers.clone() });
        }
        Err(failure.into())
    }
}

/// Gives an accepted leader's mark to the machine's commands and mounts, if this process may write there.
fn remember_mark(facts: &Facts, mark: Mark) -> Plan {
    for tls in
        [Role::Admin, Role::Client].map(|role| facts.machine().map(|machine| machine.user_identity_dir(role)))
    {
        let tls = tls?;
        let Some(holder) = facts.holder(&tls)? else { continue };
        let (mut kept, now) = (facts.mark(&tls, &tls)?, facts.now()?);
        let age =
            facts.stat(&tls.join(history::FILE))?.and_then(|file| now.duration_since(file.modified).ok());
        if age.is_some_and(|age| age < MARK_INTERVAL) {
            kept.revision = kept.revision.max(mark.revision);
        }
        if kept < mark {
            _ = facts.once(action::remember(&tls, holder.cluster, mark)).caught()?;
        }
    }
    Ok(())
}

/// The hosts that have been seen to belong to the cluster.
pub(crate) fn known_hosts(facts: &Facts) -> Plan<Vec<String>> {
    Ok(serde_json::from_str(facts.text(&facts.dir()?.join(HOSTS_FILE))?.unwrap_or_default())
        .unwrap_or_default())
}

/// Does nothing for a user who may not write there.
pub(crate) fn remember_hosts<'a>(facts: &Facts, hosts: impl IntoIterator<Item = &'a HostPort>) -> Plan {
    let mut all = known_hosts(facts)?;
    let before = all.len();
    for host in hosts.into_iter().map(HostPort::to_string) {
        if !all.contains(&host) {
            all.push(host);
        }
    }
    if all.len() > before {
        let text = serde_json::to_string_pretty(&all[all.len().saturating_sub(HOSTS_MAX)..])? + "\n";
        _ = facts.once(action::write(&facts.dir()?.join(HOSTS_FILE), text)).caught()?;
    }
    Ok(())
}

/// Writes the leader's list of metadata servers into `cluster.json`.
pub(super) fn refresh_listing(facts: &Facts, servers: &MetadataServers) -> Plan {
    let (machine, old) = (facts.machine()?, &facts.cluster_file()?.metadata);
    let mut new = listed(servers, old);
    // The membership has the old address until this server has started at its new one.
    for (entry, own) in new.iter_mut().filter_map(|entry| Some((entry, machine.metadata.as_ref()?))) {
        if entry.id == own.id && entry.address.literal().is_some() {
            entry.address = own.listen.into();
        }
    }
    remember_hosts(facts, old.iter().chain(&new).map(|entry| &entry.address))?;
    if !new.is_empty() && new != *old {
        facts.update_listing(|entries| *entries = new)?;
    }
    if let (None, Some(id)) = (&machine.system_id, clones::system_id(facts)?) {
        _ = facts.update_machine(|machine| machine.system_id = Some(id.to_owned())).caught()?;
    }
    Ok(())
}

/// What the cluster has been told. A restore makes it forget, so each entry has the restore since which it knows.
#[derive(Clone, Default)]
pub(super) struct Records {
    /// The certificate in each identity directory.
    checked_in: BTreeMap<PathBuf, (String, u64)>,
    /// The retired data servers.
    told_retired: BTreeMap<u32, u64>,
}

impl Records {
    /// Copies the settings, and tells the leader what it does not know. What fails is left for the next round.
    pub(super) fn refresh(&self, facts: &Facts, leader: SocketAddr, serves: bool) -> Plan<Self> {
        let (machine, leader, mut told) =
            (facts.machine()?, facts.cluster().at(leader, TIMEOUT), self.clone());
        let orders = leader.orders()?;
        if orders.settings != *facts.settings()? {
            facts.once(action::write(
                &machine.dir.join(SETTINGS_FILE),
                serde_json::to_string_pretty(&orders.settings)? + "\n",
            ))?;
        }
        for tls in facts.identity_dirs()? {
            let state =
                (facts.text(&tls.join("cert.pem"))?.unwrap_or_default().to_owned(), orders.restored_at);
            if self.checked_in.get(tls) != Some(&state)
                && leader.clone().by(tls).order(Order::CheckIn).caught()?.is_ok()
            {
                told.checked_in.insert(tls.clone(), state);
            }
        }
        // A restored backup may know disks that this machine has emptied since. The client's certificate speaks for no other machine's.
        let client = leader.by(&machine.user_identity_dir(Role::Client));
        let present = Vec::from_iter(
            machine
                .disks()
                .filter(|disk| !machine.retired.contains(&disk.id))
                .map(|disk| DataServerId(disk.id)),
        );
        for id in machine.retired.iter().filter(|_| serves && orders.restored_at > 0) {
            if self.told_retired.get(id) != Some(&orders.restored_at)
                && client.order(Order::Retired(DataServerId(*id), present.clone())).caught()?.is_ok()
            {
                told.told_retired.insert(*id, orders.restored_at);
            }
        }
        Ok(told)
    }
}

/// Fetches the settings of a machine that has just joined.
pub(crate) fn fetch_settings(facts: &Facts) -> Plan {
    Records::default().refresh(facts, Leader::find(facts)?.address, false).map(drop)
}

/// Gets a client's certificate. A token for the role data alone has given none before protocol version 24.
pub(super) fn enroll_client(facts: &Facts) -> Plan {
    let machine = facts.machine()?;
    let (tls, spare) = (machine.user_identity_dir(Role::Client), spare_key(machine, Role::Client));
    if machine.has_servers() && !facts.exists(&tls.join("cert.pem"))? {
        facts.once(action::install(&tls, certificates::enroll(facts, Role::Client)?.1))?;
    }
    if facts.exists(&spare)? { facts.once(action::delete(&spare)).copied() } else { Ok(()) }
}

/// Shows the new generation to the servers that a restore has replaced. A leader among them stops serving.
pub(super) fn tell_superseded(facts: &Facts) -> Plan {
    let members = &facts.cluster_file()?.metadata;
    let is_former = |old: &&SocketAddr| members.iter().all(|member| member.address.literal() != Some(**old));
    match Vec::from_iter(facts.machine()?.superseded.iter().filter(is_former).copied()) {
        former if former.is_empty() => Ok(()),
        former => facts.cluster().survey(former, certificates::newest_mark(facts)?).map(drop),
    }
}
