//! Carries the messages of mounts to metadata and data servers, and back.
//!
//! As in QUIC, nothing is lost on a connection that lasts, and replies and pushes travel on different streams.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use protocol::call;
use protocol::channel_kind;
use protocol::data::{DataError, DataRequest, DataResponse};
use protocol::data_call::{DataCall, Question, Survey, Versioning};
use protocol::frame::decode_header;
use protocol::lease::HORIZON_MS;
use protocol::meta::WriteOp;
use protocol::ranges::FileRange;
use serde::Serialize;
use tokio::sync::oneshot;

use super::link::{Endpoint, Link, Outbound, Peer, Request};
use super::{Event, MOUNTS};
use crate::sim::admin::server_at;
use crate::sim::contents::{Parcel, by_group, data_server_at};
use crate::sim::network::Stream;
use crate::sim::world::{Asked, Happening, World};

/// The first number of a connection to a data server; those to metadata servers are below.
const DATA_LINKS: u64 = 1 << 40;
/// A request to a data server may be held up for longer than its session lasts.
const STRAY_MS_MAX: u64 = 14_000;

/// What reaches a mount over a connection.
pub(crate) enum Inbound {
    Answer { call: u64, header: Vec<u8>, payload: Bytes, renews_leases: bool },
    Push { kind: u8, frame: Vec<u8> },
    Lost,
}

impl Inbound {
    pub(crate) fn answer(call: u64, response: &impl Serialize, renews_leases: bool) -> Self {
        Self::Answer { call, header: encoded(response), payload: Bytes::new(), renews_leases }
    }

    pub(crate) fn push(kind: u8, message: &impl Serialize) -> Self {
        Self::Push { kind, frame: encoded(message) }
    }
}

fn encoded(message: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(message).expect("messages encode")
}

/// A connection that is being opened.
pub(crate) struct Handshake {
    endpoint: Rc<Endpoint>,
    address: SocketAddr,
    connected: oneshot::Sender<Rc<Link>>,
}

#[derive(Default)]
pub(super) struct Routes {
    pub(super) links: BTreeMap<u64, Rc<Link>>,
    pub(super) last_number: u64,
    /// Link and call of each request to a placement group. A sync of several groups has several.
    parts: BTreeMap<u64, (u64, u64)>,
}

impl World {
    pub(crate) fn is_mount_link(&self, connection: u64) -> bool {
        self.mounts.routes.links.contains_key(&connection)
    }

    fn delay(&mut self) -> u64 {
        self.rng.between(1, self.network.weather.delay_max_ms)
    }

    pub(super) fn send_outbound(&mut self, endpoint: &Rc<Endpoint>) -> Result<(), String> {
        for outbound in endpoint.outbox.take() {
            match outbound {
                Outbound::Connect(address, connected) => {
                    let handshake = Handshake { endpoint: endpoint.clone(), address, connected };
                    let after = 2 * self.delay();
                    self.schedule_in(after, Happening::Mount(Event::Handshake(handshake)));
                }
                Outbound::Request(link, request) => {
                    self.mix(self.time << 24 | request.header.len() as u64);
                    match self.mounts.routes.links.get(&link).cloned() {
                        Some(link) if link.peer == Peer::Metadata => {
                            self.ask_metadata_server(&link, &request)?
                        }
                        Some(link) => self.ask_data_server(&link, request)?,
                        None => {}
                    }
                }
                Outbound::Close(link) => {
                    self.forget_link(link);
                    self.hang_up(link);
                }
            }
        }
        endpoint.commands.iter().try_for_each(|commands| self.send_outbound(commands))
    }

    pub(super) fn forget_link(&mut self, id: u64) {
        self.mounts.routes.links.remove(&id).into_iter().for_each(|link| link.end());
        self.mounts.routes.parts.retain(|_, (link, _)| *link != id);
    }

    pub(super) fn complete_handshake(&mut self, handshake: Handshake) -> Result<(), String> {
        let Handshake { endpoint, address, connected } = handshake;
        let mount = endpoint.mount;
        if connected.is_closed() {
            return Ok(());
        }
        let (id, peer) = if let Some(actor) = data_server_at(address) {
            let Some(start) = self.start_of(actor).filter(|_| self.is_way_open(mount, actor)) else {
                return Ok(());
            };
            self.mounts.routes.last_number += 1;
            (DATA_LINKS + self.mounts.routes.last_number, Peer::Data { actor, start })
        } else {
            let server = server_at(address);
            let runs =
                self.servers.get(&server).is_some_and(|server| server.running.is_some() && !server.is_paused);
            if !runs || !self.network.reaches(mount, server) {
                return Ok(());
            }
            (self.network.connect(mount, server), Peer::Metadata)
        };
        self.log(|| format!("mount {mount} is connected to {address} over {id}"));
        let link = Link::new(id, peer, endpoint);
        self.mounts.routes.links.insert(id, link.clone());
        let _ = connected.send(link);
        self.step_mount(mount)
    }

    /// When a message arrives; `None` if the connection breaks over it.
    fn arrival(&mut self, connection: u64, stream: Stream) -> Option<u64> {
        let was_lost = self.network.connections.get(&connection)?.is_lost;
        // A packet is lost and sent again: its stream falls behind the others.
        let is_push = matches!(stream, Stream::Pushes);
        let longest = if is_push && self.rng.chance(300) { 6_000 } else { 400 };
        let stall = if self.is_chaos && self.rng.chance(if is_push { 60 } else { 20 }) {
            self.rng.below(longest)
        } else {
            0
        };
        let at = self.network.arrival(connection, stream, self.time + stall, &mut self.rng);
        if at.is_none() && !was_lost {
            self.break_connection(connection);
        }
        at
    }

    fn ask_metadata_server(&mut self, link: &Link, request: &Request) -> Result<(), String> {
        let connection = link.id;
        let asked = match request.kind {
            channel_kind::CALLS => decode_header(&request.header).map(Asked::Call),
            _ => decode_header(&request.header).map(Asked::Plain),
        };
        let asked = asked.map_err(|error| format!("a mount's request does not decode: {error}"))?;
        if let Asked::Call(call) = &asked {
            link.endpoint.grants.borrow_mut().called(call);
            let mut is_batch = false;
            if let call::Request::ExtendedBatch { batch, extras, .. }
            | call::Request::BatchWithTail { batch, extras, .. } = &call.request
            {
                let mut counts = self.mounts.env.counts.borrow_mut();
                let has_tail = matches!(call.request, call::Request::BatchWithTail { .. });
                is_batch = !batch.changes.is_empty() || has_tail;
                counts.batches += u64::from(is_batch);
                counts.tails += u64::from(has_tail);
                let staged =
                    batch.changes.iter().filter(|change| matches!(change.op, WriteOp::CommitWrite { .. }));
                counts.staged += staged.count() as u64;
                counts.allowed += u64::from(is_batch && !extras.quotas.is_empty());
            }
            if is_batch && self.is_chaos && self.rng.chance(self.shape.strikes_per_mille) {
                let longest = self.rng.pick(&[0, 10, 200]);
                let after = self.rng.between(0, longest);
                self.schedule_in(after, Happening::Mount(Event::Strike(link.endpoint.mount)));
            }
        }
        let stream = if request.overtakes { Stream::UrgentRequests } else { Stream::Requests };
        if let Some(at) = self.arrival(connection, stream) {
            self.schedule(
                at,
                Happening::Request { connection, call: request.call, request: Box::new(asked) },
            );
        }
        Ok(())
    }

    /// A metadata server's message to a mount.
    pub(crate) fn send_to_mount(&mut self, link: u64, inbound: Inbound) {
        let stream = if matches!(inbound, Inbound::Push { .. }) { Stream::Pushes } else { Stream::Replies };
        if let Some(at) = self.arrival(link, stream) {
            if at > self.time + HORIZON_MS / 4
                && let Some(mount) = self.mounts.routes.links.get(&link).map(|link| link.endpoint.mount)
            {
                let env = self.mounts.env.clone();
                self.host(mount).status.note_lapse(&env, at);
            }
            self.schedule(at, Happening::Mount(Event::Inbound { link, inbound }));
        }
    }

    pub(crate) fn deliver_to_mount(&mut self, id: u64, inbound: Inbound) -> Result<(), String> {
        let Some(link) = self.mounts.routes.links.get(&id).cloned() else { return Ok(()) };
        let (mount, is_mount) = (link.endpoint.mount, link.endpoint.commands.is_some());
        match inbound {
            Inbound::Answer { call, header, payload, renews_leases } => {
                if link.peer == Peer::Metadata
                    && self.mounts.env.has_contents
                    && let Ok(response) = decode_header(&header)
                {
                    link.endpoint.grants.borrow_mut().answered(&response);
                }
                if is_mount
                    && link.peer != Peer::Metadata
                    && matches!(decode_header::<DataResponse>(&header), Ok(Err(DataError::Full)))
                {
                    self.host(mount).status.has_unread_refusal.set(true);
                }
                if let Some(sent) = link.answer(call, header, payload).filter(|_| renews_leases && is_mount) {
                    self.host(mount).extend_horizon(sent + Duration::from_millis(HORIZON_MS));
                }
            }
            Inbound::Push { kind, frame } => link.push(kind, frame),
            Inbound::Lost => {
                self.log(|| format!("mount {mount} has lost connection {id}"));
                self.forget_link(id);
            }
        }
        self.step_mount(mount)
    }

    // ---- data servers ---------------------------------------------------------------------------------------------

    /// Whether a message passes between a mount and a data server. If not, the connection breaks.
    fn passes(&mut self, link: &Link) -> bool {
        let Peer::Data { actor, .. } = link.peer else { return false };
        if !self.is_way_open(link.endpoint.mount, actor) || self.rng.chance(self.network.weather.loss / 4) {
            self.break_data_link(link);
        }
        !link.is_broken.get()
    }

    fn break_data_link(&mut self, link: &Link) {
        if !link.is_broken.replace(true) {
            let after = self.rng.between(1, 2_000);
            self.schedule_in(
                after,
                Happening::Mount(Event::Inbound { link: link.id, inbound: Inbound::Lost }),
            );
        }
    }

    /// Breaks the connections to data servers that have ended.
    pub(super) fn break_dead_links(&mut self) {
        let is_dead = |link: &&Rc<Link>| matches!(link.peer, Peer::Data { actor, start } if self.start_of(actor) != Some(start));
        let dead: Vec<Rc<Link>> = self.mounts.routes.links.values().filter(is_dead).cloned().collect();
        dead.iter().for_each(|link| self.break_data_link(link));
    }

    fn ask_data_server(&mut self, link: &Link, request: Request) -> Result<(), String> {
        let Peer::Data { actor, start } = link.peer else { return Ok(()) };
        let asked = match request.kind {
            channel_kind::DATA_CALLS => decode_header(&request.header),
            form => {
                decode_header(&request.header).map(|request| DataCall { request, form, versioning: None })
            }
        };
        let DataCall { request: asked, form, versioning, .. } =
            asked.map_err(|error| format!("a mount's request does not decode: {error}"))?;
        let (versioning, payload) = match (form, &asked) {
            (channel_kind::DATA, _) => (versioning, request.payload),
            (channel_kind::RANGES, DataRequest::List { .. }) => {
                (Some(live_survey(&request.payload)?), Bytes::new())
            }
            _ => return Err("nobody copies a range or writes through a mapping here".to_owned()),
        };
        if !self.passes(link) {
            return Ok(());
        }
        link.endpoint.grants.borrow().check(
            link.endpoint.mount,
            &asked,
            &mut self.mounts.env.exercised.borrow_mut(),
        )?;
        // Most of all where it hurts: when the session may be about to end.
        let is_cut_off =
            self.leader().is_some_and(|leader| !self.network.reaches(link.endpoint.mount, leader));
        let strays = self.is_chaos && self.rng.chance(if is_cut_off { 500 } else { 5 });
        let after = if strays { self.rng.below(STRAY_MS_MAX) } else { self.delay() };
        for (pg, part) in by_group(asked)? {
            let routes = &mut self.mounts.routes;
            routes.last_number += 1;
            routes.parts.insert(routes.last_number, (link.id, request.call));
            let parcel = Box::new(Parcel::Request {
                call: routes.last_number,
                pg,
                request: part,
                versioning: versioning.clone(),
            });
            let (from, payload) = (link.endpoint.mount, payload.clone());
            self.schedule_in(
                after,
                Happening::Mount(Event::ToDataServer { from, to: actor, start, parcel, payload }),
            );
        }
        Ok(())
    }

    /// A data server answers a mount: with the first error of its groups, or the last reply.
    pub(crate) fn answer_mount(&mut self, part: u64, response: &DataResponse, payload: Bytes) {
        let routes = &mut self.mounts.routes;
        let Some((id, call)) = routes.parts.remove(&part) else { return };
        if response.is_err() {
            routes.parts.retain(|_, other| *other != (id, call));
        }
        let is_complete = !routes.parts.values().any(|other| *other == (id, call));
        if let Some(link) = routes.links.get(&id).cloned()
            && is_complete
            && self.passes(&link)
        {
            self.oracle.ledger.calls += 1;
            let inbound = Inbound::Answer { call, header: encoded(response), payload, renews_leases: false };
            let after = self.delay();
            self.schedule_in(after, Happening::Mount(Event::Inbound { link: id, inbound }));
        }
    }
}

/// A search for holes enters a real group through its driver. Here it asks about a snapshot that is newer than every write,
/// whose findings begin with the same encoding.
fn live_survey(range: &[u8]) -> Result<Versioning, String> {
    let range = FileRange::decode(range).map_err(|error| format!("a mount's range is refused: {error}"))?;
    Ok(Versioning::Survey(Box::new(Survey { range, snapshot: u64::MAX, question: Question::Data })))
}

/// Whether an actor's number is that of a mount.
pub(crate) fn is_mount(actor: u32) -> bool {
    MOUNTS.contains(&actor)
}
