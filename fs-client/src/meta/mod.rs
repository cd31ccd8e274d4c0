//! The session with the metadata cluster.
//!
//! Model. One [`MetaClient`] holds one session at a time. Its connector task ([`connector`]) keeps one connection
//! *attached* to the session: it asks all servers at once, the one that can answer is the leader. Requests:
//!
//! | kind | sent | after a change of leader |
//! |---|---|---|
//! | [`MetaClient::read`] | when attached | sent again, any number of times |
//! | [`MetaClient::write`] | in order, with a sequence number | sent again in order under the same number |
//! | [`MetaClient::open_file`], [`MetaClient::close_file`] | when attached / in order | sent again: idempotent |
//!
//! Lookups, attributes, listings and opens are answered under read leases where there are any (`fetching`, `caching`).
//! A call that meets another session's lease waits for the leader to wake it (`queued`).
//!
//! Nothing here fails because a server is away: calls wait. When the session itself is lost (it expired, or a
//! data server says that it was fenced), what was in flight fails with [`MetaFailure::SessionLost`] and is never
//! sent again; the *generation* rises, a new session is opened, and requests that belong to an older generation
//! are refused.
//!
//! Bounds: [`ordered::ORDERED_MAX`] writes without an answer, sequence numbers spanning [`SPAN_MAX`],
//! [`READS_MAX`] reads in flight, [`waits::EARLY_MAX`] grants that nobody waits for yet. Beyond them callers wait,
//! and the oldest unclaimed grant is forgotten (its waiter asks for its state later).

pub mod access;
pub mod backup;
mod behind;
pub mod bench;
mod caching;
mod changes;
pub mod cold;
mod connector;
pub mod coordination;
mod counts;
mod error;
mod fetching;
mod history;
pub mod leader;
mod link;
mod locks;
pub mod monitor;
mod notices;
mod object;
mod ordered;
mod presence;
mod progress;
mod protection;
mod qualified;
mod queued;
mod quota;
mod reachability;
pub mod reader;
mod references;
#[doc(hidden)]
pub mod search;
mod settings;
mod snapshot;
pub mod status;
mod tails;
mod waits;
mod xattrs;
pub mod znodes;

pub(crate) use caching::{BufferOwner, CacheObserver};
pub(crate) use changes::Attempt;
pub(crate) use counts::CacheKind;
pub use error::MetaFailure;
use futures_util::future::LocalBoxFuture;
pub use locks::{LockAsk, LockWait};
pub(crate) use progress::Wait as DataWait;
pub(crate) use protection::Protection;
pub(crate) use qualified::Qualified;
use queued::LeaseWait;
pub(crate) use queued::Wait;

use crate::backoff::Backoff;
use crate::core::cache::{Cache, Targets};
use crate::core::prefetch::Prefetch;
use crate::map_holder::MapHolder;
use crate::net::Network;
use crate::os;
use crate::sequence::SequenceWindow;
use crate::watch;
use behind::Deferring;
use changes::start_in_order;
use link::SessionLink;
use ordered::{Ordered, failure_of};
use protocol::call::{Call, Reply, Request};
use protocol::meta::{
    ClientInfo, ClusterStatus, LockResource, MetaError, MetaReply, MetaRequest, REPLIES_MAX, ReadOp,
};
use protocol::transport::Endpoint;
use protocol::transport::rpc::RpcError;
use protocol::{Errno, InodeId, MapEpoch, SessionId, Timestamp};
use queued::Queue;
pub(crate) use reachability::is_group_lost;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, Notify, Semaphore};
use waits::Waits;

/// Most sequence numbers from the oldest unanswered write to the newest: half of what the server remembers.
pub const SPAN_MAX: u64 = REPLIES_MAX / 2;
/// Most reads in flight; further ones wait.
pub const READS_MAX: usize = 2048;
/// Nothing heard for this long while an answer is due: the leader may be gone.
pub(crate) const SUSPECT_AFTER: Duration = Duration::from_millis(400);

/// How to reach the cluster and what to ask of it.
#[derive(Clone, Debug)]
pub struct MetaConfig {
    /// Addresses of metadata servers; one that is alive suffices, the others are learnt from its hints.
    pub addresses: Vec<SocketAddr>,
    /// Wanted session timeout.
    pub session_timeout: Duration,
    /// Who this is, for people.
    pub info: ClientInfo,
}

/// What the owner of a session is told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaEvent {
    /// Another mount wants to change the size of this file: finish what is in flight, then give the hold back.
    RecallHold(InodeId),
    /// The session is lost; the number is the new generation.
    SessionLost(u64),
    /// A session of this generation is open.
    SessionOpened(u64),
    /// Another mount wants to know the times of this file: commit what is deferred, and defer nothing more.
    Settle(InodeId),
    /// Another mount wants one of the locks that this one keeps to itself.
    ReturnLocks(LockResource),
}

/// The session with the metadata cluster. See the module's documentation.
pub struct MetaClient {
    network: Network,
    config: MetaConfig,
    map: Rc<MapHolder>,
    state: RefCell<State>,
    fence: Cell<MapEpoch>,
    waits: RefCell<Waits>,
    cache: RefCell<Cache>,
    behind: Deferring,
    prefetch: RefCell<Prefetch>,
    observer: OnceCell<Weak<dyn CacheObserver>>,
    buffer_owner: OnceCell<Weak<dyn BufferOwner>>,
    /// A directory for each recall that waits for the kernel to drop a name.
    dropping: RefCell<Vec<InodeId>>,
    queue: Rc<Queue>,
    /// A server that is not attached says that it leads.
    new_leader: Notify,
    /// Changes whenever a leader announces new znode events.
    znode_notices: watch::Sender<()>,
    listeners: coordination::Listeners,
    /// The link that is attached, with the number of its attachment.
    attachment: watch::Sender<Option<Attachment>>,
    generation: watch::Sender<u64>,
    /// Room for another ordered request may have appeared.
    progress: Notify,
    /// Changes wait for room here in their order, so that an answer wakes the first and not thousands.
    turn: Mutex<()>,
    reads: Semaphore,
    events: OnceCell<Box<dyn Fn(MetaEvent)>>,
    announcer: presence::Announcer,
    closing: Cell<bool>,
    pub(crate) counts: counts::Counts,
    pub(crate) data_progress: progress::Progress,
}

/// A link that is attached to the session.
#[derive(Clone)]
struct Attachment {
    number: u64,
    link: Rc<SessionLink>,
}

struct State {
    /// Proof of ownership of the session that is open or being opened.
    nonce: u128,
    session: Option<Session>,
    window: SequenceWindow,
    ordered: Ordered,
    /// What the changes among those may affect, by position.
    targets: BTreeMap<u64, Targets>,
    /// Open handles, which every new attachment names.
    handles: BTreeMap<u64, InodeId>,
    /// Handles that the last attachment did not name and that the leader is being told of.
    unnamed: usize,
    addresses: Vec<SocketAddr>,
    links: BTreeMap<SocketAddr, Rc<SessionLink>>,
    attachments: u64,
    /// Why each server could not be used the last time, for people.
    problems: BTreeMap<SocketAddr, String>,
    last_status: Option<ClusterStatus>,
}

/// An open session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    /// Its id.
    pub id: SessionId,
    /// Its timeout.
    pub timeout: Duration,
    /// Until then, on CLOCK_BOOTTIME, it has surely not expired: counted from when the last answered heartbeat
    /// was *sent*, less a tenth for clocks that run apart.
    pub valid_until: Duration,
    /// Cluster time as of the last answer.
    pub cluster_time: Timestamp,
}

impl State {
    /// The leader may forget replies below this. None of them while a reply may be all that keeps a file open there.
    fn low_water(&self) -> u64 {
        if self.unnamed == 0 { self.window.low_water() } else { 0 }
    }
}

impl MetaClient {
    /// Prepares a client and starts its connector. Must be called within a `LocalSet`.
    pub fn start(endpoint: Endpoint, config: MetaConfig, map: Rc<MapHolder>) -> Rc<Self> {
        Self::start_on(Network::Quic(endpoint), config, map)
    }

    pub(crate) fn start_on(network: Network, config: MetaConfig, map: Rc<MapHolder>) -> Rc<Self> {
        let state = State {
            nonce: os::random_u128(),
            session: None,
            window: SequenceWindow::new(SPAN_MAX),
            ordered: Ordered::default(),
            targets: BTreeMap::new(),
            handles: BTreeMap::new(),
            unnamed: 0,
            addresses: config.addresses.clone(),
            links: BTreeMap::new(),
            attachments: 0,
            problems: BTreeMap::new(),
            last_status: None,
        };
        let client = Rc::new(Self {
            network,
            config,
            map,
            state: RefCell::new(state),
            fence: Cell::new(MapEpoch(0)),
            waits: RefCell::default(),
            cache: RefCell::default(),
            behind: Deferring::default(),
            prefetch: RefCell::default(),
            observer: OnceCell::new(),
            buffer_owner: OnceCell::new(),
            dropping: RefCell::default(),
            queue: Rc::default(),
            new_leader: Notify::new(),
            znode_notices: watch::Sender::new(()),
            listeners: coordination::Listeners::default(),
            attachment: watch::Sender::new(None),
            generation: watch::Sender::new(0),
            progress: Notify::new(),
            turn: Mutex::new(()),
            reads: Semaphore::new(READS_MAX),
            events: OnceCell::new(),
            announcer: presence::Announcer::default(),
            closing: Cell::new(false),
            counts: counts::Counts::default(),
            data_progress: progress::Progress::default(),
        });
        tokio::task::spawn_local(connector::run(client.clone()));
        tokio::task::spawn_local(caching::maintain(client.clone()));
        client
    }

    /// Who is told of events; only the first call counts.
    pub(crate) fn on_event(&self, handler: impl Fn(MetaEvent) + 'static) {
        let _ = self.events.set(Box::new(handler));
    }

    /// The session, if one is open (attached or not).
    pub fn session(&self) -> Option<Session> {
        self.state.borrow().session
    }

    /// Whether the session has surely not expired.
    pub(crate) fn is_session_valid(&self) -> bool {
        self.session().is_some_and(|session| os::boottime() < session.valid_until)
    }

    /// Whether there is a session that may have expired.
    pub(crate) fn is_session_in_doubt(&self) -> bool {
        self.session().is_some() && !self.is_session_valid()
    }

    /// Ends the attempts to open a session.
    pub(crate) fn stop_connecting(&self) {
        self.closing.set(true);
    }

    /// Number of sessions lost so far.
    pub fn generation(&self) -> u64 {
        *self.generation.borrow()
    }

    /// Resolves at every loss of the session from now on.
    pub fn generations(&self) -> tokio::sync::watch::Receiver<u64> {
        self.generation.subscribe_unordered()
    }

    /// As [`generations`](Self::generations), for use within the client.
    pub(crate) fn watch_generation(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// The highest fence epoch heard of.
    pub fn fence(&self) -> MapEpoch {
        self.fence.get()
    }

    /// Whether a server that leads is connected now, and where it is.
    pub fn leader_address(&self) -> Option<SocketAddr> {
        self.attachment.borrow().as_ref().map(|attachment| attachment.link.address)
    }

    /// Whether a leader is connected and has not been silent for suspiciously long.
    pub fn is_reachable(&self) -> bool {
        self.attachment.borrow().as_ref().is_some_and(|attached| !attached.link.is_silent(SUSPECT_AFTER))
    }

    /// Waits until a session is open and attached; `Err` with a sentence per server after `patience`.
    pub async fn ready(&self, patience: Duration) -> Result<Session, String> {
        let mut attached = self.attachment.subscribe();
        let waiting = tokio::time::timeout(patience, attached.wait_for(Option::is_some));
        let is_attached = tokio::select! {
            biased;
            attached = waiting => attached.is_ok_and(|attached| attached.is_ok()),
            why = self.revocation() => return Err(why),
        };
        if is_attached && let Some(session) = self.session() {
            return Ok(session);
        }
        let state = self.state.borrow();
        let problems = if state.problems.is_empty() {
            "no server answered".to_owned()
        } else {
            search::describe(&state.problems)
        };
        Err(format!("no metadata server that leads was found within {} s ({problems})", patience.as_secs()))
    }

    /// Reads; waits while no server leads.
    pub async fn read(&self, op: ReadOp) -> Result<MetaReply, MetaFailure> {
        // A lost session is reported where changes are synced, and reading goes on.
        let _ = self.commit_deferred().await;
        self.ask(MetaRequest::Read(op)).await
    }

    /// The calls that wait for another session's lease.
    pub(crate) fn lease_waits(&self) -> Vec<LeaseWait> {
        self.queue.list()
    }

    /// Ends the session in peace, if the leader answers within `patience`.
    pub async fn close(self: &Rc<Self>, patience: Duration) {
        let ending = async {
            while self.state.borrow().ordered.len() > 0 {
                let progress = self.progress.notified();
                tokio::pin!(progress);
                progress.as_mut().enable();
                if self.state.borrow().ordered.len() > 0 {
                    progress.await;
                }
            }
            self.closing.set(true);
            let stale = self.cache.borrow_mut().lose();
            self.drop_stale(stale);
            self.ask(MetaRequest::CloseSession).await
        };
        match tokio::time::timeout(patience, ending).await {
            Ok(Ok(_) | Err(MetaFailure::SessionLost)) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the session was not closed and will expire"),
            Err(_) => tracing::warn!("no metadata server answered in time; the session will expire"),
        }
        self.closing.set(true);
    }

    /// The session was fenced, says somebody who knows: gives it up and opens another.
    pub(crate) fn lose_session(&self, why: &str) {
        if self.closing.get() {
            return;
        }
        let Some(session) = self.state.borrow_mut().session.take() else { return };
        let next = match self.is_exclusive() {
            true => "this exclusive mount has STOPPED, and refuses changes until it is unmounted",
            false => "a new session is opened",
        };
        tracing::warn!(
            session = %session.id,
            "The session is lost: {why}. What was in flight fails with EIO, locks are gone; {next}."
        );
        {
            let mut state = self.state.borrow_mut();
            state.nonce = os::random_u128();
            state.window = SequenceWindow::new(SPAN_MAX);
            state.handles.clear();
            state.targets.clear();
            // What is on its way there would be taken for a word of the next session.
            state.links.clear();
        }
        self.attachment.send_replace(None);
        self.generation.send_modify(|generation| *generation += 1);
        self.waits.borrow_mut().clear();
        self.queue.wake_all();
        let stale = self.cache.borrow_mut().lose();
        self.drop_stale(stale);
        self.lose_deferred();
        self.state.borrow_mut().ordered.lose();
        self.progress.notify_waiters();
        self.tell(MetaEvent::SessionLost(self.generation()));
    }

    /// State of the cluster as the leader sees it; `None` if nobody answers within `patience`.
    pub async fn cluster_status(&self, patience: Duration) -> Option<ClusterStatus> {
        let asked = tokio::time::timeout(patience, self.ask(MetaRequest::Status)).await;
        let Ok(Ok(MetaReply::Status(status))) = asked else { return None };
        self.state.borrow_mut().last_status = Some(status.clone());
        Some(status)
    }

    /// The last state of the cluster that was heard of.
    pub(crate) fn last_status(&self) -> Option<ClusterStatus> {
        self.state.borrow().last_status.clone()
    }

    /// Writes that wait for their answer.
    pub(crate) fn unanswered_writes(&self) -> usize {
        self.state.borrow().ordered.len()
    }

    fn attachments(&self) -> u64 {
        self.state.borrow().attachments
    }

    fn tell(&self, event: MetaEvent) {
        if let Some(handler) = self.events.get() {
            handler(event);
        }
    }

    /// Sends something idempotent until a leader answers it.
    fn ask(&self, request: MetaRequest) -> LocalBoxFuture<'_, Result<MetaReply, MetaFailure>> {
        Box::pin(async move {
            match self.call(Request::Meta(request), InodeId(0)).await? {
                (_, Reply::Meta(reply)) => Ok(reply),
                _ => Err(MetaFailure::Unexpected("a request")),
            }
        })
    }

    /// Likewise for any request, about `subject`. The answer comes with the number of its attachment.
    async fn call(&self, request: Request, subject: InodeId) -> Result<(u64, Reply), MetaFailure> {
        let (mut call, mut backoff) = (Call::from(request), Backoff::short());
        loop {
            let room = self.reads.acquire().await.expect("this semaphore is never closed");
            let Attachment { number, link } = self.attached().await;
            let answer = link.call(&call).await;
            drop(room);
            match answer {
                Ok(Ok(Reply::Queued(queued))) => {
                    call.ticket = Some(queued.ticket);
                    self.queue.enter(subject, queued, self.attachments() != number).woken().await;
                }
                Ok(Ok(reply)) => return Ok((number, reply)),
                Ok(Err(MetaError::Busy | MetaError::Overloaded)) => backoff.wait().await,
                Ok(Err(MetaError::NotLeader { leader })) => {
                    self.learn(leader.map(|(_, address)| address));
                    self.abandon_link(&link);
                }
                Ok(Err(MetaError::NotAttached)) => self.abandon_link(&link),
                Ok(Err(MetaError::SessionExpired)) if self.closing.get() => {
                    return Err(MetaFailure::SessionLost);
                }
                Ok(Err(MetaError::SessionExpired)) => self.expired_on(&link),
                Ok(Err(error)) => return Err(failure_of(error)),
                Err(RpcError::Unsendable(_)) => return Err(Errno::E2BIG.into()),
                Err(_) => self.abandon_link(&link),
            }
        }
    }

    /// Waits until a link is attached.
    async fn attached(&self) -> Attachment {
        if let Some(attachment) = self.attachment.borrow().clone() {
            return attachment;
        }
        let mut receiver = self.attachment.subscribe();
        loop {
            if let Some(attachment) = receiver.borrow_and_update().clone() {
                return attachment;
            }
            // The sender lives in `self`, so this cannot fail.
            let _ = receiver.changed().await;
        }
    }

    /// Detaches `link` at once, so that nobody asks it again, and has the connector look for the leader.
    fn abandon_link(&self, link: &Rc<SessionLink>) {
        link.mark_broken();
        if self.is_current(link) {
            self.attachment.send_replace(None);
        }
    }

    fn is_current(&self, link: &Rc<SessionLink>) -> bool {
        self.attachment.borrow().as_ref().is_some_and(|current| Rc::ptr_eq(&current.link, link))
    }

    /// The server at the end of `link` says that the session expired. Believed only of the current link: an older
    /// one may speak of an older session.
    fn expired_on(&self, link: &Rc<SessionLink>) {
        if self.is_current(link) {
            self.lose_session("the metadata cluster says that it expired");
        }
    }

    /// Remembers the address of a server that a hint named.
    fn learn(&self, address: Option<SocketAddr>) {
        let mut state = self.state.borrow_mut();
        if let Some(address) = address
            && !state.addresses.contains(&address)
        {
            state.addresses.push(address);
        }
    }

    /// The leader confirmed the session after a request that was `sent` then.
    fn note_session(&self, sent: Duration, reply: &MetaReply) {
        let MetaReply::Session { session, timeout_ms, fence, now } = *reply else { return };
        self.note_fence(fence);
        self.behind.change(|core| core.note_time(os::boottime(), now));
        if let Some(at_hand) =
            self.state.borrow_mut().session.as_mut().filter(|at_hand| at_hand.id == session)
        {
            let renewed = connector::session_of(session, timeout_ms, sent, now);
            at_hand.valid_until = at_hand.valid_until.max(renewed.valid_until);
            at_hand.cluster_time = at_hand.cluster_time.max(now);
        }
    }

    /// Data operations carry at least this map epoch from now on.
    pub(crate) fn note_fence(&self, fence: MapEpoch) {
        self.fence.set(self.fence.get().max(fence));
    }
}

#[cfg(test)]
mod tests;
