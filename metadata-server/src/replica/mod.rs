//! One metadata server without its features: the state, the connections, the log and the work budget.
//!
//! Both halves stand on a [`Replica`]. It holds no feature's memory, and calls no feature.
//!
//! | module | job |
//! |---|---|
//! | `connections`, `clocks` | which connection speaks for which session, and when each session was heard |
//! | `flow` | how a request goes on: it is answered, or it waits and takes another step |
//! | `log`, `broadcast`, `precedence` | proposing a finished transaction |
//! | `budget` | the work of one turn |
//! | `room` | how far the state may grow on a nearly full disk |
//! | `outbox`, `notes` | messages that nobody has asked for, and events for the journal |

pub(crate) mod broadcast;
pub(crate) mod budget;
pub(crate) mod clocks;
mod connections;
mod flow;
mod lifetimes;
mod log;
mod notes;
pub(crate) mod outbox;
mod precedence;
mod room;

pub(crate) use broadcast::{Broadcast, refusals};
pub(crate) use clocks::{Clock, Clocks, expired, expiry_failed, inherit_clocks, note_heard};
pub(crate) use connections::Client;
pub(crate) use flow::{
    Flow, Half, Handover, Next, Pace, Part, Step, Then, Wait, confirm, done, may_read, parts, settle,
    settle_result,
};
pub(crate) use lifetimes::{Lifetimes, SERVER_WARNING_S};
pub(crate) use notes::{Kind, Notes, event};
pub(crate) use outbox::{Calls, Message, Requests, TrimFailed, refined};
pub(crate) use room::REFUSED;

use crate::state::machine::Machine;
use crate::state::{Disk, StoreError, key, load};
use precedence::Precedence;
use protocol::access::AccessRefusals;
use protocol::identity::ClusterId;
use protocol::meta::MetaError;
use protocol::ticket::{TicketKey, TicketSecret};
use protocol::version::{self, Version};
use protocol::{MetadataServerId, Revision, SessionId, Timestamp};
use room::Room;
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use zab::{Role, Zxid};

/// A larger transaction is proposed in [parts](crate::state::parts).
const ENTRY_BYTES_DEFAULT: usize = 1 << 20;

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

/// What the driver may choose after the start.
pub(crate) struct Options {
    pub(crate) turn_rows: u64,
    pub(crate) entry_bytes: usize,
    /// `None` for the default.
    pub(crate) leases_max: Option<usize>,
}

/// See the module. `D` is the state's bottom layer.
pub(crate) struct Replica<D: ?Sized> {
    pub(crate) config: CoreConfig,
    pub(crate) options: Options,
    /// What this server announces.
    pub(crate) version: Version,
    pub(crate) role: Role,
    /// When this server became leader.
    pub(crate) since: u64,
    /// Why this leader may propose nothing: others have seen newer metadata.
    pub(crate) outdated: Option<String>,
    pub(crate) clients: BTreeMap<ClientId, Client>,
    /// Which connection speaks for a session.
    pub(crate) attached: BTreeMap<SessionId, ClientId>,
    pub(crate) clocks: Clocks,
    /// When the clocks were last checked.
    pub(crate) last_tick: u64,
    /// Requests of all connections since the start that their certificates did not allow.
    pub(crate) refused: Cell<u64>,
    pub(crate) access_refusals: AccessRefusals,
    /// The newest proposal of this leadership.
    pub(crate) last_proposed: Zxid,
    pub(crate) precedence: Precedence,
    pub(crate) room: Room,
    pub(crate) state_size: Option<protocol::monitor::StateSize>,
    pub(crate) lifetimes: Lifetimes,
    pub(crate) notes: Notes,
    /// When the next round of chores is due.
    pub(crate) chores_at: u64,
    /// The error of a read that could not stop the server itself.
    pub(crate) read_failure: Cell<Option<StoreError>>,
    /// The count of work at which the present budget began.
    turn_began: u64,
    /// The key of the committed secret, once there is one: it never changes then.
    tickets: Option<TicketKey>,
    /// This server's authorities.
    pub(crate) trust: protocol::identity::TrustState,
    is_failed: bool,
    outbox: VecDeque<Message>,
    /// The number of the last calls to data servers.
    data_calls: u64,
    pub(crate) machine: Machine<D>,
}

/// A replica on any bottom layer, so that features are compiled once.
pub(crate) type AnyReplica<'a> = Replica<dyn Disk + 'a>;

/// What a half borrows while it handles one event.
pub(crate) struct Loan<'a> {
    pub(crate) replica: &'a mut AnyReplica<'a>,
    pub(crate) quorum: &'a mut dyn Broadcast,
    pub(crate) now: Now,
    /// Earlier requests wait for the next turn.
    pub(crate) has_held_requests: bool,
}

impl<D: Disk> Replica<D> {
    pub(crate) fn new(config: CoreConfig, disk: D) -> Result<Self, StoreError> {
        Ok(Self {
            config,
            options: Options { turn_rows: u64::MAX, entry_bytes: ENTRY_BYTES_DEFAULT, leases_max: None },
            version: Version::up_to(version::NEWEST),
            role: Role::Looking,
            since: 0,
            outdated: None,
            clients: BTreeMap::new(),
            attached: BTreeMap::new(),
            clocks: Clocks::new(),
            last_tick: 0,
            refused: Cell::new(0),
            access_refusals: AccessRefusals::default(),
            last_proposed: Zxid::ZERO,
            precedence: Precedence::default(),
            room: Room::default(),
            state_size: None,
            lifetimes: Lifetimes::default(),
            notes: Notes::default(),
            chores_at: 0,
            read_failure: Cell::new(None),
            turn_began: 0,
            tickets: None,
            trust: Default::default(),
            is_failed: false,
            outbox: VecDeque::new(),
            data_calls: 0,
            machine: Machine::open(disk)?,
        })
    }
}

impl<D: Disk + ?Sized> Replica<D> {
    /// Begins a leadership. Everything in the log is applied.
    pub(crate) fn lead(&mut self, now: u64) -> Result<(), StoreError> {
        self.last_proposed = self.applied_zxid();
        self.clocks = inherit_clocks(now, self.sessions()?);
        (self.since, self.last_tick, self.chores_at) = (now, now, now);
        (self.outdated, self.notes) = Default::default();
        Ok(())
    }

    pub(crate) fn stop_leading(&mut self) {
        self.machine.drop_proposals();
        // Who is told so asks the next leader; nobody is told where that is, as nobody knows yet.
        self.role = Role::Looking;
        (self.attached, self.clocks, self.outdated, self.notes) = Default::default();
    }

    pub(crate) fn is_leader(&self) -> bool {
        matches!(self.role, Role::Leading { .. })
    }

    /// Refuses while this leader is outdated.
    pub(crate) fn check_current(&self) -> Result<(), MetaError> {
        self.outdated.clone().map_or(Ok(()), |why| Err(MetaError::Refused(why)))
    }

    pub(crate) fn applied_zxid(&self) -> Zxid {
        let progress = self.machine.progress();
        Zxid { epoch: progress.zab_epoch, counter: progress.counter }
    }

    /// The revision that is applied here.
    pub(crate) fn revision(&self) -> Revision {
        Revision(self.machine.progress().revision)
    }

    /// What tickets are made with. None before the first data server, and nobody needs one then.
    pub(crate) fn ticket_key(&mut self) -> Result<Option<&TicketKey>, MetaError> {
        if self.tickets.is_none() {
            let secret = load::<TicketSecret>(&self.machine.committed(), &key::system("tickets"));
            self.tickets = self.stored(secret)?.map(TicketKey::new);
        }
        Ok(self.tickets.as_ref())
    }

    /// The secret may have been replaced.
    pub(crate) fn forget_ticket_key(&mut self) {
        self.tickets = None;
    }

    /// The key that [`Self::ticket_key`] has loaded.
    pub(crate) fn loaded_ticket_key(&self) -> Option<&TicketKey> {
        self.tickets.as_ref()
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.is_failed
    }

    /// Stops the server.
    pub(crate) fn fail(&mut self, why: String) {
        if !std::mem::replace(&mut self.is_failed, true) {
            self.send(Message::Fatal(why));
        }
    }

    /// Stops the server because its store failed.
    pub(crate) fn store_failed(&mut self, error: &StoreError) -> MetaError {
        self.fail(error.to_string());
        MetaError::NotLeader { leader: None }
    }

    /// Takes what a store said, or stops the server.
    pub(crate) fn stored<V>(&mut self, result: Result<V, StoreError>) -> Result<V, MetaError> {
        result.map_err(|error| self.store_failed(&error))
    }
}

#[cfg(test)]
pub(crate) mod testing;
