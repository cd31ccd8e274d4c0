//! What a leader's driver does for a follower that was away: it reads its archive, or transfers its state.

use std::sync::Arc;

use metadata_server::quorum::StorageError;
use metadata_server::quorum::archive::{Archive, Retention};
use metadata_server::quorum::files::Directory;
use metadata_server::quorum::stream::Group;
use metadata_server::state::transfer::{Sender, describe};
use zab::{ArchiveRead, PeerId};

use super::server::{Image, Running};
use super::world::World;

const RANGE_BYTES: usize = 200;
const PIECE_BYTES: usize = 400;

/// A process's archive.
pub(crate) struct Archived {
    directory: Arc<dyn Directory>,
    /// What it keeps for whoever may come; `None` if it has no archive.
    bytes: Option<u64>,
    /// With the generation of the log that it reads.
    reader: Option<(u64, Archive)>,
}

impl Archived {
    pub(crate) fn new(directory: Arc<dyn Directory>, bytes: Option<u64>) -> Self {
        Self { directory, bytes, reader: None }
    }
}

impl Running {
    pub(crate) fn purge(&mut self, group: &Group) -> Result<(), StorageError> {
        let Some(bytes) = self.archive.bytes else { return self.stream.purge(group) };
        let pin = self.peer.archive_pins().into_iter().map(|(_, pin)| pin).min();
        self.stream.log().retain(Retention { bytes, pin, bytes_max: bytes + 100_000 });
        self.stream.purge(group)?;
        self.peer.set_archive_start(self.stream.log().extent().start);
        Ok(())
    }

    fn archive(&mut self) -> &mut Archive {
        let generation = self.peer.record().log_generation;
        let Archived { directory, reader, .. } = &mut self.archive;
        reader.take_if(|(of, _)| *of != generation);
        &mut reader.get_or_insert_with(|| (generation, Archive::new(directory.clone(), generation))).1
    }
}

impl World {
    /// Returns whether the follower's place is in the archive.
    pub(crate) fn sync_from_archive(&mut self, running: &mut Running, to: PeerId, session: u64) -> bool {
        let (tails, upto) = (running.peer.archived_tails(to, session), running.peer.delivered());
        let common = running.archive.bytes.and_then(|_| running.archive().common_with(&tails, upto));
        let Some(common) = common else { return false };
        self.log(|| format!("{to} is served from the archive after {common}"));
        self.counts.archive_syncs += 1;
        running.peer.sync_from_archive(to, session, common);
        true
    }

    pub(crate) fn read_archive(
        &mut self,
        id: PeerId,
        incarnation: u64,
        read: ArchiveRead,
    ) -> Result<(), String> {
        if self.server(id).incarnation != incarnation {
            return Ok(());
        }
        self.counts.archive_reads += 1;
        self.step(id, |running, moment| {
            let entries = running.archive().read(read.after, read.upto);
            running.peer.handle_archive_read(read, entries, moment.tick);
        })
    }

    /// Makes the partial state of `to` more like `image`, until so many pieces have arrived.
    pub(crate) fn transfer(&mut self, image: &Image, to: PeerId, pieces_max: usize) -> Result<(), String> {
        let held = self.server(to).partial.clone();
        let (mut rows, mut sender, mut next) = ((*held.0).clone(), Sender::new(PIECE_BYTES), Vec::new());
        let (mut pieces, mut is_resumed) = (0, false);
        while !sender.is_done() && pieces < pieces_max {
            let range =
                || describe(&held, &next, RANGE_BYTES).ok()?.inspect(|range| next.clone_from(&range.end));
            let Some(piece) = sender.step(image, range).map_err(|error| error.to_string())? else {
                is_resumed = true;
                continue;
            };
            rows.extract_if(piece.from..piece.to, |_, _| true).for_each(drop);
            rows.extend(piece.rows.into_iter().map(|(key, value)| (key.to_vec(), value)));
            pieces += 1;
        }
        if sender.is_done() && rows != *image.0 {
            return Err(format!("{to} has other rows than the state at {} that it was sent", image.zxid()));
        }
        self.counts.resumed_transfers += u64::from(is_resumed);
        self.server(to).partial = Image(Arc::new(rows));
        Ok(())
    }
}
