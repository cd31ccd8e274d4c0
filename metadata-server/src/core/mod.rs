//! Every decision of a metadata server as one pure state machine: who may ask what, when an answer may leave, when
//! sessions end, where groups should be, whose objects are to be cut.
//!
//! A [`Core`] has no I/O, no clock and no tasks. Its driver hands in what happens, with the time and the quorum at
//! hand ([`Broadcast`]), and takes out what to do:
//!
//! ```text
//! handle_connected(client, identity, address)     handle_disconnected(client)
//! handle_request(client, token, request)          answered by Output::Reply with the same token, exactly once
//! handle_call(client, token, call)                answered by Action::Answer likewise
//! handle_tick()                                   next_deadline() -> Option<u64>
//! handle_applied(zxid, txn)                       \
//! handle_lost_proposals()                          |  the quorum's callbacks, as in
//! handle_role_changed(role)                        |  `quorum::StateMachine`
//! handle_read_ready(number)                       /
//! handle_trimmed(number, result)                  an Output::Trim was carried out, or not
//! checkpoint() checkpointed(disk) install(disk)   the state's bottom layer
//! poll_action() -> Option<Action>                 until None after every other call
//! ```
//!
//! | module | what |
//! |---|---|
//! | `flow` | how a request goes on: what it waits for, what comes then |
//! | `dispatch`, `call` | who may ask what; the first step of every request |
//! | `session`, `change`, `data_server`, `status` | the other steps |
//! | `access`, `rights`, `scope`, `growth` | joins and revocation; the roles and limits of clients; more voters and replicas as machines join |
//! | `proposal`, `precedence` | transactions made and proposed; who gets the room in a full window |
//! | `role` | what a change of role, and an applied transaction, mean |
//! | `membership` | who the metadata servers are, and changes of that |
//! | `monitor` | activity reports, overviews, hosts in maintenance |
//! | `fleet`, `journal` | what machines ask about themselves; events for operators |
//! | `read_at` | reads at a revision, which any server answers |
//! | `turns` | the budget of work, and what waits for the next |
//! | `background`, `placement` | what a leader does without being asked: its chores, and moving groups |
//! | `health` | repeated elections, slow disks, late recalls |
//! | `history`, `shutdown` | rollbacks, restores and clones; servers that are about to stop |
//! | `balance` | overrides of placement that spread groups more evenly |
//! | `failover` | data servers' primary leases, and groups that go on without a silent server |
//! | `autoscale` | more placement groups for more data servers |
//! | `upgrade` | the versions of all processes, and the cluster's |
//! | `purge` | which objects are to be cut next |
//! | `snapshot` | taking, reading, scheduling and reclaiming snapshots |
//! | `room`, `scarcity` | what may still be made when the disk is nearly full; and deferred, when a pool is |
//! | `stale` | silent mounts that keep their sessions, and stopped ones |
//! | `audit` | rows of totals, quotas and the trash that do not decode |
//! | [`leader`] | what a leader knows beyond the replicated state |
//! | `lease` | read leases, their recalls, and the calls that wait for a lease |
//! | `znode` | znodes for ZooKeeper's clients and the client library |
//!
//! # When an answer leaves
//!
//! * A change is answered after its transaction was applied here, which is after a quorum has it on disk.
//! * A refusal may rest on proposals that are not committed yet: it is answered after those.
//! * A read is answered from committed state while the leader's lease is valid, or after a quorum round.
//! * A read at a revision is answered by any server that takes part, once it has applied that revision.
//! * A heartbeat is answered after a quorum round that began after it arrived: a deposed leader confirms nothing.

mod access;
mod audit;
mod autoscale;
mod background;
mod balance;
mod broadcast;
mod call;
mod change;
mod coordination;
mod data_server;
mod dispatch;
mod downloads;
mod failover;
mod fleet;
mod flow;
mod fsck;
mod growth;
mod health;
mod history;
mod inquiries;
mod journal;
pub mod leader;
mod lease;
mod membership;
mod monitor;
mod object;
mod placement;
mod precedence;
mod proposal;
mod purge;
mod quota;
mod read_at;
mod rights;
mod role;
mod room;
mod scarcity;
mod scope;
mod session;
mod settings;
mod setup;
mod shutdown;
mod snapshot;
mod stale;
mod status;
mod trash;
mod turns;
mod upgrade;
mod znode;

pub use broadcast::{AtPeer, Broadcast};
pub use lease::LEASES_MAX_DEFAULT;
pub use purge::{DataCalls, Trim, TrimFailed, UNDER_WAY_MAX};
pub use turns::TURN_ROWS_DEFAULT;
pub use znode::forwarded::Overrun;

pub(crate) use broadcast::refusals;

use crate::state::key::Key;
use crate::state::layers::{Disk, StoreError, Writes};
use crate::state::machine::Machine;
use crate::state::rows::Changes;
use crate::tree::files::Paused;
use flow::{Asker, Step};
use leader::LeaderMemory;
use lease::recall::Blocked;
use placement::Planner;
use protocol::access::{AccessRefusals, Scope};
use protocol::call::{Call, Notice, Response};
use protocol::data::DataReply;
use protocol::identity::{ClusterId, PeerIdentity};
use protocol::meta::{MetaRequest, MetaResponse, Push};
use protocol::ticket::{TicketKey, TicketSecret};
use protocol::version::{self, Version};
use protocol::{MetadataServerId, Revision, SessionId, Timestamp};
use purge::Purger;
use read_at::Behind;
use room::{REFUSED, Room};
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use turns::Turns;
use zab::{Role, Zxid};

/// Number of a connection within this process.
pub type ClientId = u64;

/// What the core is told at its start.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// This server.
    pub id: MetadataServerId,
    /// Cluster id.
    pub cluster: ClusterId,
    /// Addresses of all voters.
    pub voters: BTreeMap<MetadataServerId, SocketAddr>,
    /// Replicas of the first pool.
    pub pool_size: u32,
    /// Milliseconds after which a data server that stays away is taken out of placement.
    pub down_out_ms: u64,
    /// Bytes that have to be free on this server's disk for the tree to grow.
    pub space_reserve: u64,
    /// Random, for a cluster that has none yet.
    pub tickets: TicketSecret,
}

/// A moment as one server's clocks show it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// Milliseconds of a monotonic clock; only differences matter.
    pub ms: u64,
    /// The wall clock, for transactions.
    pub wall: Timestamp,
}

/// One thing to do. `T` is what the driver knows a request by.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "short-lived, and boxing the common answers would cost more")]
pub enum Output<T> {
    /// Answer the request that came with `token`.
    Reply {
        /// As it was handed in.
        token: T,
        /// The answer.
        response: MetaResponse,
    },
    /// Tell a client something that it did not ask for. One that does not read is to be disconnected: it catches up
    /// when it comes back.
    Push {
        /// To whom.
        client: ClientId,
        /// What.
        push: Push,
    },
    /// End a connection. [`Core::handle_disconnected`] follows.
    Close {
        /// Whose.
        client: ClientId,
        /// Why, for people.
        why: &'static str,
    },
    /// Ask data servers to cut or measure objects, and report by [`Core::handle_trimmed`].
    Trim(Trim),
    /// Begin a backup for a client: of a checkpoint that is at least at this revision.
    Backup {
        /// For whom.
        client: ClientId,
        /// Of its request.
        token: T,
        /// What the backup has to contain.
        at_least: Revision,
    },
    /// Answer with the next rows of the backup that this client began.
    BackupNext {
        /// For whom.
        client: ClientId,
        /// Of its request.
        token: T,
    },
    /// The state or the log is not what it must be: this server stops. Comes once; nothing is decided afterwards.
    Fatal(String),
}

/// One thing to do, for a driver that also hands in [`Call`]s.
#[derive(Debug)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant, reason = "short-lived, and boxing the common answers would cost more")]
pub enum Action<T> {
    /// Anything that does not concern calls.
    Output(Output<T>),
    /// Answer the call that came with `token`.
    Answer {
        /// As it was handed in.
        token: T,
        /// The answer.
        response: Response,
    },
    /// As [`Output::Push`], to a connection that makes calls.
    Notice {
        /// To whom.
        client: ClientId,
        /// What.
        notice: Notice,
    },
    /// Answer a join: with an error, or by signing the [certificates](protocol::access::Reply::Certificates).
    Admit {
        /// As it was handed in.
        number: u64,
        /// The answer.
        response: Response,
    },
    /// As [`Output::Trim`], with calls that have to do with snapshots.
    AskDataServers(DataCalls),
}

/// A connection of a client, data server or administrator.
#[derive(Debug)]
struct Client {
    peer: Arc<PeerIdentity>,
    /// `None` if its certificate has no such limits.
    scope: Option<Arc<Scope>>,
    address: SocketAddr,
    /// The session that it is attached to.
    session: Option<SessionId>,
    /// It wants every change of the map.
    is_subscribed: bool,
    prefers_map_changes: bool,
    /// It is no data server and has made a [`Call`], so it gets pushes as notices.
    makes_calls: bool,
    /// What it has announced.
    version: Option<Version>,
    /// Requests that its certificate does not allow.
    refused: Cell<u64>,
}

/// See the module. `D` is the state's bottom layer, `T` what the driver knows a request by.
pub struct Core<D, T> {
    config: CoreConfig,
    /// What this server announces.
    version: Version,
    machine: Machine<D>,
    role: Role,
    /// Meaningful while leading.
    leader: LeaderMemory,
    clients: BTreeMap<ClientId, Client>,
    /// Requests of all connections since the start that their certificates did not allow.
    refused: Cell<u64>,
    access_refusals: AccessRefusals,
    /// Which connection speaks for a session.
    attached: BTreeMap<SessionId, ClientId>,
    /// The newest proposal of this leadership.
    last_proposed: Zxid,
    /// What goes on once a transaction is applied. Zxids rise: everything waits for what is proposed last when it
    /// begins to wait. Bounded by the requests in service, which the driver bounds.
    waiters: VecDeque<(Zxid, Asker<T>, Step)>,
    /// What goes on once a quorum round has ended, by its number. Bounded likewise.
    reads: BTreeMap<u64, (Asker<T>, Step)>,
    next_read: u64,
    /// Reads at a revision that is not here yet.
    behind: VecDeque<Behind<T>>,
    tick_at: u64,
    turns: Turns<T>,
    planner: Planner,
    purger: Purger,
    room: Room,
    /// Of the committed secret, once there is one: it never changes then.
    tickets: Option<TicketKey>,
    is_failed: bool,
    /// Of a read that could not stop the server itself.
    read_failure: Cell<Option<StoreError>>,
    leases_max: usize,
    /// Of mounts that missed the deadline of a recall, since the start.
    evictions: u64,
    /// See [`Self::keep_journal`].
    keeps_journal: bool,
    /// See [`Self::record_terms`].
    records_terms: bool,
    outputs: VecDeque<Action<T>>,
}

/// One call into the core: what happens happens now, with this quorum.
struct Turn<'a, D, T> {
    core: &'a mut Core<D, T>,
    quorum: &'a mut dyn Broadcast,
    now: Now,
    /// The lease that the request at hand was refused for.
    blocked: Option<Blocked>,
    /// The preparation that the work at hand goes on with.
    resumed: Option<Box<Paused>>,
}

impl<D: Disk, T> Core<D, T> {
    /// A server that starts from the state in `disk`.
    ///
    /// # Errors
    /// The state cannot be read, or a newer version wrote it.
    pub fn new(config: CoreConfig, disk: D) -> Result<Self, StoreError> {
        Ok(Self {
            config,
            version: Version::up_to(version::NEWEST),
            machine: Machine::open(disk)?,
            role: Role::Looking,
            leader: LeaderMemory::default(),
            clients: BTreeMap::new(),
            refused: Cell::new(0),
            access_refusals: AccessRefusals::default(),
            attached: BTreeMap::new(),
            last_proposed: Zxid::ZERO,
            waiters: VecDeque::new(),
            reads: BTreeMap::new(),
            next_read: 0,
            behind: VecDeque::new(),
            tick_at: 0,
            turns: Turns::default(),
            planner: Planner::default(),
            purger: Purger::default(),
            room: Room::default(),
            tickets: None,
            is_failed: false,
            read_failure: Cell::new(None),
            leases_max: LEASES_MAX_DEFAULT,
            evictions: 0,
            keeps_journal: false,
            records_terms: false,
            outputs: VecDeque::new(),
        })
    }

    /// Limits the read leases of all sessions together, instead of [`LEASES_MAX_DEFAULT`].
    pub fn set_leases_max(&mut self, leases: usize) {
        self.leases_max = leases;
    }

    /// The next thing to do.
    pub fn poll_action(&mut self) -> Option<Action<T>> {
        if let Some(error) = self.read_failure.take() {
            self.fail(error.to_string());
        }
        self.outputs.pop_front()
    }

    /// The next thing to do, for a driver that never calls [`handle_call`](Self::handle_call), and so has no snapshots.
    pub fn poll_output(&mut self) -> Option<Output<T>> {
        std::iter::from_fn(|| self.poll_action()).find_map(|action| match action {
            Action::Output(output) => Some(output),
            Action::Answer { .. }
            | Action::Notice { .. }
            | Action::Admit { .. }
            | Action::AskDataServers(_) => None,
        })
    }

    fn emit(&mut self, output: Output<T>) {
        self.outputs.push_back(Action::Output(output));
    }

    fn push(&mut self, client: ClientId, push: Push) {
        self.outputs.push_back(match self.clients.get(&client) {
            Some(Client { makes_calls: true, .. }) => Action::Notice { client, notice: Notice::Meta(push) },
            _ => Action::Output(Output::Push { client, push }),
        });
    }

    /// When [`handle_tick`](Self::handle_tick) is due, in [`Now::ms`]; `None` while there is nothing to wait for.
    pub fn next_deadline(&self) -> Option<u64> {
        if self.is_failed {
            return None;
        }
        if self.is_turn_over() {
            return Some(0);
        }
        let leader = [
            Some(if self.has_backlog() { 0 } else { self.tick_at }),
            self.planner.next_deadline(),
            self.purger.next_deadline(),
            self.leader.leases.next_deadline(),
            self.leader.znodes.next_deadline(),
        ];
        let leader = leader.into_iter().flatten().min().filter(|_| self.is_leader());
        let behind = self.behind.front().map(Behind::gives_up_at);
        [leader, behind].into_iter().flatten().min()
    }

    /// Whether this server leads, established.
    pub fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leading { .. })
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        self.config.cluster
    }

    /// The role in the quorum, as last told.
    pub fn role(&self) -> Role {
        self.role
    }

    /// Zxid of the last applied transaction.
    pub fn applied_zxid(&self) -> Zxid {
        let progress = self.machine.progress();
        Zxid { epoch: progress.zab_epoch, counter: progress.counter }
    }

    /// The replicated state.
    pub fn machine(&self) -> &Machine<D> {
        &self.machine
    }

    /// Requests that wait for an application or a quorum round.
    pub fn waiting(&self) -> usize {
        self.waiters.len() + self.reads.len() + self.behind.len() + self.turns.held.len()
    }

    // ---- connections --------------------------------------------------------------------------------------------

    /// A verified peer opened a connection. `client` was never used before.
    pub fn handle_connected(&mut self, client: ClientId, peer: Arc<PeerIdentity>, address: SocketAddr) {
        self.handle_connected_within(client, peer, &Scope::default(), address);
    }

    /// As [`handle_connected`](Self::handle_connected), with the scope of the peer's certificate.
    pub fn handle_connected_within(
        &mut self,
        client: ClientId,
        peer: Arc<PeerIdentity>,
        scope: &Scope,
        address: SocketAddr,
    ) {
        self.clients.insert(
            client,
            Client {
                peer,
                scope: scope.is_limited().then(|| Arc::new(scope.clone())),
                address,
                session: None,
                is_subscribed: false,
                prefers_map_changes: false,
                makes_calls: false,
                version: None,
                refused: Cell::new(0),
            },
        );
    }

    /// A connection ended. What it asked for goes on; the answers may be thrown away.
    pub fn handle_disconnected(&mut self, client: ClientId) {
        let Some(gone) = self.clients.remove(&client) else { return };
        self.leader.znodes.forget_client(client);
        self.leader.watchers.remove(&client);
        if gone.refused.get() > 1 {
            tracing::warn!("{} at {} was refused {} times", gone.peer, gone.address, gone.refused.get());
        }
        if let Some(session) = gone.session
            && self.attached.get(&session) == Some(&client)
        {
            self.attached.remove(&session);
        }
    }

    /// A client asks. Requests of one connection are to be handed in in the order in which they were sent.
    pub fn handle_request(
        &mut self,
        client: ClientId,
        token: T,
        request: MetaRequest,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let asker = Asker::Client { client, token, is_call: false };
        if self.is_failed {
            return self.turn(quorum, now).refuse(asker);
        }
        if self.holds_requests() && !turns::is_urgent(&request) {
            return self.turns.held.push_back((asker, Step::Begin(Box::new(request))));
        }
        let mut turn = self.turn(quorum, now);
        let next = turn.begin(client, request);
        turn.go_on(asker, next);
    }

    /// As [`handle_request`](Self::handle_request), for a call. From now on a client's connection gets pushes as notices.
    pub fn handle_call(
        &mut self,
        client: ClientId,
        token: T,
        call: Call,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let asker = Asker::Client { client, token, is_call: true };
        if self.is_failed {
            return self.turn(quorum, now).refuse(asker);
        }
        if let Some(client) = self.clients.get_mut(&client) {
            client.makes_calls = client.peer.role != protocol::identity::Role::Data;
        }
        if self.holds_requests() && !turns::is_urgent_call(&call) {
            return self.turns.held.push_back((asker, Step::BeginCall(Box::new(call))));
        }
        let mut turn = self.turn(quorum, now);
        let next = turn.begin_call(client, call);
        turn.go_on(asker, next);
    }

    /// Time has passed.
    pub fn handle_tick(&mut self, quorum: &mut impl Broadcast, now: Now) {
        if self.is_failed {
            return;
        }
        self.renew_budget();
        self.serve_behind(now.ms);
        if self.is_leader() {
            self.turn(quorum, now).tick();
        }
        self.renew_budget();
    }

    /// Data servers have answered an [`Output::Trim`], or have not.
    pub fn handle_trimmed(
        &mut self,
        number: u64,
        result: Result<Vec<DataReply>, TrimFailed>,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        if !self.is_failed {
            self.turn(quorum, now).trimmed(number, result);
        }
    }

    // ---- the quorum ---------------------------------------------------------------------------------------------

    /// A transaction committed and is the next one.
    pub fn handle_applied(&mut self, zxid: Zxid, txn: &[u8], quorum: &mut impl Broadcast, now: Now) {
        if !self.is_failed {
            self.turn(quorum, now).apply(zxid, txn);
        }
    }

    /// This server led and does not any more: what it proposed may commit later or never.
    pub fn handle_lost_proposals(&mut self) {
        self.stop_leading();
    }

    /// The role changed. On `Leading` everything in the log was applied. Unanswered rounds are void.
    pub fn handle_role_changed(&mut self, role: Role, now: Now) {
        self.change_role(role, now);
    }

    /// A quorum round that began after it was asked for has ended.
    pub fn handle_read_ready(&mut self, number: u64, quorum: &mut impl Broadcast, now: Now) {
        if let Some((asker, step)) = self.reads.remove(&number) {
            self.turn(quorum, now).resume_request(asker, step);
        }
    }

    // ---- the bottom layer ---------------------------------------------------------------------------------------

    /// Freezes the committed state: what to write below, and the zxid that it ends at. `None` if nothing changed
    /// since the last checkpoint, or that one is still being written.
    pub fn checkpoint(&mut self) -> Option<(Arc<Writes>, Zxid)> {
        let zxid = self.checkpoint_zxid()?;
        Some((self.machine.freeze().0, zxid))
    }

    /// As [`checkpoint`](Self::checkpoint), without a copy of the rows. The caller frees them.
    pub(crate) fn checkpoint_rows(&mut self) -> Option<(Arc<Changes>, Zxid)> {
        let zxid = self.checkpoint_zxid()?;
        Some((self.machine.freeze_rows(), zxid))
    }

    fn checkpoint_zxid(&self) -> Option<Zxid> {
        (!self.machine.is_freezing() && self.machine.needs_checkpoint()).then(|| self.applied_zxid())
    }

    /// What was frozen is durable and visible in `disk`. Returns it, because freeing it takes a while.
    pub fn checkpointed(&mut self, disk: D) -> Option<Arc<Writes>> {
        self.machine.thaw(disk)
    }

    /// The state is another one from now on: a snapshot came from the leader.
    ///
    /// # Errors
    /// It cannot be read, or a newer version wrote it.
    pub fn install(&mut self, disk: D) -> Result<(), StoreError> {
        let work = self.work();
        self.machine = Machine::open(disk)?;
        self.charge(work as usize);
        self.check_version();
        Ok(())
    }

    /// So many bytes are free on the disk: room for a larger state, or only for what keeps the server running.
    pub fn handle_disk(&mut self, free: u64) {
        let has_room = free >= self.config.space_reserve;
        match (self.room.note_disk(has_room), has_room) {
            (true, true) => tracing::info!("the disk of this metadata server has room again"),
            (true, false) => {
                tracing::warn!("the disk of this metadata server is nearly full: while it leads, {}", REFUSED)
            }
            _ => {}
        }
    }

    /// The server cannot go on.
    pub fn fail(&mut self, why: String) {
        if !self.is_failed {
            self.is_failed = true;
            self.emit(Output::Fatal(why));
        }
    }

    /// Rows of the committed state, for those who compare states.
    ///
    /// # Errors
    /// The bottom layer cannot be read.
    pub fn rows(&self) -> Result<Vec<(Key, bytes::Bytes)>, StoreError> {
        use crate::state::layers::View;
        let mut rows = BTreeMap::from_iter(self.machine.committed().scan(&[], &[0xff], usize::MAX)?);
        rows.extend(self.machine.event_log().head());
        Ok(rows.into_iter().collect())
    }

    fn turn<'a>(&'a mut self, quorum: &'a mut dyn Broadcast, now: Now) -> Turn<'a, D, T> {
        Turn { core: self, quorum, now, blocked: None, resumed: None }
    }
}
