//! Every decision of a metadata server as one pure state machine: who may ask what, when an answer may leave, when
//! sessions end, where groups should be, whose objects are to be cut.
//!
//! A [`Core`] has no I/O, no clock and no tasks. Its driver hands in what happens, with the time and the quorum at
//! hand ([`Broadcast`]), and takes out what to do:
//!
//! ```text
//! handle_connected(client, identity, address)     handle_disconnected(client)
//! handle_call(client, token, call)                answered by Action::Answer with the same token, exactly once
//! handle_tick()                                   next_deadline() -> Option<u64>
//! handle_applied(zxid, txn)                       \
//! handle_lost_proposals()                          |  the quorum's callbacks, as in
//! handle_role_changed(role)                        |  `quorum::StateMachine`
//! handle_read_ready(number)                       /
//! handle_trimmed(number, result)                  data servers have answered, or not
//! checkpoint() checkpointed(disk) install(disk)   the state's bottom layer
//! poll_action() -> Option<Action>                 until None after every other call
//! ```
//!
//! The decisions are those of two halves, `cluster` and `tree`, which stand on a `replica`. This module connects them:
//!
//! | module | what |
//! |---|---|
//! | `edge` | checks the rights of a released message, and turns it into a call of a feature |
//! | `flow` | requests that wait for a transaction, a quorum round or the next turn |
//! | `scheduler`, `jobs` | what a leader does without being asked, and in which order |
//! | `role` | what a change of role, and an applied transaction, mean |
//! | `read_at` | reads at a revision, which any server answers |
//! | `ports`, `figures` | the entry points for joins and ZooKeeper's clients, and for metrics |
//!
//! # When an answer leaves
//!
//! * A change is answered after its transaction was applied here, which is after a quorum has it on disk.
//! * A refusal may rest on proposals that are not committed yet: it is answered after those.
//! * A read is answered from committed state while the leader's lease is valid, or after a quorum round.
//! * A read at a revision is answered by any server that takes part, once it has applied that revision.
//! * A heartbeat is answered after a quorum round that began after it arrived: a deposed leader confirms nothing.

mod edge;
mod figures;
mod flow;
mod jobs;
mod ports;
mod read_at;
mod role;
mod scheduler;

pub use crate::replica::broadcast::Broadcast;
pub use crate::replica::budget::TURN_ROWS_DEFAULT;
pub use crate::replica::outbox::{DataCalls, TrimFailed};
pub use crate::replica::{ClientId, CoreConfig, Now};
pub use crate::tree::leases::LEASES_MAX_DEFAULT;
pub(crate) use crate::tree::purge::UNDER_WAY_MAX;

pub use crate::tree::znode::Overrun;

pub(crate) use edge::calls::call_label;

use crate::cluster::half::ClusterHalf;
use crate::cluster::settings;
use crate::replica::{Client, REFUSED, Replica};
use crate::state::key::Key;
use crate::state::machine::Machine;
use crate::state::rows::Changes;
use crate::state::{Disk, StoreError, View, Writes};
use crate::tree::half::TreeHalf;
use edge::action_of;
use flow::{Asker, Resume, Step};
use protocol::Revision;
use protocol::access::Scope;
use protocol::call::{Call, Notice, Response};
use protocol::data::DataReply;
use protocol::identity::{ClusterId, PeerIdentity};
use protocol::meta::Push;
use protocol::version::Version;
use read_at::Behind;
use scheduler::Scheduler;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use zab::{Role, Zxid};

/// One thing to do. `T` is what the driver knows a call by.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "short-lived, and boxing the common answers would cost more")]
pub enum Action<T> {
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
    /// Answer the call that came with `token`.
    Answer {
        /// As it was handed in.
        token: T,
        /// The answer.
        response: Response,
    },
    /// As [`Self::Push`], to a connection that makes calls.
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
    /// Ask data servers to cut, measure, sync or prune objects, and report by [`Core::handle_trimmed`].
    AskDataServers(DataCalls),
}

/// See the module. `D` is the state's bottom layer, `T` what the driver knows a request by.
pub struct Core<D, T> {
    replica: Replica<D>,
    cluster: ClusterHalf,
    tree: TreeHalf,
    scheduler: Scheduler,
    /// Requests that wait for the next turn, in order of arrival. Bounded by the requests in service.
    held: VecDeque<(Asker<T>, Step)>,
    /// What goes on once a transaction is applied. Zxids rise: everything waits for what is proposed last when it
    /// begins to wait. Bounded by the requests in service, which the driver bounds.
    waiters: VecDeque<(Zxid, Asker<T>, Step)>,
    /// What goes on once a quorum round has ended, by its number. Bounded likewise.
    reads: BTreeMap<u64, (Asker<T>, Step)>,
    next_read: u64,
    /// Reads at a revision that is not here yet.
    behind: VecDeque<Behind<T>>,

    /// Of mounts that missed the deadline of a recall, since the start.
    evictions: u64,
    /// Actions that are older than every message in the replica's outbox.
    outputs: VecDeque<Action<T>>,
}

/// One call into the core: what happens happens now, with this quorum.
struct Turn<'a, D, T> {
    core: &'a mut Core<D, T>,
    quorum: &'a mut dyn Broadcast,
    now: Now,
}

impl<D: Disk, T> Core<D, T> {
    /// A server that starts from the state in `disk`.
    ///
    /// # Errors
    /// The state cannot be read, or a newer version wrote it.
    pub fn new(config: CoreConfig, disk: D) -> Result<Self, StoreError> {
        Ok(Self {
            replica: Replica::new(config, disk)?,
            cluster: ClusterHalf::default(),
            tree: TreeHalf::default(),
            scheduler: Scheduler::default(),
            held: VecDeque::new(),
            waiters: VecDeque::new(),
            reads: BTreeMap::new(),
            next_read: 0,
            behind: VecDeque::new(),
            evictions: 0,
            outputs: VecDeque::new(),
        })
    }

    /// Limits the read leases of all sessions together, instead of [`LEASES_MAX_DEFAULT`].
    pub(crate) fn set_leases_max(&mut self, leases: usize) {
        self.replica.options.leases_max = Some(leases);
    }

    /// What this server announces, instead of the newest version of its build.
    pub fn set_version(&mut self, version: Version) {
        self.replica.version = version;
        settings::check_version(&mut self.replica);
    }

    /// The next thing to do.
    pub fn poll_action(&mut self) -> Option<Action<T>> {
        if let Some(error) = self.replica.read_failure.take() {
            self.fail(error.to_string());
        }
        self.outputs.pop_front().or_else(|| self.replica.poll_message().map(action_of))
    }

    /// When [`handle_tick`](Self::handle_tick) is due, in [`Now::ms`]; `None` while there is nothing to wait for.
    pub fn next_deadline(&self) -> Option<u64> {
        if self.replica.is_failed() {
            return None;
        }
        if self.is_turn_over() {
            return Some(0);
        }
        let leader = self.is_leader().then(|| self.leader_deadline());
        let behind = self.behind.front().map(Behind::gives_up_at);
        [leader, behind].into_iter().flatten().min()
    }

    /// Whether this server leads, established.
    pub fn is_leader(&self) -> bool {
        self.replica.is_leader()
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        self.replica.config.cluster
    }

    /// The role in the quorum, as last told.
    pub fn role(&self) -> Role {
        self.replica.role
    }

    /// Zxid of the last applied transaction.
    pub fn applied_zxid(&self) -> Zxid {
        self.replica.applied_zxid()
    }

    /// The replicated state.
    pub fn machine(&self) -> &Machine<D> {
        &self.replica.machine
    }

    /// Requests that wait for an application or a quorum round.
    pub fn waiting(&self) -> usize {
        self.waiters.len() + self.reads.len() + self.behind.len() + self.held.len()
    }

    // ---- connections --------------------------------------------------------------------------------------------

    /// A verified peer opened a connection. `client` was never used before.
    pub fn handle_connected(
        &mut self,
        client: ClientId,
        peer: Arc<PeerIdentity>,
        scope: &Scope,
        address: SocketAddr,
    ) {
        self.replica.clients.insert(client, Client::new(peer, scope, address));
    }

    /// What the peer of a connection has announced. Without this call it counts as being of this server's version.
    pub fn handle_announced(&mut self, client: ClientId, version: Version) {
        if let Some(client) = self.replica.clients.get_mut(&client) {
            client.version = Some(version);
        }
    }

    /// The peer of a connection has said which authorities it uses; without a connection, this server.
    pub fn handle_trust(&mut self, client: Option<ClientId>, trust: protocol::identity::TrustState) {
        match client {
            Some(client) => {
                _ = self.replica.clients.entry(client).and_modify(|client| client.trust = Some(trust))
            }
            None => self.replica.trust = trust,
        }
    }

    /// A connection ended. What it asked for goes on; the answers may be thrown away.
    pub fn handle_disconnected(&mut self, client: ClientId) {
        let Some(gone) = self.replica.clients.remove(&client) else { return };
        self.tree.features.handle_disconnected(client);
        if gone.refused.get() > 1 {
            tracing::warn!("{} at {} was refused {} times", gone.peer, gone.address, gone.refused.get());
        }
        if let Some(session) = gone.session
            && self.replica.attached.get(&session) == Some(&client)
        {
            self.replica.attached.remove(&session);
        }
    }

    /// The connection has opened the channel of calls. From now on a client gets pushes as notices, and may be queued.
    pub fn handle_calls_channel(&mut self, client: ClientId) {
        if let Some(client) = self.replica.clients.get_mut(&client) {
            client.makes_calls = client.peer.role != protocol::identity::Role::Data;
        }
    }

    /// A client asks. Calls of one connection are to be handed in in the order in which they were sent.
    pub fn handle_call(
        &mut self,
        client: ClientId,
        token: T,
        call: Call,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        let asker = Asker::Client { client, token };
        if self.replica.is_failed() {
            return self.turn(quorum, now).refuse(asker);
        }
        if self.holds_requests() && !edge::is_urgent(&call) {
            return self.held.push_back((asker, Resume::Call(Box::new(call)).into()));
        }
        let mut turn = self.turn(quorum, now);
        let next = turn.begin_call(client, call);
        turn.go_on(asker, next);
    }

    /// Time has passed.
    pub fn handle_tick(&mut self, quorum: &mut impl Broadcast, now: Now) {
        if self.replica.is_failed() {
            return;
        }
        self.replica.renew_budget();
        self.serve_behind(now.ms);
        if self.is_leader() {
            self.turn(quorum, now).tick();
        }
        self.replica.renew_budget();
    }

    /// Data servers have answered an [`Action::AskDataServers`], or have not.
    pub fn handle_trimmed(
        &mut self,
        number: u64,
        result: Result<Vec<DataReply>, TrimFailed>,
        quorum: &mut impl Broadcast,
        now: Now,
    ) {
        // The answer to what an earlier leadership asked is of no use.
        if !self.replica.is_failed() && self.is_leader() {
            self.turn(quorum, now).in_tree(|features, cx| features.handle_data_replies(cx, number, result));
        }
    }

    // ---- the quorum ---------------------------------------------------------------------------------------------

    /// A transaction committed and is the next one.
    pub fn handle_applied(&mut self, zxid: Zxid, txn: &[u8], quorum: &mut impl Broadcast, now: Now) {
        if !self.replica.is_failed() {
            self.turn(quorum, now).apply(zxid, txn);
        }
    }

    /// This server led and does not any more: what it proposed may commit later or never.
    pub fn handle_lost_proposals(&mut self) {
        self.stop_leading();
    }

    /// The role changed. On `Leading` everything in the log was applied. Unanswered rounds are void.
    pub fn handle_role_changed(&mut self, role: Role, now: Now) {
        self.replica.forget_ticket_key();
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
        Some((self.replica.machine.freeze().0, zxid))
    }

    /// As [`checkpoint`](Self::checkpoint), without a copy of the rows. The caller frees them.
    pub(crate) fn checkpoint_rows(&mut self) -> Option<(Arc<Changes>, Zxid)> {
        let zxid = self.checkpoint_zxid()?;
        Some((self.replica.machine.freeze_rows(), zxid))
    }

    fn checkpoint_zxid(&self) -> Option<Zxid> {
        (!self.replica.machine.is_freezing() && self.replica.machine.needs_checkpoint())
            .then(|| self.applied_zxid())
    }

    /// What was frozen is durable and visible in `disk`. Returns it, because freeing it takes a while.
    pub fn checkpointed(&mut self, disk: D) -> Option<Arc<Writes>> {
        self.replica.machine.thaw(disk)
    }

    /// The state is another one from now on: a snapshot came from the leader.
    ///
    /// # Errors
    /// It cannot be read, or a newer version wrote it.
    pub fn install(&mut self, disk: D) -> Result<(), StoreError> {
        let work = self.work();
        self.replica.machine = Machine::open(disk)?;
        self.replica.charge(work as usize);
        self.set_turn_rows(self.replica.options.turn_rows);
        settings::check_version(&mut self.replica);
        Ok(())
    }

    /// So many bytes are free on the disk: room for a larger state, or only for what keeps the server running.
    pub fn handle_disk(&mut self, free: u64) {
        let has_room = free >= self.replica.config.space_reserve;
        match (self.replica.room.note_disk(has_room), has_room) {
            (true, true) => tracing::info!("the disk of this metadata server has room again"),
            (true, false) => {
                tracing::warn!("the disk of this metadata server is nearly full: while it leads, {}", REFUSED)
            }
            _ => {}
        }
    }

    /// The driver has measured the state's file.
    pub(crate) fn handle_state_size(&mut self, size: protocol::monitor::StateSize) {
        self.replica.state_size = Some(size);
    }

    /// When the certificates end that this server has seen, and that nobody renews.
    pub(crate) fn handle_lifetimes(&mut self, lifetimes: crate::replica::Lifetimes) {
        self.replica.lifetimes = lifetimes;
    }

    /// The server cannot go on.
    pub fn fail(&mut self, why: String) {
        self.replica.fail(why);
    }

    /// Rows of the committed state, for those who compare states.
    ///
    /// # Errors
    /// The bottom layer cannot be read.
    pub fn rows(&self) -> Result<Vec<(Key, bytes::Bytes)>, StoreError> {
        let mut rows =
            BTreeMap::from_iter(self.replica.machine.committed().scan(&[], &[0xff], usize::MAX)?);
        rows.extend(self.replica.machine.event_log().head());
        Ok(rows.into_iter().collect())
    }

    fn turn<'a>(&'a mut self, quorum: &'a mut dyn Broadcast, now: Now) -> Turn<'a, D, T> {
        Turn { core: self, quorum, now }
    }
}

#[cfg(test)]
mod testing;
