//! The core of one server between the quorum, the connections and the disk: moves what goes in and comes out.

use crate::backup::{BackupView, Backups};
use crate::core::{Action, Broadcast, ClientId, Core, DataCalls, Now, TrimFailed, call_label};
use crate::disk_layer::{DiskLayer, RowSink, StateFile, StateSpace};
use crate::gateway::{Gateway, Route};
use crate::metrics::{self, Counters};
use crate::quorum::{
    CheckpointJob, PeerStatus, Quorum, SnapshotSink, SnapshotSource, StateError, StateMachine,
};
use crate::read_ahead::ReadAhead;
use crate::replica::refusals;
use crate::state::layers::View;
use bytes::Bytes;
use protocol::access::{self, AccessRefusals};
use protocol::call::{Call, Notice, Response};
use protocol::data::DataReply;
use protocol::meta::{MetaResponse, Push, Refusals};
use protocol::metrics::LongestTurn;
use protocol::metrics::Metrics;
use protocol::transport::rpc::Responder;
use protocol::transport::{Connection, JoinCall};
use protocol::znode::forward::{Batch, Tag};
use protocol::{MetadataServerId, Revision, Timestamp};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, mpsc};
use zab::{ChangeError, Membership, MembershipChange, PeerId, ProposeError, ReadError, Role, Zxid};
use zookeeper::Host;

impl Broadcast for Quorum {
    fn propose(&mut self, txn: Bytes) -> Result<Zxid, ProposeError> {
        Quorum::propose(self, txn)
    }

    fn read_index(&mut self, number: u64) -> Result<(), ReadError> {
        Quorum::read_index(self, number)
    }

    fn read_index_soon(&mut self, number: u64) -> Result<(), ReadError> {
        self.with_peer(|peer, now| peer.read_index_soon(number, now))
    }

    fn has_room(&self, txns: &[Bytes]) -> bool {
        self.with_peer(|peer, _| peer.has_room(txns))
    }

    fn set_election_timeout(&mut self, ms: Option<u64>) {
        self.with_peer(|peer, _| peer.set_election_timeout(ms));
    }

    fn health(&self) -> zab::Health {
        self.with_peer(|peer, _| peer.health())
    }

    fn catching_up(&self) -> Vec<(String, Option<protocol::diagnosis::Code>)> {
        Quorum::catching_up(self)
    }

    fn lease_valid(&self) -> bool {
        Quorum::lease_valid(self)
    }

    fn expedite(&mut self, follower: PeerId) {
        Quorum::expedite(self, follower);
    }

    fn peers(&self) -> Vec<PeerStatus> {
        self.status().peers
    }

    fn refusals(&self) -> Refusals {
        let status = self.status();
        refusals(status.counters, status.transport)
    }

    fn membership(&self) -> (Membership, bool) {
        (self.resolved_membership(), self.is_membership_settled())
    }

    fn change_membership(&mut self, change: &MembershipChange) -> Result<Zxid, ChangeError> {
        Quorum::change_membership(self, change)
    }
}

fn wall_clock() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp { seconds: since.as_secs() as i64, nanoseconds: since.subsec_nanos() }
}

/// The way to one connection.
struct Link {
    connection: Connection,
    /// Bounded: a client that does not read is disconnected and catches up when it comes back.
    pushes: mpsc::Sender<Push>,
    /// Likewise.
    notices: Option<mpsc::Sender<Notice>>,
}

/// Where the answer to a call goes.
pub(crate) struct Asker {
    responder: Responder<Response>,
    /// It came as a request on channel 1, and is answered without the wrapping of a call.
    is_plain: bool,
}

impl Asker {
    pub(crate) fn of_call(responder: Responder<Response>) -> Self {
        Self { responder, is_plain: false }
    }

    pub(crate) fn of_request(responder: Responder<MetaResponse>) -> Self {
        Self { responder: responder.cast(), is_plain: true }
    }

    fn answer(self, response: Response) {
        if !self.is_plain {
            return self.responder.send(&response, Bytes::new());
        }
        let response = response.and_then(|reply| match reply {
            protocol::call::Reply::Meta(reply) => Ok(reply),
            _ => Err(protocol::meta::MetaError::Refused(
                "a connection makes either calls or plain changes".into(),
            )),
        });
        self.responder.cast().send(&response, Bytes::new());
    }
}

/// See the module. Lives on the server's one thread.
pub struct Node {
    core: Core<DiskLayer, Asker>,
    quorum: Quorum,
    file: StateFile,
    pub(crate) read_ahead: Rc<ReadAhead>,
    /// What the checkpoint under way writes.
    frozen: Option<std::sync::Arc<crate::state::rows::Changes>>,
    links: BTreeMap<ClientId, Link>,
    trims: mpsc::Sender<DataCalls>,
    /// What finds no room there, of this leadership.
    waiting_trims: VecDeque<DataCalls>,
    backups: Backups,
    /// Joins that the core is deciding, by number.
    joins: BTreeMap<u64, JoinCall>,
    last_join: u64,
    /// Present if this server listens for ZooKeeper clients.
    pub(crate) gateway: Option<Gateway>,
    counters: Counters,
    /// Free bytes on its disk, once they are known.
    disk_free: Option<u64>,
    /// The size of the state's file, once it is measured.
    space: Option<StateSpace>,
    started: Instant,
    /// When the call into the core began that is under way.
    turn_began: Cell<Option<Instant>>,
    longest_turn: LongestTurn,
    /// What [`Node::next_tick`] said last.
    timer: Option<u64>,
    /// Rung when [`Node::next_tick`] may have become earlier.
    pub sooner: Rc<Notify>,
    /// Why this server has to stop, once it does.
    pub fatal: Option<String>,
    /// Rung with `fatal`.
    pub stopped: Rc<Notify>,
}

impl Node {
    /// A server whose state is in `file`, which `core` reads. Objects to be cut go to `trims`.
    pub(crate) fn new(
        core: Core<DiskLayer, Asker>,
        file: StateFile,
        mut quorum: Quorum,
        trims: mpsc::Sender<DataCalls>,
    ) -> Self {
        quorum.set_election_timeout(core.machine().election_timeout());
        Self {
            core,
            quorum,
            file,
            read_ahead: Rc::default(),
            frozen: None,
            links: BTreeMap::new(),
            trims,
            waiting_trims: VecDeque::new(),
            backups: Backups::default(),
            joins: BTreeMap::new(),
            last_join: 0,
            gateway: None,
            counters: Counters::default(),
            disk_free: None,
            space: None,
            started: Instant::now(),
            turn_began: Cell::new(None),
            longest_turn: LongestTurn::default(),
            timer: None,
            sooner: Rc::new(Notify::new()),
            fatal: None,
            stopped: Rc::new(Notify::new()),
        }
    }

    /// The file that holds the state.
    pub(crate) fn file(&self) -> &StateFile {
        &self.file
    }

    fn now(&mut self) -> Now {
        Now { ms: self.begin_turn(), wall: wall_clock() }
    }

    /// Milliseconds since the start.
    fn begin_turn(&mut self) -> u64 {
        let now = Instant::now();
        self.turn_began.set(self.turn_began.get().or(Some(now)));
        let elapsed = now - self.started;
        self.gateway
            .iter_mut()
            .for_each(|gateway| gateway.server.set_microseconds(elapsed.subsec_micros().into()));
        elapsed.as_millis() as u64
    }

    /// When [`tick`](Self::tick) is due; `None` while there is nothing to wait for.
    pub(crate) fn next_tick(&mut self) -> Option<Instant> {
        self.timer = self.core.next_deadline();
        self.timer.map(|ms| self.started + Duration::from_millis(ms))
    }

    /// Time has passed.
    pub fn tick(&mut self) {
        let now = self.now();
        self.core.handle_tick(&mut self.quorum, now);
        self.carry_out();
        self.gateway.iter_mut().for_each(Gateway::resume_sockets);
    }

    /// Whether the task of a ZooKeeper client has to wait for the next tick, which then wakes it.
    pub(crate) fn holds_socket(&mut self, id: zookeeper::ConnectionId) -> bool {
        let gateway = self.gateway.as_mut().filter(|_| self.core.is_turn_over());
        gateway.map(|gateway| gateway.hold_socket(id)).is_some()
    }

    /// Mistakes in the cluster's setup, if this server leads.
    pub(crate) fn setup_warnings(&mut self) -> Vec<String> {
        let now = self.now();
        let warnings = self.core.setup_warnings(&mut self.quorum, now);
        self.carry_out();
        warnings
    }

    /// So many bytes are free on the disk.
    pub fn disk(&mut self, free: u64) {
        self.disk_free = Some(free);
        self.core.handle_disk(free);
    }

    /// The state's file and its disk were measured.
    pub(crate) fn note_space(&mut self, space: StateSpace) {
        (self.disk_free, self.space) = (Some(space.free), Some(space));
        self.core.handle_disk(space.usable());
        self.core.handle_state_size(space.size());
    }

    /// Lets go of the pages or the file that maintenance has replaced. A checkpoint that is under way does that at its end.
    pub(crate) fn renew_view(&mut self) {
        if self.frozen.is_none() {
            match self.file.view() {
                Ok(view) => drop(self.core.checkpointed(view)),
                Err(error) => self.fail(error.to_string()),
            }
        }
    }

    /// The connections that other servers have opened.
    pub(crate) fn server_connections(&self) -> impl Iterator<Item = &Connection> {
        self.links
            .values()
            .map(|link| &link.connection)
            .filter(|connection| connection.peer().role.is_server())
    }

    /// Tells the core which authorities this server and its peers use.
    pub(crate) fn note_trust(&mut self, own: protocol::identity::TrustState) {
        self.core.handle_trust(None, own);
        for (client, link) in &self.links {
            link.connection
                .peer_trust()
                .into_iter()
                .for_each(|trust| self.core.handle_trust(Some(*client), trust));
        }
    }

    /// Tells the core when the certificates end that nobody renews.
    pub(crate) fn note_lifetimes(&mut self, lifetimes: crate::replica::Lifetimes) {
        self.core.handle_lifetimes(lifetimes);
    }

    /// This server's metrics, and the cluster's if it leads.
    pub(crate) fn metrics(&mut self) -> Metrics {
        let (quorum, now) = (self.quorum.status(), self.now());
        let mut all = Metrics::labeled("server", &quorum.id.0.to_string());
        self.counters.add_to(&mut all);
        all.gauge("zabfs_metadata_longest_turn_seconds", LongestTurn::HELP)
            .add_float(&[], self.longest_turn.seconds());
        all.gauge("zabfs_zab_election_timeout_seconds", "How long a silent leader is waited for at present.")
            .add_float(&[], self.quorum.health().timeout_ms as f64 / 1000.0);
        metrics::add_zab(&mut all, &quorum, &self.quorum.disk_latencies());
        all.counter("zabfs_metadata_transactions_total", "Transactions applied since the cluster began.")
            .set(self.core.machine().progress().revision);
        all.counter(
            "zabfs_metadata_refused_requests_total",
            "Requests that their certificates did not allow.",
        )
        .set(self.core.refused_requests());
        all.counter(
            "zabfs_metadata_evictions_total",
            "Mounts that were evicted for missing the deadline of a recall.",
        )
        .set(self.core.evictions());
        all.gauge("zabfs_metadata_read_leases", "Read leases of all mounts.")
            .set(self.core.read_leases() as u64);
        if let Some(free) = self.disk_free {
            all.gauge("zabfs_metadata_disk_free_bytes", "Free space in the file system of its directory.")
                .set(free);
        }
        if let Some(space) = self.space {
            metrics::add_state(&mut all, space.size());
        }
        if let Some(gateway) = &self.gateway {
            metrics::add_zookeeper(&mut all, &gateway.server.figures());
        }
        if self.core.is_leader() {
            all.gauge(
                "zabfs_cluster_zookeeper_sessions",
                "Sessions of ZooKeeper clients, with or without a connection.",
            )
            .set(self.core.zookeeper_sessions());
            let status = self.core.cluster_status(&mut self.quorum, now);
            metrics::add_cluster(&mut all, &status, &self.core.servers_in_maintenance());
            let (stale, stopped) = self.core.mount_counts();
            all.gauge("zabfs_cluster_stale_sessions", "Sessions that silent mounts still have.")
                .set(stale as u64);
            all.gauge("zabfs_cluster_stopped_mounts", "Mounts that lost deferred work and refuse changes.")
                .set(stopped as u64);
            for pool in self.core.cold_status(&mut self.quorum, now).pools.values() {
                metrics::add_cold(&mut all, pool);
            }
            metrics::add_snapshots(&mut all, self.core.snapshot_counts());
            metrics::add_fleet(&mut all, self.core.fleet_figures(now.wall.seconds));
            metrics::add_quotas(&mut all, &self.core.quotas());
            let trash = self.core.trash_size().unwrap_or_default();
            all.gauge("zabfs_cluster_trash_entries", "Names in the trash.").set(trash.entries);
            all.gauge("zabfs_cluster_trash_bytes", "Space of the files in the trash.").set(trash.bytes);
        }
        // A read may have found the state damaged.
        self.carry_out();
        all
    }

    /// A verified peer opened a connection; what it is told unasked goes to `pushes`.
    pub fn connected(&mut self, client: ClientId, connection: Connection, pushes: mpsc::Sender<Push>) {
        let (peer, address) = (connection.peer().clone(), connection.remote_address());
        self.core.handle_connected(client, peer, connection.scope(), address);
        self.links.insert(client, Link { connection, pushes, notices: None });
    }

    /// The peer of a connection has said which versions it speaks.
    pub(crate) fn announced(&mut self, client: ClientId, version: protocol::version::Version) {
        self.core.handle_announced(client, version);
    }

    /// The connection opened a channel for calls; what it is told unasked goes to `notices`.
    pub(crate) fn accepts_notices(&mut self, client: ClientId, notices: mpsc::Sender<Notice>) {
        if let Some(link) = self.links.get_mut(&client) {
            link.notices = Some(notices);
        }
        self.core.handle_calls_channel(client);
    }

    pub(crate) fn call(&mut self, client: ClientId, call: Call, asker: Asker) {
        let now = self.now();
        let responder = asker.responder.timed(&self.counters.requests, call_label(&call.request));
        self.core.handle_call(client, Asker { responder, ..asker }, call, &mut self.quorum, now);
        self.carry_out();
    }

    pub(crate) fn generation(&self) -> u64 {
        self.core.machine().map().generation.number
    }

    /// Servers with these revoked certificates have tried to connect.
    pub(crate) fn refused_servers(&mut self, names: &std::collections::BTreeSet<String>) {
        let now = self.now();
        self.core.handle_revoked_servers(names, &mut self.quorum, now);
        self.carry_out();
    }

    pub(crate) fn committed(&self) -> impl View + '_ {
        self.core.machine().committed()
    }

    /// Tokens and requests that this server has refused. Its endpoint counts refused connections.
    pub fn access_refusals(&self) -> AccessRefusals {
        self.core.access_refusals()
    }

    pub(crate) fn access(
        &mut self,
        client: ClientId,
        request: access::Request,
        responder: Responder<Response>,
    ) {
        let now = self.now();
        self.core.handle_access(client, Asker::of_call(responder), request, &mut self.quorum, now);
        self.carry_out();
    }

    pub(crate) fn join(&mut self, call: JoinCall, certificates: Vec<protocol::fleet::Certificate>) {
        let (now, request) = (self.now(), call.request.clone());
        self.last_join += 1;
        self.joins.insert(self.last_join, call);
        self.core.handle_join(self.last_join, request, certificates, &mut self.quorum, now);
        self.carry_out();
    }

    fn admit(&mut self, number: u64, response: Response) {
        let Some(JoinCall { request, certificates, address, reply, .. }) = self.joins.remove(&number) else {
            return;
        };
        let now = self.now();
        let servers = self.core.metadata_servers(&mut self.quorum, now);
        let response = crate::access::certify(&self.committed(), &request, &certificates, response, servers);
        match &response {
            Ok(_) => tracing::info!(
                "{} at {address} joins with the token {}",
                request.machine,
                request.secret.hash().id()
            ),
            Err(error) => tracing::debug!("{address} cannot join: {error}"),
        }
        // The machine may be gone.
        let _ = reply.send(response);
    }

    /// A connection ended.
    pub fn disconnected(&mut self, client: ClientId) {
        self.core.handle_disconnected(client);
        self.backups.forget(client);
        self.links.remove(&client);
    }

    /// Data servers answered [`DataCalls`], or did not.
    pub fn trimmed(&mut self, number: u64, result: Result<Vec<DataReply>, TrimFailed>) {
        let now = self.now();
        self.send_trims();
        self.core.handle_trimmed(number, result, &mut self.quorum, now);
        self.carry_out();
    }

    /// Takes requests of the ZooKeeper clients of server `from`. Returns the renewal that is confirmed, if any; `None` if the
    /// batch is refused.
    pub(crate) fn forwarded(&mut self, from: MetadataServerId, batch: Batch) -> Option<Option<Tag>> {
        let now = self.now();
        let is_leader = self.core.role() == Role::Leading { epoch: batch.epoch };
        let result = self.core.handle_forwarded(from, batch, &mut self.quorum, now);
        self.carry_out();
        result
            .inspect_err(|overrun| tracing::warn!("dropped requests from metadata server {from}: {overrun}"))
            .ok()?;
        is_leader.then(|| self.core.take_renewal())
    }

    /// Runs `step` with the committed state and the time, then passes on what it caused. `None` without a gateway.
    pub(crate) fn with_gateway<T>(
        &mut self,
        step: impl FnOnce(&mut Gateway, &dyn Host, u64) -> T,
    ) -> Option<T> {
        let now = self.gateway.is_some().then(|| self.begin_turn())?;
        let result = step(self.gateway.as_mut()?, &self.core.znode_host(&self.quorum), now);
        self.pass_on(now);
        // A read may have found the state damaged.
        self.carry_out();
        Some(result)
    }

    /// Hands the gateway's requests to this server, if it leads, and wakes the gateway's tasks.
    fn pass_on(&mut self, now: u64) -> Option<()> {
        while let Some((id, batch)) = self.gateway.as_mut().and_then(Gateway::poll_own_batch) {
            let epoch = batch.epoch;
            let (taken, server) = (self.forwarded(id, batch), &mut self.gateway.as_mut()?.server);
            match taken {
                Some(renewal) => renewal.into_iter().for_each(|tag| server.handle_renewed(tag, now)),
                None if self.core.is_leader() => {
                    server.handle_overrun(epoch, &self.core.znode_host(&self.quorum), now)
                }
                // The change of role follows.
                None => {}
            }
        }
        self.gateway.as_mut().map(Gateway::wake_tasks)
    }

    fn carry_out(&mut self) {
        let deadline = self.core.next_deadline();
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Answer { token, response } => token.answer(response),
                Action::Notice { client, notice } => self.notify(client, notice),
                Action::Admit { number, response } => self.admit(number, response),
                Action::AskDataServers(calls) => self.trim(calls),
                Action::Push { client, push } => self.push(client, push),
                Action::Close { client, why } => {
                    if let Some(link) = self.links.get(&client) {
                        link.connection.close(why);
                    }
                }
                Action::Backup { client, token, at_least } => {
                    self.backup(client, token.responder.cast(), at_least)
                }
                Action::BackupNext { client, token } => self.backups.next(client, token.responder.cast()),
                Action::Fatal(why) => self.fail(why),
            }
        }
        if deadline.is_some_and(|ms| self.timer.is_none_or(|timer| ms < timer)) {
            self.sooner.notify_one();
        }
        self.read_ahead.note_waiting(self.core.machine().work().waited());
        self.turn_began.take().into_iter().for_each(|began| self.longest_turn.note(began));
    }

    fn notify(&mut self, client: ClientId, notice: Notice) {
        self.counters.count_notice(&notice);
        if let Some(Link { connection, notices: Some(notices), .. }) = self.links.get(&client)
            && notices.try_send(notice).is_err()
        {
            connection.close("it did not read what the leader pushed to it");
        }
    }

    fn backup(&mut self, client: ClientId, token: Responder<MetaResponse>, at_least: Revision) {
        self.backups.begin(client, token, at_least);
        self.begin_backups();
    }

    /// Begins the backups that the last checkpoint contains enough for.
    fn begin_backups(&mut self) {
        if !self.backups.is_waiting() {
            return;
        }
        let view = BackupView {
            cluster: self.core.cluster(),
            taken: wall_clock(),
            directories: self.quorum.directories(),
        };
        if let Err(error) = self.backups.checkpointed(&self.file, &view) {
            self.fail(error.to_string());
        }
    }

    fn push(&mut self, client: ClientId, push: Push) {
        self.counters.count_push(&push);
        if let Some(link) = self.links.get(&client)
            && link.pushes.try_send(push).is_err()
        {
            link.connection.close("it did not read what the leader pushed to it");
        }
    }

    fn trim(&mut self, trim: DataCalls) {
        if self.waiting_trims.len() == crate::trims::AT_ONCE {
            // Of an earlier leadership: one asks for no more at a time.
            self.waiting_trims.pop_front();
        }
        self.waiting_trims.push_back(trim);
        self.send_trims();
    }

    /// Hands on as much as there is room for. Each answer, if only to what an earlier leadership asked, makes some.
    fn send_trims(&mut self) {
        while let Some(trim) = self.waiting_trims.pop_front() {
            if let Err(refused) = self.trims.try_send(trim) {
                self.waiting_trims.push_front(refused.into_inner());
                return;
            }
        }
    }

    /// Stops the server: the disk or the log is not what it must be.
    pub(crate) fn fail(&mut self, why: String) {
        if self.fatal.is_none() {
            tracing::error!("this metadata server stops: {why}");
            self.fatal = Some(why);
            self.stopped.notify_waiters();
        }
    }
}

/// The node as the quorum driver sees it.
pub struct NodeMachine(pub Rc<RefCell<Node>>);

impl StateMachine for NodeMachine {
    fn applied(&self) -> Zxid {
        self.0.borrow().core.applied_zxid()
    }

    fn apply(&mut self, zxid: Zxid, txn: &Bytes) {
        let node = &mut *self.0.borrow_mut();
        let now = node.now();
        node.core.handle_applied(zxid, txn, &mut node.quorum, now);
        if let Some(gateway) = &mut node.gateway {
            let commit = node.core.take_znode_commit_for(&gateway.server);
            gateway.applied(commit.as_ref(), &node.core.znode_host(&node.quorum), now.ms);
            node.pass_on(now.ms);
        }
        node.carry_out();
    }

    fn lost_proposals(&mut self) {
        let node = &mut *self.0.borrow_mut();
        node.core.handle_lost_proposals();
        node.carry_out();
    }

    fn role_changed(&mut self, role: Role) {
        let node = &mut *self.0.borrow_mut();
        let now = node.now();
        node.core.handle_role_changed(role, now);
        node.carry_out();
        let quorum = node.quorum.clone();
        let route = Route::of(role, quorum.epoch());
        node.with_gateway(|gateway, host, now| gateway.set_route(route, &self.0, quorum, host, now));
    }

    fn read_ready(&mut self, request: u64, _zxid: Zxid) {
        let node = &mut *self.0.borrow_mut();
        let now = node.now();
        node.core.handle_read_ready(request, &mut node.quorum, now);
        node.carry_out();
    }

    fn checkpoint(&mut self) -> Option<Box<dyn CheckpointJob>> {
        let node = &mut *self.0.borrow_mut();
        let (changes, zxid) = node.core.checkpoint_rows()?;
        node.frozen = Some(changes.clone());
        Some(Box::new(node.file.checkpoint_rows(changes, zxid)))
    }

    fn checkpoint_overhead(&self) -> u64 {
        let node = self.0.borrow();
        node.space.filter(|_| !node.backups.is_waiting()).map_or(0, StateSpace::checkpoint_overhead)
    }

    fn is_damaged(&self) -> bool {
        self.0.borrow().file.is_damaged()
    }

    fn checkpointed(&mut self, _zxid: Zxid) {
        let node = &mut *self.0.borrow_mut();
        match node.file.view() {
            Ok(view) => {
                node.core.checkpointed(view);
                let frozen = node.frozen.take();
                // Up to millions of rows, which take longer than anybody should have to wait for this thread.
                tokio::task::spawn_blocking(move || drop(frozen));
            }
            Err(error) => return node.fail(error.to_string()),
        }
        node.begin_backups();
    }

    fn snapshot_source(&mut self) -> Result<Box<dyn SnapshotSource>, StateError> {
        Ok(Box::new(self.0.borrow().file.source()?))
    }

    fn state_file(&self) -> Option<StateFile> {
        Some(self.0.borrow().file.clone())
    }

    fn snapshot_sink(&mut self, path: &Path) -> Result<Box<dyn SnapshotSink>, StateError> {
        Ok(Box::new(RowSink::create(path)?))
    }

    fn install(&mut self, path: &Path, zxid: Zxid) -> Result<(), StateError> {
        let node = &mut *self.0.borrow_mut();
        let file = StateFile::open(path)?;
        node.core.install(file.view()?)?;
        node.quorum.set_election_timeout(node.core.machine().election_timeout());
        (node.file, node.frozen) = (file, None);
        node.with_gateway(|gateway, _, now| gateway.server.handle_snapshot(now));
        let applied = node.core.applied_zxid();
        if applied != zxid {
            return Err(format!("the snapshot ends at {applied}, not at {zxid}").into());
        }
        node.begin_backups();
        Ok(())
    }
}
