//! Rolling upgrades: the versions of all processes, and raising the cluster's once every server speaks the new one.

use super::flow::{Flow, Next, Step};
use super::{Client, ClientId, Core, Turn};
use crate::cluster::settings::{self, cluster_version};
use crate::state::layers::Disk;
use crate::state::record::SessionKind;
use protocol::identity::Role;
use protocol::meta::MetaError;
use protocol::version::{Process, ProcessKind, Version, Versions};
use protocol::{DataServerId, call, monitor};
use std::collections::{BTreeMap, BTreeSet};

impl<D: Disk, T> Core<D, T> {
    /// What this server announces, instead of the newest version of its build.
    pub fn set_version(&mut self, version: Version) {
        self.version = version;
        self.check_version();
    }

    /// What the peer of a connection has announced. Without this call it counts as being of this server's version.
    pub fn handle_announced(&mut self, client: ClientId, version: Version) {
        if let Some(client) = self.clients.get_mut(&client) {
            client.version = Some(version);
        }
    }

    /// Stops a server that is older than its cluster, which would misread rows and drop their newer fields.
    pub(super) fn check_version(&mut self) {
        if let Err(why) = admit(&self.version, self.machine.cluster_version()) {
            self.fail(why);
        }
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

impl<D: Disk, T> Turn<'_, D, T> {
    /// Refuses a data server that is older than the cluster is, or is about to be.
    pub(super) fn admit_data_server(&mut self, client: ClientId) -> Result<(), MetaError> {
        let cluster = cluster_version(&self.core.machine.proposed());
        let cluster = self.core.stored(cluster)?;
        let version = self.core.clients.get(&client).and_then(|client| client.version.as_ref());
        admit(version.unwrap_or(&self.core.version), cluster).map_err(MetaError::Refused)
    }

    /// Everything proposed before the request is applied.
    pub(super) fn finish_upgrade(&mut self, client: ClientId) -> Flow {
        let versions = self.versions(true);
        if versions.cluster >= versions.target || !versions.obstacles.is_empty() {
            return self.show_versions(client);
        }
        tracing::info!("the cluster rises from protocol version {} to {}", versions.cluster, versions.target);
        self.change(|prep| settings::raise_version(prep, versions.target), |()| Step::ShowVersions)
    }

    pub(super) fn show_versions(&mut self, client: ClientId) -> Flow {
        let with_sessions = self.is_in_scope(client, |guard| guard.global())?;
        Ok(Next::Answer(call::Reply::Monitor(monitor::Reply::Versions(self.versions(with_sessions)))))
    }

    fn versions(&self, with_sessions: bool) -> Versions {
        let core = &*self.core;
        let version_of = |client: &Client| client.version.clone().unwrap_or_else(|| core.version.clone());
        // A server that has just restarted may still have a connection of its last start: the older version counts.
        let mut servers: BTreeMap<(Role, u32), &Client> = BTreeMap::new();
        for client in core.clients.values().filter(|client| client.peer.role.is_server()) {
            let known = servers.entry((client.peer.role, client.peer.id)).or_insert(client);
            if version_of(client).newest < version_of(known).newest {
                *known = client;
            }
        }
        let process = |kind, id: u64, client: Option<&Client>| {
            Process::new(kind, id, client.map(|client| client.address), client.map(version_of))
        };
        let mut versions = Versions::default();
        (versions.cluster, versions.target) = (core.machine.cluster_version(), core.version.newest);
        for member in self.metadata_members().members {
            let id = member.id.0;
            versions.processes.push(match member.id == core.config.id {
                true => Process::new(ProcessKind::Metadata, id.into(), None, Some(core.version.clone())),
                false => {
                    process(ProcessKind::Metadata, id.into(), servers.get(&(Role::Metadata, id)).copied())
                }
            });
        }
        let map = core.machine.map();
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
        let sessions =
            core.leader.clocks.iter().filter(|(_, clock)| clock.session.kind == SessionKind::Client);
        for (session, _) in sessions.filter(|(id, _)| with_sessions && !core.leader.mounts.is_stale(**id)) {
            let client = core.attached.get(session).and_then(|client| core.clients.get(client));
            versions.processes.push(process(ProcessKind::Client, session.0, client));
        }
        versions
    }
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
