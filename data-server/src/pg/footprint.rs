//! What a group will read from its store for a request or a message, so that the driver can wait for the disk first. Pure.

use super::versions::{Manifest, Versioning, manifest_of, saved_object, units_around};
use super::{Replica, Role};
use crate::store::BLOCK_BYTES;
use protocol::data::DataRequest;
use protocol::replication::{GroupObject, LogOp, PeerMessage, StreamBody};
use protocol::{InodeId, Truncation};
use std::ops::Range;

/// Bytes of an object. Without any, only its entry in the index is read.
pub(crate) type Part = (GroupObject, Range<u32>);

#[derive(Clone, Debug)]
pub(crate) struct Footprint {
    object: GroupObject,
    bytes: Range<u32>,
    /// Otherwise the bytes are overwritten.
    are_read: bool,
    /// They are read from this snapshot.
    snapshot: Option<u64>,
    /// They are first saved under this stamp, in a chunk of this size.
    stamp: Option<(u64, u32)>,
    /// The sizes to which chunks may be cut first.
    cuts: Vec<(GroupObject, u32)>,
}

impl Footprint {
    fn new(object: GroupObject, offset: u32, length: u32, are_read: bool) -> Self {
        Self {
            object,
            bytes: offset..offset.saturating_add(length),
            are_read,
            snapshot: None,
            stamp: None,
            cuts: Vec::new(),
        }
    }

    /// Whether the group reads exactly these bytes, in one call.
    pub(crate) fn is_read_once(&self) -> bool {
        self.are_read && self.snapshot.is_none() && self.stamp.is_none() && self.cuts.is_empty()
    }

    fn of_trim(inode: InodeId, chunk_size: u32, truncations: &[Truncation]) -> Self {
        let chunk_size = u64::from(chunk_size.max(1));
        let cut = |Truncation { size, .. }: &Truncation| {
            (GroupObject { inode, chunk: (size / chunk_size) as u32 }, (size % chunk_size) as u32)
        };
        Self {
            cuts: truncations.iter().map(cut).collect(),
            ..Self::new(GroupObject { inode, chunk: 0 }, 0, 0, true)
        }
    }

    /// A write has `written` bytes, which a mask merges with the old ones.
    pub(crate) fn of_request(
        request: &DataRequest,
        (written, is_masked): (u32, bool),
        versioning: Option<&Versioning>,
    ) -> Option<Self> {
        let (context, offset, length, are_read) = match request {
            // A reader that is near takes the bytes from the disk itself.
            DataRequest::Read { context, near: true, .. } | DataRequest::Measure { context } => {
                (context, 0, 0, true)
            }
            DataRequest::Read { context, offset, length, .. } => (context, *offset, *length, true),
            DataRequest::Write { context, offset, .. } => (context, *offset, written, is_masked),
            DataRequest::Zero { context, offset, length, .. } => (context, *offset, *length, false),
            DataRequest::TrimInode { inode, chunk_size, truncations, .. } => {
                return Some(Self::of_trim(*inode, *chunk_size, truncations));
            }
            _ => return None,
        };
        let object = GroupObject { inode: context.object.inode, chunk: context.object.chunk };
        let is_valid =
            object.inode.0 < 1 << 62 && offset.saturating_add(length) <= context.chunk_size.min(1 << 31);
        let (snapshot, stamp) = match versioning.filter(|_| is_valid) {
            Some(Versioning::At(snapshot)) => (Some(*snapshot), None),
            Some(Versioning::Stamp(stamp) | Versioning::Synced(Some(stamp))) => (None, Some(*stamp)),
            Some(Versioning::Revert(revert)) => (Some(revert.snapshot), Some(revert.stamp)),
            _ => (None, None),
        };
        let stamp = stamp.map(|stamp| (stamp, context.chunk_size));
        let mut cuts = Self::of_trim(object.inode, context.chunk_size, &context.truncations).cuts;
        cuts.retain(|(cut, _)| *cut == object && (is_masked || !are_read));
        Some(Self { snapshot, stamp, cuts, ..Self::new(object, offset, length, are_read) })
    }

    fn of_operation(op: &LogOp) -> Option<Self> {
        match *op {
            LogOp::Write { object, offset, length, cut, .. }
            | LogOp::Zero { object, offset, length, cut, .. } => Some(Self {
                cuts: Vec::from_iter(cut.map(|size| (object, size))),
                ..Self::new(object, offset, length, false)
            }),
            LogOp::Trim { inode, chunk_size, ref truncations, .. } => {
                Some(Self::of_trim(inode, chunk_size, truncations))
            }
            LogOp::Split { .. } => None,
        }
    }

    /// The parts of the live object. A change reads the blocks that it covers in part.
    pub(crate) fn live(&self) -> impl Iterator<Item = Part> {
        let read = if self.are_read && self.snapshot.is_none() { self.bytes.clone() } else { 0..0 };
        let edges = [self.bytes.start, self.bytes.end].into_iter().filter(|_| !self.are_read);
        let edges = edges.map(|edge| (self.object, edge)).chain(self.cuts.iter().copied());
        let edges = edges.filter(|(_, edge)| !edge.is_multiple_of(BLOCK_BYTES as u32));
        std::iter::once((self.object, read)).chain(edges.map(|(object, edge)| (object, edge - 1..edge)))
    }

    pub(crate) fn object(&self) -> GroupObject {
        self.object
    }

    /// The object that lists the chunk's versions, if they matter.
    pub(crate) fn manifest(&self) -> Option<GroupObject> {
        (self.snapshot.is_some() || self.stamp.is_some()).then(|| manifest_of(self.object))
    }

    /// The parts that follow from the bytes of that.
    pub(crate) fn versioned(&self, manifest: &[u8]) -> Vec<Part> {
        let manifest = Manifest::decode(manifest).unwrap_or_default();
        let read =
            self.snapshot.into_iter().flat_map(|snapshot| manifest.sources(snapshot, self.bytes.clone()));
        let unsaved = self.stamp.into_iter().flat_map(|(stamp, chunk_size)| {
            let units = units_around(self.bytes.clone(), chunk_size);
            let size = manifest.first_from(stamp).map_or(u32::MAX, |(_, version)| version.size);
            manifest
                .sources(stamp, units.start..units.end.min(size))
                .into_iter()
                .filter(|(_, name)| name.is_none())
        });
        let place = |name: Option<u64>| name.map_or(self.object, |name| saved_object(self.object, name));
        read.chain(unsaved).map(|(bytes, name)| (place(name), bytes)).collect()
    }
}

impl Replica {
    pub(crate) fn footprints(&self, message: &PeerMessage) -> Vec<Footprint> {
        let read = |(object, bytes): Part| Footprint::new(object, bytes.start, bytes.len() as u32, true);
        match (message, &self.role) {
            (
                PeerMessage::Tail { entries, .. }
                | PeerMessage::Stream { body: StreamBody::Tail { entries, .. }, .. },
                _,
            ) => entries.iter().filter_map(|(entry, _)| Footprint::of_operation(&entry.op)).collect(),
            // A member that lacks more is filled instead.
            (PeerMessage::Status { head, fill: None, .. }, Role::Primary(_)) => {
                match self.tail_footprints(head.sequence) {
                    (tail, true) => tail,
                    (_, false) => Vec::new(),
                }
            }
            (PeerMessage::Blocks { id, .. }, Role::Primary(primary)) => {
                Vec::from_iter(primary.repaired_part(*id).map(read))
            }
            (PeerMessage::Stream { body, .. }, _) => match body {
                StreamBody::Append { entry, apply: true, .. } => {
                    Vec::from_iter(Footprint::of_operation(&entry.op))
                }
                StreamBody::FetchTail { after } => self.tail_footprints(after.sequence).0,
                StreamBody::ReadBlocks { object, offset, length, .. } => {
                    vec![Footprint::new(*object, *offset, *length, true)]
                }
                StreamBody::Push(push) => vec![read((push.object, 0..0))],
                _ => Vec::new(),
            },
            _ => Vec::new(),
        }
    }

    /// The writes of the log after a sequence that fit into a window, and whether they are all.
    fn tail_footprints(&self, after: u64) -> (Vec<Footprint>, bool) {
        let (mut tail, mut bytes, settings) = (Vec::new(), 0, &self.group.settings);
        for entry in self.group.copy.log.after(after) {
            let LogOp::Write { object, offset, length, .. } = entry.op else { continue };
            bytes += length as usize;
            if bytes > settings.window_bytes || tail.len() == settings.window_ops {
                return (tail, false);
            }
            tail.push(Footprint::new(object, offset, length, true));
        }
        (tail, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pg::versions::Record;

    const CHUNK: GroupObject = GroupObject { inode: InodeId(7), chunk: 1 };

    #[test]
    fn a_write_reads_only_the_blocks_that_it_covers_in_part() {
        let read = |offset, length| {
            Vec::from_iter(Footprint::new(CHUNK, offset, length, false).live().flat_map(|part| part.1))
        };
        assert_eq!([read(4096, 8192), read(4096, 10), read(1, 8192)], [vec![], vec![4105], vec![0, 8192]]);
    }

    #[test]
    fn a_truncation_reads_the_block_that_it_cuts() {
        let truncations = [4096, 65_546].map(|size| Truncation { seq: size, size });
        let trim = Footprint::of_trim(CHUNK.inode, 65_536, &truncations);
        assert_eq!(Vec::from_iter(trim.live().filter(|part| !part.1.is_empty())), [(CHUNK, 9..10)]);
    }

    #[test]
    fn saved_bytes_are_read_from_their_version_and_not_saved_again() {
        let mut manifest = Manifest::default();
        manifest.apply(Record::Version { stamp: 5, size: 100_000, truncate_seq: 0, name: 9 }).unwrap();
        manifest.apply(Record::Saved { stamp: 5, bytes: 0..65_536 }).unwrap();
        let parts = |snapshot, stamp| {
            Footprint { snapshot, stamp, ..Footprint::new(CHUNK, 65_000, 1_000, false) }
                .versioned(&manifest.encode())
        };
        assert_eq!(parts(Some(5), None), [(saved_object(CHUNK, 9), 65_000..65_536), (CHUNK, 65_536..66_000)]);
        assert_eq!(parts(None, Some((5, 1 << 22))), [(CHUNK, 65_536..100_000)]);
    }
}
