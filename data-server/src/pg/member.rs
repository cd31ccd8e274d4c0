//! A member that is not primary: executes what the primary says, in the primary's order, and tells how far
//! it is. It judges nothing but the configuration version and the link, so that all logs are equal.

use std::collections::BTreeSet;

use bytes::Bytes;
use protocol::replication::{
    Cursor, Fill, GroupObject, LogEntry, LogOp, PeerMessage, Position, Push, Room, Run, StreamBody, Unit,
};
use protocol::{DataServerId, InodeId};

use super::comparison;
use super::copy::{OpBytes, Reached, Tail, split_tail};
use super::group::Group;
use super::log::LogOutline;
use super::lost;
use super::piece::Piece;
use super::types::Context;
use super::verify::{Damage, Verify, summaries};
use crate::store::{Op, StoreError, Transaction};

/// Pushed objects after which the list of missing ones is kept again.
const KEEP_MISSING_EVERY: u32 = 64;
/// Bytes of operations sent to a new primary at once.
const TAIL_BYTES_MAX: usize = 6 << 20;
/// Objects listed for a scrub at once: more than the primary has in its range, so that extra ones show.
const SCRUB_LIST_MAX: usize = 256;

/// The link to the primary.
#[derive(Debug)]
struct Link {
    primary: DataServerId,
    number: u64,
    /// Index of the next message.
    next: u64,
    /// How far operations are written everywhere, once the primary said so on this link.
    committed: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct MemberRole {
    link: Option<Link>,
    reported: Option<(Reached, Room)>,
    /// Objects that are damaged here and were asked for.
    needs: BTreeSet<GroupObject>,
    pushed: u32,
    /// What a deep scrub wants read.
    reading: Option<Reading>,
    /// Bytes that may still be read for it.
    scrub_credit: i64,
}

/// Blocks that the primary wants read.
#[derive(Debug)]
struct Reading {
    id: u64,
    verify: Verify,
    damaged: BTreeSet<GroupObject>,
}

/// What became of a message.
#[allow(clippy::large_enum_variant, reason = "it lives for the time of one call")]
pub(super) enum Taken {
    /// It took effect, or never will.
    Done,
    /// The store is busy: it is to be handed in again.
    Busy(StreamBody, Bytes),
}

impl MemberRole {
    /// A link begins. The configuration was checked and adopted by the caller.
    pub(super) fn handle_hello(
        &mut self,
        g: &mut Group,
        cx: &Context<'_>,
        from: DataServerId,
        number: u64,
        outline: &LogOutline<'_>,
    ) {
        if self.link.as_ref().is_some_and(|link| link.primary == from && link.number >= number) {
            return;
        }
        self.link = Some(Link { primary: from, number, next: 1, committed: None });
        self.needs.clear();
        self.reading = None;
        g.copy.restart_indices();
        let common = g.copy.log.common(outline);
        let stray = common.map_or(Vec::new(), |common| {
            g.copy.log.units_after(common.sequence).collect::<BTreeSet<Unit>>().into_iter().collect()
        });
        let reached = g.copy.reached();
        let room = room(g, cx);
        self.reported = Some((reached, room));
        let status = PeerMessage::Status {
            version: g.version(),
            link: number,
            common,
            head: g.copy.head(),
            stray,
            fill: g.copy.fill.clone(),
            written: reached.written,
            durable: reached.durable,
            room,
            split_at: g.copy.split_at,
        };
        g.send(from, status, Bytes::new());
    }

    /// The primary said how far operations are written everywhere. The version was checked by the caller.
    pub(super) fn handle_committed(&mut self, from: DataServerId, number: u64, upto: u64) {
        if let Some(link) = self.link.as_mut().filter(|link| link.primary == from && link.number == number) {
            link.committed = link.committed.max(Some(upto));
        }
    }

    /// See [`Link`].
    pub(super) fn committed(&self) -> Option<u64> {
        self.link.as_ref()?.committed
    }

    /// Whether objects are damaged here and asked for.
    pub(super) fn lacks_objects(&self) -> bool {
        !self.needs.is_empty()
    }

    /// The next message of a link, whose version was checked by the caller.
    pub(super) fn handle_stream(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        from: DataServerId,
        (number, index): (u64, u64),
        body: StreamBody,
        payload: Bytes,
    ) -> Taken {
        let current = self
            .link
            .as_ref()
            .is_some_and(|link| link.primary == from && link.number == number && link.next == index);
        if !current {
            self.refuse(g, from, number);
            return Taken::Done;
        }
        match self.execute(g, cx, body.clone(), payload.clone()) {
            Ok(()) => {
                if let Some(link) = &mut self.link {
                    link.next = index + 1;
                    g.copy.mark_processed(index);
                }
                self.report(g, cx);
                Taken::Done
            }
            Err(Problem::Store(StoreError::Busy)) => {
                g.stall();
                Taken::Busy(body, payload)
            }
            Err(Problem::Store(error)) => {
                let pg = g.copy.pg;
                tracing::warn!("placement group {pg}: could not execute what the primary sent: {error}");
                g.note("executing an operation", error);
                self.refuse(g, from, number);
                Taken::Done
            }
            Err(Problem::Peer(why)) => {
                let pg = g.copy.pg;
                tracing::warn!("placement group {pg}: server {from} sent what does not fit ({why})");
                self.refuse(g, from, number);
                Taken::Done
            }
        }
    }

    /// Tells the primary how far this copy is, if that changed.
    pub(super) fn report(&mut self, g: &mut Group, cx: &Context<'_>) {
        let Some(link) = &self.link else { return };
        let now = (g.copy.reached(), room(g, cx));
        if self.reported == Some(now) {
            return;
        }
        self.reported = Some(now);
        let (Reached { written, durable, processed }, room) = now;
        let (version, number) = (g.version(), link.number);
        let ack = PeerMessage::Ack { version, link: number, written, durable, processed, room };
        g.send(link.primary, ack, Bytes::new());
    }

    fn refuse(&mut self, g: &mut Group, from: DataServerId, number: u64) {
        if self.link.as_ref().is_some_and(|link| link.primary == from && link.number == number) {
            self.link = None;
        }
        let version = g.version();
        g.send(from, PeerMessage::Refused { version, link: number }, Bytes::new());
    }

    fn execute(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        body: StreamBody,
        payload: Bytes,
    ) -> Result<(), Problem> {
        match body {
            StreamBody::Append { entry, apply, crc } => self.append(g, cx, entry, apply, crc, payload),
            StreamBody::Tail { after, entries } => {
                // Part of it may be executed already, if the store was busy in between.
                let follows = g.copy.head().sequence >= after.sequence && g.copy.log.contains(after);
                if !follows {
                    return Err(Problem::Peer("operations that do not follow"));
                }
                let split = split_tail(after, entries, payload).map_err(Problem::Peer)?;
                self.execute_ordered(g, cx, split)
            }
            StreamBody::Sync => {
                g.request_durable();
                Ok(())
            }
            StreamBody::FillStart { floor, log, table, fill, pg_num } => {
                let positions = log.iter().map(|entry| entry.position.sequence);
                if !positions.chain([table.at.sequence + 1]).eq(floor.sequence + 1..=table.at.sequence + 1) {
                    return Err(Problem::Peer("a log with gaps"));
                }
                self.needs.clear();
                Ok(g.copy.start_fill(cx, floor, log, &table, fill, pg_num)?)
            }
            StreamBody::Push(ref push @ Push { object, .. })
                if let Some(after) = comparison::kept_after(push) =>
            {
                let mut ops = Vec::new();
                g.copy.clear_between(cx, after, Some(object), &mut ops)?;
                self.change_fill(g, cx, ops, |fill| fill.cursor = Cursor::At(object))?;
                self.needs.retain(|other| Cursor::At(*other) <= after || *other >= object);
                Ok(())
            }
            StreamBody::Push(push) => self.take_push(g, cx, push, payload),
            StreamBody::FillInode { inode, chunks } => {
                let ops = clear_other_chunks(g, cx, inode, &chunks)?;
                let chunks = chunks.into_iter().map(|chunk| Unit::Object(GroupObject { inode, chunk }));
                self.change_fill(g, cx, ops, |fill| {
                    fill.missing.retain(|unit| *unit != Unit::Inode(inode));
                    fill.missing.extend(chunks);
                })?;
                self.needs.retain(|object| object.inode != inode);
                Ok(())
            }
            StreamBody::FillLater { after, object } => {
                let mut ops = Vec::new();
                g.copy.clear_between(cx, after, Some(object), &mut ops)?;
                self.change_fill(g, cx, ops, |fill| {
                    fill.cursor = Cursor::At(object);
                    fill.missing.push(Unit::Object(object));
                })?;
                self.needs.retain(|other| Cursor::At(*other) <= after || *other >= object);
                Ok(())
            }
            StreamBody::FillTail(cursor) => {
                let mut ops = Vec::new();
                g.copy.clear_between(cx, cursor, None, &mut ops)?;
                self.change_fill(g, cx, ops, |fill| fill.cursor = Cursor::End)?;
                self.needs.retain(|object| Cursor::At(*object) <= cursor);
                Ok(())
            }
            StreamBody::FillEnd if self.needs.is_empty() => Ok(g.copy.end_fill(cx)?),
            // Damage was found after the primary sent this; it will say so again.
            StreamBody::FillEnd => Ok(()),
            StreamBody::FetchTail { after } => self.send_tail(g, cx, after),
            StreamBody::ReadBlocks { id, object, offset, length } => {
                self.send_blocks(g, cx, id, object, (offset, length));
                Ok(())
            }
            StreamBody::Scrub { id, after, upto, deep } => self.scrub(g, cx, id, (after, upto), deep),
            StreamBody::GiveUp(object) => self.give_up(g, cx, object),
            StreamBody::ScrubNote(record) => {
                let before = std::mem::replace(&mut g.copy.scrub, record);
                g.copy.keep_scrub(cx).inspect_err(|_| g.copy.scrub = before)?;
                Ok(())
            }
        }
    }

    fn append(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        entry: LogEntry,
        apply: bool,
        crc: u32,
        payload: Bytes,
    ) -> Result<(), Problem> {
        if entry.position.sequence != g.copy.head().sequence + 1 {
            return Err(Problem::Peer("an operation that does not follow"));
        }
        if apply && payload.len() != entry.op.payload_len() {
            return Err(Problem::Peer("an operation whose bytes are not as long as it says"));
        }
        if matches!(entry.op, LogOp::Split { .. }) {
            // What was to be read may be elsewhere now.
            self.reading = None;
        }
        let bytes = apply.then_some(OpBytes { bytes: payload, crc });
        self.execute_ordered(g, cx, vec![(entry, bytes)])
    }

    /// Executes operations. Where an object turns out to be damaged here, its operations are only logged and
    /// the whole object is asked for; nothing from there on is acknowledged before it came. The same holds where the
    /// primary sends an operation without its bytes, whatever made it think that the object is missing here.
    fn execute_ordered(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        entries: Vec<(LogEntry, Option<OpBytes>)>,
    ) -> Result<(), Problem> {
        let skipped: Vec<GroupObject> = entries.iter().filter_map(skipped_object).collect();
        loop {
            let mut how = g.ordered(&self.needs);
            let needed = self.needs.iter().filter(|object| !is_missing(&g.copy.fill, **object));
            let skipped = skipped.iter().filter(|object| !is_copied_later(&g.copy.fill, **object));
            let found: BTreeSet<Unit> = needed.chain(skipped).map(|object| Unit::Object(*object)).collect();
            if !found.is_empty() {
                let whole = Fill { base: g.copy.head(), cursor: Cursor::End, missing: Vec::new() };
                let mut fill = g.copy.fill.clone().unwrap_or(whole);
                fill.missing.extend(found);
                how.fill = Some(fill);
            }
            match g.copy.execute_tail(cx, entries.clone(), &how) {
                Err(StoreError::Corrupt { key, block }) => {
                    let object = GroupObject { inode: InodeId(key.inode), chunk: key.chunk };
                    g.note("executing an operation", StoreError::Corrupt { key, block });
                    if !self.needs.insert(object) {
                        return Err(Problem::Peer("an operation on an object that was already given up"));
                    }
                    self.ask_for_object(g, object);
                }
                other => return Ok(other?),
            }
        }
    }

    fn ask_for_object(&mut self, g: &mut Group, object: GroupObject) {
        if let Some(link) = &self.link {
            let (to, version, number) = (link.primary, g.version(), link.number);
            g.send(to, PeerMessage::NeedObject { version, link: number, object }, Bytes::new());
        }
    }

    /// A piece of an object.
    fn take_push(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        push: Push,
        payload: Bytes,
    ) -> Result<(), Problem> {
        let (key, truncate_seq, version) = (g.copy.key(push.object), push.truncate_seq, push.changed);
        let (payload, mut lost) = lost::decode(key, &push, payload).map_err(Problem::Peer)?;
        if push.first || !lost.is_empty() {
            g.copy.keep_lost(cx, push.object, !lost.is_empty())?;
            g.copy.keep_lost_writes(cx, push.object, &lost, version.saturating_add(1))?;
        }
        let mut ops = Vec::new();
        if let Some(after) = push.clear_after {
            g.copy.clear_between(cx, after, Some(push.object), &mut ops)?;
        }
        let piece = Piece { key, push: &push };
        ops.extend(piece.clear(cx, self.needs.contains(&push.object))?);
        ops.extend(piece.writes(payload));
        ops.extend(piece.rescue(cx, &mut lost)?);
        let begun = |object: &GroupObject| {
            let cleared = push.clear_after.is_some_and(|after| Cursor::At(*object) > after);
            (push.first && *object == push.object) || (cleared && *object < push.object)
        };
        if !lost.is_empty() {
            g.copy.submit_with_lost(
                cx,
                Transaction { ops: std::mem::take(&mut ops), use_reserve: true },
                &lost,
            )?;
        }
        let Some(last) = push.last else {
            g.copy.submit(cx, ops, true)?;
            // From the first piece on operations are executed on the object again.
            self.needs.retain(|object| !begun(object));
            return Ok(());
        };
        ops.push(match last {
            Some(size) => Op::Truncate { key, size: u64::from(size), truncate_seq, version },
            None => Op::Delete { key },
        });
        let needs_after: BTreeSet<GroupObject> = self.needs.iter().filter(|o| !begun(o)).copied().collect();
        self.pushed += 1;
        let keep = push.advances_cursor || self.pushed.is_multiple_of(KEEP_MISSING_EVERY);
        let change = |fill: &mut Fill| {
            // It has missed operations if it was asked for again since its first piece.
            fill.missing
                .retain(|unit| *unit != Unit::Object(push.object) || needs_after.contains(&push.object));
            if push.advances_cursor {
                fill.cursor = Cursor::At(push.object);
            }
        };
        if keep {
            self.change_fill(g, cx, ops, change)?;
        } else {
            g.copy.submit(cx, ops, true)?;
            g.copy.fill.as_mut().map(change);
        }
        self.needs = needs_after;
        Ok(())
    }

    /// Changes the store and the fill marker together.
    fn change_fill(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        mut ops: Vec<Op>,
        change: impl FnOnce(&mut Fill),
    ) -> Result<(), Problem> {
        let Some(mut fill) = g.copy.fill.clone() else {
            return Err(Problem::Peer("part of a fill that did not begin"));
        };
        change(&mut fill);
        ops.push(g.copy.keep_fill(&fill));
        g.copy.submit(cx, ops, true)?;
        g.copy.fill = Some(fill);
        Ok(())
    }

    fn send_tail(&mut self, g: &mut Group, cx: &mut Context<'_>, after: Position) -> Result<(), Problem> {
        if !g.copy.log.contains(after) {
            return Err(Problem::Peer("a question about a position that is not in the log"));
        }
        let Tail { mut entries, mut payload, damage } = g.copy.tail(cx, after.sequence, TAIL_BYTES_MAX)?;
        damage.into_iter().for_each(|damage| g.note("reading operations for a new primary", damage));
        if let Some(fill) = &g.copy.fill {
            // Of an object that is incomplete the bytes may be gone already. The new primary lacks them too: nobody was told
            // that they are written.
            let is_whole = |entry: &LogEntry| match entry.op.unit() {
                Unit::Object(object) => !is_copied_later(&g.copy.fill, object),
                Unit::Inode(_) | Unit::Group => true,
            };
            let good = |(entry, _): &&(LogEntry, u32)| {
                entry.position.sequence <= fill.base.sequence && is_whole(entry)
            };
            entries.truncate(entries.iter().take_while(good).count());
            payload.truncate(entries.iter().map(|(entry, _)| entry.op.payload_len()).sum());
        }
        if let Some(link) = &self.link {
            let (to, version, number) = (link.primary, g.version(), link.number);
            g.send(to, PeerMessage::Tail { version, link: number, after, entries }, payload);
        }
        Ok(())
    }

    /// Tells what there is in a range, and notes it to be read.
    fn scrub(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        id: u64,
        range: (Cursor, Cursor),
        deep: bool,
    ) -> Result<(), Problem> {
        let (objects, upto) = if id & comparison::MARK != 0 {
            // As many objects as the log drops entries at once, so that a simulation's small limits make several listings.
            comparison::listing(&g.copy, cx, range.0, g.settings.log_trim)?
        } else {
            let (objects, upto) = summaries(&g.copy, cx, range, SCRUB_LIST_MAX, false)?;
            self.reading = deep.then(|| {
                let verify = Verify::new(range.0, upto);
                Reading { id, verify, damaged: BTreeSet::new() }
            });
            (objects.into_iter().collect(), upto)
        };
        if let Some(link) = &self.link {
            let (to, version, number) = (link.primary, g.version(), link.number);
            g.send(to, PeerMessage::Scrubbed { version, link: number, id, upto, objects }, Bytes::new());
        }
        Ok(())
    }

    pub(super) fn is_verifying(&self) -> bool {
        self.reading.is_some()
    }

    pub(super) fn upcoming_scrub(&self) -> Option<super::Upcoming> {
        self.reading.as_ref().map(|reading| reading.verify.upcoming())
    }

    /// Reads on for a deep scrub.
    pub(super) fn verify(&mut self, g: &mut Group, cx: &mut Context<'_>, credit: i64) {
        self.scrub_credit = (self.scrub_credit + credit).min(credit);
        let Some(reading) = &mut self.reading else { return };
        let done = match reading.verify.step(&g.copy, cx, &mut self.scrub_credit) {
            Ok(done) => done,
            Err(error) => {
                // The primary asks again.
                self.reading = None;
                return g.note("scrubbing", error);
            }
        };
        for Damage { object, error: (key, block), .. } in std::mem::take(&mut reading.verify.found) {
            g.note("scrubbing", StoreError::Corrupt { key, block });
            reading.damaged.insert(object);
        }
        if !done {
            return;
        }
        let (id, damaged) = (reading.id, std::mem::take(&mut reading.damaged).into_iter().collect());
        self.reading = None;
        if let Some(link) = &self.link {
            let (to, version, number) = (link.primary, g.version(), link.number);
            g.send(to, PeerMessage::Verified { version, link: number, id, damaged }, Bytes::new());
        }
    }

    /// The copy of this object is wrong: incomplete until it was pushed.
    fn give_up(&mut self, g: &mut Group, cx: &mut Context<'_>, object: GroupObject) -> Result<(), Problem> {
        let whole = Fill { base: g.copy.head(), cursor: Cursor::End, missing: Vec::new() };
        let mut fill = g.copy.fill.clone().unwrap_or(whole);
        fill.missing.push(Unit::Object(object));
        let ops = vec![g.copy.keep_fill(&fill)];
        g.copy.submit(cx, ops, true)?;
        g.copy.fill = Some(fill);
        Ok(())
    }

    /// Bytes for the primary to repair its copy with. Also of an object that is incomplete here: the primary knows the
    /// checksums of what it looks for.
    fn send_blocks(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        id: u64,
        object: GroupObject,
        (offset, length): (u32, u32),
    ) {
        let Some(link) = &self.link else { return };
        let (to, version, number) = (link.primary, g.version(), link.number);
        let key = g.copy.key(object);
        let mut read = || -> Result<_, StoreError> {
            let Some(piece) = cx.store.read(key, offset.into(), length as usize)? else { return Ok(None) };
            let stored = cx.store.stored(key, offset..offset + piece.data.len() as u32)?;
            Ok(Some((Some((piece.info.version, piece.crc)), stored, piece.data)))
        };
        let read = read().unwrap_or_else(|error| {
            g.note("reading for another server's repair", error);
            // The primary may lack other blocks than this copy does.
            let (valid, _) = lost::read_around(cx, key, offset..offset.saturating_add(length)).ok()?;
            Some((None, Vec::new(), lost::seal_answer(&valid)))
        });
        let (found, stored, payload) = read.unwrap_or_default();
        g.send(to, PeerMessage::Blocks { version, link: number, id, found, stored }, payload);
    }
}

/// Deletes the inode's objects but `chunks`. Those stay until they are pushed: the primary may need them for a repair.
fn clear_other_chunks(
    g: &Group,
    cx: &mut Context<'_>,
    inode: InodeId,
    chunks: &[u32],
) -> Result<Vec<Op>, StoreError> {
    let kept: BTreeSet<u32> = chunks.iter().copied().collect();
    let held: Vec<u32> = g.copy.objects_of(cx, inode.0)?.iter().map(|(key, _)| key.chunk).collect();
    let runs = held.split(|chunk| kept.contains(chunk)).filter_map(<[u32]>::first);
    let clear = |first: &u32| {
        let next_kept = kept.range(first..).find(|chunk| held.binary_search(chunk).is_ok());
        let to = next_kept.map(|chunk| (inode.0, *chunk)).or(inode.0.checked_add(1).map(|next| (next, 0)));
        Op::DeleteRange { pg: g.copy.pg.to_u64(), from: (inode.0, *first), to }
    };
    Ok(runs.map(clear).collect())
}

/// The room that there is for this group.
fn room(g: &Group, cx: &Context<'_>) -> Room {
    match cx.store.room() {
        Room::Little if g.view.is_everywhere => Room::Plenty,
        room => room,
    }
}

/// The object of an operation that came without its bytes.
fn skipped_object((entry, bytes): &(LogEntry, Option<OpBytes>)) -> Option<GroupObject> {
    match entry.op.unit() {
        Unit::Object(object) if bytes.is_none() => Some(object),
        _ => None,
    }
}

/// Whether the fill marker names the object as missing.
fn is_missing(fill: &Option<Fill>, object: GroupObject) -> bool {
    let mut missing = fill.iter().flat_map(|fill| &fill.missing);
    missing.any(|unit| super::group::touches(*unit, Unit::Object(object)))
}

/// Whether the fill marker says that the object comes as a whole: it is missing, or the backfill has not reached it.
fn is_copied_later(fill: &Option<Fill>, object: GroupObject) -> bool {
    fill.as_ref().is_some_and(|fill| Cursor::At(object) > fill.cursor) || is_missing(fill, object)
}

/// Why a message was not executed.
enum Problem {
    Store(StoreError),
    Peer(&'static str),
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        Problem::Store(error)
    }
}

/// A `Hello` without its configuration.
pub(super) fn outline<'a>(floor: Position, head: Position, runs: &'a [Run]) -> LogOutline<'a> {
    LogOutline { floor, head, runs }
}
