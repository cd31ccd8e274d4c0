//! Drives the placement-group replicas: one state, one thread, everything in steps.
//!
//! A step hands one event to one replica and then does what the replica wants done. Tasks:
//!
//! | task | hands in |
//! |---|---|
//! | [`peers`] | messages of other data servers, links that come and go |
//! | [`session`] | the cluster map, the lease |
//! | [`requests`] | requests of clients and of the metadata leader |
//! | [`Driver::follow_store`] | how far the store has written and synced |
//! | [`Driver::tick`] | time, credit for scrubs, turns for work on cold data |
//! | [`Driver::recover`] | credit for recovery |

mod access;
mod admission;
mod cold;
mod disk_watch;
mod history;
mod leader_search;
mod maps;
mod outage;
mod pace;
pub mod peers;
mod ranges;
mod read_ahead;
mod recovery;
mod reinstatements;
pub mod requests;
mod room;
mod scrub;
pub mod session;
pub mod starts;
pub(crate) mod stripes;
mod sync_timer;
mod testimony;
mod unsettled;

use crate::pg::{
    Context, Fences, GroupView, Me, Output, Replica, RequestToken, Settings, Tick, stored_groups,
};
use crate::store::{Progress, Store, StoreError, Submitted, Ticket, Transaction};
pub use access::Access;
use admission::Admission;
use bytes::Bytes;
pub use disk_watch::DiskWatch;
use peers::Peers;
use protocol::data::{DataRequest, DataResponse};
use protocol::failover::PRIMARY_LEASE_MS;
use protocol::map::{BLOCKED_MAX, ClusterMap, PgChange};
use protocol::meta::{DataServerReport, DiskRoom, FullRatios, PgReport};
use protocol::replication::{Holding, LogOp, PeerMessage, StreamBody};
use protocol::{DataServerId, MapEpoch, PgId};
use requests::Refinements;
pub(crate) use room::BYTES_MAX as WRITES_BYTES_MAX;
use room::WriteRoom;
pub use scrub::ScrubIntervals;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::task::spawn_local;
use unsettled::Unsettled;

/// How often replicas see time pass.
const TICK: Duration = Duration::from_millis(50);
/// Changes of configurations on their way to the metadata leader; a replica asks again later for more.
const PROPOSALS_MAX: usize = 1024;

/// Bytes of other data servers' messages that wait for a busy store, over all groups.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// A wish to change a group's configuration.
pub struct Proposal {
    /// The group.
    pub pg: PgId,
    /// Version that it is based on.
    pub version: u64,
    /// The change.
    pub change: PgChange,
}

/// How this server ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was told to.
    Stopped,
    /// Its disk is not what it must be, or the cluster does not want it: a sentence.
    Failed(String),
}

/// See the module.
pub struct Driver {
    /// Who this is.
    pub me: Me,
    settings: Settings,
    /// The store.
    pub store: Arc<Store>,
    groups: RefCell<BTreeMap<PgId, Replica>>,
    /// The map, once one was received.
    pub map: RefCell<Option<ClusterMap>>,
    /// Its epoch, for those who wait for a newer one.
    epoch: watch::Sender<MapEpoch>,
    /// Of that map.
    fences: RefCell<Rc<Fences>>,
    /// Some replicas have not seen that map.
    owes_map: Cell<bool>,
    lease_until: Cell<Tick>,
    primary_lease_until: Cell<Tick>,
    /// It has had a primary lease.
    is_admitted: Cell<bool>,
    starts: RefCell<starts::Starts>,
    pub(crate) watermark: RefCell<crate::watermark::Watermark>,
    waiting: RefCell<BTreeMap<RequestToken, oneshot::Sender<(DataResponse, Bytes)>>>,
    next_token: Cell<u64>,
    unsettled: RefCell<Unsettled>,
    seen: Cell<(u64, u64)>,
    peers: Peers,
    proposals: mpsc::Sender<Proposal>,
    /// Rings when a newer map is needed.
    pub map_needed: Notify,
    corrupt_blocks: Cell<u64>,
    admission: Admission,
    stripes: stripes::Stripes,
    /// Objects and bytes copied to other members since the start.
    copied: Cell<(u64, u64)>,
    pace: RefCell<pace::Pace>,
    started: Tick,
    /// How often groups are scrubbed.
    pub scrub_every: Cell<ScrubIntervals>,
    /// As the metadata cluster said last.
    ratios: Cell<FullRatios>,
    /// For writes in service.
    write_room: WriteRoom,
    /// For reads that wait for the disk.
    cold_reads: Arc<Semaphore>,
    awaited: RefCell<cold::Awaited>,
    /// For copies that read their sources.
    copies: Semaphore,
    /// See [`DiskRoom::file_system`].
    pub file_system: Cell<u64>,
    /// Requests refused since the start, as their maps were outdated.
    outdated: Cell<u64>,
    /// Why this server ends, once it does. From then on no replica does or says anything, so that others may take over at once.
    pub ending: RefCell<Option<Ending>>,
    /// Rung when it failed.
    pub failed: Notify,
    /// Rung with `ending`, for the session.
    pub leaving: Notify,
    disk: RefCell<DiskWatch>,
    syncs: RefCell<sync_timer::SyncTimer>,
    pub(crate) longest_turn: RefCell<protocol::metrics::LongestTurn>,
}

impl Driver {
    /// Loads every group that the store holds.
    ///
    /// # Errors
    /// The store says no.
    pub fn load(
        me: Me,
        settings: Settings,
        store: Arc<Store>,
        peers: Peers,
    ) -> Result<(Rc<Self>, mpsc::Receiver<Proposal>), StoreError> {
        let mut access = Access::new(&store);
        let mut groups = BTreeMap::new();
        for pg in stored_groups(&mut access)? {
            groups.insert(pg, Replica::load(pg, me, settings, &mut access)?);
        }
        let (proposals, wishes) = mpsc::channel(PROPOSALS_MAX);
        let driver = Self {
            me,
            settings,
            store,
            groups: RefCell::new(groups),
            map: RefCell::default(),
            epoch: watch::Sender::default(),
            fences: RefCell::default(),
            owes_map: Cell::new(false),
            lease_until: Cell::default(),
            primary_lease_until: Cell::default(),
            is_admitted: Cell::default(),
            starts: RefCell::default(),
            watermark: RefCell::default(),
            waiting: RefCell::default(),
            next_token: Cell::new(1),
            unsettled: RefCell::default(),
            seen: Cell::new((0, 0)),
            peers,
            proposals,
            map_needed: Notify::new(),
            corrupt_blocks: Cell::new(0),
            admission: Admission::default(),
            stripes: stripes::Stripes::default(),
            copied: Cell::new((0, 0)),
            pace: RefCell::default(),
            started: now(),
            scrub_every: Cell::default(),
            ratios: Cell::default(),
            write_room: WriteRoom::default(),
            cold_reads: Arc::new(Semaphore::new(cold::READS_MAX)),
            awaited: RefCell::default(),
            copies: Semaphore::new(ranges::COPIES_MAX),
            file_system: Cell::default(),
            outdated: Cell::default(),
            ending: RefCell::default(),
            failed: Notify::new(),
            leaving: Notify::new(),
            disk: RefCell::default(),
            syncs: RefCell::default(),
            longest_turn: RefCell::default(),
        };
        Ok((Rc::new(driver), wishes))
    }

    /// Where every group stands, for a leader that knows no tombstones.
    pub fn positions(&self) -> Vec<(PgId, Holding)> {
        let groups = self.groups.borrow();
        groups.iter().map(|(pg, replica)| (*pg, replica.holding())).collect()
    }

    /// For the heartbeat.
    pub fn report(&self) -> DataServerReport {
        self.store.follow_file_system();
        let space = self.store.space();
        let groups: Vec<(PgId, PgReport)> =
            self.groups.borrow().iter().filter_map(|(pg, r)| Some((*pg, r.report()?))).collect();
        let outside =
            self.groups.borrow().iter().filter_map(|(pg, r)| Some((*pg, r.holding_outside()?))).collect();
        let (spare, growth) = self.store.room_on_disk();
        let mut report = DataServerReport {
            disk: Some(DiskRoom { file_system: self.file_system.get(), spare, growth }),
            outdated: self.outdated.get(),
            capacity: space.capacity,
            used: space.used,
            corrupt_blocks: self.corrupt_blocks.get(),
            groups,
            outside,
            copied_objects: self.copied.get().0,
            copied_bytes: self.copied.get().1,
            refused: self.admission.refused() + self.peers.refused(),
        };
        if self.store.has_run_out() {
            report.mark_full(self.ratios.get());
        }
        report
    }

    /// The session with the metadata cluster is alive until then.
    pub(crate) fn extend_lease(&self, until: Tick) {
        self.lease_until.set(self.lease_until.get().max(until));
    }

    /// The leader has confirmed a request that was sent at `sent`, and the map is as new as its answer.
    fn extend_primary_lease(&self, sent: Tick) {
        self.primary_lease_until.set(self.primary_lease_until.get().max(Tick(sent.0 + PRIMARY_LEASE_MS)));
    }

    /// When this server counts as full.
    pub fn set_full_ratios(&self, ratios: FullRatios) {
        self.ratios.set(ratios);
        self.store.set_full_ratio(f64::from(ratios.full) / f64::from(FullRatios::ONE));
    }

    /// The session is gone.
    pub(crate) fn end_lease(&self) {
        self.lease_until.set(Tick(0));
    }

    /// Epoch of the map at hand; 0 before there is one.
    pub fn map_epoch(&self) -> MapEpoch {
        self.map.borrow().as_ref().map_or(MapEpoch(0), |map| map.epoch)
    }

    /// A split made a group: its replica begins, and sees the map at hand.
    fn begin(self: &Rc<Self>, pg: PgId, ticket: Ticket) {
        let mut access = Access::new(&self.store);
        match Replica::load_newborn((pg, ticket), self.me, self.settings, &mut access) {
            Ok(replica) => drop(self.groups.borrow_mut().insert(pg, replica)),
            Err(error) => return self.fail(&format!("cannot load placement group {pg}: {error}")),
        }
        self.unsettled.borrow_mut().note(pg, ticket);
        self.show_group(pg);
    }

    fn ensure(self: &Rc<Self>, pg: PgId) {
        if self.groups.borrow().contains_key(&pg) {
            return;
        }
        match Replica::load(pg, self.me, self.settings, &mut Access::new(&self.store)) {
            Ok(replica) => drop(self.groups.borrow_mut().insert(pg, replica)),
            Err(error) => self.fail(&format!("cannot load placement group {pg}: {error}")),
        }
    }

    /// Hands a request to its group; the answer comes through the receiver.
    pub fn submit(
        self: &Rc<Self>,
        pg: PgId,
        body: DataRequest,
        payload: Bytes,
    ) -> oneshot::Receiver<(DataResponse, Bytes)> {
        self.submit_refined(pg, body, payload, Refinements::default())
    }

    fn submit_refined(
        self: &Rc<Self>,
        pg: PgId,
        body: DataRequest,
        payload: Bytes,
        Refinements { mask, versioning }: Refinements,
    ) -> oneshot::Receiver<(DataResponse, Bytes)> {
        let token = RequestToken(self.next_token.get());
        self.next_token.set(token.0 + 1);
        let (answer, answered) = oneshot::channel();
        self.waiting.borrow_mut().insert(token, answer);
        if self.owes_map.get() {
            self.show_group(pg);
        }
        if !self.step(pg, |replica, cx| replica.handle_request(cx, token, (body, versioning), payload, mask))
        {
            // The receiver says "dropped", which its owner turns into "not the primary".
            self.waiting.borrow_mut().remove(&token);
        }
        answered
    }

    /// Hands in a message of another data server.
    pub fn message(self: &Rc<Self>, from: DataServerId, pg: PgId, message: PeerMessage, payload: Bytes) {
        if self.map.borrow().as_ref().is_some_and(|map| map.removed_pools.contains(&pg.pool)) {
            return;
        }
        if let PeerMessage::Stream { body: StreamBody::Append { entry, .. }, .. } = &message
// Background work is no load of clients.
&& (entry.request.is_some() || matches!(entry.op, LogOp::Trim { .. }))
        {
            self.pace.borrow_mut().note_request(now().0, payload.len(), Duration::ZERO);
        }
        self.ensure(pg);
        if !payload.is_empty() && !self.has_room_for(pg) {
            // The gap is noticed, and the other one starts over.
            return tracing::debug!("a message for group {pg} is dropped: too much waits for the disk");
        }
        self.step(pg, |replica, cx| replica.handle_message(cx, from, message, payload));
    }

    /// Whether bytes for this group are taken at once, or may wait with those of all others.
    fn has_room_for(&self, pg: PgId) -> bool {
        let groups = self.groups.borrow();
        groups.get(&pg).is_none_or(Replica::takes_messages)
            || groups.values().map(Replica::waiting_bytes).sum::<usize>() < WAITING_BYTES_MAX
    }

    /// A link came or went.
    pub fn link(self: &Rc<Self>, server: DataServerId, up: bool) {
        for pg in self.group_ids() {
            self.step(pg, |replica, cx| replica.handle_link(cx, server, up));
        }
    }

    fn group_ids(&self) -> Vec<PgId> {
        self.groups.borrow().keys().copied().collect()
    }

    /// One event for one replica, then what it wants done. `false` if there is no such replica.
    fn step(self: &Rc<Self>, pg: PgId, event: impl FnOnce(&mut Replica, &mut Context<'_>)) -> bool {
        if self.ending.borrow().is_some() {
            return false;
        }
        let began = std::time::Instant::now();
        let awaited = self.awaited.borrow();
        let mut access =
            Access { ratios: self.ratios.get(), awaited: Some(&awaited), ..Access::new(&self.store) };
        let outputs = {
            let mut groups = self.groups.borrow_mut();
            let Some(replica) = groups.get_mut(&pg) else { return false };
            let mut cx = Context {
                now: now(),
                lease_until: self.lease_until.get(),
                unix_s: unix_s(),
                store: &mut access,
            };
            replica.set_primary_lease(self.primary_lease_until.get());
            replica.share_cold(&self.stripes.shared);
            if replica.has_stripes() {
                stripes::note_stripes(self, pg.pool);
            }
            event(replica, &mut cx);
            // Small transactions are mostly written when they are submitted: no need to wait for a wake-up.
            let Progress { written, durable, .. } = cx.store.progress();
            if (written, durable) != self.seen.get() {
                replica.handle_progress(&mut cx, written, durable);
            }
            let mut outputs = Vec::new();
            while let Some(output) = replica.poll_output() {
                outputs.push(output);
            }
            outputs
        };
        if let Some(ticket) = access.submitted {
            self.unsettled.borrow_mut().note(pg, ticket);
            self.syncs.borrow_mut().submitted(access.bytes);
        }
        if !outputs.is_empty() {
            let written = self.store.progress().borrow().written;
            self.watermark.borrow_mut().raise(written);
        }
        let cold = access.cold;
        drop(awaited);
        self.resume_when_warm(pg, cold);
        stripes::run_tasks(self, pg);
        for output in outputs {
            if self.ending.borrow().is_none() {
                self.carry_out(pg, output);
            }
        }
        self.longest_turn.borrow_mut().note(began);
        true
    }

    fn carry_out(self: &Rc<Self>, pg: PgId, output: Output) {
        match output {
            Output::Send { to, message, payload } => self.peers.send(to, pg, message, payload),
            Output::Reply { token, response, payload } => {
                if let Some(answer) = self.waiting.borrow_mut().remove(&token) {
                    // Who asked may be gone.
                    let _ = answer.send((response, payload));
                }
            }
            Output::Propose { version, change } => {
                if self.proposals.try_send(Proposal { pg, version, change }).is_err() {
                    tracing::debug!("group {pg} asks for a change later: too many are under way");
                }
            }
            Output::RequestDurable(ticket) => self.request_durable(pg, ticket),
            Output::WaitRoom => self.wait_for_room(pg),
            Output::FetchMap => self.map_needed.notify_one(),
            Output::CorruptBlock => self.corrupt_blocks.set(self.corrupt_blocks.get() + 1),
            Output::Copied { whole, bytes } => {
                let (objects, before) = self.copied.get();
                self.copied.set((objects + u64::from(whole), before + bytes as u64));
            }
            Output::Born { pg, ticket } => self.begin(pg, ticket),
            Output::Removed => drop(self.groups.borrow_mut().remove(&pg)),
            Output::Fatal(error) => self.fail(&error.to_string()),
        }
    }

    /// Makes a group durable and tells it so, also if all of it was submitted before this start.
    fn request_durable(self: &Rc<Self>, pg: PgId, ticket: Ticket) {
        self.store.request_durable(ticket);
        let Progress { written, durable, .. } = self.store.progress().borrow().clone();
        if durable >= ticket.0 {
            // Not before the replica's other outputs are carried out: messages keep their order.
            let driver = self.clone();
            spawn_local(async move {
                driver.step(pg, |replica, cx| replica.handle_progress(cx, written, durable));
            });
        } else {
            self.syncs.borrow_mut().requested(now(), ticket.0);
            self.unsettled.borrow_mut().note(pg, ticket);
        }
    }

    fn wait_for_room(self: &Rc<Self>, pg: PgId) {
        let (driver, room) = (self.clone(), self.store.room());
        spawn_local(async move {
            // A split asks again after each of its steps.
            tokio::task::yield_now().await;
            match room.await {
                Ok(()) => drop(driver.step(pg, |replica, cx| replica.handle_room(cx))),
                Err(error) => driver.fail(&error.to_string()),
            }
        });
    }

    /// Stops the server: its disk is not what it must be.
    pub fn fail(&self, why: &str) {
        if self.ending.borrow().is_none() {
            tracing::error!("this data server stops: {why}");
            self.end(Ending::Failed(why.to_owned()));
            self.failed.notify_waiters();
            self.failed.notify_one();
        }
    }

    /// Ends whatever this server does, and its session as soon as the metadata cluster hears of it.
    pub fn end(&self, ending: Ending) {
        self.end_lease();
        *self.ending.borrow_mut() = Some(ending);
        self.leaving.notify_one();
    }

    /// Why it cannot go on, if that is why it ends.
    pub fn failure(&self) -> Option<String> {
        match &*self.ending.borrow() {
            Some(Ending::Failed(why)) => Some(why.clone()),
            Some(Ending::Stopped) | None => None,
        }
    }

    /// Whether the disk still completes what it is asked for.
    fn watch_disk(&self) {
        self.store.look_at_disk();
        if let Some(why) = self.disk.borrow_mut().check(now(), &self.store) {
            self.fail(&why);
        }
    }

    /// Tells replicas how far the store has come, as long as it lives.
    pub(crate) async fn follow_store(self: Rc<Self>) {
        let mut progress = self.store.progress();
        loop {
            let Progress { written, durable, failed } = progress.borrow_and_update().clone();
            if let Some(why) = failed {
                return self.fail(&why);
            }
            self.progress(written, durable);
            if progress.changed().await.is_err() {
                return;
            }
        }
    }

    fn progress(self: &Rc<Self>, written: u64, durable: u64) {
        if self.seen.replace((written, durable)) == (written, durable) {
            return;
        }
        self.syncs.borrow_mut().advance(now(), durable);
        let concerned = self.unsettled.borrow_mut().advance(written, durable);
        for pg in concerned {
            self.step(pg, |replica, cx| replica.handle_progress(cx, written, durable));
        }
    }

    /// Lets time pass.
    pub async fn tick(self: Rc<Self>) {
        tokio::join!(self.clone().scrub(), stripes::run(self.clone()), self.keep_time());
    }

    async fn keep_time(self: Rc<Self>) {
        let mut interval = tokio::time::interval(TICK);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let began = std::time::Instant::now();
            if self.owes_map.get() {
                self.show_map(Vec::new());
            }
            for pg in self.group_ids() {
                self.step(pg, |replica, cx| replica.handle_tick(cx));
            }
            self.watch_disk();
            self.probe_disk();
            self.longest_turn.borrow_mut().note(began);
        }
    }

    /// Syncs a record of no meaning, if the disk was slow and no group asks for a sync.
    fn probe_disk(&self) {
        if !self.syncs.borrow().wants_probe(now()) || self.ending.borrow().is_some() {
            return;
        }
        let ops = vec![crate::store::Op::PutMeta {
            key: crate::pg::PROBE_KEY.into(),
            value: Bytes::from_static(b"1"),
        }];
        if let Ok(Submitted { ticket, .. }) = self.store.submit(&Transaction { ops, use_reserve: true }) {
            self.store.request_durable(ticket);
            self.syncs.borrow_mut().requested(now(), ticket.0);
        }
    }
}

/// What a map says about fenced sessions.
pub fn fences_of(map: &ClusterMap) -> Rc<Fences> {
    Rc::new(Fences::new(map.blocked.clone(), map.generation.sessions_from, BLOCKED_MAX))
}

/// What a map says about a group, if it knows it.
pub fn view_of(map: &ClusterMap, pg: PgId, fences: &Rc<Fences>) -> Option<GroupView> {
    let pool = map.pools.get(&pg.pool)?;
    Some(GroupView {
        config: map.pgs.get(&pg)?.clone(),
        epoch: map.epoch,
        fences: fences.clone(),
        size: pool.size as usize,
        min_size: pool.min_size as usize,
        pg_num: pool.pg_num,
        restored_at: map.generation.revision,
        is_everywhere: map.data_servers.len() <= pool.size as usize,
    })
}

/// Seconds since 1970.
pub(crate) fn unix_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Milliseconds of a clock that goes on in suspend.
pub fn now() -> Tick {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    #[allow(unsafe_code, reason = "no std clock counts suspended time")]
    // SAFETY: `time` is a valid timespec that outlives the call; CLOCK_BOOTTIME exists since Linux 2.6.39.
    let failed = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) };
    assert_eq!(failed, 0, "CLOCK_BOOTTIME can be read");
    Tick(time.tv_sec as u64 * 1000 + time.tv_nsec as u64 / 1_000_000)
}
