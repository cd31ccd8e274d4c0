//! Sends the state to a follower that is too far behind for the log, and receives and installs a leader's.

use zab::{PeerId, Role, SnapshotDescriptor, Tick, Zxid};

use super::{Driver, Event};
use crate::quorum::error::StorageError;
use crate::quorum::snapshot::{self, Reception, SnapshotError};
use crate::quorum::state_machine::StateMachine;
use crate::quorum::storage::{random_bytes, remove_states, state_path};

pub(super) struct Sending {
    pub(super) session: u64,
    pub(super) task: tokio::task::AbortHandle,
}

pub(super) struct Receiving {
    pub(super) id: u64,
    pub(super) task: tokio::task::AbortHandle,
}

impl Driver {
    pub(super) fn send_snapshot(
        &mut self,
        to: PeerId,
        session: u64,
        at_least: Zxid,
        state: &mut impl StateMachine,
    ) -> Result<(), StorageError> {
        let source = match state.snapshot_source() {
            Err(error) if !state.is_damaged() => return Err(StorageError::State(error)),
            source => source.ok().filter(|source| source.zxid() >= at_least),
        };
        let connection = self.quorum.inner.network.connection(to);
        let Some((source, connection)) = source.zip(connection) else {
            let now = self.quorum.now();
            self.quorum.inner.peer.borrow_mut().snapshot_failed(to, session, now);
            return Ok(());
        };
        let zxid = source.zxid();
        // Never 0, which names the state that began empty.
        let id = u64::from_le_bytes(random_bytes()?) | 1;
        tracing::info!(
            "Sending a snapshot at {zxid} to metadata server {to}, which is too far behind for the log."
        );
        self.quorum.inner.peer.borrow_mut().snapshot_started(to, session, zxid);
        let task = self.report_when_done(async move {
            let result = snapshot::send(connection, id, source).await;
            Event::SnapshotSent { to, session, result }
        });
        if let Some(before) = self.sending.insert(to, Sending { session, task }) {
            before.task.abort();
        }
        Ok(())
    }

    pub(super) fn handle_snapshot_sent(
        &mut self,
        to: PeerId,
        session: u64,
        result: Result<SnapshotDescriptor, SnapshotError>,
        now: Tick,
    ) {
        if self.sending.get(&to).is_none_or(|sending| sending.session != session) {
            return;
        }
        self.sending.remove(&to);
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
        let sink = match state.snapshot_sink(&reception.path) {
            Ok(sink) => sink,
            Err(error) => {
                tracing::error!("Cannot receive a snapshot from metadata server {from}: {error}.");
                return;
            }
        };
        tracing::info!("Receiving a snapshot at {} from metadata server {from}.", reception.zxid);
        let reporter = self.reporter.clone();
        let task = self.report_when_done(async move {
            let progress = || drop(reporter.send(Event::SnapshotProgress { from }));
            let result = reception.run(sink, progress).await;
            Event::SnapshotReceived { from, id, result }
        });
        self.receiving = Some(Receiving { id, task });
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
