//! Serves followers from the archive, and notes for people how far they have come.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use protocol::MetadataServerId;
use protocol::diagnosis::Code;
use zab::{ArchiveRead, Entry, PeerId, Zxid};

use super::snapshots::Sending;
use super::{Driver, Event};
use crate::quorum::Quorum;
use crate::quorum::archive::{Archive, Retention};
use crate::quorum::transfer::Progress;

/// What a server's disk holds and could hold, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) state: u64,
    pub(crate) free: u64,
    /// What is to stay free.
    pub(crate) reserve: u64,
}

/// A follower that needs more than the leader has in memory.
pub(in crate::quorum) enum CatchUp {
    State { rows: u64, attempts: u32, progress: Arc<Progress> },
    Log { bytes_left: u64 },
}

pub(in crate::quorum) type CatchUps = BTreeMap<PeerId, CatchUp>;

impl Quorum {
    /// From the first call on, this server keeps an archive.
    pub(crate) fn note_space(&self, space: Space) {
        self.inner.space.set(Some(space));
    }

    /// Leader: a sentence for each follower that is catching up.
    pub(crate) fn catching_up(&self) -> Vec<(String, Option<Code>)> {
        let (connected, mut all) = (self.inner.network.connected(), self.inner.catch_ups.borrow_mut());
        let peer = self.inner.peer.borrow();
        let (pins, in_sync) =
            (BTreeMap::from_iter(peer.archive_pins()), BTreeMap::from_iter(peer.followers()));
        all.retain(|id, _| pins.contains_key(id) || !in_sync.contains_key(id));
        let present = all.iter().filter(|(id, _)| connected.contains(id));
        let warning = |(id, catch_up): (&PeerId, &CatchUp)| {
            let code = catch_up.advances().then_some(Code::CatchingUp(MetadataServerId(id.0)));
            (format!("metadata server {id} {}", catch_up.describe()), code)
        };
        present.map(warning).collect()
    }
}

impl CatchUp {
    /// False while the follower's disk has no room for the state.
    fn advances(&self) -> bool {
        !matches!(self, CatchUp::State { progress, .. } if progress.lacks.load(Ordering::Relaxed) > 0)
    }

    fn describe(&self) -> String {
        let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
        match self {
            CatchUp::Log { bytes_left } => {
                format!("is catching up: about {} MiB of the log are left", mebibytes(*bytes_left))
            }
            CatchUp::State { rows, attempts, progress } => match progress.lacks.load(Ordering::Relaxed) {
                0 => {
                    let done = progress.rows.load(Ordering::Relaxed);
                    let again =
                        if *attempts > 1 { format!(", in attempt {attempts}") } else { String::new() };
                    format!(
                        "is receiving the whole state: {} % of {rows} rows{again}",
                        100 * done / rows.max(&1)
                    )
                }
                lacks => format!(
                    "needs the whole state, for which its disk lacks {} MiB: free space there",
                    mebibytes(lacks)
                ),
            },
        }
    }
}

impl Driver {
    /// Tells the disk thread what to keep, and the peer what is kept.
    pub(super) fn tend_archive(&mut self) {
        let Some(Space { state, free, reserve }) = self.quorum.inner.space.get() else {
            return self.disk.retain(Retention::default());
        };
        let mut peer = self.quorum.inner.peer.borrow_mut();
        let extent = self.disk.extent();
        peer.set_archive_start(extent.start);
        let pin = peer.archive_pins().into_iter().map(|(_, pin)| pin).min();
        let room = (extent.bytes + free).saturating_sub(reserve);
        let is_alone = peer.pending_membership().unwrap_or(peer.membership()).members().count() == 1;
        // A log is of no use that ends before the leader's archive begins. A new member is sent the state.
        self.disk.retain(if self.needs_state || (is_alone && pin.is_none()) {
            Retention::default()
        } else {
            Retention::new(state, room, pin)
        });
    }

    /// Begins to look for a follower's place in the archive. Returns false if it cannot be served from there.
    pub(super) fn search_archive(&mut self, to: PeerId, session: u64, at_least: Zxid) -> bool {
        if self.quorum.connection(to).is_none() || self.quorum.inner.space.get().is_none() {
            return false;
        }
        let (tails, upto) =
            self.quorum.with_peer(|peer, _| (peer.archived_tails(to, session), peer.delivered()));
        let search = self.with_archive(move |archive| archive.common_with(&tails, upto));
        let task = self.report_when_done(async move {
            Event::ArchiveSearched { to, session, at_least, common: search.await }
        });
        self.note_sending(to, Sending { session, task });
        true
    }

    /// Begins a read that the peer asks for. Returns false if there is none.
    pub(super) fn read_archive(&mut self) -> bool {
        let Some(read) = self.quorum.with_peer(|peer, _| peer.poll_archive_read()) else { return false };
        let reading = self.with_archive(move |archive| {
            (archive.read(read.after, read.upto), archive.segments_after(read.after))
        });
        self.report_when_done(async move {
            let (entries, segments) = reading.await;
            Event::ArchiveRead { read, entries, segments }
        });
        true
    }

    pub(super) fn handle_archive_read(&mut self, read: ArchiveRead, entries: Vec<Entry>, segments: u64) {
        if entries.is_empty() {
            tracing::warn!(
                "The log after {} cannot be read any more, so metadata server {} gets the state.",
                read.after,
                read.to
            );
        }
        let bytes_left = segments * self.files.segment_bytes;
        self.quorum.inner.catch_ups.borrow_mut().insert(read.to, CatchUp::Log { bytes_left });
        self.quorum.with_peer(|peer, now| peer.handle_archive_read(read, entries, now));
    }

    /// Runs `work` on another thread.
    fn with_archive<T, W>(&mut self, work: W) -> impl Future<Output = T> + Send + use<T, W>
    where
        T: Default + Send + 'static,
        W: FnOnce(&mut Archive) -> T + Send + 'static,
    {
        let generation = self.quorum.inner.peer.borrow().record().log_generation;
        let known = self.archive.take().filter(|(of, _)| *of == generation);
        let new =
            || (generation, Arc::new(Mutex::new(Archive::new(self.files.directory.clone(), generation))));
        let archive = self.archive.insert(known.unwrap_or_else(new)).1.clone();
        let thread = tokio::task::spawn_blocking(move || {
            work(&mut archive.lock().unwrap_or_else(PoisonError::into_inner))
        });
        async move { thread.await.unwrap_or_default() }
    }
}
