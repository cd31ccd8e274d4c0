//! File contents in the simulation of whole clusters: the real replicas on the real chunk store, configured by the real
//! planner through the real quorum.
//!
//! | file | what |
//! |---|---|
//! | `groups` | one start of a data server: its store and its replicas |
//! | `server` | its machine, and its session with the metadata cluster |
//! | `client`, `ledger` | who reads, writes and syncs blocks; what may be found in them |
//! | `file` | what may be found in a file that a process on a mount has to itself |
//! | `session`, `sweeps` | how a client of blocks stays alive; what the metadata leader asks data servers |
//! | `faults` | what goes wrong, what administrators do meanwhile, and what is demanded afterwards |
//! | `illness` | faults that last, and the service that is demanded meanwhile |

mod client;
mod faults;
mod file;
mod groups;
mod illness;
mod ledger;
mod server;
mod session;
mod survivor;
mod sweeps;

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::PgId;
use protocol::data::{DataError, DataRequest, DataResponse};
use protocol::data_call::Versioning;
use protocol::failover::Reinstatement;
use protocol::replication::PeerMessage;

use super::actor::Actor;
use super::mounts::is_mount;
use super::world::{DATA_SERVERS, Happening, World};
use crate::simulation::rng::Rng;
pub(crate) use client::BlockClient;
pub(crate) use file::{File as FileModel, blocks, end_of};
pub(crate) use ledger::{Block, Ledger};
pub(crate) use server::{ChunkServer, data_server_at};
use sweeps::{SWEEPER, Sweeps};

/// The first number of block clients among the actors.
const CLIENTS: u32 = 800;
/// A data server that is silent for so long is asked again, or its successor.
const PATIENCE_MS: u64 = 300;

/// What is taken from data servers in a world, and so what has to survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Losses {
    /// One of them, always the same, has a disk that lies, rots, fails and is replaced, and loses its power. Whatever was
    /// acknowledged or read stays.
    OneBadMachine,
    /// Any of them lose their power at any time. What was synced stays.
    PowerEverywhere,
}

/// What data servers and their clients send each other.
#[derive(Debug)]
pub(crate) enum Parcel {
    Peer { pg: PgId, message: PeerMessage },
    Request { call: u64, pg: PgId, request: DataRequest, versioning: Option<Versioning> },
    Reply { call: u64, response: DataResponse },
    NotReinstated(Reinstatement),
}

/// The ways between them, by sender and receiver: first in, first out, and lossy.
#[derive(Default)]
pub(crate) struct Ways {
    busy_until: BTreeMap<(u32, u32), u64>,
    blocked_until: BTreeMap<(u32, u32), u64>,
    /// By actor.
    paused_until: BTreeMap<u32, u64>,
    sweeps: Sweeps,
}

/// So many data servers, and their clients.
pub(crate) fn actors(servers: u32, think_ms: u64, rng: &mut Rng) -> Vec<(u32, Actor)> {
    let server = |id| (DATA_SERVERS + id, Actor::Chunks(Box::new(ChunkServer::new(id, rng))));
    let client = |id| (CLIENTS + id, Actor::Blocks(Box::new(BlockClient::new(id, think_ms))));
    (1..=servers).map(server).chain((0..ledger::WRITERS).map(client)).collect()
}

/// What a data server's driver makes of a request.
pub(crate) fn by_group(request: DataRequest) -> Result<Vec<(PgId, DataRequest)>, String> {
    match &request {
        DataRequest::Read { context, .. }
        | DataRequest::Write { context, .. }
        | DataRequest::Zero { context, .. }
        | DataRequest::Measure { context } => Ok(vec![(context.object.pg(context.pg_num), request)]),
        DataRequest::TrimInode { pg, .. } | DataRequest::List { pg, .. } => Ok(vec![(*pg, request)]),
        DataRequest::Sync { pgs, written } => {
            let parts = pgs.iter().zip(written).map(|(extent, written)| {
                (extent.pg, DataRequest::Sync { pgs: vec![*extent], written: vec![written.clone()] })
            });
            Ok(parts.collect())
        }
        other => Err(format!("a data server is asked for {other:?}")),
    }
}

/// Whether a client asks again after this.
fn is_passing(error: &DataError) -> bool {
    use DataError::{Full, NotPrimary, Overloaded, Unavailable};
    matches!(error, NotPrimary { .. } | Unavailable(_) | Overloaded | Full)
}

impl World {
    fn is_blocked(&self, from: u32, to: u32) -> bool {
        self.ways.blocked_until.get(&(from, to)).is_some_and(|until| *until > self.time)
    }

    /// Whether a connection between the two gets through.
    pub(crate) fn is_way_open(&self, one: u32, other: u32) -> bool {
        !self.is_blocked(one, other) && !self.is_blocked(other, one)
    }

    /// Tells the starts of a data server apart; `None` while it does not run.
    pub(crate) fn start_of(&self, actor: u32) -> Option<u64> {
        match self.actors.get(&actor)? {
            Actor::Chunks(server) => server.groups.as_ref().map(|_| server.started_at),
            _ => None,
        }
    }

    pub(crate) fn post(&mut self, from: u32, to: u32, parcel: Box<Parcel>, payload: Bytes) {
        if let Parcel::Reply { call, response } = &*parcel
            && is_mount(to)
        {
            self.log(|| format!("from {from} to {to}: {parcel:?}"));
            return self.answer_mount(*call, response, payload);
        }
        if self.is_blocked(from, to) || self.rng.chance(self.network.weather.loss) {
            return self.log(|| format!("lost from {from} to {to}: {parcel:?}"));
        }
        let earliest = self.time + self.rng.between(1, self.network.weather.delay_max_ms);
        let busy_until = self.ways.busy_until.entry((from, to)).or_default();
        *busy_until = earliest.max(*busy_until);
        let at = *busy_until;
        self.schedule(at, Happening::Parcel { from, to, parcel, payload });
    }

    /// The leader's answer takes the way of its other messages to a data server.
    pub(crate) fn refuse_reinstatement(&mut self, connection: u64, asked: Reinstatement) {
        if let Some(actor) = self.network.connections.get(&connection).map(|connection| connection.actor) {
            self.post(SWEEPER, actor, Box::new(Parcel::NotReinstated(asked)), Bytes::new());
        }
    }

    pub(crate) fn hand_in(
        &mut self,
        from: u32,
        to: u32,
        parcel: Parcel,
        payload: Bytes,
    ) -> Result<(), String> {
        self.mix(self.time << 32 | u64::from(to) << 20 | payload.len() as u64);
        self.log(|| format!("from {from} to {to}: {parcel:?}"));
        if let (SWEEPER, Parcel::Reply { call, response }) = (to, &parcel) {
            return self.sweep_answered(*call, response.clone());
        }
        self.with_actor(to, |actor, stage| match (actor, parcel) {
            (Actor::Chunks(server), parcel) => server.receive(from, parcel, payload, stage),
            (Actor::Blocks(client), Parcel::Reply { call, response }) => {
                client.replied(call, response, &payload, stage)
            }
            (_, parcel) => Err(format!("actor {to} was sent {parcel:?}")),
        })
    }

    /// Until when the actor stands still that something would happen to.
    pub(crate) fn held_until(&self, happening: &Happening) -> Option<u64> {
        let actor = match happening {
            _ if self.ways.paused_until.is_empty() => return None,
            Happening::Parcel { to: actor, .. } | Happening::Actor { actor } => *actor,
            Happening::Response { connection, .. } | Happening::Pushed { connection, .. } => {
                self.network.connections.get(connection)?.actor
            }
            _ => return None,
        };
        self.ways.paused_until.get(&actor).copied().filter(|until| *until > self.time)
    }
}
