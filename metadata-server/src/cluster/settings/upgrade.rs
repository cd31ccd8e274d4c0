//! Rolling upgrades: the versions of all processes, and raising the cluster's once every server speaks the new one.

use super::version::{cluster_version, raise_version};
use crate::cluster::{Context, Flow, Step, machines};
use crate::replica::{AnyReplica, Client, ClientId, Next, settle};
use crate::state::SessionKind;
use protocol::identity::Role;
use protocol::meta::MetaError;
use protocol::version::{Process, ProcessKind, Version, Versions};
use protocol::{DataServerId, call, monitor};
use std::collections::{BTreeMap, BTreeSet};

/// Stops a server that is older than its cluster, which would misread rows and drop their newer fields.
pub(crate) fn check_version(replica: &mut AnyReplica<'_>) {
    if let Err(why) = admit(&replica.version, replica.machine.cluster_version()) {
        replica.fail(why);
    }
}

fn admit(server: &Version, cluster: u16) -> Result<(), String> {
    if server.newest < cluster {
        return Err(format!(
            "the cluster is at protocol version {cluster}, and this server speaks up to {}: install a newer zabfs, or \
             raise --max-protocol",
            server.newest
        ));
    }
    Ok(())
}

/// Refuses a data server that is older than the cluster is, or is about to be.
pub(crate) fn admit_data_server(cx: &mut Context<'_>, client: ClientId) -> Result<(), MetaError> {
    let cluster = cluster_version(&cx.replica.machine.proposed());
    let cluster = cx.replica.stored(cluster)?;
    let version = cx.replica.clients.get(&client).and_then(|client| client.version.as_ref());
    admit(version.unwrap_or(&cx.replica.version), cluster).map_err(MetaError::Refused)
}

/// An upgrade is judged once everything proposed before the request is applied.
pub(crate) fn begin_upgrade() -> Flow {
    settle(Step::then(finish_upgrade))
}

fn finish_upgrade(cx: &mut Context<'_>) -> Flow {
    let versions = all_versions(cx, true);
    if versions.cluster >= versions.target || !versions.obstacles.is_empty() {
        return show_versions(cx, true);
    }
    tracing::info!("the cluster rises from protocol version {} to {}", versions.cluster, versions.target);
    cx.change(|txn| raise_version(txn, versions.target), |()| Step::then(|cx| show_versions(cx, true)))
}

pub(crate) fn show_versions(cx: &mut Context<'_>, with_sessions: bool) -> Flow {
    Ok(Next::Answer(call::Reply::Monitor(monitor::Reply::Versions(all_versions(cx, with_sessions)))))
}

fn all_versions(cx: &Context<'_>, with_sessions: bool) -> Versions {
    let version_of = |client: &Client| client.version.clone().unwrap_or_else(|| cx.replica.version.clone());
    // A server that has just restarted may still have a connection of its last start: the older version counts.
    let mut servers: BTreeMap<(Role, u32), &Client> = BTreeMap::new();
    for client in cx.replica.clients.values().filter(|client| client.peer.role.is_server()) {
        let known = servers.entry((client.peer.role, client.peer.id)).or_insert(client);
        if version_of(client).newest < version_of(known).newest {
            *known = client;
        }
    }
    let process = |kind, id: u64, client: Option<&Client>| Process {
        kind,
        id,
        address: client.map(|client| client.address),
        version: client.map(version_of),
    };
    let mut versions = Versions {
        cluster: cx.replica.machine.cluster_version(),
        target: cx.replica.version.newest,
        ..Versions::default()
    };
    for member in machines::metadata_members(cx).members {
        let id = member.id.0;
        versions.processes.push(match member.id == cx.replica.config.id {
            true => Process {
                kind: ProcessKind::Metadata,
                id: id.into(),
                address: None,
                version: Some(cx.replica.version.clone()),
            },
            false => process(ProcessKind::Metadata, id.into(), servers.get(&(Role::Metadata, id)).copied()),
        });
    }
    let map = cx.replica.machine.map();
    // The first registration of a connected server may be in flight.
    let connected = servers.keys().filter(|(role, _)| *role == Role::Data).map(|(_, id)| *id);
    for id in map.data_servers.keys().map(|id| id.0).chain(connected).collect::<BTreeSet<_>>() {
        let client = servers.get(&(Role::Data, id)).copied();
        versions.processes.push(process(ProcessKind::Data, id.into(), client));
    }
    if versions.cluster < versions.target {
        // One that is away and out is checked when it registers.
        let is_gone = |server: &&Process| {
            let info = map.data_servers.get(&DataServerId(server.id as u32));
            server.kind == ProcessKind::Data
                && server.version.is_none()
                && info.is_some_and(|info| !info.up && info.reweight == 0)
        };
        let needed = versions.processes.iter().filter(|server| !is_gone(server));
        versions.obstacles = needed.filter_map(|server| obstacle(server, versions.target)).collect();
    }
    let sessions = cx.replica.clocks.iter().filter(|(_, clock)| clock.session.kind == SessionKind::Client);
    for (session, _) in sessions.filter(|(id, _)| with_sessions && !cx.namespace.is_stale(**id)) {
        let client = cx.replica.attached.get(session).and_then(|client| cx.replica.clients.get(client));
        versions.processes.push(process(ProcessKind::Client, session.0, client));
    }
    versions
}

fn obstacle(server: &Process, target: u16) -> Option<String> {
    let Process { kind, id, .. } = server;
    match &server.version {
        Some(version) if version.newest >= target => None,
        Some(version) => Some(format!(
            "{kind} {id} speaks protocol versions up to {}: restart it with a build that speaks {target}",
            version.newest
        )),
        None if *kind == ProcessKind::Data => {
            Some(format!("{kind} {id} is not connected: start it, or take it out with 'zabfs data out {id}'"))
        }
        None => Some(format!(
            "{kind} {id} is not connected: start it, or remove it with 'zabfs metadata remove {id}'"
        )),
    }
}
