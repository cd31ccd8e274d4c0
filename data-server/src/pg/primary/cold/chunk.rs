//! A chunk together with its stripe record.

use super::fetches::{Fetched, Want};
use super::{Turn, wait_unless};
use crate::pg::cold::{RECORDS, Record, Stripe, aligned, chunk_of, indices, overlap, record_of, total};
use crate::pg::group::Group;
use crate::pg::primary::Primary;
use crate::pg::primary::order::{Judged, Verdict, trouble};
use crate::pg::primary::versions::Space;
use crate::pg::types::Context;
use crate::store::ObjectInfo;
use bytes::Bytes;
use protocol::InodeId;
use protocol::data::{DataError, IO_MAX};
use protocol::replication::GroupObject;
use rangemap::RangeSet;
use std::ops::Range;

pub(super) const ALL: Range<u32> = 0..crate::store::OBJECT_BYTES_MAX as u32;

pub(super) struct Chunk {
    pub(super) object: GroupObject,
    /// Zeros if there is no object.
    pub(super) info: ObjectInfo,
    pub(super) record: Record,
    /// The sequence of the record's last change; 0 if there is none.
    pub(super) recorded_at: u64,
    stored: RangeSet<u32>,
    block: u32,
}

impl Chunk {
    pub(super) fn load(
        p: &Primary,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
    ) -> Judged<Self> {
        let (info, own) = (
            p.info_of(g, cx, object)?.unwrap_or_default(),
            p.info_of(g, cx, record_of(object))?.unwrap_or_default(),
        );
        let bytes = if own.size == 0 {
            Bytes::new()
        } else {
            read_stored(g, cx, record_of(object), &(0..own.size as u32))?
        };
        let undecodable =
            || DataError::Corrupt(format!("the stripe record of {} does not decode", g.copy.key(object)));
        let record = Record::decode(&bytes).ok_or_else(undecodable)?;
        let stored = stored(g, cx, object, 0..info.size as u32)?.into_iter().collect();
        Ok(Self { object, info, record, recorded_at: own.version, stored, block: g.cold.geometry().block })
    }

    /// `None` unless some of these bytes are read from a stripe. Only a hole makes it read the record.
    pub(super) fn load_if_coded(
        p: &Primary,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
        bytes: &Range<u32>,
    ) -> Judged<Option<Self>> {
        if !g.copy.has_stripes
            || object.inode.0 >= RECORDS.start
            || total(&stored(g, cx, object, bytes.clone())?) as usize == bytes.len()
        {
            return Ok(None);
        }
        Ok(Some(Self::load(p, g, cx, object)?).filter(|chunk| chunk.coded_bytes(bytes) > 0))
    }

    pub(super) fn size(&self) -> u32 {
        self.info.size as u32
    }

    /// The parts of these bytes that are read from stripes, in order.
    pub(super) fn coded(&self, bytes: &Range<u32>) -> Vec<(Range<u32>, &Stripe)> {
        let (within, mut parts) = (bytes.start..bytes.end.min(self.size()), Vec::new());
        let punched = self.punched();
        let sides = [0..punched.start, punched.end..ALL.end].map(|side| overlap(&side, &within));
        for stripe in self.record.stripes.values() {
            let covered = stripe
                .cover
                .iter()
                .flat_map(|range| sides.iter().flatten().filter_map(|side| overlap(range, side)));
            for covered in covered {
                parts.extend(self.stored.gaps(&covered).map(|hole| (hole, stripe)));
            }
        }
        parts
    }

    /// The record's punch, if it has happened.
    fn punched(&self) -> Range<u32> {
        self.record.punch.clone().filter(|bytes| !self.stored.contains(&bytes.start)).unwrap_or_default()
    }

    /// The record without the bytes that a cut or a punch has taken since it was written.
    pub(super) fn clipped(&self) -> Record {
        let mut record = Record { punch: None, ..self.record.clone() };
        record.uncover(self.size()..ALL.end);
        record.uncover(self.punched());
        record
    }

    fn coded_blocks(&self, bytes: &Range<u32>) -> impl Iterator<Item = Range<u32>> {
        self.coded(&aligned(bytes, self.block)).into_iter().map(|(hole, _)| aligned(&hole, self.block))
    }

    /// The size of the coded blocks that these bytes lie in.
    pub(super) fn coded_bytes(&self, bytes: &Range<u32>) -> u32 {
        self.coded_blocks(bytes).map(|blocks| blocks.end - blocks.start).sum()
    }

    pub(super) fn stored_in(&self, bytes: &Range<u32>) -> Vec<Range<u32>> {
        self.stored.iter().filter_map(|range| overlap(range, bytes)).collect()
    }

    /// The parts of these bytes that would be stored blocks without stripes.
    pub(super) fn data_in(&self, bytes: &Range<u32>) -> Vec<Range<u32>> {
        let data: RangeSet<u32> = self
            .stored
            .iter()
            .map(|range| aligned(range, self.block))
            .chain(self.coded_blocks(bytes))
            .collect();
        data.iter().filter_map(|range| overlap(range, bytes)).collect()
    }

    /// Bytes within the chunk's size. Coded ones have to be among the `fetched`.
    pub(super) fn read(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        bytes: &Range<u32>,
        fetched: &[Fetched],
    ) -> Judged<Bytes> {
        assert!(bytes.end <= self.size(), "a read ends with its chunk");
        let mut parts = Vec::new();
        for (hole, stripe) in self.coded(bytes) {
            let data = self.fetched(stripe, &hole, bytes.end, fetched)?;
            if hole == *bytes {
                return Ok(data);
            }
            parts.push((hole, data));
        }
        let stored = read_stored(g, cx, self.object, bytes)?;
        if parts.is_empty() {
            return Ok(stored);
        }
        let mut merged = Vec::from(stored);
        parts.iter().for_each(|(hole, data)| merged[indices(hole, bytes.start)].copy_from_slice(data));
        Ok(merged.into())
    }

    /// If the hole was not fetched, this asks for it and for the stripe's further holes before `end`.
    fn fetched(&self, stripe: &Stripe, hole: &Range<u32>, end: u32, fetched: &[Fetched]) -> Judged<Bytes> {
        fetched.iter().find_map(|one| one.get(stripe, hole)).unwrap_or_else(|| {
            let last = self.coded(&(hole.start..end)).into_iter().rfind(|(_, other)| other.id == stripe.id);
            let units = stripe.units_of(&(hole.start..last.map_or(hole.end, |(last, _)| last.end)));
            Err(Verdict::Fetch(Box::new(Want { chunk: self.object, stripe: stripe.clone(), units })))
        })
    }
}

fn read_stored(
    g: &mut Group,
    cx: &mut Context<'_>,
    object: GroupObject,
    bytes: &Range<u32>,
) -> Judged<Bytes> {
    let piece = cx.store.read(g.copy.key(object), bytes.start.into(), bytes.len());
    let piece =
        piece.map_err(|error| trouble(g, object, (bytes.start, IO_MAX.min(bytes.len() as u32)), error))?;
    Ok(piece.map(|piece| piece.data).unwrap_or_default())
}

pub(super) fn stored(
    g: &mut Group,
    cx: &mut Context<'_>,
    object: GroupObject,
    bytes: Range<u32>,
) -> Judged<Vec<Range<u32>>> {
    if bytes.is_empty() {
        return Ok(Vec::new());
    }
    cx.store.stored(g.copy.key(object), bytes).map_err(|error| trouble(g, object, (0, 0), error))
}

impl Turn<'_, '_> {
    pub(super) fn chunk(&mut self, object: GroupObject) -> Judged<Chunk> {
        Chunk::load(self.p, self.g, self.cx, object)
    }

    /// For background work: waits for a repair of the record. `None` if no replica can read it.
    pub(super) fn load(&mut self, object: GroupObject) -> Judged<Option<Chunk>> {
        match self.chunk(object).map_err(|verdict| self.explain(verdict)) {
            Ok(chunk) => Ok(Some(chunk)),
            Err(DataError::Corrupt(_)) => Ok(None),
            Err(_) => Err(Verdict::Wait),
        }
    }

    /// Waits until the records of these chunks are in memory. The disk fetches them all at once.
    pub(super) fn warm(&mut self, chunks: &[GroupObject]) -> Judged<()> {
        let is_cold =
            |chunk: &&GroupObject| !self.cx.store.is_warm(self.g.copy.key(record_of(**chunk)), 0..IO_MAX);
        wait_unless(chunks.iter().filter(is_cold).count() == 0)
    }

    /// The group's objects after one, while their inode numbers are below `end`.
    pub(super) fn list(
        &mut self,
        after: Option<GroupObject>,
        end: u64,
        limit: usize,
    ) -> Judged<Vec<(GroupObject, ObjectInfo)>> {
        let listed = self.cx.store.list(
            self.g.copy.pg.to_u64(),
            after.map(|after| (after.inode.0, after.chunk)),
            limit,
        );
        let listed = listed
            .map_err(|error| trouble(self.g, GroupObject { inode: InodeId(0), chunk: 0 }, (0, 0), error))?;
        let within = listed.into_iter().filter(|(key, _)| key.inode < end);
        Ok(within
            .map(|(key, info)| (GroupObject { inode: InodeId(key.inode), chunk: key.chunk }, info))
            .collect())
    }

    /// The next chunks that have a record.
    pub(super) fn recorded(&mut self, after: Option<GroupObject>, limit: usize) -> Judged<Vec<GroupObject>> {
        let after =
            after.map_or(GroupObject { inode: InodeId(RECORDS.start - 1), chunk: u32::MAX }, record_of);
        Ok(self
            .list(Some(after), RECORDS.end, limit)?
            .into_iter()
            .map(|(record, _)| chunk_of(record))
            .collect())
    }

    /// Replaces a record, once all members have its last change: that would otherwise be sent with the new bytes.
    pub(super) fn store(&mut self, chunk: &mut Chunk, record: Record) -> Judged<()> {
        if record == chunk.record {
            return Ok(());
        }
        wait_unless(chunk.recorded_at <= self.p.committed)?;
        let holes = |chunk: &Chunk| chunk.coded_blocks(&ALL).collect::<RangeSet<u32>>();
        let next = Chunk {
            record,
            stored: chunk.stored.clone(),
            recorded_at: self.g.copy.head().sequence + 1,
            ..*chunk
        };
        assert!(holes(chunk) == holes(&next), "a record changes nothing that a read sees");
        let (object, bytes) = (record_of(chunk.object), next.record.encode());
        match bytes.is_empty() {
            true => self.p.cut_own(self.g, self.cx, object, 0)?,
            false => self.p.write_own(self.g, self.cx, object, (Some(0), 0), bytes, Space::Reserve)?,
        }
        self.p.cold.scan.note_change(chunk.object, &chunk.record, &next.record);
        *chunk = next;
        Ok(())
    }

    /// Writes the first coded ones of these bytes into the replicas. Returns whether there were any.
    pub(super) fn promote(
        &mut self,
        chunk: &Chunk,
        bytes: &Range<u32>,
        fetched: &[Fetched],
        space: Space,
    ) -> Judged<bool> {
        let Some(start) = chunk.coded(bytes).first().map(|(hole, _)| hole.start) else { return Ok(false) };
        let most = (self.g.settings.window_bytes as u32 / 4).clamp(1, IO_MAX).next_multiple_of(chunk.block);
        let end = bytes.end.min(start + most);
        assert!(
            start.is_multiple_of(chunk.block) && end.is_multiple_of(chunk.block),
            "a stored block hides all its coded bytes"
        );
        for (hole, stripe) in chunk.coded(&(start..end)) {
            let data = chunk.fetched(stripe, &hole, end, fetched)?;
            self.p.write_own(self.g, self.cx, chunk.object, (None, hole.start), data, space)?;
            self.p.cold.promoted.push((chunk.object, self.g.copy.head().sequence));
        }
        Ok(true)
    }
}
