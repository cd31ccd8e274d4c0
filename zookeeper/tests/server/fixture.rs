//! A server on a toy tree, with a leader that executes one request when the test says so.

use bytes::Bytes;
use protocol::SessionId;
use protocol::znode::forward::{Answer, Receipt, Request, Tag};
use protocol::znode::{Acl, Error, Event, EventKind, Failure, Id, Op, Outcome, Read, Reading, Stat, path};
use std::collections::{BTreeMap, VecDeque};
use zookeeper::codes::{opcode, xid};
use zookeeper::jute::{Reader, Writer};
use zookeeper::{Commit, Config, ConnectionId, Host, Mode, Server, ServerStatus, Terms};

#[derive(Default)]
pub(crate) struct Tree {
    pub(crate) revision: u64,
    pub(crate) is_exported: bool,
    pub(crate) terms: Terms,
    pub(crate) nodes: BTreeMap<String, (Option<Bytes>, Stat)>,
}

impl Host for Tree {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn is_exported(&self) -> bool {
        self.is_exported
    }

    fn read(&self, _: SessionId, _: &[Id], read: &Read) -> Result<Reading, Error> {
        let node = |path: &String| self.nodes.get(path).cloned().ok_or(Error::NoNode);
        Ok(match read {
            Read::Stat(path) => Reading::Stat(node(path)?.1),
            Read::Data(path) => Reading::Data(node(path)?.0, node(path)?.1),
            Read::Children(parent) => {
                let children =
                    self.nodes.keys().filter_map(|path| path::split(path)).filter(|child| child.0 == parent);
                Reading::Children(children.map(|child| child.1.into()).collect(), node(parent)?.1)
            }
            Read::Page(parent, after) => {
                let children = self.nodes.range(format!("{parent}/{after}\0")..format!("{parent}0"));
                let most = self.terms.page_names.unwrap();
                let names: Vec<String> =
                    children.take(most).map(|(path, _)| path[parent.len() + 1..].into()).collect();
                Reading::Page(names.clone(), names.get(most - 1).cloned(), node(parent)?.1)
            }
            Read::Acl(path) => Reading::Acl(Acl::open(), node(path)?.1),
            Read::Descendants(_) => Reading::Descendants(self.nodes.len() as u32),
            _ => Reading::Paths(Vec::new()),
        })
    }

    fn terms(&self) -> Terms {
        self.terms
    }

    fn status(&self) -> ServerStatus {
        ServerStatus { id: 2, mode: Some(Mode::Follower), inodes: self.nodes.len() as u64 }
    }
}

impl Tree {
    fn apply(&mut self, op: &Op, events: &mut Vec<Event>) -> Result<Outcome, Error> {
        let zxid = self.revision;
        let (kind, path, outcome) = match op {
            Op::Create { path, .. } if self.nodes.contains_key(path) => return Err(Error::NodeExists),
            Op::Create { path, data, .. } => {
                let stat = Stat { czxid: zxid, mzxid: zxid, pzxid: zxid, ..Stat::default() };
                self.nodes.insert(path.clone(), (data.clone(), stat));
                (EventKind::Created, path, Outcome::Created(path.clone(), stat))
            }
            Op::SetData { path, data, .. } => {
                let node = self.nodes.get_mut(path).ok_or(Error::NoNode)?;
                *node = (data.clone(), Stat { mzxid: zxid, version: node.1.version + 1, ..node.1 });
                (EventKind::DataChanged, path, Outcome::Changed(node.1))
            }
            Op::Delete { path, .. } => {
                self.nodes.remove(path).ok_or(Error::NoNode)?;
                (EventKind::Deleted, path, Outcome::Deleted)
            }
            _ => return Ok(Outcome::Checked),
        };
        let parent = path::split(path).and_then(|(parent, _)| self.nodes.get_mut(parent));
        if let Some(parent) = parent.filter(|_| kind != EventKind::DataChanged) {
            parent.1.pzxid = zxid;
        }
        events.push(Event::new(kind, path.clone()));
        Ok(outcome)
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Reply {
    pub(crate) xid: i32,
    pub(crate) zxid: i64,
    pub(crate) error: i32,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    pub(crate) fn text(&self) -> String {
        Reader::new(&self.body).string().unwrap()
    }
}

pub(crate) struct Fixture {
    pub(crate) server: Server,
    pub(crate) tree: Tree,
    pub(crate) now: u64,
    forwarded: VecDeque<(Tag, Request)>,
    pub(crate) heard: Vec<SessionId>,
    /// The last renewal that was asked for.
    pub(crate) renewal: Option<Tag>,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self::with(Config::default())
    }

    pub(crate) fn with(config: Config) -> Self {
        let (server, tree) = (Server::new(config, [1; 32]), Tree { is_exported: true, ..Tree::default() });
        let mut fixture =
            Self { server, tree, now: 0, forwarded: VecDeque::new(), heard: Vec::new(), renewal: None };
        fixture.set_leader(Some(1));
        fixture
    }

    pub(crate) fn set_leader(&mut self, epoch: Option<u64>) {
        self.forwarded.clear();
        self.server.handle_leader(epoch, &self.tree, self.now);
        self.serve_ready();
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        self.now += ms;
        self.server.handle_tick(&self.tree, self.now);
        self.serve_ready();
    }

    /// Likewise, while these connections ping and the leader renews their sessions.
    pub(crate) fn advance_renewed(&mut self, ms: u64, ids: &[ConnectionId]) {
        for &id in ids {
            self.ping(id);
            self.read(id);
        }
        self.advance(ms);
        self.forwarded();
        self.server.handle_renewed(self.renewal.unwrap(), self.now);
    }

    pub(crate) fn serve(&mut self, id: ConnectionId) {
        while self.server.serve(id, &self.tree, self.now) {}
    }

    fn serve_ready(&mut self) {
        while let Some(id) = self.server.poll_ready() {
            self.serve(id);
        }
    }

    // ---- the leader ---------------------------------------------------------------------------------------------

    /// The requests that the leader has, and has not executed.
    pub(crate) fn forwarded(&mut self) -> &mut VecDeque<(Tag, Request)> {
        while let Some(batch) = self.server.poll_batch() {
            for (tag, request) in batch.requests {
                match request {
                    Request::Renew => self.renewal = Some(tag),
                    Request::Report(_) => {}
                    request => self.forwarded.push_back((tag, request)),
                }
            }
            self.heard.extend(batch.heard);
        }
        &mut self.forwarded
    }

    /// Applies one transaction.
    pub(crate) fn commit(&mut self, fill: impl FnOnce(&mut Commit, &mut Tree)) {
        let mut commit = Commit::default();
        self.tree.revision += 1;
        fill(&mut commit, &mut self.tree);
        self.server.handle_commit(&commit, &self.tree, self.now);
        self.serve_ready();
    }

    /// Answers the oldest request without executing it.
    pub(crate) fn answer(&mut self, answer: Answer) {
        let (tag, _) = self.forwarded().pop_front().unwrap();
        self.commit(|commit, _| commit.receipt = Some(Receipt { tag, answer }));
    }

    /// Executes the oldest request. A session's id is the revision that opened it.
    pub(crate) fn execute(&mut self) {
        let (tag, request) = self.forwarded().pop_front().unwrap();
        self.commit(|commit, tree| {
            let mut bind = |session, connection, answer| {
                commit.sessions.push((session, connection));
                answer
            };
            let opened = SessionId(tree.revision);
            let answer = match request {
                Request::Open { .. } => bind(opened, Some(tag.connection), Answer::Session(opened)),
                Request::Resume { session, .. } => {
                    bind(session, Some(tag.connection), Answer::Session(session))
                }
                Request::Close(session) => bind(session, None, Answer::Closed),
                Request::Change { ops, .. } => {
                    let apply = |(index, op)| {
                        tree.apply(op, &mut commit.events).map_err(|error| Failure { index, error })
                    };
                    Answer::Changed((0..).zip(&ops).map(apply).collect())
                }
                other => panic!("{other:?}"),
            };
            commit.receipt = Some(Receipt { tag, answer });
        });
    }

    pub(crate) fn execute_all(&mut self) {
        while !self.forwarded().is_empty() {
            self.execute();
        }
    }

    /// A change by a client of another server.
    pub(crate) fn change(&mut self, op: &Op) {
        self.commit(|commit, tree| drop(tree.apply(op, &mut commit.events).unwrap()));
    }

    pub(crate) fn put(&mut self, path: &str, data: &str) {
        let (path, data) = (path.to_owned(), Some(Bytes::from(data.to_owned())));
        self.change(&match self.tree.nodes.contains_key(&path) {
            true => Op::SetData { path, data, version: -1 },
            false => Op::Create {
                path,
                data,
                acl: Acl::open(),
                lifetime: Default::default(),
                is_sequential: false,
            },
        });
    }

    pub(crate) fn delete(&mut self, path: &str) {
        self.change(&Op::Delete { path: path.into(), version: -1 });
    }

    // ---- clients ------------------------------------------------------------------------------------------------

    pub(crate) fn accept(&mut self) -> ConnectionId {
        self.server.handle_connected(([10, 0, 0, 7], 5000).into(), self.now).unwrap()
    }

    /// Sends a handshake on a new connection.
    pub(crate) fn greet(&mut self, last_zxid: i64, timeout_ms: i32, session: i64) -> ConnectionId {
        let (id, mut bytes) = (self.accept(), Vec::new());
        Writer::frame(&mut bytes)
            .int(0)
            .long(last_zxid)
            .int(timeout_ms)
            .long(session)
            .buffer(Some(&[7; 16]))
            .bool(false);
        self.write(id, &bytes);
        id
    }

    /// A connection with a new session.
    pub(crate) fn connect(&mut self) -> ConnectionId {
        let id = self.greet(0, 10_000, 0);
        self.execute_all();
        assert_eq!(self.read(id).len(), 41);
        id
    }

    pub(crate) fn write(&mut self, id: ConnectionId, bytes: &[u8]) {
        self.server.handle_input(id, bytes, self.now);
        self.serve(id);
    }

    pub(crate) fn send(&mut self, id: ConnectionId, xid: i32, code: i32, body: impl FnOnce(&mut Writer)) {
        let mut bytes = Vec::new();
        body(Writer::frame(&mut bytes).int(xid).int(code));
        self.write(id, &bytes);
    }

    pub(crate) fn send_get(&mut self, id: ConnectionId, xid: i32, path: &str) {
        self.send(id, xid, opcode::GET_DATA, |w| _ = w.string(path).bool(false));
    }

    pub(crate) fn send_set(&mut self, id: ConnectionId, xid: i32, path: &str, data: &str) {
        self.send(id, xid, opcode::SET_DATA, |w| _ = w.string(path).string(data).int(-1));
    }

    pub(crate) fn ping(&mut self, id: ConnectionId) {
        self.send(id, xid::PING, opcode::PING, |_| ());
    }

    /// Sends a request, lets the leader work, and returns the only reply.
    pub(crate) fn call(&mut self, id: ConnectionId, code: i32, body: impl FnOnce(&mut Writer)) -> Reply {
        self.send(id, 1, code, body);
        self.execute_all();
        let [reply] = self.replies(id).try_into().unwrap();
        reply
    }

    pub(crate) fn read(&mut self, id: ConnectionId) -> Vec<u8> {
        let bytes = self.server.output(id).to_vec();
        if self.server.handle_written(id, bytes.len(), self.now) {
            self.serve(id);
        }
        bytes
    }

    pub(crate) fn replies(&mut self, id: ConnectionId) -> Vec<Reply> {
        let bytes = self.read(id);
        let (mut frames, mut replies) = (Reader::new(&bytes), Vec::new());
        while !frames.is_empty() {
            let (header, body) = frames.buffer().unwrap().unwrap().split_at(16);
            let mut header = Reader::new(header);
            let (xid, zxid, error) = (header.int().unwrap(), header.long().unwrap(), header.int().unwrap());
            replies.push(Reply { xid, zxid, error, body: body.into() });
        }
        replies
    }

    pub(crate) fn xids(&mut self, id: ConnectionId) -> Vec<i32> {
        self.replies(id).iter().map(|reply| reply.xid).collect()
    }

    pub(crate) fn word(&mut self, word: &str) -> String {
        let id = self.accept();
        self.write(id, word.as_bytes());
        let text = String::from_utf8(self.read(id)).unwrap();
        assert!(self.server.is_finished(id));
        self.server.handle_disconnected(id, self.now);
        text
    }
}
