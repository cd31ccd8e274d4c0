//! Clients and data servers that send random requests. They keep their sessions and answer recalls, unless they are silent.

use super::dice::Dice;
use super::leader::{Leader, version};
use metadata_server::core::{Action, DataCalls, TrimFailed};
use metadata_server::state::key;
use metadata_server::state::layers::View;
use metadata_server::state::record::Inode;
use protocol::access::{self, JoinRequest, Scope, Secret, TokenTerms};
use protocol::batch::{Batch, Deferred};
use protocol::call::{Call, Notice, QueueTicket, Reply, Request};
use protocol::data::DataReply;
use protocol::identity::{ClusterId, Fingerprint, Limits, PeerIdentity, Role};
use protocol::lease::{LeaseChange, Parts, Release, WriteMode};
use protocol::map::PgChange;
use protocol::meta::{
    ClientInfo, DataServerRegistration, DataServerReport, MetaError, MetaReply, MetaRequest, NewNode, Push,
    WriteOp,
};
use protocol::version::{NEWEST, OLDEST};
use protocol::znode::{export, forward};
use protocol::{EntryName, FileKind, InodeId, MetadataServerId, SessionId, StoreUuid};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The calls that are drawn more often than the rest, by their first variants.
#[rustfmt::skip]
pub(super) const FREQUENT: &[&str] = &[
    "Meta", "Meta", "Meta Read", "Meta Read", "Meta Write", "Meta Write", "Meta Write", "Meta Write Create File",
    "Meta Write Create File", "Meta Write Create Directory", "Meta Write Rename", "Meta Write Unlink", "Meta Write Lock",
    "Meta Write Setxattr", "Meta OpenFile", "Meta CloseFile", "ConditionalWrite", "Fetch", "Fetch", "ChangeLease",
    "ChangeLease", "ExtendedBatch", "ExtendedBatch", "ChangeZnodes", "ReadZnode", "Coordinate", "ReadCoordination", "Monitor", "Quota",
    "Trash", "Trash Restore", "Snapshot", "Snapshot", "Snapshot Create", "Snapshot Restore", "ChangeObjects", "ReadObjects",
    "AccessKeys", "Report", "ChangeObjects Put", "Meta ChangePool",
];

/// Peer 0 is an administrator. Clients follow, and then data servers.
const CLIENTS: usize = 6;
const PEERS: usize = CLIENTS + 4;
const READ_ONLY: usize = 3;
const LIMITED: usize = 4;
const OLD: usize = 5;

#[derive(Default)]
struct Peer {
    connection: Option<u64>,
    session: Option<SessionId>,
    silent_until: u64,
    write_behind: Vec<InodeId>,
}

struct Run {
    seed: u64,
    dice: Dice,
    leader: Leader,
    peers: [Peer; PEERS],
    /// Numbers connections and changes.
    counter: u64,
    sent: BTreeMap<u64, (usize, Call)>,
    queued: BTreeMap<QueueTicket, (usize, Call)>,
}

/// Odd seeds have a small work budget. Every fourth begins before an upgrade.
pub(super) fn run(seed: u64, steps: usize) -> Leader {
    let (peers, sent, queued) = Default::default();
    let mut run = Run { seed, dice: Dice::new(seed), leader: Leader::new(), peers, counter: 0, sent, queued };
    run.leader.core.set_version(version(if seed % 4 == 2 { OLDEST } else { NEWEST }));
    run.set_up();
    if seed % 2 == 1 {
        run.leader.core.set_turn_rows(if seed % 4 == 1 { 40 } else { 400 });
    }
    for step in 0..steps {
        if step == steps / 2 {
            run.leader.core.set_version(version(NEWEST));
        }
        if step % 25 == 0 {
            run.keep_sessions();
            run.look_at_state();
        }
        // A store's mark can stop the leader for good.
        run.step(step + 100 > steps);
        run.leader.ms += 30;
        for _ in 0..run.dice.pick(&[0, 1, 2, 6]) {
            run.advance();
        }
    }
    let rows = postcard::to_vec(&run.leader.core.rows().expect("memory")).expect("they encode");
    run.leader.trace +=
        &format!("rows {:08x} {:?}\n", protocol::crc32c::crc32c(&rows), run.leader.core.access_refusals());
    run.leader
}

impl Run {
    fn next(&mut self) -> u64 {
        self.counter += 1;
        self.dice.numbers.insert("sequence", vec![self.counter]);
        self.dice.numbers.insert("low_water", vec![self.counter.saturating_sub(50)]);
        self.dice.numbers.insert("nonce", vec![1, self.counter]);
        self.counter
    }

    fn set_up(&mut self) {
        self.dice.numbers.extend([
            ("mode", vec![0o777, 0o777, 0o750]),
            ("end", vec![3, 100_000]),
            ("limit", vec![2, 100]),
            ("rights", vec![31]),
            ("root", vec![1]),
            ("timeout_ms", vec![4_000]),
            ("connection", vec![1]),
            ("password", vec![1]),
            ("SlowSyncs", vec![5_000]),
            ("nearfull", vec![8_000]),
            ("full", vec![9_000]),
            ("PoolId", vec![1, 1, 2]),
            ("DataServerId", vec![1, 2, 3, 4]),
        ]);
        self.leader.change_role(true);
        self.keep_sessions();
        for name in ["a", "zk"] {
            let node = NewNode {
                kind: FileKind::Directory,
                mode: 0o777,
                uid: 1,
                gid: 1,
                rdev: 0,
                target: Vec::new(),
            };
            let name = EntryName::new(name).expect("a plain name");
            self.write(0, WriteOp::Create { parent: InodeId::ROOT, name, node, handle: None });
        }
        self.settle();
        self.look_at_state();
        let top = InodeId(*self.dice.numbers["parent"].last().expect("it was made"));
        self.call(0, Request::Export(export::Step::Begin(top)));
        self.call(0, Request::Export(export::Step::Finish(top)));
        for (name, value) in [("trash", "20s"), ("recall_timeout", "5s")] {
            self.call(0, Request::Configure { name: name.into(), value: Some(value.into()) });
        }
        self.next();
        self.random_call(0, "ChangeObjects CreateBucket", false);
        let terms =
            TokenTerms { roles: vec![Role::Data, Role::Client], uses: 3, ttl_s: 40, ..TokenTerms::default() };
        let enabling = access::Enabling { grows_pool: true, ..access::Enabling::default() };
        self.access(0, access::Request::Enable(enabling));
        self.access(0, access::Request::CreateToken(Secret::default().hash(), terms));
        self.settle();
    }

    fn look_at_state(&mut self) {
        let state = self.leader.core.machine().committed();
        let rows = |table: u8| state.scan(&[table], &[table + 1], 64).expect("memory");
        let ids = |table| -> Vec<u64> {
            rows(table).iter().filter_map(|(row, _)| key::number_at(row, 1)).collect()
        };
        let inodes = rows(key::INODE)
            .into_iter()
            .map(|(_, row)| postcard::from_bytes::<Inode>(&row).expect("an inode"));
        let directories: Vec<_> =
            inodes.filter(Inode::is_directory).map(|inode| inode.attr.inode.0).take(4).collect();
        let numbers = &mut self.dice.numbers;
        numbers.extend(["parent", "new_parent", "directory"].map(|field| (field, directories.clone())));
        numbers.extend(["snapshot", "between", "Confirm"].map(|field| (field, ids(key::SNAPSHOT))));
        numbers.extend(["id", "Purge"].map(|field| (field, ids(key::TRASH))));
        numbers.extend([
            ("InodeId", ids(key::INODE)),
            ("Evict", ids(key::SESSION)),
            ("SessionId", ids(key::ZNODE_SESSION)),
        ]);
    }

    fn step(&mut self, is_late: bool) {
        let peer = self.dice.pick(&[0, 0, 0, 0, 1, 1, 2, 2, READ_ONLY, LIMITED, OLD]);
        let (anyone, number) = (self.dice.below(PEERS), self.next());
        self.leader.quorum.is_overloaded = self.dice.below(40) == 0;
        self.leader.quorum.has_lease = self.dice.below(8) > 0;
        match self.dice.below(1000) {
            0 => {
                self.leader.change_role(false);
                (0..10).for_each(|peer| self.random_call(peer, "", false));
                self.leader.change_role(true);
            }
            1..5 => self.peers[anyone.max(1)].silent_until = self.leader.ms + self.dice.pick(&[3_000, 9_000]),
            5 => self.fill_disk(),
            6..12 => self.leader.core.handle_disk(1),
            12..16 => {
                let mut request = JoinRequest::default();
                (request.machine, request.keys[0]) = ("host1".into(), vec![anyone as u8 % 4]);
                let certificates = if anyone < 8 { Vec::new() } else { self.dice.message("") };
                self.leader
                    .handle(|core, quorum, now| core.handle_join(number, request, certificates, quorum, now));
            }
            16..70 => {
                let (kind, peer) = self.dice.pick(&[("", 0), ("Fleet", 0), ("Fleet", anyone)]);
                let request = self.dice.message(kind);
                if is_late || !self.dice.variants.iter().any(|kind| ["History", "Cluster"].contains(kind)) {
                    self.access(peer, request);
                }
            }
            70..130 => {
                let (mut batch, kind) = (forward::Batch::default(), self.dice.pick(&["", "Change"]));
                (batch.epoch, batch.requests) = (self.leader.quorum.epoch, vec![self.dice.message(kind)]);
                self.leader.handle(|core, quorum, now| {
                    core.handle_forwarded(MetadataServerId(2), batch, quorum, now).expect("few wait");
                });
            }
            130..160 => {
                let (peer, call) =
                    self.sent.values().rev().nth(anyone).cloned().expect("the setup has sent some");
                self.send(peer, call, false);
            }
            160..190 => {
                let mut batch = Batch { wanted: self.dice.message(""), reserve: true, ..Batch::default() };
                if let Some(inode) = self.peers[peer].write_behind.last().copied() {
                    let op = WriteOp::Setattr { inode, change: self.dice.message("") };
                    batch.changes.push(Deferred { op, time: self.leader.now().wall, created: None });
                }
                self.call(
                    peer,
                    Request::ExtendedBatch {
                        sequence: number,
                        low_water: 0,
                        batch,
                        extras: Default::default(),
                    },
                );
            }
            190..270 => self.random_call(anyone, "", is_late),
            270..290 => self.random_call(anyone, "Meta", is_late),
            290..310 => {
                let kind = self.dice.pick(&[
                    "Reinstate",
                    "Report",
                    "RenewPrimaryLease",
                    "Meta ProposePg",
                    "Testify",
                ]);
                self.random_call(CLIENTS + anyone % 4, kind, is_late);
            }
            _ => {
                let kind = self.dice.pick(FREQUENT);
                self.random_call(peer, kind, is_late);
            }
        }
    }

    fn random_call(&mut self, peer: usize, kind: &'static str, is_late: bool) {
        let (mut call, is_plain): (Call, _) = (self.dice.message(kind), self.dice.below(3) == 0);
        call.ticket = None;
        if is_late || peer < CLIENTS || !matches!(call.request, Request::History(_)) {
            self.send(peer, call, is_plain);
        }
    }

    /// Uses up the allowance of a nearly full disk.
    fn fill_disk(&mut self) {
        self.leader.core.handle_disk(0);
        for bytes in [1 << 16; 16].into_iter().chain((5..16).rev().map(|shift| 1 << shift)) {
            let (name, sequence) = (EntryName::new("ballast").expect("a plain name"), self.next());
            let op = protocol::coordination::Op::Enqueue(name, vec![0; bytes].into());
            self.call(0, Request::Coordinate { sequence, low_water: 0, op });
        }
    }

    fn connection(&self, peer: usize) -> Option<u64> {
        self.peers[peer].connection.filter(|_| self.peers[peer].silent_until <= self.leader.ms)
    }

    fn send(&mut self, peer: usize, call: Call, is_plain: bool) {
        let token = self.leader.token(&std::mem::take(&mut self.dice.variants));
        let Some(client) = self.connection(peer) else { return };
        self.sent.insert(token, (peer, call.clone()));
        self.leader.handle(|core, quorum, now| {
            if !is_plain || !matches!(call.request, Request::Meta(_)) {
                core.handle_calls_channel(client);
            }
            core.handle_call(client, token, call, quorum, now);
        });
    }

    fn call(&mut self, peer: usize, request: Request) {
        self.dice.variants.clear();
        self.send(peer, request.into(), peer >= OLD);
    }

    fn write(&mut self, peer: usize, op: WriteOp) {
        let sequence = self.next();
        self.call(peer, Request::Meta(MetaRequest::Write { sequence, low_water: 0, op }));
    }

    fn access(&mut self, peer: usize, request: access::Request) {
        let token = self.leader.token(&std::mem::take(&mut self.dice.variants));
        let Some(client) = self.connection(peer) else { return };
        self.leader.handle(|core, quorum, now| core.handle_access(client, token, request, quorum, now));
    }

    fn connect(&mut self, peer: usize) {
        let (client, id) = (self.next(), (peer + 1).saturating_sub(CLIENTS) as u32);
        let (role, name) = match peer {
            0 => (Role::Admin, "admin".to_owned()),
            1..CLIENTS => (Role::Client, format!("client-{peer}")),
            _ => (Role::Data, format!("host1.data-{}", id + 4)),
        };
        let (limits, fingerprint) = (Limits { read_only: peer == READ_ONLY }, Fingerprint([peer as u8; 32]));
        let identity = PeerIdentity { cluster: ClusterId([7; 16]), role, name, id, limits, fingerprint };
        let (mut scope, address) = (Scope::default(), ([127, 0, 0, 1], 9000 + peer as u16).into());
        if peer == LIMITED {
            scope.root_squash = self.seed % 2 == 1;
            scope.subtree = (!scope.root_squash).then(|| "/a".into());
        }
        self.leader.core.handle_connected(client, Arc::new(identity), &scope, address);
        self.leader.core.handle_announced(client, version(if peer == OLD { OLDEST } else { NEWEST }));
        self.peers[peer].connection = Some(client);
        let (nonce, timeout_ms) = (peer as u128, 4_000);
        let request = match self.peers[peer].session {
            _ if role == Role::Data => MetaRequest::RegisterDataServer(DataServerRegistration {
                store: StoreUuid(id.into()),
                incarnation: 1 + self.peers[peer].silent_until,
                clean: self.dice.below(4) > 0,
                starts: Vec::new(),
                address,
                host: format!("host{id}"),
                capacity: 1 << 40,
                timeout_ms,
                positions: Vec::new(),
            }),
            Some(session) => MetaRequest::Attach { session, nonce, open: Vec::new() },
            None => {
                let mountpoint = if peer == OLD { "tool" } else { "/mnt" }.into();
                MetaRequest::OpenSession {
                    nonce,
                    timeout_ms,
                    info: ClientInfo { mountpoint, ..ClientInfo::default() },
                }
            }
        };
        self.call(peer, Request::Meta(request));
        self.settle();
        if peer < OLD {
            self.call(peer, Request::Reassert(Vec::new()));
            self.call(peer, Request::Announce(Default::default()));
        }
    }

    fn keep_sessions(&mut self) {
        self.leader.quorum.is_overloaded = false;
        for peer in 0..PEERS {
            let (low_water, used) =
                (self.counter.saturating_sub(50), u64::from(self.dice.below(60) == 0) << 40);
            let report = DataServerReport { capacity: 1 << 40, used, ..DataServerReport::default() };
            match peer {
                _ if self.peers[peer].silent_until > self.leader.ms => {}
                _ if self.peers[peer].connection.is_none() => self.connect(peer),
                ..OLD => self.call(peer, Request::Renew { low_water }),
                OLD => self.call(peer, Request::Meta(MetaRequest::Heartbeat { low_water })),
                _ => self.call(peer, Request::Meta(MetaRequest::DataHeartbeat(report))),
            }
        }
        for (pg, config) in self.leader.core.machine().map().pgs.clone() {
            let promotion = config.learners.first().copied().map(PgChange::Promote);
            let change = if config.activated { promotion } else { Some(PgChange::Activate) };
            if let Some((primary, change)) = config.primary.zip(change) {
                let request = MetaRequest::ProposePg { pg, version: config.version, change };
                self.call(CLIENTS + primary.0 as usize - 1, Request::Meta(request));
            }
        }
    }

    fn settle(&mut self) {
        (0..12).for_each(|_| self.advance());
    }

    fn advance(&mut self) {
        self.leader.advance();
        for action in std::mem::take(&mut self.leader.actions) {
            match action {
                Action::Close { client, .. } => self.disconnect(client),
                Action::Push { client, push } => self.heed(client, Notice::Meta(push)),
                Action::Notice { client, notice } => self.heed(client, notice),
                Action::AskDataServers(calls) => self.answer_data_calls(&calls),
                Action::Answer { token, response } => self.take_response(token, response),
                _ => {}
            }
        }
    }

    fn disconnect(&mut self, client: u64) {
        self.leader.core.handle_disconnected(client);
        self.peers.iter_mut().for_each(|peer| _ = peer.connection.take_if(|own| *own == client));
    }

    fn answer_data_calls(&mut self, calls: &DataCalls) {
        let result = match self.dice.below(8) {
            0 => Err(TrimFailed::Silent(
                calls.calls.first().map_or(protocol::DataServerId(0), |call| call.0),
                "silent".into(),
            )),
            _ => Ok(vec![DataReply::Measured { length: 7 }; calls.calls.len()]),
        };
        self.leader.handle(|core, quorum, now| core.handle_trimmed(calls.number, result, quorum, now));
    }

    fn take_response(&mut self, token: u64, response: Result<Reply, MetaError>) {
        let Some((index, call)) = self.sent.get(&token).cloned() else { return };
        let peer = &mut self.peers[index];
        match response {
            Ok(Reply::Meta(MetaReply::Session { session, .. })) => peer.session = Some(session),
            Ok(Reply::Leased(grant, _) | Reply::LeasedWithStamp(grant, ..))
                if grant.mode >= WriteMode::Extending =>
            {
                let inode = grant.view.map_or(InodeId::ROOT, |view| view.attr.inode);
                let row = self.leader.core.machine().committed().get(&key::inode(inode)).expect("memory");
                let file = row.and_then(|row| postcard::from_bytes::<Inode>(&row).ok());
                let truncate_seq = file.and_then(|file| Some(file.truncations.last()?.seq)).unwrap_or(0);
                self.write(
                    index,
                    WriteOp::CommitWrite {
                        inode,
                        truncate_seq,
                        end: 100_000,
                        allocated: 1,
                        kill_privileges: false,
                    },
                );
            }
            Ok(Reply::Queued(queued)) => _ = self.queued.insert(queued.ticket, (index, call)),
            Ok(Reply::BatchedWithTerms(batched, _)) => {
                peer.write_behind.extend(batched.grants.iter().map(|grant| grant.attr.inode));
            }
            Err(_) if matches!(call.request, Request::Meta(MetaRequest::Attach { .. })) => {
                peer.session = None
            }
            Err(MetaError::SessionExpired | MetaError::NotAttached) => {
                peer.connection.into_iter().for_each(|client| self.disconnect(client));
            }
            _ => {}
        }
    }

    fn heed(&mut self, client: u64, notice: Notice) {
        let Some(peer) = (0..PEERS).find(|peer| self.connection(*peer) == Some(client)) else { return };
        let (sequence, low_water) = (self.next(), 0);
        match notice {
            Notice::Recall(recall) => {
                let mut release = Release::default();
                release.leases.push(recall);
                self.call(peer, Request::Release(release));
            }
            Notice::Retry(ticket) => {
                if let Some((peer, mut call)) = self.queued.remove(&ticket) {
                    call.ticket = Some(ticket);
                    self.send(peer, call, false);
                }
            }
            Notice::ReturnWriteBehind(inode) => {
                let (mut batch, own) = (Batch::default(), self.peers[peer].write_behind.drain(..));
                batch.returns = own.chain(inode).map(|inode| (inode, Parts::NONE)).collect();
                self.call(
                    peer,
                    Request::ExtendedBatch { sequence, low_water, batch, extras: Default::default() },
                );
            }
            Notice::Meta(Push::RecallHold(inode) | Push::Settle(inode)) => {
                let change = LeaseChange::new(inode, WriteMode::None);
                self.call(peer, Request::ChangeLease { sequence, low_water, change });
            }
            Notice::Meta(Push::ReturnLocks(resource)) => {
                self.write(peer, WriteOp::ReturnLocks { resource, holders: Vec::new() })
            }
            _ => {}
        }
    }
}
