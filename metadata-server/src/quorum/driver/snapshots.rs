//! Sends the state to a follower that is too far behind for the log, and receives and installs a leader's.

use std::sync::Arc;

use futures_util::FutureExt;
use protocol::transport::FrameSender;
use zab::{PeerId, Role, SnapshotDescriptor, Tick, Zxid};

use super::catch_up::CatchUp;
use super::{Driver, Event};
use crate::disk_layer::{RowSource, StateFile};
use crate::quorum::error::StorageError;
use crate::quorum::snapshot::{self, Reception, SnapshotError};
use crate::quorum::state_machine::{SnapshotSource, StateError, StateMachine};
use crate::quorum::storage::{remove_states, state_path};
use crate::quorum::transfer::{self, Offer};

pub(super) struct Sending {
    pub(super) session: u64,
    pub(super) task: tokio::task::AbortHandle,
}

pub(super) struct Receiving {
    pub(super) id: u64,
    pub(super) task: tokio::task::AbortHandle,
}

/// The last checkpoint, in the form that a follower takes.
enum Source {
    Transfer(Box<RowSource>, Offer),
    Plain(Box<dyn SnapshotSource>),
}

impl Source {
    fn of(file: &StateFile, bytes: u64) -> Result<Source, StateError> {
        // First, because a checkpoint may raise the format meanwhile.
        let splits = file.splits();
        let source = file.source()?;
        let rows = source.layer.rows()?;
        Ok(Source::Transfer(Box::new(source), Offer { rows, bytes, splits }))
    }

    fn zxid(&self) -> Zxid {
        match self {
            Source::Transfer(source, _) => source.zxid(),
            Source::Plain(source) => source.zxid(),
        }
    }
}

impl Driver {
    pub(super) fn send_snapshot(
        &mut self,
        to: PeerId,
        session: u64,
        at_least: Zxid,
        state: &mut impl StateMachine,
    ) -> Result<(), StorageError> {
        let connection = self.quorum.inner.network.connection(to);
        let source =
            match state.state_file().zip(self.quorum.inner.space.get()).filter(|_| connection.is_some()) {
                Some((file, space)) => Source::of(&file, space.state),
                None => state.snapshot_source().map(Source::Plain),
            };
        let source = match source {
            Err(error) if !state.is_damaged() => return Err(StorageError::State(error)),
            source => source.ok().filter(|source| source.zxid() >= at_least),
        };
        let Some((source, connection)) = source.zip(connection) else {
            let now = self.quorum.now();
            self.quorum.inner.peer.borrow_mut().snapshot_failed(to, session, now);
            return Ok(());
        };
        let zxid = source.zxid();
        // Never 0, which names the state that began empty.
        let id = u64::from_le_bytes(protocol::random_bytes()) | 1;
        tracing::info!(
            "Sending a snapshot at {zxid} to metadata server {to}, which is too far behind for the log."
        );
        self.quorum.inner.peer.borrow_mut().snapshot_started(to, session, zxid);
        let sending = match source {
            Source::Plain(source) => snapshot::send(connection, id, source).boxed(),
            Source::Transfer(source, offer) => {
                let mut catch_ups = self.quorum.inner.catch_ups.borrow_mut();
                let (attempts, progress) = match catch_ups.remove(&to) {
                    Some(CatchUp::State { attempts, progress, .. }) => {
                        (attempts + u32::from(!progress.lacks_room()), progress)
                    }
                    _ => (1, Arc::default()),
                };
                catch_ups
                    .insert(to, CatchUp::State { rows: offer.rows, attempts, progress: progress.clone() });
                transfer::send(connection, id, *source, offer, progress).boxed()
            }
        };
        let task =
            self.report_when_done(sending.map(move |result| Event::SnapshotSent { to, session, result }));
        self.note_sending(to, Sending { session, task });
        Ok(())
    }

    pub(super) fn note_sending(&mut self, to: PeerId, sending: Sending) {
        if let Some(before) = self.sending.insert(to, sending) {
            before.task.abort();
        }
    }

    /// Returns whether something was under way for that session.
    pub(super) fn end_sending(&mut self, to: PeerId, session: u64) -> bool {
        let is_it = self.sending.get(&to).is_some_and(|sending| sending.session == session);
        is_it && self.sending.remove(&to).inspect(|sending| sending.task.abort()).is_some()
    }

    pub(super) fn handle_snapshot_sent(
        &mut self,
        to: PeerId,
        session: u64,
        result: Result<SnapshotDescriptor, SnapshotError>,
        now: Tick,
    ) {
        if !self.end_sending(to, session) {
            return;
        }
        let mut peer = self.quorum.inner.peer.borrow_mut();
        match result {
            Ok(descriptor) => peer.snapshot_sent(to, session, descriptor, now),
            Err(error) => {
                tracing::warn!(
                    "The snapshot for metadata server {to} was not sent: {error}. It will ask again."
                );
                peer.snapshot_failed(to, session, now);
            }
        }
    }

    pub(super) fn receive_snapshot(
        &mut self,
        from: PeerId,
        reception: Reception,
        offer: Option<Box<(Offer, FrameSender)>>,
        state: &mut impl StateMachine,
    ) {
        let id = reception.id;
        let is_in_use = id == self.files.state_id || self.installing.iter().any(|(_, other)| other.id == id);
        // A leader that was deposed while it stood still may offer one, which must not end its successor's.
        if self.role != Role::Looking || self.asked != Some(from) || is_in_use {
            let before = self.quorum.inner.peer.borrow().counters();
            self.quorum.inner.peer.borrow_mut().snapshot_refused();
            return self.tell_of_nonsense(from, before);
        }
        if let Some(before) = self.receiving.take() {
            before.task.abort();
        }
        self.remove_old_states();
        self.needs_state = true;
        tracing::info!("Receiving a snapshot at {} from metadata server {from}.", reception.zxid);
        let reporter = self.reporter.clone();
        let progress = move || drop(reporter.send(Event::SnapshotProgress { from }));
        let receiving = match offer {
            Some(offer) => {
                let reserve = self.quorum.inner.space.get().map_or(0, |space| space.reserve);
                self.inbox.clone().receive(reception, *offer, reserve, progress).boxed()
            }
            None => match state.snapshot_sink(&reception.path) {
                Ok(sink) => reception.run(sink, progress).boxed(),
                Err(error) => {
                    return tracing::error!(
                        "Cannot receive a snapshot from metadata server {from}: {error}."
                    );
                }
            },
        };
        let task =
            self.report_when_done(receiving.map(move |result| Event::SnapshotReceived { from, id, result }));
        self.receiving = Some(Receiving { id, task });
    }

    /// This server needs no state of another.
    pub(super) fn clear_inbox(&mut self) {
        self.needs_state = false;
        if let Some(receiving) = &self.receiving {
            receiving.task.abort();
        }
        self.report_when_done(self.inbox.clone().clear().map(|()| Event::InboxCleared));
    }

    pub(super) fn handle_snapshot_received(
        &mut self,
        from: PeerId,
        id: u64,
        result: Result<SnapshotDescriptor, SnapshotError>,
        now: Tick,
    ) {
        if self.receiving.as_ref().is_none_or(|receiving| receiving.id != id) {
            return;
        }
        match result {
            // It stays in `receiving`, so that its file is kept until it is installed or another one comes.
            Ok(descriptor) => self.quorum.inner.peer.borrow_mut().snapshot_received(from, descriptor, now),
            Err(error) => {
                tracing::warn!("The snapshot from metadata server {from} did not arrive: {error}.");
                self.receiving = None;
            }
        }
    }

    pub(super) fn install(
        &mut self,
        snapshot: SnapshotDescriptor,
        state: &mut impl StateMachine,
    ) -> Result<(), StorageError> {
        let path = state_path(&self.files.path, snapshot.id);
        state.install(&path, snapshot.zxid).map_err(StorageError::State)?;
        tracing::info!("Installed the snapshot at {}.", snapshot.zxid);
        self.generation += 1;
        self.checkpoints.applied_bytes = 0;
        self.checkpoints.is_given_up = false;
        self.files.state_id = snapshot.id;
        self.receiving.take_if(|receiving| receiving.id == snapshot.id);
        self.remove_old_states();
        Ok(())
    }

    pub(super) fn remove_old_states(&self) {
        let is_needed = |id: u64| {
            id == self.files.state_id
                || self.installing.iter().any(|(_, snapshot)| snapshot.id == id)
                || self.receiving.as_ref().is_some_and(|receiving| receiving.id == id)
        };
        remove_states(&self.files.path, is_needed);
    }
}
