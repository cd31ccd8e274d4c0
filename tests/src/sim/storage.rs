//! What a server's driver does with its disk: keeps the storage stream moving, makes checkpoints, carries snapshots.

use std::sync::Arc;

use metadata_server::state::layers::Writes;
use zab::{PeerId, Role, SnapshotDescriptor, Zxid};

use super::server::{Image, Moment, Running};
use super::world::{Happening, World};

impl World {
    // ---- the disk -----------------------------------------------------------------------------------------------

    pub(crate) fn start_sync(&mut self, id: PeerId) {
        let time = self.time;
        let server = &self.servers[&id];
        let Some(running) = &server.running else { return };
        if running.is_syncing || running.pending.is_empty() || server.stalled_until > time {
            return;
        }
        let (incarnation, count) = (server.incarnation, running.pending.len());
        if let Some(running) = &mut self.server(id).running {
            running.is_syncing = true;
        }
        let (slow_until, slow_ms) = self.server(id).slow;
        let latency =
            self.rng.between(0, self.shape.sync_max_ms) + if time < slow_until { slow_ms } else { 0 };
        self.schedule(time + latency, Happening::Synced { server: id, incarnation, count });
    }

    pub(crate) fn synced(&mut self, id: PeerId, incarnation: u64, count: usize) -> Result<(), String> {
        let time = self.time;
        let server = self.server(id);
        if server.incarnation != incarnation || server.running.is_none() {
            return Ok(());
        }
        let is_stalled = server.stalled_until > time;
        if let Some(running) = &mut server.running {
            running.is_syncing = false;
        }
        if is_stalled {
            return Ok(());
        }
        let Some(mut running) = self.server(id).running.take() else { return Ok(()) };
        let synced = running.sync(count);
        let token = match synced {
            Ok(token) => token,
            Err(error) if !self.server(id).disk.has_power() => {
                self.log(|| format!("{id}: {error}"));
                self.server(id).running = Some(running);
                self.lose_power(id);
                let after = self.rng.between(1, 1_000);
                self.schedule_in(after, Happening::Restart { server: id });
                return Ok(());
            }
            Err(error) => {
                running.peer.handle_storage_failed();
                running.failure = Some(error.to_string());
                self.server(id).running = Some(running);
                return self.step(id, |_, _| ());
            }
        };
        let result = self.install_durable(id, &mut running, token);
        self.server(id).running = Some(running);
        result?;
        self.step(id, |running, moment| {
            if token > 0 {
                running.peer.handle_durable(token, moment.tick);
            }
        })
    }

    /// Switches to the snapshots whose record is on the disk.
    fn install_durable(&mut self, id: PeerId, running: &mut Running, token: u64) -> Result<(), String> {
        while let Some((due, snapshot)) = running.installing.front().copied()
            && due <= token
        {
            running.installing.pop_front();
            install(running, snapshot, &mut self.server(id).images);
            self.log(|| format!("{id} installed a snapshot at {}", snapshot.zxid));
            self.counts.installs += 1;
            self.gateway_installed(id);
            self.restored(id, snapshot.zxid)?;
            let progress = running.core.machine().progress();
            self.oracle.state(id, progress.revision, progress.digest)?;
        }
        Ok(())
    }

    // ---- checkpoints and snapshots ------------------------------------------------------------------------------

    pub(crate) fn checkpoint_if_due(&mut self, id: PeerId) {
        let (time, bytes) = (self.time, self.shape.checkpoint_bytes);
        let server = self.server(id);
        let incarnation = server.incarnation;
        let Some(running) = &mut server.running else { return };
        let is_due = running.applied_bytes >= bytes
            || running.applied_bytes > 0 && time >= running.checkpoint_at + 5_000;
        if is_due && !running.is_checkpointing {
            running.checkpoint_at = time;
            self.schedule_in(0, Happening::CheckpointDue { server: id, incarnation });
        }
    }

    pub(crate) fn start_checkpoint(&mut self, id: PeerId, incarnation: u64) -> Result<(), String> {
        let server = self.server(id);
        if server.incarnation != incarnation {
            return Ok(());
        }
        let Some(running) = &mut server.running else { return Ok(()) };
        if running.is_checkpointing {
            return Ok(());
        }
        running.applied_bytes = 0;
        let generation = running.generation;
        let Some((writes, zxid)) = running.core.checkpoint() else { return Ok(()) };
        running.is_checkpointing = true;
        let after = self.rng.between(1, 300);
        self.schedule_in(
            after,
            Happening::CheckpointEnds { server: id, incarnation, generation, writes, zxid },
        );
        Ok(())
    }

    pub(crate) fn end_checkpoint(
        &mut self,
        id: PeerId,
        incarnation: u64,
        generation: u64,
        writes: &Arc<Writes>,
        zxid: Zxid,
    ) -> Result<(), String> {
        let server = self.server(id);
        if server.incarnation != incarnation {
            return Ok(());
        }
        let Some(running) = &mut server.running else { return Ok(()) };
        running.is_checkpointing = false;
        if running.generation != generation {
            return Ok(());
        }
        let image = server.images.entry(running.state_id).or_default().with(writes);
        server.images.insert(running.state_id, image.clone());
        self.counts.checkpoints += 1;
        self.step(id, |running, _| {
            running.core.checkpointed(running.cache.over(image));
            running.peer.compact(zxid);
        })
    }

    pub(crate) fn send_snapshot(
        &mut self,
        id: PeerId,
        running: &mut Running,
        moment: Moment,
        to: PeerId,
        session: u64,
        at_least: Zxid,
    ) {
        let image = self.server(id).images.get(&running.state_id).cloned().unwrap_or_default();
        let zxid = image.zxid();
        if zxid < at_least || !self.network.is_open(id, to) {
            return running.peer.snapshot_failed(to, session, moment.tick);
        }
        self.snapshots += 1;
        let name = self.snapshots;
        self.log(|| format!("{id} sends {to} a snapshot at {zxid}"));
        running.peer.snapshot_started(to, session, zxid);
        running.sending.insert(to, session);
        let (incarnation, after) = (self.server(id).incarnation, self.rng.between(1, 300));
        let happening = Happening::SnapshotArrives { from: id, incarnation, to, session, id: name, image };
        self.schedule_in(after, happening);
    }

    pub(crate) fn snapshot_arrives(
        &mut self,
        from: PeerId,
        incarnation: u64,
        to: PeerId,
        session: u64,
        id: u64,
        image: Image,
    ) -> Result<(), String> {
        let sender = self.server(from);
        let is_wanted = sender.incarnation == incarnation
            && sender.running.as_mut().is_some_and(|r| r.sending.remove(&to) == Some(session));
        let snapshot = SnapshotDescriptor { id, zxid: image.zxid(), length: image.0.len() as u64, crc: 0 };
        if !is_wanted || (self.is_chaos && self.rng.chance(300)) {
            let pieces = self.rng.below(40) as usize;
            self.transfer(&image, to, pieces)?;
            let fail = |running: &mut Running, moment: Moment| {
                running.peer.snapshot_failed(to, session, moment.tick)
            };
            return if is_wanted { self.step(from, fail) } else { Ok(()) };
        }
        let receiver = self.server(to);
        let takes = receiver.running.as_ref().is_some_and(|r| r.role == Role::Looking);
        if !takes || receiver.is_paused || !self.network.is_open(from, to) {
            return self.step(from, |running, moment| running.peer.snapshot_failed(to, session, moment.tick));
        }
        self.transfer(&image, to, usize::MAX)?;
        let receiver = self.server(to);
        receiver.images.insert(id, std::mem::take(&mut receiver.partial));
        self.step(to, |running, moment| {
            running.receiving = Some(id);
            running.peer.snapshot_received(from, snapshot, moment.tick);
        })?;
        self.step(from, |running, moment| running.peer.snapshot_sent(to, session, snapshot, moment.tick))
    }
}

fn install(
    running: &mut Running,
    snapshot: SnapshotDescriptor,
    images: &mut std::collections::BTreeMap<u64, Image>,
) {
    let Some(image) = images.get(&snapshot.id).cloned() else {
        running.failure = Some(format!("the received state {} is gone", snapshot.id));
        return;
    };
    if let Err(error) = running.core.install(running.cache.over(image)) {
        running.failure = Some(error.to_string());
    }
    running.generation += 1;
    running.applied_bytes = 0;
    running.state_id = snapshot.id;
    images.retain(|id, _| *id == snapshot.id || running.receiving == Some(*id));
}
