//! Reading.
//!
//! The view at hand is used at once: data is asked for while the metadata leader confirms the view. "Unchanged"
//! means that the view held from before this read until the confirmation, so the bytes are those of one moment in
//! between. Otherwise the data is asked for again under the view that came instead. Under a read lease
//! nobody else changes the file, and nobody is asked.
//!
//! That holds for the bytes of one object. Where a read shows several, or the end of the file, the view is confirmed
//! *after* the data came: no other session's exclusive lease can have ended in between, nor can the end
//! have moved, so that each write is seen as a whole or not at all, and none without those before it. Who meets one such
//! change after the other takes the extending lease.
//!
//! Data of a member that is not primary counts only if that member's map was as new as the leader's, asked since the
//! read began: then no write that was acknowledged before can be missing. Otherwise the primary is asked.

use super::cached::{CachedRead, Caching};
use super::write_plan::shows_several;
use super::{Contents, ROUNDS_MAX};
use crate::backoff::Backoff;
use crate::core::write_lease::Need;
use crate::data::{Basis, ChunkedFile, CopySource, DataFailure, Piece, ReadBytes, Source};
use crate::engine::files::{Confirmed, Node, OpenFile};
use bytes::Bytes;
use protocol::data::IO_MAX;
use protocol::{Attr, Errno, FileView, InodeId, Layout, MapEpoch};
use std::rc::Rc;

/// A read that met this many changes in a row has everybody wait who would make the next.
const ROUNDS_FREE: u32 = 8;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Bytes of a file.
#[derive(Default)]
struct Fetched {
    parts: Vec<Bytes>,
    /// Oldest map of the members that answered in a primary's place.
    member: Option<MapEpoch>,
}

/// Whether what a member said may lack writes that were acknowledged before.
fn is_outdated(member: Option<MapEpoch>, confirmed: Option<&Confirmed>) -> bool {
    let least = confirmed.map_or(MapEpoch(u64::MAX), |confirmed| confirmed.map_epoch);
    member.is_some_and(|epoch| epoch < least)
}

impl Contents {
    /// The bytes in this range, up to the end of the file. Reads in sequence start a read-ahead.
    pub(crate) async fn read(
        self: &Rc<Self>,
        file: &OpenFile,
        offset: u64,
        size: u32,
        caching: Caching,
    ) -> Result<Vec<Bytes>, Errno> {
        file.check_read()?;
        if crate::engine::is_alias(file.inode()) {
            return Box::pin(self.snapshots.read(file.inode(), offset, size)).await;
        }
        let read = CachedRead { contents: self, node: &file.node, offset, size, caching };
        read.run(file.note_read(offset, size)).await
    }

    /// A file was opened whose bytes nobody here has. If it is small, they travel while its reader gets ready.
    pub(crate) fn expect_read(&self, file: &OpenFile) {
        let Some(view) = file.node.view().filter(|view| view.layout == Layout::Chunks) else { return };
        if file.node.writers.get() == 0
            && self.is_leased(&file.node, &view)
            && !self.data.blocks().has_blocks(file.inode())
        {
            let chunked =
                ChunkedFile { pool: view.pool, inode: view.attr.inode, chunk_size: view.chunk_size.max(1) };
            self.data.read_whole_ahead(&self.basis(&view), &chunked, view.attr.size);
        }
    }

    /// Reads without a handle.
    pub(crate) async fn read_inode(
        self: &Rc<Self>,
        inode: InodeId,
        offset: u64,
        size: u32,
    ) -> Result<Vec<Bytes>, Errno> {
        self.read_node(&self.files.node(inode), offset, size).await
    }

    /// A file's attributes and the bytes that belong to them; no bytes unless it is in chunks and has at most `size_max`.
    ///
    /// Another client's overwrite commits its times while its bytes are on their way, so this takes the exclusive lease.
    pub(crate) async fn read_settled(
        self: &Rc<Self>,
        inode: InodeId,
        size_max: u32,
    ) -> Result<(Attr, Option<Bytes>), Errno> {
        let node = self.files.node(inode);
        let _gate = node.gate.write().await;
        let using = match self.files.use_lease(&node, Need::Whole, self.meta.generation()).await {
            // An immutable file has no writers.
            Err(Errno::EPERM) => None,
            using => Some(using?),
        };
        let view = self.files.fetch_view(&node, 0).await?;
        let is_wanted = view.layout == Layout::Chunks && view.attr.size <= size_max.into();
        let fetched =
            if is_wanted { Some(self.fetch(&view, 0, size_max, Source::Primary).await?) } else { None };
        drop(using);
        node.lease.left().await;
        Ok((view.attr, fetched.map(|fetched| fetched.parts.concat().into())))
    }

    pub(super) async fn read_node(
        self: &Rc<Self>,
        node: &Node,
        offset: u64,
        size: u32,
    ) -> Result<Vec<Bytes>, Errno> {
        let end = offset.saturating_add(size.into());
        let _reading = self.files.begin_read(node, offset..end).await;
        if let Some((file_size, bytes)) = self.meta.read_leased(node.inode, offset, size) {
            let (have, mut parts) = (bytes.len() as u64, vec![bytes]);
            pad(&mut parts, have, file_size.saturating_sub(offset).min(size.into()));
            return Ok(parts);
        }
        let mut backoff = Backoff::short();
        let mut fresh: Option<Confirmed> = None;
        let mut source = Source::Any;
        for round in 0..ROUNDS_MAX {
            if round >= ROUNDS_FREE {
                match self.read_held(node, offset, size).await? {
                    Some(parts) => return Ok(parts),
                    None => continue,
                }
            }
            let wholes = node.lease.between_wholes().await;
            let (view, read, confirmed) = match (fresh.take(), node.view()) {
                (Some(confirmed), _) => {
                    let read = self.fetch(&confirmed.view, offset, size, source).await;
                    if self.shows_several(&confirmed.view, offset, size).await {
                        let later = self.files.confirm_view(node, confirmed.view.data_revision).await?;
                        if is_mixed(&confirmed.view, &later.view, end) {
                            fresh = Some(later);
                            continue;
                        }
                    }
                    (confirmed.view.clone(), read, Some(confirmed))
                }
                (None, None) => {
                    fresh = Some(self.files.confirm_view(node, 0).await?);
                    continue;
                }
                // A size change of this session holds the gate, and others may see its commit before its answer is here.
                (None, Some(view))
                    if self.files.is_surely_held(node, &view) && node.gate.try_read().is_ok() =>
                {
                    let careful = if source == Source::Any { Source::PrimaryFirst } else { source };
                    let read = self.fetch(&view, offset, size, careful).await;
                    // Still held at the end: the view held all the time, unless this session itself made the file longer.
                    let is_end = |now: Rc<FileView>| end <= view.attr.size || now.attr.size == view.attr.size;
                    if !(self.files.is_surely_held(node, &view) && node.view().is_some_and(is_end)) {
                        continue;
                    }
                    let asks = matches!(&read, Ok(fetched) if fetched.member.is_some());
                    let confirmed = if asks {
                        Some(self.files.confirm_view(node, view.data_revision).await?)
                    } else {
                        None
                    };
                    (view, read, confirmed)
                }
                (None, Some(view)) if !node.members_answer.get() && self.is_leased(node, &view) => {
                    let read = self.fetch(&view, offset, size, source).await;
                    let by_member = matches!(&read, Ok(fetched) if fetched.member.is_some());
                    node.members_answer.set(by_member);
                    if !by_member && self.is_leased(node, &view) {
                        (view, read, None)
                    } else {
                        let confirmed = self.files.confirm_view(node, view.data_revision).await?;
                        if confirmed.view.data_revision != view.data_revision {
                            fresh = Some(confirmed);
                            continue;
                        }
                        (view, read, Some(confirmed))
                    }
                }
                (None, Some(view)) => {
                    let fetching = self.fetch(&view, offset, size, source);
                    let confirming = self.files.confirm_view(node, view.data_revision);
                    let (read, confirmed) = if self.shows_several(&view, offset, size).await {
                        (fetching.await, confirming.await)
                    } else {
                        tokio::join!(fetching, confirming)
                    };
                    node.members_answer.set(matches!(&read, Ok(fetched) if fetched.member.is_some()));
                    let confirmed = confirmed?;
                    if confirmed.view.data_revision != view.data_revision {
                        fresh = Some(confirmed);
                        continue;
                    }
                    (view, read, Some(confirmed))
                }
            };
            // Of this session's own writes the leader keeps nobody here from reading.
            if node.lease.get().wholes() != Some(wholes) && self.shows_several(&view, offset, size).await {
                continue;
            }
            match read {
                Err(DataFailure::Stale) => {
                    if round > 0 {
                        backoff.wait().await;
                    }
                    fresh = Some(self.files.confirm_view(node, 0).await?);
                }
                // Reading changes nothing: the next session may do it.
                Err(DataFailure::SessionLost) => {}
                Ok(fetched) if is_outdated(fetched.member, confirmed.as_ref()) => {
                    self.data.count_repeated_read();
                    source = Source::Primary;
                }
                other => return Ok(other?.parts),
            }
        }
        tracing::error!(inode = %node.inode, "a read met {ROUNDS_MAX} truncations in a row and fails with EIO");
        Err(Errno::EIO)
    }

    /// Reads under the extending lease and the gate, so that nobody changes size or layout. `None`: the lease was lost.
    async fn read_held(
        self: &Rc<Self>,
        node: &Node,
        offset: u64,
        size: u32,
    ) -> Result<Option<Vec<Bytes>>, Errno> {
        let _gate = node.gate.write().await;
        let generation = self.meta.generation();
        let (_using, view) = match self.files.use_size(node, Need::Read, generation).await {
            Err(_) if self.meta.generation() != generation => return Ok(None),
            held => held?,
        };
        let read = self.fetch(&view, offset, size, Source::Primary).await;
        match read {
            Err(DataFailure::Stale | DataFailure::SessionLost) => Ok(None),
            Ok(_) if view.layout == Layout::Chunks && !self.files.is_surely_held(node, &view) => Ok(None),
            read => Ok(Some(read?.parts)),
        }
    }

    async fn shows_several(&self, view: &FileView, offset: u64, size: u32) -> bool {
        shows_several(view, offset, size.into(), self.data.shape(view).await)
    }

    /// Whether a read lease says that nobody else changes the file now.
    pub(super) fn is_leased(&self, node: &Node, view: &FileView) -> bool {
        node.view().is_some_and(|now| now.data_revision == view.data_revision)
            && self.meta.is_view_leased(node.inode, view.data_revision)
    }

    /// The bytes under a view, up to its size.
    async fn fetch(
        self: &Rc<Self>,
        view: &FileView,
        offset: u64,
        size: u32,
        source: Source,
    ) -> Result<Fetched, DataFailure> {
        let length = view.attr.size.saturating_sub(offset).min(u64::from(size));
        if length == 0 {
            return Ok(Fetched::default());
        }
        match &view.layout {
            Layout::Inline(bytes) => {
                let start = offset.min(bytes.len() as u64) as usize;
                let end = (offset + length).min(bytes.len() as u64) as usize;
                let mut parts = vec![Bytes::copy_from_slice(&bytes[start..end])];
                pad(&mut parts, (end - start) as u64, length);
                Ok(Fetched { parts, member: None })
            }
            Layout::Chunks => {
                let file = self.data.chunked(view).await;
                let pieces = file
                    .pieces(offset, length, IO_MAX)
                    .map_err(|error| DataFailure::Rejected(error.to_string()))?;
                self.fetch_pieces(self.basis(view), pieces, source).await
            }
        }
    }

    /// The bytes of a copy into an inline file.
    pub(super) async fn read_source(self: &Rc<Self>, source: &CopySource) -> Result<Bytes, DataFailure> {
        let length = (source.bytes.end - source.bytes.start) as u32;
        let fetched = self.fetch(&source.view, source.bytes.start, length, Source::Primary).await;
        Ok(fetched.map_err(|failure| source.fail(failure))?.parts.concat().into())
    }

    /// Has the data servers send what somebody who reads in sequence will ask for next.
    pub(super) async fn read_ahead(&self, node: &Node, read: (u64, u32), run: u64) {
        if let Some(view) = node.view().filter(|view| view.layout == Layout::Chunks) {
            let file = self.data.chunked(&view).await;
            self.data.read_ahead(&self.basis(&view), &file, read, run, view.attr.size, true);
        }
    }

    fn basis(&self, view: &FileView) -> Basis {
        Basis::new(self.meta.generation(), view)
    }

    async fn fetch_pieces(
        self: &Rc<Self>,
        basis: Basis,
        pieces: Vec<Piece>,
        source: Source,
    ) -> Result<Fetched, DataFailure> {
        let read = self.data.read_together(&basis, &pieces, source).await?;
        let member = read.iter().filter_map(|read| read.member).min();
        let mut parts = Vec::with_capacity(pieces.len());
        for (piece, ReadBytes { bytes, .. }) in pieces.iter().zip(read) {
            let length = bytes.len() as u64;
            parts.push(bytes);
            pad(&mut parts, length, u64::from(piece.length));
        }
        Ok(Fetched { parts, member })
    }
}

/// Whether bytes up to `end` that were read under `view` may be of different moments, as the view is `later` by now:
/// somebody wrote to several chunks, or the size at which they end is not that of when they were read.
fn is_mixed(view: &FileView, later: &FileView, end: u64) -> bool {
    let shows_end = end > view.attr.size;
    // Appends of this session move the end alone.
    let has_moved = (later.data_revision, later.attr.size) != (view.data_revision, view.attr.size);
    later.sealed_at > view.data_revision || (shows_end && has_moved)
}

/// What is missing reads as zeros.
fn pad(parts: &mut Vec<Bytes>, mut have: u64, want: u64) {
    while have < want {
        let take = (want - have).min(ZEROS.len() as u64) as usize;
        parts.push(Bytes::from_static(&ZEROS).slice(..take));
        have += take as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::tests::{run, setup};
    use crate::engine::testing::{chunk_view, engine};

    #[test]
    fn what_a_member_with_an_older_map_says_does_not_count() {
        let view = Rc::new(chunk_view(5, 100_000, 1));
        let confirmed = |epoch| Confirmed { view: view.clone(), map_epoch: MapEpoch(epoch) };
        assert!(is_outdated(Some(MapEpoch(7)), Some(&confirmed(8))));
        assert!(is_outdated(Some(MapEpoch(7)), None), "nobody was asked");
        assert!(!is_outdated(Some(MapEpoch(8)), Some(&confirmed(8))));
        assert!(!is_outdated(None, Some(&confirmed(8))), "the primary lacks nothing");
    }

    #[test]
    fn bytes_and_the_end_of_the_file_are_of_one_moment() {
        let view = chunk_view(5, 100, 7);
        let grown = chunk_view(5, 200, 8);
        assert!(!is_mixed(&view, &view, 150));
        assert!(is_mixed(&view, &grown, 101), "it ended elsewhere when the bytes were read, perhaps");
        assert!(!is_mixed(&view, &grown, 100), "the end is not shown");
        let appended = FileView { data_revision: 7, ..grown.clone() };
        assert!(is_mixed(&view, &appended, 101), "this session appended");
        assert!(
            is_mixed(&view, &FileView { sealed_at: 8, ..grown }, 100),
            "somebody wrote to several chunks"
        );
    }

    #[test]
    fn who_reads_the_end_of_a_growing_file_gets_one_that_was_its_end() {
        run(async {
            let setup = setup().await;
            let engine = engine(&setup);
            let node = engine.files.node(InodeId(9));
            let read = async || {
                let parts = engine.contents.read_node(&node, 0, 4096).await.expect("reads");
                (parts.iter().map(|part| part.len() as u64).sum::<u64>(), setup.world.borrow().holds)
            };
            setup.world.borrow_mut().size = 1000;
            assert_eq!(read().await, (1000, 0));
            setup.world.borrow_mut().appends = 3;
            assert_eq!(read().await, (1003, 0));
            setup.world.borrow_mut().appends = u32::MAX;
            let (size, holds) = read().await;
            assert_eq!((size, holds), (setup.world.borrow().size, 1), "who appends all the time has to wait");
        });
    }

    #[test]
    fn a_read_sees_an_own_append_that_is_committed_and_not_answered() {
        run(async {
            let setup = setup().await;
            let engine = engine(&setup);
            let node = engine.files.node(InodeId(9));
            node.note_view(chunk_view(9, 1000, 1000));
            node.lease.assume(node.inode, protocol::lease::WriteMode::Extending);
            let _appending = node.gate.write().await;
            setup.world.borrow_mut().size = 1008;
            assert_eq!(engine.contents.read_node(&node, 0, 4096).await.expect("reads").concat().len(), 1008);
        });
    }

    #[test]
    fn what_is_missing_reads_as_zeros() {
        let mut parts = vec![Bytes::from_static(b"ab")];
        pad(&mut parts, 2, 200_000);
        let whole: Vec<u8> = parts.concat();
        assert_eq!(whole.len(), 200_000);
        assert!(whole.starts_with(b"ab\0\0") && whole[2..].iter().all(|b| *b == 0));
    }
}
