//! The primary's part in [versions](crate::pg::versions): it saves, reads and prunes them with ordinary operations.
//!
//! A crash keeps a prefix of the log, so every prefix is valid:
//!
//! * A manifest names a saved object before that exists, and until it is deleted.
//! * It lists bytes only after they are saved, and the client's operation comes last.
//! * It is replaced only when all certain members have its earlier changes, which would otherwise be sent with the new bytes.
//!
//! So there is no job to keep track of. A request that has to wait is judged anew, and finds in the manifest what is left to do.

mod prune;
mod read;
mod save;
mod survey;

pub(super) use save::Change;

use std::ops::Range;

use bytes::Bytes;
use protocol::InodeId;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, IO_MAX};
use protocol::replication::{GroupObject, LogOp, Unit};

use super::Primary;
use super::order::{Asked, Judged, Verdict, trouble};
use crate::pg::copy::OpBytes;
use crate::pg::group::Group;
use crate::pg::types::Context;
use crate::pg::versions::{Manifest, Record, manifest_of};
use crate::store::{ObjectInfo, Piece};

/// A chunk whose manifest would be longer cannot be changed until snapshots are deleted.
const MANIFEST_BYTES_MAX: usize = IO_MAX as usize;
/// With the format byte.
const RECORD_BYTES_MAX: usize = 40;
/// A manifest is compacted when it is twice as long as it has to be, and this much longer.
const SLACK_BYTES: usize = 16;
/// Objects that are listed at once.
const LISTED_MAX: usize = 64;
/// Listings that a request goes through before it lets others go first.
const LISTINGS_MAX: usize = 4;

/// A chunk's manifest as the store has it.
struct Stored {
    object: GroupObject,
    manifest: Manifest,
    length: usize,
    /// The sequence of its last change.
    changed: u64,
}

/// Whose space an operation may take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Space {
    Ordinary,
    /// It frees about as much as it takes, so it is done on a full store too.
    Reserve,
}

/// For requests that walk many chunks: they wait until the manifest and these bytes of the next one are in memory.
fn check_warm(g: &Group, cx: &mut Context<'_>, chunk: GroupObject, bytes: Range<u32>) -> Judged<()> {
    let has_manifest = cx.store.is_warm(g.copy.key(manifest_of(chunk)), 0..MANIFEST_BYTES_MAX as u32);
    let has_bytes = bytes.is_empty() || cx.store.is_warm(g.copy.key(chunk), bytes);
    if has_manifest && has_bytes { Ok(()) } else { Err(Verdict::Wait) }
}

impl Primary {
    /// Some bytes of an object; fewer where it ends. They may not be read while a scrub replaces it.
    fn read_part(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
        bytes: Range<u32>,
    ) -> Judged<Option<Piece>> {
        self.check_settled(object)?;
        if let Some(piece) = super::cold::read(self, g, cx, object, &bytes)? {
            return Ok(Some(piece));
        }
        let piece = cx.store.read(g.copy.key(object), bytes.start.into(), bytes.len());
        piece.map_err(|error| trouble(g, object, (bytes.start, bytes.end - bytes.start), error))
    }

    fn check_settled(&self, object: GroupObject) -> Judged<()> {
        if self.is_pulling(Unit::Object(object)) { Err(Verdict::Wait) } else { Ok(()) }
    }

    pub(super) fn info_of(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
    ) -> Judged<Option<ObjectInfo>> {
        self.check_settled(object)?;
        g.copy.info(cx, object).map_err(|error| trouble(g, object, (0, 0), error))
    }

    fn load_manifest(&self, g: &mut Group, cx: &mut Context<'_>, chunk: GroupObject) -> Judged<Stored> {
        let object = manifest_of(chunk);
        let info = self.info_of(g, cx, object)?.unwrap_or_default();
        let bytes =
            self.read_part(g, cx, object, 0..info.size as u32)?.map(|piece| piece.data).unwrap_or_default();
        let Some(manifest) = Manifest::decode(&bytes) else {
            let why = format!(
                "the list of versions of object {:x}.{:08x} does not decode",
                chunk.inode.0, chunk.chunk
            );
            return Err(DataError::Corrupt(why).into());
        };
        Ok(Stored { object, manifest, length: bytes.len(), changed: info.version })
    }

    /// The size and the truncation sequence of a chunk's object as a snapshot has it.
    fn shape_at(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (chunk, manifest): (GroupObject, &Manifest),
        snapshot: u64,
    ) -> Judged<(u32, u64)> {
        Ok(match manifest.first_from(snapshot) {
            Some((_, version)) => (version.size, version.truncate_seq),
            None => self.info_of(g, cx, chunk)?.map_or((0, 0), |live| (live.size as u32, live.truncate_seq)),
        })
    }

    /// Succeeds when a record can be appended after so many operations with so many bytes. It compacts the manifest if that is due.
    fn prepare_record(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        stored: &mut Stored,
        (ops, bytes): (usize, usize),
        space: Space,
    ) -> Judged<()> {
        let (compact, has_room) =
            (stored.manifest.encode().len(), |length| length + RECORD_BYTES_MAX <= MANIFEST_BYTES_MAX);
        if !has_room(compact) {
            return Err(DataError::Full.into());
        }
        let is_wasteful = stored.length > 2 * compact + SLACK_BYTES && stored.changed <= self.committed;
        if is_wasteful || !has_room(stored.length) {
            self.replace_manifest(g, cx, stored, space)?;
        }
        self.check_window_for(g, ops + 1, bytes + RECORD_BYTES_MAX)
    }

    fn append_record(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        stored: &mut Stored,
        record: Record,
        space: Space,
    ) -> Judged<()> {
        let bytes = Bytes::from(record.encode_after(stored.length));
        assert!(bytes.len() <= RECORD_BYTES_MAX, "room was made for the record");
        self.write_own(g, cx, stored.object, (None, stored.length as u32), bytes.clone(), space)?;
        stored.manifest.apply(record).expect("a record follows from the manifest");
        (stored.length, stored.changed) = (stored.length + bytes.len(), g.copy.head().sequence);
        Ok(())
    }

    fn replace_manifest(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        stored: &mut Stored,
        space: Space,
    ) -> Judged<()> {
        if stored.changed > self.committed {
            return Err(Verdict::Wait);
        }
        let bytes = Bytes::from(stored.manifest.encode());
        stored.length = bytes.len();
        if bytes.is_empty() {
            self.cut_own(g, cx, stored.object, 0)?;
        } else {
            self.write_own(g, cx, stored.object, (Some(0), 0), bytes, space)?;
        }
        stored.changed = g.copy.head().sequence;
        Ok(())
    }

    pub(super) fn write_own(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
        (cut, offset): (Option<u32>, u32),
        bytes: Bytes,
        space: Space,
    ) -> Judged<()> {
        let op = LogOp::Write { object, cut, truncate_seq: 0, offset, length: bytes.len() as u32 };
        self.order_own(g, cx, op, OpBytes { crc: crc32c(&bytes), bytes }, space)
    }

    /// Cuts an object, and leaves its truncation sequence.
    pub(super) fn cut_own(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
        size: u32,
    ) -> Judged<()> {
        let op = LogOp::Zero { object, cut: Some(size), truncate_seq: 0, offset: size, length: 1 };
        self.order_own(g, cx, op, OpBytes::default(), Space::Reserve)
    }

    /// Orders an operation on one object that no client waits for.
    pub(super) fn order_own(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        op: LogOp,
        data: OpBytes,
        space: Space,
    ) -> Judged<()> {
        let Unit::Object(object) = op.unit() else { unreachable!("trims have their own function") };
        let (before, grows) = (self.info_of(g, cx, object)?, space == Space::Ordinary);
        assert!(before.is_some() || !data.bytes.is_empty(), "only a write creates an object");
        self.check_writable(g, grows && self.is_full(cx))?;
        self.check_window(g, data.bytes.len())?;
        let allocated =
            self.order(g, cx, Asked { request: None, grows, forgotten: 0, token: None }, op, data)?;
        g.stats.changed(object, before, allocated);
        Ok(())
    }
}

/// The first objects of an inode from a chunk on; none if there are no more.
fn objects_from(
    g: &mut Group,
    cx: &mut Context<'_>,
    inode: InodeId,
    chunk: u64,
) -> Judged<Vec<(GroupObject, ObjectInfo)>> {
    let listed = g.copy.objects_from(cx, inode.0, chunk, LISTED_MAX);
    let listed = listed.map_err(|error| trouble(g, GroupObject { inode, chunk: 0 }, (0, 0), error))?;
    Ok(listed.into_iter().map(|(key, info)| (GroupObject { inode, chunk: key.chunk }, info)).collect())
}
