//! ZooKeeper clients that speak wire bytes to the real `zookeeper::Server` of every metadata server.
//!
//! | file | what |
//! |---|---|
//! | `export` | an administrator exports a directory |
//! | `gateway` | each server's driver, and its link to the leader |
//! | `socket` | TCP connections |
//! | `client` | sessions, reconnects and the workload |
//! | `replies` | the checks of what a client receives |
//! | `crowds` | sessions with many ephemeral znodes |
//! | `survivors` | the clients of other servers when the leader is killed |
//! | `history` | what the committed state was at each revision |
//!
//! The invariants:
//!
//! * Replies keep request order, and a read sees its session's earlier writes and no later one.
//! * A write whose connection was lost takes no effect after the session was resumed.
//! * Reads never go back, across reconnects too; after `sync` they show every write that was acknowledged before it.
//! * A counter that is raised by versioned writes is exact.
//! * No reply shows a change before the event of a watch on it, across reconnects too; no event comes without a watch.
//! * An ephemeral znode lives exactly as long as its session, which is not served after its end and does not expire early.
//! * A multi takes effect at one revision, and so does the end of a session. Neither deposes a leader.
//! * A change of leader cuts no client of another server, and no server answers a session after it has expired.
//! * After healing every client is served, and then every session ends.

mod client;
mod crowds;
mod export;
mod gateway;
mod history;
mod replies;
mod socket;
mod survivors;

use std::collections::BTreeMap;

use protocol::znode::forward::{Batch, Tag};
use zab::PeerId;

use super::world::{Happening, World};
use client::Client;
use gateway::{Gateway, Link};
use history::History;
use socket::Socket;

/// The first client's number among the actors.
const FIRST_CLIENT: u32 = 800;
/// Longer than every session timeout.
const STALL_MS_MAX: u64 = 14_000;
/// Raised by versioned writes. Its data is its version.
const COUNTER: &str = "/counter";
/// Has one ephemeral child per session, named by its id.
const MEMBERS: &str = "/members";

/// What ZooKeeper clients did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ZooKeeperCounts {
    /// Replies other than to pings.
    pub replies: u64,
    /// Acknowledged writes of the counter.
    pub increments: u64,
    /// Watch events.
    pub events: u64,
    /// Events among them that setWatches delivered.
    pub missed_events: u64,
    /// Sessions that went on over a new connection.
    pub resumed: u64,
    /// Sessions that expired.
    pub expired: u64,
    /// Ephemeral znodes that went with large sessions.
    pub dispersed: u64,
    /// Connections that outlasted the kill of a leader.
    pub survivors: u64,
}

impl ZooKeeperCounts {
    /// Adds another run's.
    pub fn add(&mut self, other: &Self) {
        self.replies += other.replies;
        self.increments += other.increments;
        self.events += other.events;
        self.missed_events += other.missed_events;
        self.resumed += other.resumed;
        self.expired += other.expired;
        self.dispersed += other.dispersed;
        self.survivors += other.survivors;
    }
}

pub(crate) enum Event {
    /// A client's timer.
    Wake {
        client: u32,
    },
    /// Bytes arrive, or with `None` the end of the connection.
    ToClient {
        client: u32,
        socket: u64,
        bytes: Option<Vec<u8>>,
    },
    ToServer {
        server: PeerId,
        socket: u64,
        bytes: Option<Vec<u8>>,
    },
    Tick {
        server: PeerId,
        incarnation: u64,
    },
    Batch {
        leader: PeerId,
        link: u64,
        batch: Batch,
    },
    Renewed {
        server: PeerId,
        link: u64,
        tag: Tag,
    },
    LinkLost {
        server: PeerId,
        link: u64,
    },
}

impl Event {
    /// The server whose process must run for it.
    pub(crate) fn server(&self) -> Option<PeerId> {
        match self {
            Self::Wake { .. } | Self::ToClient { .. } => None,
            Self::ToServer { server, .. }
            | Self::Tick { server, .. }
            | Self::Batch { leader: server, .. }
            | Self::Renewed { server, .. }
            | Self::LinkLost { server, .. } => Some(*server),
        }
    }
}

/// Empty in runs without ZooKeeper clients.
#[derive(Default)]
pub(crate) struct ZooKeeper {
    clients: BTreeMap<u32, Client>,
    gateways: BTreeMap<PeerId, Gateway>,
    /// Those that are not broken.
    sockets: BTreeMap<u64, Socket>,
    links: BTreeMap<u64, Link>,
    last_id: u64,
    history: History,
}

impl ZooKeeper {
    pub(crate) fn client_ids(&self) -> impl Iterator<Item = u32> {
        self.clients.keys().copied()
    }

    pub(crate) fn completed(&self) -> impl Iterator<Item = u64> {
        self.clients.values().map(|client| client.completed)
    }

    pub(crate) fn describe(&self) -> impl Iterator<Item = String> {
        self.clients.values().map(|client| format!("{client:?}"))
    }

    pub(crate) fn is_at_rest(&self) -> bool {
        self.clients.values().all(Client::is_at_rest) && !self.history.has_sessions()
    }

    /// Call this at rest.
    pub(crate) fn judge(&self) -> Result<(), String> {
        self.history.judge_counter()
    }

    pub(crate) fn counts(&self) -> ZooKeeperCounts {
        self.history.counts
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl World {
    /// Exports a directory and starts the clients, if this run has any.
    pub(crate) fn start_zookeeper(&mut self) -> Result<(), String> {
        if self.shape.zookeeper_clients > 0 {
            self.export_directory()?;
        }
        for client in (FIRST_CLIENT..).take(self.shape.zookeeper_clients as usize) {
            let timeout_ms = self.rng.pick(&[4_000, 10_000]);
            self.zookeeper.clients.insert(client, Client::new(client, timeout_ms));
            self.schedule_in(1, Happening::ZooKeeper(Event::Wake { client }));
        }
        Ok(())
    }

    pub(crate) fn zookeeper_event(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Wake { client } => {
                // Now and then a client stalls, which may cost it its session.
                let is_stalled = self.is_chaos && self.rng.chance(3);
                let longest = if is_stalled { STALL_MS_MAX } else { 2 * self.shape.think_ms.min(200) };
                let pause = self.rng.between(1, longest);
                self.schedule_in(pause, Happening::ZooKeeper(Event::Wake { client }));
                self.with_zookeeper_client(client, |client, world| {
                    client.wake(world);
                    Ok(())
                })
            }
            Event::ToClient { client, socket, bytes } => {
                self.with_zookeeper_client(client, |client, world| client.receive(socket, bytes, world))
            }
            Event::ToServer { server, socket, bytes } => self.gateway_receives(server, socket, bytes),
            Event::Tick { server, incarnation } => self.gateway_tick(server, incarnation),
            Event::Batch { leader, link, batch } => self.batch_arrives(leader, link, batch),
            Event::Renewed { server, link, tag } => {
                self.renewal_arrives(server, link, tag);
                Ok(())
            }
            Event::LinkLost { server, link } => self.link_lost(server, link),
        }
    }

    fn with_zookeeper_client(
        &mut self,
        id: u32,
        act: impl FnOnce(&mut Client, &mut World) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut client = self.zookeeper.clients.remove(&id).expect("a client of this run");
        let result = act(&mut client, self).map_err(|violation| format!("{violation}\n  {client:?}"));
        self.zookeeper.clients.insert(id, client);
        result
    }
}
