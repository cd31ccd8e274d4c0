//! Reading: what the primary and the other members do alike, and what another member has to be certain of before it
//! answers in the primary's place.
//!
//! Why such an answer is right (`docs/internals/DATA.md` has it at length): a certain member of an activated configuration has
//! every acknowledged operation, and it leaves ranges with operations that may still be lost to the primary. It may
//! have been dropped without knowing; then its map is older than the change, and what the client carries
//! ([`ReadFloor`]) or hears from the metadata leader meanwhile is newer.

use bytes::Bytes;
use protocol::Truncation;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataReply, DataRequest, IO_MAX, ObjectContext, Placement, ReadFloor};
use protocol::replication::{GroupObject, Position, Unit};

use super::group::{Group, touches};
use super::member::MemberRole;
use super::truncation;
use super::types::Context;
use crate::store::{ObjectInfo, Placed, StoreError};

/// Why there is nothing to show.
pub(super) enum Failure {
    /// The client's answer.
    Refused(DataError),
    /// What the store says.
    Store(StoreError),
}

/// What a read finds, as in [`DataReply::Data`].
pub(super) struct Found {
    pub(super) payload: Bytes,
    pub(super) crc: u32,
    pub(super) changed: u64,
    pub(super) placed: Option<Placement>,
}

/// The bytes as they are here now, cut as the truncations say, with their checksum; or where they are, if that will do
/// (`near`).
pub(super) fn look(
    g: &Group,
    cx: &mut Context<'_>,
    context: &ObjectContext,
    (offset, length): (u32, u32),
    near: bool,
) -> Result<Found, Failure> {
    let (end, changed) = extent(g, cx, context)?;
    let length = u64::from(length).min(end.saturating_sub(u64::from(offset)));
    let key = g.copy.key(object(context));
    let (offset, length) = (u64::from(offset), length as usize);
    if near
        && let Some(Placed { placement, sums }) =
            cx.store.place(key, offset, length).map_err(Failure::Store)?
    {
        return Ok(Found { crc: crc32c(&sums), payload: sums, changed, placed: Some(placement) });
    }
    let piece = match length {
        0 => None,
        _ => cx.store.read(key, offset, length).map_err(Failure::Store)?,
    };
    let (payload, crc) = piece.map_or((Bytes::new(), crc32c(b"")), |piece| (piece.data, piece.crc));
    Ok(Found { payload, crc, changed, placed: None })
}

/// Bytes of the object as it is here now, cut as the truncations say; 0 if there is none.
pub(super) fn length(g: &Group, cx: &mut Context<'_>, context: &ObjectContext) -> Result<u64, Failure> {
    Ok(extent(g, cx, context)?.0)
}

/// The same, and what changed the object last.
fn extent(g: &Group, cx: &mut Context<'_>, context: &ObjectContext) -> Result<(u64, u64), Failure> {
    let object = object(context);
    let info = g.copy.info(cx, object).map_err(Failure::Store)?;
    let newest = check_fresh(g, &context.truncations, object, info).map_err(Failure::Refused)?;
    let Some(info) = info else { return Ok((0, 0)) };
    if info.truncate_seq >= newest {
        return Ok((info.size, info.version));
    }
    let cut = truncation::cut(&context.truncations, info.truncate_seq, object.chunk, context.chunk_size);
    Ok((info.size.min(cut.map_or(u64::MAX, u64::from)), info.version))
}

impl MemberRole {
    /// Answers a read in the primary's place; `None` if only the primary can.
    pub(super) fn read(
        &self,
        g: &mut Group,
        cx: &mut Context<'_>,
        body: &DataRequest,
    ) -> Option<(DataReply, Bytes)> {
        let DataRequest::Read { context, offset, length, floor: Some(floor), near, .. } = body else {
            return None;
        };
        let in_reach = *length <= IO_MAX && offset.checked_add(*length).is_some();
        if !in_reach || !self.may_answer(g, cx, body, context, floor) {
            return None;
        }
        if g.copy.may_be_coded(cx, object(context), *offset..offset + length) != Ok(false) {
            return None;
        }
        match look(g, cx, context, (*offset, *length), *near) {
            Ok(Found { payload, crc, changed, placed }) => {
                let (at, member) = (Position::default(), Some(g.view.epoch));
                Some((DataReply::Data { crc, at, member, changed, placed, leased: false }, payload))
            }
            // A block that rotted here is counted; scrubs replace it, as only they know who has a right one.
            Err(Failure::Store(error)) => {
                g.note("serving a read", error);
                None
            }
            Err(Failure::Refused(_)) => None,
        }
    }

    fn may_answer(
        &self,
        g: &Group,
        cx: &Context<'_>,
        body: &DataRequest,
        context: &ObjectContext,
        floor: &ReadFloor,
    ) -> bool {
        let config = g.config();
        let me = config.in_sync_member(g.me.server).filter(|member| g.me.is(member));
        let certain = me.is_some_and(|me| !me.uncertain);
        let whole = g.copy.fill.is_none() && !self.lacks_objects();
        let knows = g.view.epoch >= floor.known;
        let reaches = g.version() >= floor.at.version && g.copy.head().sequence >= floor.at.sequence;
        let undivided = g.copy.pg_num == config.pg_num && !names_other_extent(g, body);
        certain
            && cx.leased()
            && config.activated
            && whole
            && knows
            && reaches
            && undivided
            && !g.stalled
            && g.view.epoch >= context.fence
            && self.is_committed(g, Unit::Object(object(context)))
    }

    /// Whether no operation here on the unit can still be lost.
    fn is_committed(&self, g: &Group, unit: Unit) -> bool {
        let log = &g.copy.log;
        self.committed().is_some_and(|upto| {
            upto >= log.floor().sequence && !log.after(upto).any(|entry| touches(entry.op.unit(), unit))
        })
    }
}

/// Refuses operations that know less than the object or its inode: their bytes belong to a file that was cut
/// since. Returns the newest truncation that the operation knows.
pub(super) fn check_fresh(
    g: &Group,
    truncations: &[Truncation],
    object: GroupObject,
    info: Option<ObjectInfo>,
) -> Result<u64, DataError> {
    let newest = truncation::newest(truncations);
    let known = info.map_or(0, |info| info.truncate_seq).max(g.copy.table.floor(object.inode));
    if newest < known { Err(DataError::StaleTruncation { known }) } else { Ok(newest) }
}

/// The sender found the group under another number of groups: it would look for what it does here in the wrong groups
/// later, and has to fetch the map.
pub(super) fn names_other_extent(g: &Group, body: &DataRequest) -> bool {
    let mine = g.config().pg_num;
    match body {
        DataRequest::Read { context, .. }
        | DataRequest::Measure { context }
        | DataRequest::Write { context, .. }
        | DataRequest::Zero { context, .. } => context.pg_num != mine || context.object.pg(mine) != g.copy.pg,
        DataRequest::TrimInode { pg_num, .. } => *pg_num != mine,
        DataRequest::List { pg_num, .. } => *pg_num != mine,
        DataRequest::Sync { pgs, .. } => pgs.iter().any(|extent| extent.pg_num != mine),
        DataRequest::Scrub { .. } => false,
    }
}

/// The object that an operation is about.
pub(super) fn object(context: &ObjectContext) -> GroupObject {
    GroupObject { inode: context.object.inode, chunk: context.object.chunk }
}
