//! Filling members: object after object where they [differ](crate::pg::comparison), with a bound on what is on its way, after the foreground.

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::DataError;
use protocol::replication::{Cursor, GroupObject, Push, StreamBody, Unit};
use protocol::{DataServerId, InodeId};
use std::collections::BTreeSet;
use std::ops::Range;

use super::lost::Unrepaired;
use super::peer::{CurrentObject, FillProgress, Peer, Stage};
use super::rollback::Doubt;
use super::{Phase, Primary};
use crate::pg::comparison::Comparison;
use crate::pg::group::Group;
use crate::pg::types::{Context, Output};
use crate::pg::{Upcoming, lost, piece, verify};
use crate::store::{BLOCK_BYTES, LostBlock, ObjectKey, StoreError};

/// Pieces are as long as the credit, in these units: with little of it no client waits behind a long one.
const PIECE_UNIT_BYTES: u32 = 64 << 10;
const BLOCK: u32 = BLOCK_BYTES as u32;

/// What one step brought.
enum Step {
    /// Bytes were sent.
    Sent(usize),
    /// The member has to say first what it has.
    Unlisted,
    /// Bytes were sent, and blocks among them as lost.
    Lost(usize),
    /// An object that had lost blocks has none any more.
    Healed(GroupObject),
    /// Nothing remains.
    Complete,
    /// Nothing but what nobody can read.
    Unreadable,
    /// An object cannot be read until it is repaired.
    Damaged { object: GroupObject, offset: u32, length: u32 },
    /// A corrupt block of the object may yet be rolled back.
    Doubtful(GroupObject, Doubt),
}

impl Primary {
    /// Sends as much as the windows and the credit allow.
    pub(in crate::pg) fn pump_fills(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        if self.phase == Phase::Broken {
            return;
        }
        let (mut damaged, mut healed, mut has_lost) = (Vec::new(), Vec::new(), false);
        let (has_quorum, indispensable) = (self.has_quorum(g), self.indispensable(g, cx.now));
        let awaits_repair =
            |fill: &FillProgress| fill.repairing.is_some_and(|object| self.is_repairing(object));
        let is_filled = |(_, peer): &(_, &Peer)| {
            peer.stage == Stage::Streaming && peer.fill.as_ref().is_some_and(|fill| !awaits_repair(fill))
        };
        let filled: Vec<DataServerId> =
            self.peers.iter().filter(is_filled).map(|(server, _)| *server).collect();
        for server in &filled {
            let hopeless = self.unrepaired(g, *server, indispensable.contains(server));
            let Some(peer) = self.peers.get_mut(server) else { continue };
            // What clients wait for is not held back for the sake of clients.
            let urgent = peer.needed();
            // The rest of a nearly full disk is for clients: another copy waits until there is room, which it is
            // asked for now and then, unless the group needs it.
            if (has_quorum && peer.waits_for_room()) || peer.is_overflowing(cx.now, g.settings.retry_ms) {
                continue;
            }
            while (urgent || self.credit > 0)
                && peer.fill.is_some()
                && peer.in_flight_bytes < g.settings.fill_window_bytes
            {
                let allowed = if urgent { u32::MAX } else { self.credit.try_into().unwrap_or(u32::MAX) };
                let allowed = (allowed / PIECE_UNIT_BYTES).max(1) * PIECE_UNIT_BYTES;
                let step = step(g, cx, peer, &hopeless, allowed.min(g.settings.fill_piece_bytes));
                has_lost |= matches!(step, Ok(Step::Lost(_)));
                match step {
                    Ok(Step::Sent(_) | Step::Lost(_)) if urgent => {}
                    Ok(Step::Sent(bytes) | Step::Lost(bytes)) => self.credit -= bytes.max(BLOCK_BYTES) as i64,
                    Ok(Step::Healed(object)) => healed.push(object),
                    Ok(Step::Complete) => complete(g, peer),
                    Ok(Step::Unlisted) => {
                        // The answer waits for the next credit, which comes when its objects are read ahead.
                        self.credit = self.credit.min(0);
                        break;
                    }
                    Ok(Step::Unreadable) => break,
                    Ok(Step::Doubtful(object, doubt)) => {
                        self.await_rollback(g, object, doubt);
                        self.fill_later(g, *server, object);
                        break;
                    }
                    Ok(Step::Damaged { object, offset, length }) => {
                        damaged.push((*server, object, offset, length));
                        break;
                    }
                    Err(error) => {
                        g.note("filling a member", error);
                        break;
                    }
                }
            }
        }
        if has_lost {
            // Their retries are checked against the loss.
            self.refuse_held(g, &DataError::Unavailable("blocks of this group were lost".to_owned()));
        }
        healed.into_iter().for_each(|object| self.replace_lost(object));
        for (server, object, offset, length) in damaged {
            self.begin_repair(g, cx.now, object, offset, length, None);
            if self.is_hopeless(object) && !indispensable.contains(&server) {
                self.fill_later(g, server, object);
            }
        }
    }

    pub(in crate::pg) fn upcoming_fills(&self) -> Vec<Upcoming> {
        let upcoming = |fill: &FillProgress| {
            let missing = fill.missing.iter().take(Upcoming::OBJECTS_MAX);
            let missing =
                missing.filter_map(|unit| if let Unit::Object(object) = unit { Some(*object) } else { None });
            let passing = fill.current.filter(|current| current.advances_cursor);
            Upcoming {
                objects: fill.current.map(|current| current.object).into_iter().chain(missing).collect(),
                offset: fill.current.map_or(0, |current| current.offset),
                after: passing.map_or(fill.cursor, |current| Cursor::At(current.object)),
                needs_blocks: true,
                held: fill.comparison.versions(),
            }
        };
        self.peers.values().filter_map(|peer| peer.fill.as_ref().map(upcoming)).collect()
    }

    pub(in crate::pg) fn fill_bytes_in_flight(&self) -> usize {
        self.peers.values().map(Peer::fill_bytes_in_flight).max().unwrap_or(0)
    }

    /// Nobody can read the object: whatever else there is is copied first.
    fn fill_later(&mut self, g: &mut Group, server: DataServerId, object: GroupObject) {
        let Some(peer) = self.peers.get_mut(&server) else { return };
        if let Some(after) = peer.fill.as_mut().and_then(|fill| fill.set_aside(object)) {
            peer.stream(g, StreamBody::FillLater { after, object }, Bytes::new());
        }
    }

    /// A member's copy of an object is damaged.
    pub(super) fn handle_need(&mut self, from: DataServerId, object: GroupObject) {
        let Some(peer) = self.peers.get_mut(&from).filter(|peer| peer.stage == Stage::Streaming) else {
            return;
        };
        let fill = peer.fill.get_or_insert_with(|| FillProgress::new(Cursor::End, BTreeSet::new()));
        let current = fill.current.is_some_and(|current| current.object == object);
        if current {
            // What was pushed of it may be damaged already: from the beginning.
            fill.current = None;
        } else if !fill.has_passed(object) {
            return;
        }
        fill.missing.insert(Unit::Object(object));
    }
}

fn complete(g: &mut Group, peer: &mut Peer) {
    peer.fill = None;
    peer.stream(g, StreamBody::FillEnd, Bytes::new());
    peer.set_barrier(u64::MAX);
    peer.durable = 0;
    peer.counting = peer.counting.map(|_| g.copy.head().sequence);
    tracing::info!("placement group {}: server {} holds everything", g.copy.pg, peer.member.server);
}

/// Sends the next piece of the fill.
fn step(
    g: &mut Group,
    cx: &mut Context<'_>,
    peer: &mut Peer,
    hopeless: &Unrepaired,
    bytes_max: u32,
) -> Result<Step, StoreError> {
    let Some(fill) = &mut peer.fill else { return Ok(Step::Complete) };
    if fill.current.is_none() {
        let missing = fill.next_missing();
        if missing.is_some() {
            // This may change what the member has after the cursor.
            fill.comparison = Comparison::Unknown;
        }
        match missing {
            Some(Unit::Object(object)) => {
                fill.current = Some(CurrentObject { object, offset: 0, advances_cursor: false });
            }
            Some(Unit::Group) => {
                fill.cursor = Cursor::Start;
                return Ok(Step::Sent(0));
            }
            Some(Unit::Inode(inode)) => return send_inode(g, cx, peer, inode),
            None => match verify::next(&g.copy, cx, fill.cursor)? {
                Some(object) if !fill.comparison.covers(object) => {
                    if !fill.comparison.is_recent(cx.now, g.settings.retry_ms) {
                        let after = fill.comparison.next_start(fill.cursor, object);
                        peer.ask_for_listing(g, cx.now, after);
                    }
                    return Ok(Step::Unlisted);
                }
                Some(object)
                    if let Some(run) = fill.comparison.equal_run(&g.copy, cx, fill.cursor, object)? =>
                {
                    (fill.cursor, fill.pushed) = (Cursor::At(run.push.object), fill.pushed + run.count);
                    peer.stream(g, StreamBody::Push(run.push), Bytes::new());
                    return Ok(Step::Sent(run.count as usize * BLOCK_BYTES));
                }
                Some(object) => {
                    fill.current = Some(CurrentObject { object, offset: 0, advances_cursor: true });
                }
                None if fill.cursor != Cursor::End => {
                    let cursor = std::mem::replace(&mut fill.cursor, Cursor::End);
                    peer.stream(g, StreamBody::FillTail(cursor), Bytes::new());
                    return Ok(Step::Sent(0));
                }
                None if fill.unreadable.is_empty() => return Ok(Step::Complete),
                None => {
                    let Some(object) = fill.next_unreadable(hopeless) else { return Ok(Step::Unreadable) };
                    fill.current = Some(CurrentObject { object, offset: 0, advances_cursor: false });
                }
            },
        }
    }
    let sent = send_piece(g, cx, peer, hopeless, bytes_max);
    if let (Some(fill), Ok(Step::Damaged { .. } | Step::Doubtful(..)) | Err(_)) = (&mut peer.fill, &sent) {
        fill.put_back();
    }
    sent
}

/// The inode's objects that exist here become missing one by one, and the member's others go.
fn send_inode(
    g: &mut Group,
    cx: &mut Context<'_>,
    peer: &mut Peer,
    inode: InodeId,
) -> Result<Step, StoreError> {
    let Some(fill) = &mut peer.fill else { return Ok(Step::Complete) };
    let objects = match g.copy.objects_of(cx, inode.0) {
        Ok(objects) => objects,
        Err(error) => {
            fill.missing.insert(Unit::Inode(inode));
            return Err(error);
        }
    };
    let chunks: Vec<u32> = objects.into_iter().map(|(key, _)| key.chunk).collect();
    let objects = chunks.iter().map(|chunk| GroupObject { inode, chunk: *chunk });
    fill.missing.extend(objects.filter(|object| Cursor::At(*object) <= fill.cursor).map(Unit::Object));
    peer.stream(g, StreamBody::FillInode { inode, chunks }, Bytes::new());
    Ok(Step::Sent(0))
}

/// The first of these bytes that are corrupt here and do not count as lost, up to the end of their piece.
fn to_repair(
    g: &mut Group,
    cx: &mut Context<'_>,
    (fill, hopeless): (&mut FillProgress, &Unrepaired),
    object: GroupObject,
    mut bytes: Range<u32>,
) -> Result<Option<Range<u32>>, StoreError> {
    loop {
        bytes.start = bytes.start.max(hopeless.sought_to(fill, object));
        let piece = bytes.start..bytes.end.min(bytes.start.saturating_add(g.settings.fill_piece_bytes));
        if piece.is_empty() {
            return Ok(None);
        }
        match cx.store.read(g.copy.key(object), piece.start.into(), piece.len()) {
            Ok(_) => bytes.start = piece.end,
            Err(StoreError::Corrupt { block, .. })
                if hopeless.gives_up(fill, object, piece.start.max(block * BLOCK)) => {}
            Err(error @ StoreError::Corrupt { block, .. }) => {
                g.note("filling a member", error);
                return Ok(Some(block * BLOCK..piece.end));
            }
            Err(error) => return Err(error),
        }
    }
}

/// Gives up corrupt blocks, and records that the object has such.
fn lose(
    g: &mut Group,
    cx: &mut Context<'_>,
    object: GroupObject,
    corrupt: Vec<u32>,
    pending_from: u64,
) -> Result<Vec<LostBlock>, StoreError> {
    let (key, mut lost) = (g.copy.key(object), Vec::new());
    for block in corrupt {
        let crc = cx.store.checksum(key, block)?.ok_or(StoreError::Corrupt { key, block })?;
        lost.push(LostBlock { key, block, crc });
    }
    let changed = g.copy.info(cx, object)?.map_or(0, |info| info.version);
    // Pending writes fail by themselves.
    g.copy.keep_lost_writes(cx, object, &lost, pending_from.min(changed + 1))?;
    if g.copy.keep_lost(cx, object, true)? {
        tracing::warn!("{key} is copied with its corrupt blocks, so that the group takes writes again");
    }
    Ok(lost)
}

/// Sends the next piece of the current object as it is now. Operations that come between the pieces reach the
/// member too, so that all pieces together are the object as it is when the last one is sent.
fn send_piece(
    g: &mut Group,
    cx: &mut Context<'_>,
    peer: &mut Peer,
    hopeless: &Unrepaired,
    bytes_max: u32,
) -> Result<Step, StoreError> {
    let Some(fill) = &mut peer.fill else { return Ok(Step::Complete) };
    let Some(current) = fill.current else { return Ok(Step::Sent(0)) };
    let (object, key) = (current.object, g.copy.key(current.object));
    let info = g.copy.info(cx, object)?;
    let size = info.map_or(0, |info| info.size as u32);
    let mut range = current.offset..current.offset + size.saturating_sub(current.offset).min(bytes_max);
    let valid = match cx.store.read(key, range.start.into(), range.len()) {
        Err(StoreError::Corrupt { .. }) => None,
        read => Some(read?.map(|piece| piece.data).unwrap_or_default()),
    };
    // An older member drops its copy at the first piece, and may have the only valid bytes of a later one.
    let unchecked = if valid.is_some() { range.end } else { range.start }..if current.offset == 0 {
        size
    } else {
        range.end
    };
    if let Some(Range { start, end }) = to_repair(g, cx, (fill, hopeless), object, unchecked)? {
        fill.repairing = Some(object);
        return Ok(Step::Damaged { object, offset: start, length: end - start });
    }
    let has_lost = hopeless.sought_to(fill, object) > 0;
    let (data, lost) = match valid {
        Some(_) if current.offset == 0 && !has_lost && g.copy.keep_lost(cx, object, false)? => {
            return Ok(Step::Healed(object));
        }
        Some(data) => (data, Vec::new()),
        None if has_lost => {
            range = range.start / BLOCK * BLOCK..size.min(range.end.next_multiple_of(BLOCK));
            let (data, corrupt) = lost::read_around(cx, key, range.clone())?;
            if let Some(doubt) = hopeless.doubt(g, object, &corrupt) {
                fill.sought = None;
                return Ok(Step::Doubtful(object, doubt));
            }
            (data, lose(g, cx, object, corrupt, hopeless.pending_from())?)
        }
        // The disk has read at the second attempt what it could not at the first.
        None => return Ok(Step::Damaged { object, offset: range.start, length: range.end - range.start }),
    };
    let end = range.end;
    let (segments, payload) = without_holes(cx, key, range.clone(), &data)?;
    let last = (end >= size).then_some(info.map(|_| size));
    let first = current.offset == 0;
    let push = Push {
        object,
        clear_after: (first && current.advances_cursor).then_some(fill.cursor),
        first,
        segments: if first && last.is_some() { segments } else { piece::bounded(range, segments) },
        crc: crc32c(&payload),
        truncate_seq: info.map_or(0, |info| info.truncate_seq),
        changed: info.map_or(0, |info| info.version),
        last,
        advances_cursor: current.advances_cursor,
    };
    if last.is_none() {
        fill.current = Some(CurrentObject { offset: end, ..current });
    } else {
        (fill.current, fill.sought, fill.repairing) = (None, None, None);
        fill.pushed += 1;
        if current.advances_cursor {
            fill.cursor = Cursor::At(object);
        }
    }
    let bytes = payload.len();
    peer.stream(g, StreamBody::Push(push), lost::encode(payload, &lost));
    g.outputs.push_back(Output::Copied { whole: last.is_some(), bytes });
    Ok(if lost.is_empty() { Step::Sent(bytes) } else { Step::Lost(bytes) })
}

/// Offsets and lengths of what is stored in a range, and those bytes. Holes stay holes and zeros stay zeros, so that every
/// copy takes the space that its file is known to take.
fn without_holes(
    cx: &mut Context<'_>,
    key: ObjectKey,
    range: Range<u32>,
    data: &Bytes,
) -> Result<(Vec<(u32, u32)>, Bytes), StoreError> {
    if data.is_empty() {
        return Ok(Default::default());
    }
    let parts = cx.store.stored(key, range.clone())?;
    let of = |part: &Range<u32>| {
        data.slice((part.start - range.start) as usize..(part.end - range.start) as usize)
    };
    let payload = match &parts[..] {
        [part] => of(part),
        _ => parts.iter().map(of).collect::<Vec<_>>().concat().into(),
    };
    Ok((parts.iter().map(|part| (part.start, part.end - part.start)).collect(), payload))
}
