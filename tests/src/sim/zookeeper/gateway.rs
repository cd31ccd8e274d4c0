//! The counterpart of `metadata-server/src/gateway`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use protocol::MetadataServerId;
use protocol::znode::forward::{Batch, Tag};
use zab::{PeerId, Role};
use zookeeper::limits::TICK_MS;
use zookeeper::{Config, ConnectionId, Server};

use super::Event;
use super::client::Client;
use super::socket::Direction;
use crate::sim::server::{Moment, Running};
use crate::sim::world::{Happening, World};

pub(super) struct Gateway {
    server: Server,
    /// The leader and its epoch.
    route: Option<(PeerId, u64)>,
    /// To that leader, if it is another server.
    link: Option<u64>,
    /// `None` once this side has closed the socket.
    connections: BTreeMap<u64, Option<ConnectionId>>,
    sockets: BTreeMap<ConnectionId, u64>,
    /// Connections with new input.
    readable: BTreeSet<ConnectionId>,
}

/// Ordered and reliable, until it breaks.
pub(super) struct Link {
    from: PeerId,
    /// Of the leader.
    incarnation: u64,
    busy_until: u64,
}

impl World {
    pub(crate) fn start_gateway(&mut self, id: PeerId) {
        if self.shape.zookeeper_clients == 0 {
            return;
        }
        let gateway = Gateway {
            server: Server::new(Config::default(), std::array::from_fn(|_| self.rng.next() as u8)),
            route: None,
            link: None,
            connections: BTreeMap::new(),
            sockets: BTreeMap::new(),
            readable: BTreeSet::new(),
        };
        self.zookeeper.gateways.insert(id, gateway);
        let incarnation = self.server(id).incarnation;
        self.schedule_in(TICK_MS, Happening::ZooKeeper(Event::Tick { server: id, incarnation }));
    }

    pub(crate) fn stop_gateway(&mut self, id: PeerId) {
        for socket in
            self.zookeeper.gateways.remove(&id).into_iter().flat_map(|gone| gone.sockets.into_values())
        {
            self.break_socket(socket);
        }
    }

    pub(crate) fn gateway_applied(
        &mut self,
        id: PeerId,
        running: &mut Running,
        moment: Moment,
    ) -> Result<(), String> {
        let commit = running.core.take_znode_commit();
        let Some(gateway) = self.zookeeper.gateways.get_mut(&id) else { return Ok(()) };
        let (core, quorum) = running.split(moment.tick);
        let host = core.znode_host(&quorum);
        if let Some(commit) = &commit {
            gateway.server.handle_commit(commit, &host, moment.now.ms);
        }
        self.zookeeper.history.applied(commit.as_ref(), &host, self.time)
    }

    pub(crate) fn gateway_installed(&mut self, id: PeerId) {
        let now = self.servers[&id].moment(self.time).now.ms;
        if let Some(gateway) = self.zookeeper.gateways.get_mut(&id) {
            gateway.server.handle_snapshot(now);
        }
    }

    pub(crate) fn gateway_role_changed(&mut self, id: PeerId, running: &mut Running, moment: Moment) {
        let route = match running.role {
            Role::Leading { epoch } => Some((id, epoch)),
            Role::Following { leader } | Role::Observing { leader } => Some((leader, running.peer.epoch())),
            _ => None,
        };
        let Some(gateway) = self.zookeeper.gateways.get_mut(&id).filter(|gateway| gateway.route != route)
        else {
            return;
        };
        (gateway.route, gateway.link) = (route, None);
        let own_epoch = route.filter(|(leader, _)| *leader == id).map(|(_, epoch)| epoch);
        gateway.set_leader(own_epoch, running, moment);
        self.open_link(id, running, moment);
    }

    /// Opens the link to another leader, if it is missing and the network allows.
    fn open_link(&mut self, id: PeerId, running: &mut Running, moment: Moment) {
        let link = self.zookeeper.new_id();
        if let Some(gateway @ Gateway { link: None, .. }) = self.zookeeper.gateways.get_mut(&id)
            && let Some((leader, epoch)) = gateway.route
            && leader != id
            && self.network.is_open(id, leader)
        {
            let incarnation = self.servers[&leader].incarnation;
            self.zookeeper.links.insert(link, Link { from: id, incarnation, busy_until: 0 });
            gateway.link = Some(link);
            gateway.set_leader(Some(epoch), running, moment);
        }
    }

    /// Lends a running server to `act`, then carries out what that caused.
    fn with_running(
        &mut self,
        id: PeerId,
        act: impl FnOnce(&mut World, &mut Running, Moment),
    ) -> Result<(), String> {
        let moment = self.servers[&id].moment(self.time);
        let Some(mut running) = self.server(id).running.take() else { return Ok(()) };
        act(self, &mut running, moment);
        self.server(id).running = Some(running);
        self.step(id, |_, _| ())
    }

    pub(super) fn gateway_tick(&mut self, id: PeerId, incarnation: u64) -> Result<(), String> {
        if self.server(id).incarnation != incarnation {
            return Ok(());
        }
        self.with_running(id, |world, running, moment| {
            world.schedule_in(TICK_MS, Happening::ZooKeeper(Event::Tick { server: id, incarnation }));
            world.open_link(id, running, moment);
            let (core, quorum) = running.split(moment.tick);
            world.gateway(id).server.handle_tick(&core.znode_host(&quorum), moment.now.ms);
        })
    }

    fn gateway(&mut self, id: PeerId) -> &mut Gateway {
        self.zookeeper.gateways.get_mut(&id).expect("a running server has a gateway")
    }

    pub(super) fn gateway_receives(
        &mut self,
        id: PeerId,
        socket: u64,
        bytes: Option<Vec<u8>>,
    ) -> Result<(), String> {
        let (server, now) = (&self.servers[&id], self.servers[&id].moment(self.time).now.ms);
        let is_current =
            self.zookeeper.sockets.get(&socket).is_some_and(|open| open.incarnation == server.incarnation);
        let gateway = self.zookeeper.gateways.get_mut(&id);
        let Some(gateway) = gateway.filter(|gateway| is_current || gateway.connections.contains_key(&socket))
        else {
            self.break_socket(socket);
            return Ok(());
        };
        let address = SocketAddr::from(([127, 0, 0, 1], 42_000));
        let connection = *gateway
            .connections
            .entry(socket)
            .or_insert_with(|| gateway.server.handle_connected(address, now));
        match (connection, bytes) {
            (Some(connection), Some(bytes)) => {
                gateway.sockets.insert(connection, socket);
                gateway.server.handle_input(connection, &bytes, now);
                gateway.readable.insert(connection);
            }
            (Some(connection), None) => gateway.forget(connection, socket, now),
            (None, _) => {}
        }
        self.step(id, |_, _| ())
    }

    /// Serves connections and forwards requests. Returns whether the core was given something.
    pub(crate) fn drive_gateway(
        &mut self,
        id: PeerId,
        running: &mut Running,
        moment: Moment,
    ) -> Result<bool, String> {
        if !self.zookeeper.gateways.contains_key(&id) {
            return Ok(false);
        }
        let (core, mut quorum) = running.split(moment.tick);
        while let Some(connection) = self.gateway(id).next_ready() {
            let (gateway, now) = (self.gateway(id), moment.now.ms);
            let Some(&socket) = gateway.sockets.get(&connection) else { continue };
            while gateway.server.serve(connection, &core.znode_host(&quorum), now) {}
            let output = gateway.server.output(connection).to_vec();
            gateway.server.handle_written(connection, output.len(), now);
            let is_finished = gateway.server.is_finished(connection);
            if !output.is_empty() && !is_finished {
                self.check_served(socket)?;
            }
            if !output.is_empty() {
                self.write_socket(socket, Direction::ToClient, output);
            }
            if is_finished {
                self.gateway(id).forget(connection, socket, now);
                self.close_socket(socket, Direction::ToClient);
            }
        }
        while let Some(batch) = self.gateway(id).server.poll_batch() {
            let Gateway { route: Some((leader, _)), link, .. } = *self.gateway(id) else {
                return Err(format!("{id} forwards requests without a leader"));
            };
            let Some(link) = link else {
                let result = core.handle_forwarded(MetadataServerId(id.0), batch, &mut quorum, moment.now);
                let server = &mut self.gateway(id).server;
                core.take_renewal().into_iter().for_each(|tag| server.handle_renewed(tag, moment.now.ms));
                return result.map(|()| true).map_err(|overrun| overrun.to_string());
            };
            if let Some(open) = self.zookeeper.links.get_mut(&link) {
                open.busy_until =
                    open.busy_until.max(self.time + 1 + self.rng.below(self.network.weather.delay_max_ms));
                let at = open.busy_until;
                self.schedule(at, Happening::ZooKeeper(Event::Batch { leader, link, batch }));
            }
        }
        Ok(false)
    }

    pub(super) fn batch_arrives(&mut self, leader: PeerId, link: u64, batch: Batch) -> Result<(), String> {
        let Some(&Link { from, incarnation, .. }) = self.zookeeper.links.get(&link) else { return Ok(()) };
        let leads = |running: &Running| running.core.role() == Role::Leading { epoch: batch.epoch };
        let is_there = self.server(leader).running.as_deref().is_some_and(leads)
            && self.server(leader).incarnation == incarnation;
        if !is_there || !self.network.is_open(from, leader) || self.rng.chance(self.network.weather.loss / 4)
        {
            self.zookeeper.links.remove(&link);
            let longest = self.rng.pick(&[20, 2_000]);
            let after = self.rng.between(1, longest);
            self.schedule_in(after, Happening::ZooKeeper(Event::LinkLost { server: from, link }));
            return Ok(());
        }
        let (mut result, mut renewal) = (Ok(()), None);
        self.step(leader, |running, moment| {
            let (core, mut quorum) = running.split(moment.tick);
            result = core.handle_forwarded(MetadataServerId(from.0), batch, &mut quorum, moment.now);
            renewal = core.take_renewal();
        })?;
        if let Some(tag) = renewal.filter(|_| self.network.is_open(leader, from)) {
            let after = 1 + self.rng.below(self.network.weather.delay_max_ms);
            self.schedule_in(after, Happening::ZooKeeper(Event::Renewed { server: from, link, tag }));
        }
        result.map_err(|overrun| overrun.to_string())
    }

    pub(super) fn renewal_arrives(&mut self, id: PeerId, link: u64, tag: Tag) {
        let now = self.servers[&id].moment(self.time).now.ms;
        if let Some(gateway) =
            self.zookeeper.gateways.get_mut(&id).filter(|gateway| gateway.link == Some(link))
        {
            gateway.server.handle_renewed(tag, now);
        }
    }

    /// A client that is sent anything believes that its session lives. A deposed server must not let it.
    fn check_served(&self, socket: u64) -> Result<(), String> {
        let client =
            self.zookeeper.sockets.get(&socket).and_then(|socket| self.zookeeper.clients.get(&socket.client));
        let uses_it = |client: &&Client| {
            client.connection.as_ref().is_some_and(|own| own.socket == socket && own.is_established)
        };
        match client
            .filter(uses_it)
            .filter(|client| !client.is_closing)
            .and_then(|client| client.session.as_ref())
        {
            Some((session, _)) if self.zookeeper.history.ended.contains_key(session) => {
                Err(format!("ZooKeeper session {session} is served over {socket} after it has expired"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn link_lost(&mut self, id: PeerId, link: u64) -> Result<(), String> {
        self.with_running(id, |world, running, moment| {
            let gateway = world.gateway(id);
            if gateway.link.take_if(|current| *current == link).is_some() {
                gateway.set_leader(None, running, moment);
            }
        })
    }
}

impl Gateway {
    fn set_leader(&mut self, epoch: Option<u64>, running: &mut Running, moment: Moment) {
        let (core, quorum) = running.split(moment.tick);
        self.server.handle_leader(epoch, &core.znode_host(&quorum), moment.now.ms);
    }

    fn next_ready(&mut self) -> Option<ConnectionId> {
        self.server.poll_ready().or_else(|| self.readable.pop_first())
    }

    fn forget(&mut self, connection: ConnectionId, socket: u64, now: u64) {
        self.server.handle_disconnected(connection, now);
        self.sockets.remove(&connection);
        self.connections.insert(socket, None);
    }
}
