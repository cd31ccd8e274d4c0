//! Connects the file with snapshots to the world.

use super::*;
use crate::pg::simulation::snapshotted::Sent;
use crate::pg::versions::is_hidden;

/// The number under which its requests travel.
pub(super) const CLIENT: usize = usize::MAX;
const STEP_MS: u64 = 5;

impl World {
    pub(in crate::pg::simulation) fn begin_snapshots(&mut self) {
        self.file = Some(SnapshottedFile::default());
        self.at(200, Event::ClientStep(CLIENT));
    }

    pub(super) fn step_snapshots(&mut self) {
        let Some(mut file) = self.file.take() else { return };
        if let Some(session) = file.abandon_writer(&mut self.rng) {
            let before = self.meta.epoch;
            let epoch = self.meta.fence(session);
            file.note_fence(epoch);
            self.clients.note_fence(epoch);
            self.publish(before);
        }
        for sent in file.step(self.now, &mut self.rng, &self.meta.map()) {
            let (delay, client) = (self.rng.latency(), CLIENT);
            let Sent { server, pg, attempt, body, versioning, payload } = sent;
            self.at(delay, Event::Request { server, pg, client, attempt, body, versioning, payload });
        }
        self.file = Some(file);
        self.at(STEP_MS, Event::ClientStep(CLIENT));
    }

    pub(super) fn answer_snapshots(&mut self, attempt: u64, response: DataResponse, payload: &Bytes) {
        if let Some(Err(problem)) =
            self.file.as_mut().map(|file| file.answer(self.now, attempt, response, payload))
        {
            self.problem = Some(format!("{problem} ({})", self.now));
        }
    }

    /// Manifests and saved objects on the members of all groups.
    pub(in crate::pg::simulation) fn hidden_objects(&self) -> Vec<crate::store::ObjectKey> {
        let members = self
            .meta
            .groups
            .iter()
            .flat_map(|(pg, config)| config.in_sync.iter().map(move |member| (pg, member)));
        let of_member = members.flat_map(|(pg, member)| {
            self.nodes[&member.server].store.objects().keys().filter(|key| key.pg == pg.to_u64())
        });
        of_member
            .filter(|key| is_hidden(key.inode) && !crate::pg::cold::RECORDS.contains(&key.inode))
            .copied()
            .collect()
    }

    pub(in crate::pg::simulation) fn fill_all_stores(&mut self) {
        self.nodes.values_mut().for_each(|node| node.store.room = protocol::replication::Room::Full);
    }
}
