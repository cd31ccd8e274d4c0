//! The loop that owns this server's member of the quorum.
//!
//! One task, one closed list of everything that can happen ([`Event`]), one closed list of everything to do
//! ([`zab::Output`]). After each event the outputs are carried out in order until there are none.
//!
//! | task or thread | writes | starts, stops |
//! |---|---|---|
//! | the driver (runtime's thread) | the peer, the state machine | [`Driver::run`] |
//! | disk thread, spare thread (`disk`) | log, record, mark | with the driver |
//! | dialers and readers (`transport`) | nothing but queues | with the driver |
//! | checkpoint (blocking) | the current state file | one at a time, detached from the commit path |
//! | archive reader (blocking) | nothing | for one segment at a time |
//! | snapshot sender, receiver (blocking) | a new state file | one per follower; one |
//!
//! Nothing here holds a lock while it waits, and no lock is shared between snapshots, checkpoints and commits.

mod catch_up;
mod checkpoints;
mod snapshots;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};
use zab::{ArchiveRead, Body, Entry, Membership, Output, PeerId, Role, SnapshotDescriptor, Tick, Zxid};

use super::archive::Archive;
use super::disk::{Disk, DiskOperation};
use super::error::StorageError;
use super::files::Directory;
use super::handle::{Quorum, QuorumConfig, QuorumError, addresses};
use super::snapshot::{Reception, SnapshotError};
use super::state_machine::{StateError, StateMachine};
use super::storage::state_path;
use super::transfer::Inbox;
use super::transport::NetworkEvent;
pub(super) use catch_up::CatchUps;
pub(crate) use catch_up::Space;
use checkpoints::Checkpoints;
use snapshots::{Receiving, Sending};

/// Messages taken before outputs are carried out, so that they share one group commit.
const MESSAGES_AT_ONCE: usize = 64;
/// What a transaction is reckoned to take beside its bytes.
const TXN_BYTES: u64 = 64;
/// A server that does nothing for so long is told of in its log, once a minute: its peers may soon take it for dead.
const STANDSTILL_MS: u64 = 300;
const STANDSTILL_TOLD_MS: u64 = 60_000;
/// How long a server that stops waits for its last messages to leave.
const FAREWELL: Duration = Duration::from_millis(200);

/// The directory's files that the driver looks after.
pub(super) struct Files {
    pub(super) path: PathBuf,
    pub(super) directory: Arc<dyn Directory>,
    /// The current state file.
    pub(super) state_id: u64,
    pub(super) segment_bytes: u64,
}

/// Everything that can happen.
enum Event {
    /// [`Quorum::stop`] was called.
    Stop,
    /// Something was called on the handle and left outputs.
    Called,
    /// More of the storage stream is durable.
    Durable,
    /// A deadline of the peer has come.
    Deadline,
    Network(NetworkEvent),
    CheckpointEnded {
        generation: u64,
        result: Result<Zxid, StateError>,
    },
    CheckpointDue,
    ArchiveSearched {
        to: PeerId,
        session: u64,
        at_least: Zxid,
        common: Option<Zxid>,
    },
    ArchiveRead {
        read: ArchiveRead,
        entries: Vec<Entry>,
        /// From there to the end of the log.
        segments: u64,
    },
    InboxCleared,
    SnapshotSent {
        to: PeerId,
        session: u64,
        result: Result<SnapshotDescriptor, SnapshotError>,
    },
    SnapshotProgress {
        from: PeerId,
    },
    SnapshotReceived {
        from: PeerId,
        id: u64,
        result: Result<SnapshotDescriptor, SnapshotError>,
    },
}

/// Drives one member of the quorum. Made by [`Quorum::new`].
pub struct Driver {
    quorum: Quorum,
    disk: Disk,
    files: Files,
    applied: Zxid,
    role: Role,
    /// Servers of whose nonsense the log has a line.
    told: BTreeSet<PeerId>,
    /// The same for messages that came too late.
    told_stale: BTreeSet<PeerId>,
    /// When the log last had a line of a standstill.
    standstill_told_at: Option<Tick>,
    network: mpsc::Receiver<NetworkEvent>,
    checkpoints: Checkpoints,
    /// Counts installed snapshots: a checkpoint begun before one is void.
    generation: u64,
    /// Snapshots whose record is on its way to the disk.
    installing: VecDeque<(u64, SnapshotDescriptor)>,
    sending: BTreeMap<PeerId, Sending>,
    /// The leader that this server last asked to follow. Nobody else's snapshot is of use.
    asked: Option<PeerId>,
    receiving: Option<Receiving>,
    inbox: Inbox,
    /// A leader has offered its state, and this server is not in sync yet.
    needs_state: bool,
    /// With the generation of the log that it reads.
    archive: Option<(u64, Arc<Mutex<Archive>>)>,
    /// Ends of background work; bounded by the work that there can be.
    reports: mpsc::UnboundedReceiver<Event>,
    reporter: mpsc::UnboundedSender<Event>,
    background: JoinSet<()>,
}

impl Driver {
    pub(super) fn new(
        quorum: Quorum,
        config: &QuorumConfig,
        disk: Disk,
        files: Files,
        applied: Zxid,
        network: mpsc::Receiver<NetworkEvent>,
    ) -> Driver {
        let (reporter, reports) = mpsc::unbounded_channel();
        let checkpoints = Checkpoints {
            interval_ms: config.checkpoint_interval_ms,
            bytes: config.checkpoint_bytes,
            is_running: false,
            is_given_up: false,
            last_at: 0,
            considered_at: 0,
            applied_bytes: 0,
        };
        Driver {
            quorum,
            disk,
            inbox: Inbox::new(&files.path),
            needs_state: false,
            archive: None,
            files,
            applied,
            role: Role::Looking,
            told: BTreeSet::new(),
            told_stale: BTreeSet::new(),
            standstill_told_at: None,
            network,
            checkpoints,
            generation: 0,
            installing: VecDeque::new(),
            sending: BTreeMap::new(),
            asked: None,
            receiving: None,
            reports,
            reporter,
            background: JoinSet::new(),
        }
    }

    /// Runs until [`Quorum::stop`] or a failure of the storage. Dropping the future is like a crash.
    ///
    /// # Errors
    /// The storage failed. The role has ended; the process should end too and may be started again.
    pub async fn run(mut self, mut state: impl StateMachine) -> Result<(), QuorumError> {
        let found = state.applied();
        if found != self.applied {
            return Err(QuorumError::StateMoved { told: self.applied, found });
        }
        let result = self.run_until_stopped(&mut state).await;
        if result.is_err() {
            self.quorum.inner.peer.borrow_mut().handle_storage_failed();
            // What is left to say is said by the peer; the disk gets nothing more.
            while let Some(output) = self.poll_output() {
                self.tell(output, &mut state);
            }
        }
        self.say_farewell().await;
        self.quorum.inner.network.close();
        if result.is_ok() {
            self.make_last_checkpoint(&mut state).await;
        }
        self.background.shutdown().await;
        if result.is_ok() {
            self.disk.stop();
        }
        Ok(result?)
    }

    async fn run_until_stopped(&mut self, state: &mut impl StateMachine) -> Result<(), StorageError> {
        self.tend_archive();
        self.carry_out_outputs(state)?;
        loop {
            let event = self.next_event().await?;
            if matches!(event, Event::Stop) {
                self.quorum.step_down();
                return self.carry_out_outputs(state);
            }
            self.handle(event, state)?;
            self.carry_out_outputs(state)?;
        }
    }

    async fn next_event(&mut self) -> Result<Event, StorageError> {
        let inner = self.quorum.inner.clone();
        if inner.stop.get() {
            return Ok(Event::Stop);
        }
        // Not left to the timer below: under full load something else is always ready first, and the log would grow.
        if self.checkpoints.due_at().is_some_and(|due| due <= self.quorum.now()) {
            return Ok(Event::CheckpointDue);
        }
        let deadline = inner.peer.borrow().next_deadline();
        let deadline_at = deadline.map(|tick| self.quorum.instant(tick).into());
        let checkpoint_at = self.checkpoints.due_at().map(|tick| self.quorum.instant(tick).into());
        let event = tokio::select! {
            biased;
            changed = self.disk.changed() => changed.map(|()| Event::Durable),
            Some(report) = self.reports.recv() => Ok(report),
            () = sleep_until_some(deadline_at) => Ok(Event::Deadline),
            () = inner.wake.notified() => Ok(if inner.stop.get() { Event::Stop } else { Event::Called }),
            Some(event) = self.network.recv() => Ok(Event::Network(event)),
            () = sleep_until_some(checkpoint_at) => Ok(Event::CheckpointDue),
        };
        self.tell_of_standstill(deadline);
        event
    }

    /// `due` is when this server was to do something at the latest.
    fn tell_of_standstill(&mut self, due: Option<Tick>) {
        let now = self.quorum.now();
        let late = now.saturating_sub(due.unwrap_or(now));
        let is_news = self.standstill_told_at.is_none_or(|at| now.saturating_sub(at) >= STANDSTILL_TOLD_MS);
        if late >= STANDSTILL_MS && is_news {
            self.standstill_told_at = Some(now);
            tracing::warn!(
                "This metadata server did nothing for {late} ms: its machine was too busy or stood still. The others may \
                 have taken it for dead."
            );
        }
    }

    fn handle(&mut self, event: Event, state: &mut impl StateMachine) -> Result<(), StorageError> {
        let now = self.quorum.now();
        match event {
            // The outputs, or the loop's next round, are all that it is about.
            Event::Stop | Event::Called | Event::InboxCleared => {}
            Event::Durable => self.handle_durable(state, now)?,
            Event::Deadline => self.quorum.inner.peer.borrow_mut().handle_tick(now),
            Event::Network(event) => {
                self.handle_network(event, state, now)?;
                for _ in 1..MESSAGES_AT_ONCE {
                    let Ok(event) = self.network.try_recv() else { break };
                    self.handle_network(event, state, now)?;
                }
            }
            Event::CheckpointDue => self.handle_checkpoint_due(state, now),
            Event::CheckpointEnded { generation, result } => {
                self.handle_checkpoint_ended(generation, result, state)?;
            }
            Event::ArchiveSearched { to, session, at_least, common } if self.end_sending(to, session) => {
                match common {
                    Some(common) => {
                        tracing::info!(
                            "Sending the log after {common} to metadata server {to}, from the disk."
                        );
                        self.quorum.inner.peer.borrow_mut().sync_from_archive(to, session, common);
                    }
                    None => self.send_snapshot(to, session, at_least, state)?,
                }
            }
            Event::ArchiveSearched { .. } => {}
            Event::ArchiveRead { read, entries, segments } => {
                self.handle_archive_read(read, entries, segments)
            }
            Event::SnapshotSent { to, session, result } => {
                self.handle_snapshot_sent(to, session, result, now)
            }
            Event::SnapshotProgress { from } => {
                self.quorum.inner.peer.borrow_mut().snapshot_progress(from, now);
            }
            Event::SnapshotReceived { from, id, result } => {
                self.handle_snapshot_received(from, id, result, now);
            }
        }
        Ok(())
    }

    fn handle_durable(&mut self, state: &mut impl StateMachine, now: Tick) -> Result<(), StorageError> {
        let durable = self.disk.durable();
        while let Some((token, snapshot)) = self.installing.front().copied()
            && token <= durable
        {
            self.installing.pop_front();
            self.install(snapshot, state)?;
        }
        self.quorum.inner.peer.borrow_mut().handle_durable(durable, now);
        self.tend_archive();
        Ok(())
    }

    fn handle_network(
        &mut self,
        event: NetworkEvent,
        state: &mut impl StateMachine,
        now: Tick,
    ) -> Result<(), StorageError> {
        match event {
            NetworkEvent::Message { from, message } => {
                if let Body::Ack { progress, .. } = &message.body {
                    self.quorum.inner.acknowledged.borrow_mut().insert(from, progress.durable);
                }
                tracing::trace!(from = from.0, kind = message.kind(), "A message arrived.");
                let before = self.quorum.inner.peer.borrow().counters();
                self.quorum.inner.peer.borrow_mut().handle_message(from, message, now);
                self.tell_of_nonsense(from, before);
            }
            NetworkEvent::Disconnected { peer } => {
                self.quorum.inner.peer.borrow_mut().handle_peer_disconnected(peer, now);
            }
            NetworkEvent::SnapshotOffered { from, id, zxid, receiver, offer } => {
                let path = state_path(&self.files.path, id);
                let directory = self.files.directory.clone();
                self.receive_snapshot(from, Reception { id, zxid, receiver, path, directory }, offer, state);
            }
        }
        Ok(())
    }

    /// A message that made no sense, or came too late, is counted, and told of once per server.
    fn tell_of_nonsense(&mut self, from: PeerId, before: zab::Counters) {
        let now = self.quorum.inner.peer.borrow().counters();
        let makes_sense = (now.malformed, now.foreign) == (before.malformed, before.foreign);
        if !makes_sense && self.told.insert(from) {
            tracing::warn!(
                "Metadata server {from} sent a message that its role does not allow, or for a directory that is no \
                 member; it was ignored. More of its kind are counted: {now:?}."
            );
        }
        if now.stale > before.stale && self.told_stale.insert(from) {
            tracing::info!(
                "Metadata server {from} sent a message of an earlier epoch or session, as happens around elections; it was \
                 ignored. More of its kind are counted in `zabfs status`."
            );
        }
    }

    // ---- outputs ------------------------------------------------------------------------------------------------

    fn poll_output(&self) -> Option<Output> {
        self.quorum.inner.peer.borrow_mut().poll_output()
    }

    fn carry_out_outputs(&mut self, state: &mut impl StateMachine) -> Result<(), StorageError> {
        while let Some(output) = self.poll_output() {
            self.carry_out(output, state)?;
        }
        while self.read_archive() {}
        Ok(())
    }

    fn carry_out(&mut self, output: Output, state: &mut impl StateMachine) -> Result<(), StorageError> {
        match output {
            Output::Append { entries, token } => self.disk.push(DiskOperation::Append { entries, token }),
            Output::Truncate { after, token } => self.disk.push(DiskOperation::Truncate { after, token }),
            Output::SaveRecord { record, token } => {
                self.disk.push(DiskOperation::SaveRecord { record: Box::new(record), token })
            }
            Output::ProbeDisk { token } => self.disk.push(DiskOperation::Probe { token }),
            Output::InstallSnapshot { snapshot, record, token } => {
                self.installing.push_back((token, snapshot));
                self.disk.push(DiskOperation::SaveRecord { record: Box::new(record), token })
            }
            Output::PurgeLog { upto } => {
                self.tend_archive();
                self.disk.push(DiskOperation::Purge { upto })
            }
            Output::NeedSnapshot { to, session, at_least } if self.search_archive(to, session, at_least) => {
                Ok(())
            }
            Output::NeedSnapshot { to, session, at_least } => {
                self.send_snapshot(to, session, at_least, state)
            }
            told => {
                self.tell(told, state);
                Ok(())
            }
        }
    }

    /// Carries out what does not touch the disk.
    fn tell(&mut self, output: Output, state: &mut impl StateMachine) {
        match output {
            Output::Send { to, message } => {
                if matches!(message.body, Body::FollowerInfo { .. }) {
                    self.asked = Some(to);
                }
                self.quorum.inner.network.send(to, &message);
            }
            Output::Deliver { zxid, txn } => {
                self.checkpoints.applied_bytes += txn.len() as u64 + TXN_BYTES;
                state.apply(zxid, &txn);
            }
            Output::RoleChanged { role } => {
                let peer = self.quorum.inner.peer.borrow();
                let why =
                    if role == Role::Looking { format!(": {}", peer.why_looking()) } else { String::new() };
                tracing::info!("This metadata server is now {role:?}{why} ({peer}).");
                drop(peer);
                if matches!(self.role, Role::Leading { .. }) {
                    state.lost_proposals();
                }
                if role == Role::NotMember {
                    self.explain_exclusion();
                }
                self.quorum.inner.catch_ups.borrow_mut().clear();
                if role != Role::Looking {
                    self.clear_inbox();
                }
                self.role = role;
                state.role_changed(role);
            }
            Output::ReadReady { request, zxid } => state.read_ready(request, zxid),
            Output::MembershipChanged { committed, pending } => {
                self.connect_to_members(&committed, pending.as_ref());
            }
            Output::StopSnapshot { to, session } => {
                self.end_sending(to, session);
            }
            // Only after a failure: the disk gets nothing more.
            Output::Append { .. }
            | Output::Truncate { .. }
            | Output::SaveRecord { .. }
            | Output::ProbeDisk { .. }
            | Output::InstallSnapshot { .. }
            | Output::PurgeLog { .. }
            | Output::NeedSnapshot { .. } => {}
        }
    }

    fn connect_to_members(&self, committed: &Membership, pending: Option<&Membership>) {
        if committed.version > 1 || pending.is_some() {
            let next = pending.map_or(String::new(), |next| format!(", and {} is under way", members(next)));
            tracing::info!("The metadata servers of this cluster are {}{next}.", members(committed));
        }
        let inner = &self.quorum.inner;
        inner.network.set_members(committed, pending);
        inner.network.set_peers(&addresses(&inner.hints, committed, pending));
    }

    /// An operator finds this in the log of a server that takes no part.
    fn explain_exclusion(&self) {
        let peer = self.quorum.inner.peer.borrow();
        let (id, record) = (peer.id(), peer.record());
        if record.membership.removed.contains(&record.data_uuid) || !record.is_fresh() {
            tracing::warn!(
                "Metadata server {id} was removed from its cluster, which now is {}. It takes no part any more: stop \
                 it and delete its directory. It can come back with an empty one, by `zabfs metadata add`.",
                members(&record.membership)
            );
        } else {
            tracing::warn!(
                "Metadata server {id} is no member of its cluster, which is {}. It waits until it is added with \
                 `zabfs metadata add`.",
                members(&record.membership)
            );
        }
    }

    /// Waits shortly for the last messages to leave: those of a leader that resigns let the others elect at once.
    async fn say_farewell(&self) {
        let network = self.quorum.inner.network.clone();
        let sent = async {
            while network.queued_bytes() > 0 {
                sleep(Duration::from_millis(1)).await;
            }
            // What left the queues is in the transport's hands; closing now would discard it there.
            sleep(Duration::from_millis(20)).await;
        };
        // Who is not reached in time finds out by its own timeouts.
        let _ = timeout(FAREWELL, sent).await;
    }

    fn report_when_done(
        &mut self,
        work: impl Future<Output = Event> + Send + 'static,
    ) -> tokio::task::AbortHandle {
        // Reap what has ended, or the set would grow with every transfer.
        while self.background.try_join_next().is_some() {}
        let reporter = self.reporter.clone();
        self.background.spawn(async move {
            // Fails only when the driver is gone.
            let _ = reporter.send(work.await);
        })
    }
}

/// A membership in words: `1, 2, 3 and observer 4 (version 7)`.
fn members(membership: &Membership) -> String {
    let voters: Vec<String> = membership.voters.keys().map(PeerId::to_string).collect();
    let observers: String = membership.observers.iter().map(|id| format!(" and observer {id}")).collect();
    format!("{}{observers} (version {})", voters.join(", "), membership.version)
}

async fn sleep_until_some(at: Option<tokio::time::Instant>) {
    match at {
        Some(at) => sleep_until(at).await,
        None => std::future::pending().await,
    }
}
