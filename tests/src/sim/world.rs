//! The event loop: everything that happens, in an order that depends on the seed only.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use metadata_server::core::{DataCalls, TrimFailed};
use metadata_server::state::layers::Writes;
use protocol::MetadataServerId;
use protocol::call::Call;
use protocol::data::{DataReply, DataRequest};
use protocol::identity::{ClusterId, Fingerprint, Limits, PeerIdentity, Role as CertificateRole};
use protocol::meta::{MetaRequest, MetaResponse, Push};
use zab::{DataUuid, Membership, PeerId, Record, Zxid};

use super::Counts;
use super::actor::{Actor, Client, Stage, Wish};
use super::admin::address;
use super::contents::{self, Parcel, Ways};
use super::data_server::DataServer;
use super::mounts::{self, Caching, Inbound, Mounts};
use super::network::{Network, Packet, Stream};
use super::oracle::Oracle;
use super::reader::Reader;
use super::server::{Image, Server, Token};
use super::shape::Shape;
use super::trace::Trace;
use super::zookeeper::{self, ZooKeeper};
use crate::simulation::history::Txn;
use crate::simulation::invariants::Checker;
use crate::simulation::rng::Rng;

/// The first number of data servers among the actors.
pub(crate) const DATA_SERVERS: u32 = 1000;
/// The number of a data server's clone is so much larger than its own.
pub(crate) const CLONES: u32 = 100;
/// The client that only reads, in a third of the worlds.
const READER: u32 = 900;

/// Something that happens to a server, to an actor, or to the world.
pub(crate) enum Happening {
    Packet(Packet),
    Parcel {
        from: u32,
        to: u32,
        parcel: Box<Parcel>,
        payload: Bytes,
    },
    Synced {
        server: PeerId,
        incarnation: u64,
        count: usize,
    },
    Tick {
        server: PeerId,
        incarnation: u64,
    },
    SnapshotArrives {
        from: PeerId,
        incarnation: u64,
        to: PeerId,
        session: u64,
        id: u64,
        image: Image,
    },
    ArchiveRead {
        server: PeerId,
        incarnation: u64,
        read: zab::ArchiveRead,
    },
    CheckpointDue {
        server: PeerId,
        incarnation: u64,
    },
    CheckpointEnds {
        server: PeerId,
        incarnation: u64,
        generation: u64,
        writes: Arc<Writes>,
        zxid: Zxid,
    },
    Trimmed {
        server: PeerId,
        incarnation: u64,
        number: u64,
        swept: Swept,
    },
    PeerLost {
        server: PeerId,
        incarnation: u64,
        peer: PeerId,
    },
    Request {
        connection: u64,
        call: u64,
        request: Box<Asked>,
    },
    Mount(mounts::Event),
    ZooKeeper(zookeeper::Event),
    Response {
        connection: u64,
        call: u64,
        response: Box<MetaResponse>,
    },
    Compared {
        connection: u64,
        call: u64,
        response: Box<protocol::call::Response>,
    },
    Pushed {
        connection: u64,
        push: Push,
    },
    /// The server, or the actor, learns that a connection is gone.
    Lost {
        connection: u64,
        at_server: bool,
    },
    Actor {
        actor: u32,
    },
    Restart {
        server: PeerId,
    },
    Resume {
        server: PeerId,
        incarnation: u64,
        is_suspend: bool,
        since: u64,
    },
    /// A server has finished its work, and something waits for it.
    Idle {
        server: PeerId,
    },
    Unstall {
        server: PeerId,
    },
    Repaired {
        server: PeerId,
    },
    Reconnect,
    Fault,
    DisksStall {
        until: u64,
    },
    Administer,
    EndOfLeader {
        server: PeerId,
        incarnation: u64,
    },
}

/// A request to a metadata server.
#[derive(Debug)]
pub(crate) enum Asked {
    Plain(MetaRequest),
    Call(Call),
}

/// What data servers said to a leader that had them cut or measure objects.
pub(crate) enum Swept {
    Failed,
    Answered(Vec<DataReply>),
}

struct Scheduled {
    at: u64,
    order: u64,
    happening: Happening,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Scheduled) -> bool {
        self.order == other.order
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Scheduled) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Scheduled) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// See the module.
pub(crate) struct World {
    /// Milliseconds since it began.
    pub(crate) time: u64,
    pub(crate) rng: Rng,
    pub(crate) shape: Shape,
    pub(crate) servers: BTreeMap<PeerId, Server>,
    pub(crate) actors: BTreeMap<u32, Actor>,
    /// The connection that an actor uses, and when it is to be called next.
    pub(crate) links: BTreeMap<u32, u64>,
    wakes: BTreeMap<u32, u64>,
    pub(crate) mounts: Mounts,
    pub(crate) zookeeper: ZooKeeper,
    pub(crate) network: Network,
    pub(crate) ways: Ways,
    pub(crate) checker: Checker,
    pub(crate) oracle: Oracle,
    pub(crate) trace: Trace,
    pub(crate) counts: Counts,
    pub(crate) digest: u64,
    /// Faults happen.
    pub(crate) is_chaos: bool,
    /// Clients want something.
    pub(crate) is_busy_time: bool,
    /// Who led which epoch, over the whole life of the world.
    pub(crate) leaders: BTreeMap<u64, (PeerId, u64)>,
    /// Everything that anybody delivered since the base, in order.
    pub(crate) committed: Vec<Txn>,
    pub(crate) committed_parts: Vec<u8>,
    /// The histories that the checker looks at begin here.
    pub(crate) base: Zxid,
    pub(crate) snapshots: u64,
    /// Administrators so far: each asks once.
    pub(crate) administrators: u64,
    /// The connection of the [console](super::console) that waits, and its answer.
    pub(crate) awaited: (u64, Option<protocol::call::Response>),
    queue: BinaryHeap<Reverse<Scheduled>>,
    order: u64,
}

impl World {
    /// A world in which nothing runs yet.
    pub(crate) fn new(seed: u64, shape: Shape, trace: Trace) -> World {
        let mut rng = Rng::new(seed);
        let servers = make_servers(&shape, &mut rng);
        let mut actors = BTreeMap::new();
        for id in 1..=shape.clients {
            let rate = rng.between(990, 1010);
            let timeout_ms = rng.pick(&[4_000, 10_000]);
            // Some give a server up at once, others wait for it for long.
            let patience_ms = rng.pick(&[500, 2_500, 8_000, 20_000]);
            let client = Client::new(id, rate, timeout_ms, patience_ms, shape.think_ms);
            actors.insert(id, Actor::Client(Box::new(client)));
        }
        if shape.losses.is_some() {
            actors.extend(contents::actors(shape.data_servers, rng.pick(&[10, 100]), &mut rng));
        } else {
            for id in 1..=shape.data_servers {
                let rate = rng.between(990, 1010);
                actors.insert(DATA_SERVERS + id, Actor::Data(Box::new(DataServer::new(id, rate))));
            }
        }
        if seed.is_multiple_of(3) {
            actors.insert(READER, Actor::Reader(Box::new(Reader::new(shape.caching != Caching::Strict))));
        }
        let mut world = World {
            time: 0,
            mounts: Mounts::new(rng.next(), &shape, trace.is_on()),
            zookeeper: ZooKeeper::default(),
            network: Network::new(shape.weather),
            rng,
            servers,
            wakes: BTreeMap::new(),
            links: BTreeMap::new(),
            oracle: Oracle::default(),
            shape,
            ways: Ways::default(),
            checker: Checker::new(),
            trace,
            counts: Counts::default(),
            digest: 0xcbf2_9ce4_8422_2325,
            is_chaos: false,
            is_busy_time: true,
            leaders: BTreeMap::new(),
            committed: Vec::new(),
            committed_parts: Vec::new(),
            base: Zxid::ZERO,
            snapshots: 0,
            administrators: 0,
            awaited: (0, None),
            queue: BinaryHeap::new(),
            order: 0,
            actors,
        };
        for server in world.ids() {
            world.schedule(0, Happening::Restart { server });
        }
        for actor in world.actors.keys().copied().collect::<Vec<_>>() {
            world.schedule(1, Happening::Actor { actor });
        }
        world.start_mounts();
        world
    }

    /// Everybody who connects to metadata servers.
    pub(crate) fn parties(&self) -> Vec<u32> {
        self.actors.keys().copied().chain(self.mount_ids()).chain(self.zookeeper.client_ids()).collect()
    }

    pub(crate) fn ids(&self) -> Vec<PeerId> {
        self.servers.values().filter(|server| !server.is_gone).map(|server| server.id).collect()
    }

    pub(crate) fn server(&mut self, id: PeerId) -> &mut Server {
        self.servers.get_mut(&id).expect("a server of this world")
    }

    pub(crate) fn leader(&self) -> Option<PeerId> {
        // A deposed leader that has just resumed does not know it yet.
        let leading = self.servers.values().filter(|server| server.is_leading() && !server.is_paused);
        leading
            .max_by_key(|server| server.running.as_ref().map(|running| running.peer.epoch()))
            .map(|server| server.id)
    }

    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        let time = self.time;
        self.trace.line(time, line);
    }

    pub(crate) fn mix(&mut self, value: u64) {
        self.digest = (self.digest ^ value).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(5);
    }

    // ---- time ---------------------------------------------------------------------------------------------------

    pub(crate) fn schedule(&mut self, at: u64, happening: Happening) {
        self.order += 1;
        self.queue.push(Reverse(Scheduled { at: at.max(self.time), order: self.order, happening }));
    }

    pub(crate) fn schedule_in(&mut self, ms: u64, happening: Happening) {
        self.schedule(self.time + ms, happening);
    }

    /// Lets everything happen that is due until `until`.
    pub(crate) fn run_until(&mut self, until: u64) -> Result<(), String> {
        while self.queue.peek().is_some_and(|Reverse(next)| next.at <= until) {
            let Some(Reverse(next)) = self.queue.pop() else { break };
            self.time = next.at;
            self.counts.steps += 1;
            self.happen(next.happening)?;
        }
        self.time = until;
        Ok(())
    }

    /// Whose process has to run for it.
    fn needs(&self, happening: &Happening) -> Option<PeerId> {
        match happening {
            Happening::Packet(packet) => Some(packet.to),
            Happening::ZooKeeper(event) => event.server(),
            Happening::Synced { server, .. }
            | Happening::Tick { server, .. }
            | Happening::ArchiveRead { server, .. }
            | Happening::CheckpointDue { server, .. }
            | Happening::CheckpointEnds { server, .. }
            | Happening::Trimmed { server, .. }
            | Happening::PeerLost { server, .. }
            | Happening::SnapshotArrives { from: server, .. } => Some(*server),
            Happening::Request { connection, .. } | Happening::Lost { connection, at_server: true } => {
                self.network.connections.get(connection).map(|link| link.server)
            }
            _ => None,
        }
    }

    pub(crate) fn happen(&mut self, happening: Happening) -> Result<(), String> {
        let Some(id) = self.needs(&happening) else { return self.happen_now(happening) };
        let inbox = &mut self.server(id).inbox;
        inbox.push_back(happening);
        if inbox.len() == 1 { self.work_off(id) } else { Ok(()) }
    }

    pub(crate) fn happen_now(&mut self, happening: Happening) -> Result<(), String> {
        if let Some(until) = self.held_until(&happening) {
            self.schedule(until, happening);
            return Ok(());
        }
        match happening {
            Happening::Packet(packet) => self.receive(packet),
            Happening::Parcel { from, to, parcel, payload } => self.hand_in(from, to, *parcel, payload),
            Happening::Synced { server, incarnation, count } => self.synced(server, incarnation, count),
            Happening::Tick { server, incarnation } => self.tick(server, incarnation),
            Happening::SnapshotArrives { from, incarnation, to, session, id, image } => {
                self.snapshot_arrives(from, incarnation, to, session, id, image)
            }
            Happening::ArchiveRead { server, incarnation, read } => {
                self.read_archive(server, incarnation, read)
            }
            Happening::CheckpointDue { server, incarnation } => self.start_checkpoint(server, incarnation),
            Happening::CheckpointEnds { server, incarnation, generation, writes, zxid } => {
                self.end_checkpoint(server, incarnation, generation, &writes, zxid)
            }
            Happening::Trimmed { server, incarnation, number, swept } => {
                self.trimmed((server, incarnation), number, swept)
            }
            Happening::PeerLost { server, incarnation, peer } => self.peer_lost(server, incarnation, peer),
            Happening::Request { connection, call, request } => self.request(connection, call, *request),
            Happening::Response { connection, call, response } => {
                self.mix(call);
                self.log(|| format!("answer over {connection} to call {call}: {response:?}"));
                self.act(connection, |actor, stage| actor.answered(call, *response, stage))
            }
            Happening::Compared { connection, call, response } => {
                self.act(connection, |actor, stage| match actor {
                    Actor::Chunks(server) => server.compared(call, *response, stage),
                    _ => Err("only stores compare histories".to_owned()),
                })
            }
            Happening::Pushed { connection, push } => {
                self.act(connection, |actor, stage| actor.pushed(&push, stage))
            }
            Happening::Lost { connection, at_server: true } => self.connection_ended(connection),
            Happening::Mount(event) => self.mount_event(event),
            Happening::ZooKeeper(event) => self.zookeeper_event(event),
            Happening::Lost { connection, at_server: false } if self.is_mount_link(connection) => {
                self.deliver_to_mount(connection, Inbound::Lost)
            }
            Happening::Lost { connection, at_server: false } => self.act(connection, |actor, stage| {
                actor.lost(stage);
                Ok(())
            }),
            Happening::Actor { actor } => self.wake(actor),
            Happening::Restart { server } => self.boot(server),
            Happening::Resume { server, incarnation, is_suspend, since } => {
                self.resume(server, incarnation, is_suspend, since)
            }
            Happening::Idle { server } => self.work_off(server),
            Happening::Unstall { server } => {
                self.start_sync(server);
                Ok(())
            }
            Happening::Repaired { server } => {
                self.repaired(server);
                Ok(())
            }
            Happening::Reconnect => {
                self.network.heal();
                Ok(())
            }
            Happening::Fault => self.fault(),
            Happening::DisksStall { until } => {
                self.all_disks_stall(until);
                Ok(())
            }
            Happening::Administer => self.administer(),
            Happening::EndOfLeader { server, incarnation } => {
                self.end_of_leader(server, incarnation);
                Ok(())
            }
        }
    }

    // ---- actors -------------------------------------------------------------------------------------------------

    fn wake(&mut self, actor: u32) -> Result<(), String> {
        if self.wakes.get(&actor).is_some_and(|at| *at > self.time) {
            return Ok(());
        }
        self.with_actor(actor, Actor::tick)
    }

    /// Something comes to an actor over a connection, if it still uses that.
    fn act(
        &mut self,
        connection: u64,
        act: impl FnOnce(&mut Actor, &mut Stage<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        let Some(link) = self.network.connections.get(&connection) else { return Ok(()) };
        let actor = link.actor;
        if self.links.get(&actor) != Some(&connection) {
            return Ok(());
        }
        self.with_actor(actor, act)
    }

    pub(crate) fn with_actor(
        &mut self,
        id: u32,
        act: impl FnOnce(&mut Actor, &mut Stage<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        let servers = self.ids();
        let Some(actor) = self.actors.get_mut(&id) else { return Ok(()) };
        let mut stage = Stage {
            time: self.time,
            rng: &mut self.rng,
            oracle: &mut self.oracle,
            servers: &servers,
            is_busy_time: self.is_busy_time,
            wishes: Vec::new(),
        };
        act(actor, &mut stage)?;
        let wishes = stage.wishes;
        let wakes_at = actor.wakes_at().max(self.time + 1);
        for wish in wishes {
            self.carry_out_wish(id, wish);
        }
        if wakes_at < u64::MAX {
            self.wakes.insert(id, wakes_at);
            self.schedule(wakes_at, Happening::Actor { actor: id });
        }
        Ok(())
    }

    fn carry_out_wish(&mut self, actor: u32, wish: Wish) {
        match wish {
            Wish::Connect(server) => {
                let connection = self.network.connect(actor, server);
                self.links.insert(actor, connection);
                self.log(|| format!("actor {actor} connects to {server}"));
            }
            Wish::Send(call, request) => self.ask(actor, call, Asked::Plain(request)),
            Wish::Call(request) => {
                self.counts.reinstatements +=
                    u64::from(matches!(request, protocol::call::Request::Reinstate(_)));
                self.ask(actor, 0, Asked::Call(request.into()));
            }
            Wish::Compare(call, seen) => {
                self.ask(actor, call, Asked::Call(protocol::call::Request::History(seen).into()))
            }
            Wish::Post(to, parcel, payload) => self.post(actor, to, parcel, payload),
            Wish::Disconnect => {
                if let Some(connection) = self.links.remove(&actor) {
                    self.hang_up(connection);
                }
            }
        }
    }

    fn ask(&mut self, actor: u32, call: u64, request: Asked) {
        let Some(connection) = self.links.get(&actor).copied() else { return };
        match self.network.arrival(connection, Stream::Requests, self.time, &mut self.rng) {
            Some(at) => {
                self.schedule(at, Happening::Request { connection, call, request: Box::new(request) })
            }
            None => self.break_connection(connection),
        }
    }

    /// A client closes a connection. What it sent is on its way; the server learns of it after that.
    pub(crate) fn hang_up(&mut self, connection: u64) {
        let at = self.network.arrival(connection, Stream::Requests, self.time, &mut self.rng);
        self.schedule(at.unwrap_or(self.time + 1_000), Happening::Lost { connection, at_server: true });
    }

    /// Nothing passes any more; both sides learn of it at some time.
    pub(crate) fn break_connection(&mut self, connection: u64) {
        let Some(link) = self.network.connections.get_mut(&connection) else { return };
        link.is_lost = true;
        for at_server in [true, false] {
            let after = self.rng.between(1, 2_000);
            self.schedule_in(after, Happening::Lost { connection, at_server });
        }
    }

    /// A server's message to an actor.
    pub(crate) fn send_to_actor(&mut self, connection: u64, message: Happening) {
        match self.network.arrival(connection, Stream::Replies, self.time, &mut self.rng) {
            Some(at) => self.schedule(at, message),
            None => {
                if self.network.connections.get(&connection).is_some_and(|link| !link.is_lost) {
                    self.break_connection(connection);
                }
            }
        }
    }

    fn request(&mut self, connection: u64, call: u64, request: Asked) -> Result<(), String> {
        let Some(link) = self.network.connections.get(&connection) else { return Ok(()) };
        let (actor, server, known) = (link.actor, link.server, link.incarnation);
        if !self.network.reaches(actor, server) {
            self.break_connection(connection);
            return Ok(());
        }
        let incarnation = self.server(server).incarnation;
        let is_there = self.server(server).running.is_some();
        if !is_there || known.is_some_and(|known| known != incarnation) {
            self.break_connection(connection);
            return Ok(());
        }
        if let Some(link) = self.network.connections.get_mut(&connection) {
            link.incarnation = Some(incarnation);
        }
        if !matches!(request, Asked::Plain(MetaRequest::Heartbeat { .. } | MetaRequest::DataHeartbeat(_))) {
            self.log(|| format!("actor {actor} over {connection} asks {server}, call {call}: {request:?}"));
        }
        let mut identity = identity(actor);
        if self.shape.has_snapshots && mounts::is_mount(actor) {
            identity.role = CertificateRole::Admin;
        }
        let token: Token = (connection, call, matches!(request, Asked::Plain(_)));
        self.step(server, |running, moment| {
            let (core, mut quorum) = running.split(moment.tick);
            if known.is_none() {
                let address = SocketAddr::from(([127, 0, 0, 1], 40_000));
                core.handle_connected(connection, Arc::new(identity), &Default::default(), address);
            }
            let call = match request {
                Asked::Plain(request) => request.into(),
                Asked::Call(call) => {
                    core.handle_calls_channel(connection);
                    call
                }
            };
            core.handle_call(connection, token, call, &mut quorum, moment.now);
        })
    }

    fn connection_ended(&mut self, connection: u64) -> Result<(), String> {
        let Some(link) = self.network.connections.remove(&connection) else { return Ok(()) };
        if link.incarnation == Some(self.server(link.server).incarnation) {
            self.step(link.server, |running, _| running.core.handle_disconnected(connection))?;
        }
        if self.links.get(&link.actor) == Some(&connection) {
            self.links.remove(&link.actor);
            self.with_actor(link.actor, |actor, stage| {
                actor.lost(stage);
                Ok(())
            })?;
        }
        Ok(())
    }

    fn trimmed(
        &mut self,
        (server, incarnation): (PeerId, u64),
        number: u64,
        swept: Swept,
    ) -> Result<(), String> {
        if self.server(server).incarnation != incarnation {
            return Ok(());
        }
        let why = "it was tried".to_owned();
        let result = match swept {
            Swept::Failed => Err(TrimFailed::Unexpected(why)),
            Swept::Answered(replies) => Ok(replies),
        };
        self.step(server, |running, moment| {
            let (core, mut quorum) = running.split(moment.tick);
            core.handle_trimmed(number, result, &mut quorum, moment.now);
        })
    }

    pub(crate) fn trim(&mut self, server: PeerId, trim: DataCalls) -> Result<(), String> {
        let (incarnation, number) = (self.server(server).incarnation, trim.number);
        self.counts.trims += 1;
        if self.shape.losses.is_some() {
            return self.sweep(server, incarnation, trim);
        }
        let (after, is_done) = (self.rng.between(1, 500), self.rng.chance(800));
        let measured = trim.calls.iter().filter_map(|(_, _, call)| match call.request {
            DataRequest::Measure { .. } => Some(DataReply::Measured { length: 0 }),
            _ => None,
        });
        let swept = if is_done { Swept::Answered(measured.collect()) } else { Swept::Failed };
        self.schedule_in(after, Happening::Trimmed { server, incarnation, number, swept });
        Ok(())
    }
}

/// What an actor's certificate says.
pub(crate) fn identity(actor: u32) -> PeerIdentity {
    let (role, id, name) = if actor >= DATA_SERVERS {
        (CertificateRole::Data, (actor - DATA_SERVERS) % CLONES, "data")
    } else {
        (CertificateRole::Client, actor, "client")
    };
    PeerIdentity {
        cluster: ClusterId([7; 16]),
        role,
        name: format!("{name}-{id}"),
        id,
        limits: Limits::NONE,
        fingerprint: Fingerprint([0; 32]),
    }
}

fn make_servers(shape: &Shape, rng: &mut Rng) -> BTreeMap<PeerId, Server> {
    let voters: Vec<PeerId> = (1..=shape.voters).map(PeerId).collect();
    let observers: Vec<PeerId> = (0..shape.observers).map(|index| PeerId(9 - index)).collect();
    let uuid = |id: PeerId| DataUuid(u128::from(id.0) << 64);
    let mut membership = if shape.is_unbound {
        Membership::unbound(voters.iter().copied())
    } else {
        Membership::bound(voters.iter().map(|id| (*id, uuid(*id))))
    };
    membership.observers = observers.iter().copied().collect();
    let everybody: Vec<PeerId> = voters.iter().chain(&observers).copied().collect();
    let addresses: BTreeMap<_, _> =
        everybody.iter().map(|id| (MetadataServerId(id.0), address(*id))).collect();
    let make = |id: &PeerId| {
        let fresh = Record::fresh(uuid(*id), membership.clone());
        (*id, Server::new(*id, shape, fresh, addresses.clone(), rng))
    };
    everybody.iter().map(make).collect()
}
