//! A ZooKeeper client: its session across connections, and its workload.

use std::collections::{BTreeSet, VecDeque};

use protocol::SessionId;
use protocol::znode::Acl;
use zookeeper::codes::{opcode, xid};
use zookeeper::jute::Writer;

use super::socket::Direction;
use super::{COUNTER, MEMBERS};
use crate::sim::world::World;

/// Most requests that a client has unanswered before it sends more.
const PIPELINE: usize = 6;

/// What a request was, as far as the check of its reply needs it.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sent {
    /// The znode may exist already.
    Create,
    SetWatches,
    SetOwn(u64),
    GetOwn,
    /// Sets a watch. The version must be at least this.
    GetCounter {
        at_least: i32,
    },
    Increment {
        version: i32,
    },
    /// Sets a watch.
    GetMembers,
    Sync,
    Close,
}

#[derive(Debug)]
pub(super) struct Connection {
    pub(super) socket: u64,
    pub(super) opened_at: u64,
    pub(super) is_established: bool,
    pub(super) input: Vec<u8>,
    pub(super) heard_at: u64,
    sent_at: u64,
    pub(super) pending: VecDeque<(i32, Sent)>,
}

#[derive(Debug, Default)]
pub(super) struct Client {
    id: u32,
    pub(super) timeout_ms: u64,
    pub(super) session: Option<(SessionId, Vec<u8>)>,
    /// It has asked to close the session, and does nothing else until that is known to have ended.
    pub(super) is_closing: bool,
    pub(super) connection: Option<Connection>,
    pub(super) last_zxid: u64,
    last_xid: i32,
    last_value: u64,
    /// What its own znode may hold: the last value that it wrote or read, and those whose results were lost since.
    pub(super) own_values: BTreeSet<u64>,
    /// The counter's version as last read, if no increment has used it.
    pub(super) counter_version: Option<i32>,
    /// The zxids at which the watches on the counter and on the members were set.
    pub(super) counter_watch: Option<u64>,
    pub(super) members_watch: Option<u64>,
    pub(super) completed: u64,
}

impl Client {
    pub(super) fn new(id: u32, timeout_ms: u64) -> Self {
        Self { id, timeout_ms, own_values: BTreeSet::from([0]), ..Self::default() }
    }

    pub(super) fn is_at_rest(&self) -> bool {
        self.session.is_none() && self.connection.is_none()
    }

    pub(super) fn wake(&mut self, world: &mut World) {
        let Some(connection) = &self.connection else {
            if world.is_busy_time || self.session.is_some() {
                self.connect(world);
            }
            return;
        };
        if world.time > connection.heard_at + self.timeout_ms * 2 / 3
            || world.is_chaos && world.rng.chance(20)
        {
            self.disconnect(world);
        } else if connection.is_established {
            let (is_quiet, pending) =
                (world.time > connection.sent_at + self.timeout_ms / 3, connection.pending.len());
            let mut out = Vec::new();
            if is_quiet {
                Writer::frame(&mut out).int(xid::PING).int(opcode::PING);
            }
            if !self.is_closing && pending < PIPELINE {
                self.work(&mut out, world);
            }
            self.send(out, world);
        }
    }

    fn connect(&mut self, world: &mut World) {
        let server = world.rng.pick(&world.ids());
        let (socket, now, id) = (world.open_socket(self.id, server), world.time, self.id);
        world.log(|| format!("ZooKeeper client {id} connects to {server} over {socket}"));
        self.connection = Some(Connection {
            socket,
            opened_at: now,
            is_established: false,
            input: Vec::new(),
            heard_at: now,
            sent_at: now,
            pending: VecDeque::new(),
        });
        let (session, password) = self.session.clone().unwrap_or_default();
        let mut out = Vec::new();
        let (zxid, timeout) = (self.last_zxid as i64, self.timeout_ms as i32);
        Writer::frame(&mut out).int(0).long(zxid).int(timeout).long(session.0 as i64).buffer(Some(&password));
        self.send(out, world);
    }

    /// The results of the pending requests are lost.
    pub(super) fn disconnect(&mut self, world: &mut World) {
        let Some(connection) = self.connection.take() else { return };
        for (_, sent) in connection.pending {
            match sent {
                Sent::SetOwn(value) => _ = self.own_values.insert(value),
                Sent::Increment { .. } => world.zookeeper.history.increments_in_doubt += 1,
                _ => {}
            }
        }
        world.close_socket(connection.socket, Direction::ToServer);
    }

    /// The first requests of a connection.
    pub(super) fn begin(&mut self, session: SessionId, world: &mut World) {
        let out = &mut Vec::new();
        let watched = |watch: Option<u64>, path| Vec::from_iter(watch.map(|_| path));
        let (data, children) = (watched(self.counter_watch, COUNTER), watched(self.members_watch, MEMBERS));
        let zxid = self.last_zxid as i64;
        self.request(out, opcode::SET_WATCHES, Sent::SetWatches)
            .long(zxid)
            .strings(&data)
            .int(0)
            .strings(&children);
        let member = format!("{MEMBERS}/{session}");
        for (path, mode) in [(COUNTER, 0), (MEMBERS, 0), (self.own_path().as_str(), 0), (member.as_str(), 1)]
        {
            self.request(out, opcode::CREATE, Sent::Create)
                .string(path)
                .string("0")
                .acl(&Acl::open())
                .int(mode);
        }
        if self.is_closing {
            self.request(out, opcode::CLOSE, Sent::Close);
        }
        self.send(std::mem::take(out), world);
    }

    fn work(&mut self, out: &mut Vec<u8>, world: &mut World) {
        if !world.is_busy_time || world.is_chaos && world.rng.chance(5) {
            self.is_closing = true;
            world
                .zookeeper
                .history
                .promised
                .retain(|id, _| self.session.as_ref().is_none_or(|own| own.0 != *id));
            self.request(out, opcode::CLOSE, Sent::Close);
            return;
        }
        let own = self.own_path();
        for _ in 0..world.rng.pick(&[0, 0, 1, 1, 6]) {
            match (world.rng.below(8), self.counter_version) {
                (0 | 1, _) => {
                    self.last_value += 1;
                    let value = self.last_value;
                    self.request(out, opcode::SET_DATA, Sent::SetOwn(value))
                        .string(&own)
                        .string(&value.to_string())
                        .int(-1);
                }
                (2 | 3, _) => _ = self.request(out, opcode::GET_DATA, Sent::GetOwn).string(&own).bool(false),
                (4, _) => {
                    _ = self.request(out, opcode::GET_CHILDREN, Sent::GetMembers).string(MEMBERS).bool(true)
                }
                (5 | 6, Some(version)) => {
                    self.counter_version = None;
                    let (sent, data) = (Sent::Increment { version }, (version + 1).to_string());
                    self.request(out, opcode::SET_DATA, sent).string(COUNTER).string(&data).int(version);
                }
                (choice, _) => {
                    let mut at_least = 0;
                    if choice == 7 {
                        self.request(out, opcode::SYNC, Sent::Sync).string(COUNTER);
                        at_least = world.zookeeper.history.acknowledged.last().copied().unwrap_or(0);
                    }
                    self.request(out, opcode::GET_DATA, Sent::GetCounter { at_least })
                        .string(COUNTER)
                        .bool(true);
                }
            }
        }
    }

    fn own_path(&self) -> String {
        // Every other one needs an alias.
        format!("/own-{}{}", self.id, "n".repeat(self.id as usize % 2 * 300))
    }

    fn request<'a>(&mut self, out: &'a mut Vec<u8>, code: i32, sent: Sent) -> Writer<'a> {
        self.last_xid += 1;
        self.connection.as_mut().expect("it is connected").pending.push_back((self.last_xid, sent));
        let mut frame = Writer::frame(out);
        frame.int(self.last_xid).int(code);
        frame
    }

    fn send(&mut self, bytes: Vec<u8>, world: &mut World) {
        if let Some(connection) = self.connection.as_mut().filter(|_| !bytes.is_empty()) {
            connection.sent_at = world.time;
            world.write_socket(connection.socket, Direction::ToServer, bytes);
        }
    }
}
