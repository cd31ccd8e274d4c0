//! What clients' requests need of a chunk that may have stripes. In a group without any, none of this reads the store.

use super::Turn;
use super::chunk::{ALL, Chunk, stored};
use crate::pg::cold::{Urgency, aligned, encloses, record_of, refer, total};
use crate::pg::copy::OpBytes;
use crate::pg::group::Group;
use crate::pg::primary::Primary;
use crate::pg::primary::order::{Judged, Trim, Verdict, trouble};
use crate::pg::primary::versions::Space;
use crate::pg::read::{self, Found};
use crate::pg::truncation;
use crate::pg::types::Context;
use crate::store::Piece;
use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, ObjectContext, Placement};
use protocol::replication::{GroupObject, LogOp, Unit};
use std::ops::Range;

pub(in crate::pg::primary) fn is_coded(
    p: &Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    object: GroupObject,
    bytes: &Range<u32>,
) -> Judged<bool> {
    Ok(Chunk::load_if_coded(p, g, cx, object, bytes)?.is_some())
}

/// Succeeds when a trim may save its next piece of coded bytes for a snapshot, after the operation `previous`.
///
/// One truncation sends trims to all groups at once, and a member tells of its room only with its answers. Unpaced, they
/// would use up the space that a store needs to recover and to delete. Nobody waits for a trim, and it is sent again.
pub(in crate::pg::primary) fn pace_trim(
    p: &mut Primary,
    g: &Group,
    cx: &Context<'_>,
    previous: u64,
) -> Judged<()> {
    if !super::has_plenty_of_room(p, cx) {
        return Err(DataError::Full.into());
    }
    if p.cold.carried.trim_permit.is_none() {
        p.cold.carried.trim_permit = Some(g.cold.trim_permit().ok_or(DataError::Overloaded)?);
    }
    super::wait_unless(previous <= p.committed)
}

/// The parts of an object's bytes that are stored or coded.
pub(in crate::pg::primary) fn data_in(
    p: &Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    object: GroupObject,
    bytes: Range<u32>,
) -> Judged<Vec<Range<u32>>> {
    match Chunk::load_if_coded(p, g, cx, object, &bytes)? {
        Some(chunk) => Ok(chunk.data_in(&bytes)),
        None => stored(g, cx, object, bytes),
    }
}

/// The parts of an object's bytes whose stripes have too few fragments left.
pub(in crate::pg::primary) fn lost_in(
    p: &Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    object: GroupObject,
    bytes: &Range<u32>,
) -> Judged<Vec<Range<u32>>> {
    let chunk = Chunk::load_if_coded(p, g, cx, object, bytes)?;
    let Some((chunk, layout)) = chunk.zip(g.cold.layout(g.copy.pg.pool)) else { return Ok(Vec::new()) };
    let lost = chunk.coded(bytes).into_iter().filter(|(_, stripe)| layout.is_lost(stripe));
    Ok(lost.map(|(hole, _)| hole).collect())
}

/// Some bytes of an object, or fewer where it ends. `None` if the store has all of them.
pub(in crate::pg::primary) fn read(
    p: &Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    object: GroupObject,
    bytes: &Range<u32>,
) -> Judged<Option<Piece>> {
    let Some(chunk) = Chunk::load_if_coded(p, g, cx, object, bytes)? else { return Ok(None) };
    let data = read_chunk(p, g, cx, &chunk, bytes)?;
    Ok(Some(Piece { crc: crc32c(&data), data, info: chunk.info }))
}

fn read_chunk(
    p: &Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    chunk: &Chunk,
    bytes: &Range<u32>,
) -> Judged<Bytes> {
    let within = bytes.start.min(chunk.size())..bytes.end.min(chunk.size());
    chunk.read(g, cx, &within, &p.cold.carried.fetched)
}

/// The answer for bytes that all come from one stripe.
fn referral(g: &Group, cx: &Context<'_>, chunk: &Chunk, bytes: &Range<u32>) -> Option<(Placement, Bytes)> {
    let (_, stripe) = chunk.coded(bytes).into_iter().next().filter(|(hole, _)| hole == bytes)?;
    let units = stripe.units_of(bytes);
    let skip = bytes.start - stripe.span(&units).start;
    Some(refer(g, cx.now, stripe, &units)?.encode(skip, bytes.end - bytes.start))
}

/// [`read::look`] with the coded bytes. Those are never read by short circuit, but a reader may be referred to their holders.
pub(in crate::pg::primary) fn look(
    p: &Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    context: &ObjectContext,
    span @ (offset, length): (u32, u32),
    (near, is_referable): (bool, bool),
) -> Judged<Found> {
    let object = read::object(context);
    let judge = |g: &mut Group, failure| match failure {
        read::Failure::Refused(error) => Verdict::Refuse(error),
        read::Failure::Store(error) => trouble(g, object, span, error),
    };
    if g.copy.has_stripes {
        let end = read::length(g, cx, context).map_err(|failure| judge(g, failure))? as u32;
        let bytes = offset..end.min(offset + length);
        if let Some(chunk) = Chunk::load_if_coded(p, g, cx, object, &bytes)? {
            let (placed, payload) = match is_referable.then(|| referral(g, cx, &chunk, &bytes)).flatten() {
                Some((placement, referral)) => (Some(placement), referral),
                None => (None, read_chunk(p, g, cx, &chunk, &bytes)?),
            };
            return Ok(Found { crc: crc32c(&payload), payload, changed: chunk.info.version, placed });
        }
    }
    read::look(g, cx, context, span, near).map_err(|failure| judge(g, failure))
}

/// A client's write or punch.
pub(in crate::pg::primary) struct Edit {
    pub(in crate::pg::primary) object: GroupObject,
    pub(in crate::pg::primary) size: u32,
    /// The object is first cut to this size, and gets this truncation sequence.
    pub(in crate::pg::primary) cut: Option<(u32, u64)>,
    pub(in crate::pg::primary) bytes: Range<u32>,
    pub(in crate::pg::primary) is_punch: bool,
}

/// Succeeds when the edit has the same effect as it would without stripes. Returns what its file counts beyond the store's
/// change of allocated bytes.
pub(in crate::pg::primary) fn prepare(t: &mut Turn<'_, '_>, edit: &Edit) -> Judged<i64> {
    if !t.g.copy.has_stripes {
        return Ok(0);
    }
    t.p.cold.await_promotions(Unit::Object(edit.object), t.p.committed)?;
    let (cut, bytes) = (edit.cut.filter(|(size, _)| *size < edit.size), &edit.bytes);
    let is_overwrite = !edit.is_punch && cut.is_none() && bytes.end <= edit.size;
    if is_overwrite && total(&stored(t.g, t.cx, edit.object, bytes.clone())?) as usize == bytes.len() {
        return Ok(t.p.cold.carried.allocated);
    }
    let mut chunk = t.chunk(edit.object)?;
    if let Some(cut) = cut.filter(|_| !chunk.record.stripes.is_empty()) {
        return apply_cut(t, &chunk, cut).and(Err(Verdict::Wait));
    }
    let block = t.g.cold.geometry().block;
    let (blocks, fetched) = (aligned(bytes, block), t.p.cold.carried.fetched.clone());
    let edges = [blocks.start..blocks.start + block, blocks.end.saturating_sub(block)..blocks.end];
    let inner = bytes.start.next_multiple_of(block)..bytes.end / block * block;
    let first = chunk.data_in(&inner).first().map(|data| data.start..data.start + block);
    let has_promoted = if edit.is_punch {
        let needed =
            Vec::from_iter(edges.into_iter().filter(|edge| !encloses(bytes, edge)).chain(first.clone()));
        let coded = needed.iter().find(|needed| chunk.coded_bytes(needed) > 0 && !bytes.is_empty());
        coded.map_or(Ok(false), |coded| t.promote(&chunk, coded, &fetched, Space::Reserve))?
    } else {
        let keeps_some = |edge: &Range<u32>| chunk.coded(edge).iter().any(|(hole, _)| !encloses(bytes, hole));
        let edge = edges.into_iter().find(keeps_some);
        edge.map_or(Ok(false), |edge| t.promote(&chunk, &edge, &fetched, Space::Ordinary))?
    };
    let (mut record, overwritten) = (chunk.clipped(), chunk.coded_bytes(bytes));
    if has_promoted || overwritten > 0 || !chunk.record.stripes.is_empty() && edit.is_punch {
        // The stripe may have nothing left to supply.
        t.p.cold.queue.push(Urgency::Upkeep, edit.object);
    }
    if has_promoted {
        return Err(Verdict::Wait);
    }
    if edit.is_punch {
        record.punch = first.filter(|_| overwritten > 0).map(|first| first.start..blocks.end);
        record.uncover(blocks.start..record.punch.as_ref().map_or(blocks.end, |punch| punch.start));
    }
    t.store(&mut chunk, record)?;
    Ok(t.p.cold.carried.allocated - i64::from(overwritten))
}

/// Applies a truncation by itself, so that the cover can be clipped before the edit extends the chunk.
fn apply_cut(t: &mut Turn<'_, '_>, chunk: &Chunk, (size, truncate_seq): (u32, u64)) -> Judged<()> {
    let kept = aligned(&(0..size), t.g.cold.geometry().block);
    let (before, after) = (total(&chunk.data_in(&ALL)), total(&chunk.data_in(&kept)));
    let op = LogOp::Zero { object: chunk.object, cut: Some(size), truncate_seq, offset: size, length: 1 };
    t.p.order_own(t.g, t.cx, op, OpBytes::default(), Space::Reserve)?;
    // Since the truncation, the file counts at most the kept blocks.
    t.p.cold.carried.allocated += i64::from(after) - i64::from(before.min(kept.end));
    t.p.cold.queue.push(Urgency::Upkeep, chunk.object);
    Ok(())
}

/// Queues the chunks whose stripes a trim has shortened or ended.
pub(in crate::pg::primary) fn note_trim(
    t: &mut Turn<'_, '_>,
    &Trim { inode, chunk_size, truncations, .. }: &Trim<'_>,
) {
    if !t.g.copy.has_stripes {
        return;
    }
    match t.g.copy.objects_of(t.cx, record_of(GroupObject { inode, chunk: 0 }).inode.0) {
        Ok(records) => {
            let is_cut = |chunk: &u32| {
                truncation::cut(truncations, 0, *chunk, chunk_size).is_some_and(|size| size < chunk_size)
            };
            for chunk in records.iter().map(|(key, _)| key.chunk).filter(is_cut) {
                t.p.cold.queue.push(Urgency::Upkeep, GroupObject { inode, chunk });
            }
        }
        Err(error) => t.g.note("listing stripe records", error),
    }
}
