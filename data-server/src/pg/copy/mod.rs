//! This store's copy of the group: its log, table and fill marker, and how operations are executed on it.
//!
//! Everything that an operation changes (bytes, log record, trimmed log and table) is one transaction of the
//! store. Records beside the data, `PG` being [`PgId::to_u64`] in big endian:
//!
//! ```text
//! key               value (postcard)
//! p PG              1: this store holds something of the group
//! g PG l SEQUENCE   LogRecord
//! g PG t            TableImage: written whenever the log is trimmed; younger entries are added at load
//! g PG f            Fill, while the copy is incomplete
//! g PG d            objects with lost blocks
//! g PG w            unsynced writes to those blocks
//! g PG s            ScrubRecord
//! g PG n            ExtentRecord
//! g PG a            Ages
//! g PG m            Moving, until the objects of a split have left
//! ```

mod cold;
mod fill;
mod losses;
mod split;
mod tail;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use protocol::PgId;
use protocol::replication::{Fill, GroupObject, LogEntry, LogOp, Position, ScrubRecord, TableImage, Unit};
use serde::{Deserialize, Serialize};

use super::cold::{Ages, RECORDS};
use super::log::OpLog;
use super::table::Table;
use super::truncation;
use super::types::{Context, PgStore};
use crate::store::{LostBlock, ObjectInfo, ObjectKey, Op, StoreError, Submitted, Ticket, Transaction};
use losses::Losses;
use split::Moving;
pub(super) use tail::{Tail, split_tail};

/// Objects or records listed at once.
const LIST_BATCH: usize = 1024;

/// A log entry on disk. The change of allocated bytes is known only once the entry's own transaction is
/// submitted, so each record brings its predecessor's.
#[derive(Serialize, Deserialize)]
struct LogRecord {
    entry: LogEntry,
    previous_allocated: i64,
}

/// What the copy holds.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct ExtentRecord {
    pg_num: u32,
    split_at: Position,
}

/// A group that began in this store with a split.
#[derive(Clone, Copy, Debug)]
pub(super) struct Newborn {
    pub(super) pg: PgId,
    pub(super) ticket: Ticket,
}

/// A place in the store's order and what was executed by then.
#[derive(Clone, Copy, Debug)]
struct Mark {
    ticket: Ticket,
    sequence: u64,
    /// Index of the last message of the link that was executed.
    index: u64,
}

/// How far the copy is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Reached {
    pub(super) written: u64,
    pub(super) durable: u64,
    pub(super) processed: u64,
}

/// The bytes of an operation with the checksum that came with them; the store compares the two.
#[derive(Clone, Debug, Default)]
pub(super) struct OpBytes {
    pub(super) bytes: Bytes,
    pub(super) crc: u32,
}

/// How operations are executed.
#[derive(Debug)]
pub(super) struct How<'a> {
    /// Objects that are left alone, because they are damaged and come as a whole.
    pub(super) skip: &'a BTreeSet<GroupObject>,
    /// Fill marker to be kept from now on.
    pub(super) fill: Option<Fill>,
    /// May use the space that is kept for what is acknowledged elsewhere.
    pub(super) use_reserve: bool,
    /// Bound of the log, and how many entries are dropped beyond it.
    pub(super) trim: Option<(usize, usize)>,
}

#[derive(Debug)]
pub(super) struct LocalCopy {
    pub(super) pg: PgId,
    pub(super) log: OpLog,
    pub(super) table: Table,
    /// Present while the copy does not hold everything that its log says.
    pub(super) fill: Option<Fill>,
    pub(super) lost: Losses,
    /// Operations up to here were known to be committed under an earlier configuration. It is not stored.
    pub(super) committed: u64,
    /// Operations up to here are known to have been synced everywhere. It is not stored.
    pub(super) synced: u64,
    /// Where the group's scrub is.
    pub(super) scrub: ScrubRecord,
    /// The copy holds the objects whose hash modulo this is the group's number. More than the configuration says between
    /// the execution of a split and the configuration that follows from it.
    pub(super) pg_num: u32,
    /// The last split that was executed here, so that the child is here too; a fill across a split does not count.
    pub(super) split_at: Position,
    /// It has had a stripe record since it was loaded. Otherwise every hole reads as zeros.
    pub(super) has_stripes: bool,
    pub(super) ages: Ages,
    /// To be told outside.
    pub(super) newborn: Option<Newborn>,
    moving: Option<Moving>,
    reached: Reached,
    /// Not yet written, oldest first.
    marks: VecDeque<Mark>,
    /// To be made durable on request, oldest first.
    syncs: VecDeque<Mark>,
    /// The copy was whole when this was submitted; it counts as such once this is written.
    whole_at: Option<(Ticket, u64)>,
    last_ticket: Ticket,
    /// What the store last reported.
    seen: (u64, u64),
    exists: bool,
}

impl LocalCopy {
    /// What the store holds of the group.
    pub(super) fn load(pg: PgId, store: &mut dyn PgStore) -> Result<Self, StoreError> {
        let progress = store.progress();
        let exists = store.get_meta(&presence_key(pg))?.is_some();
        let mut copy = LocalCopy {
            pg,
            log: OpLog::default(),
            table: Table::default(),
            fill: None,
            lost: Losses::default(),
            synced: 0,
            committed: 0,
            scrub: ScrubRecord::default(),
            pg_num: 0,
            split_at: Position::default(),
            has_stripes: false,
            ages: Ages::default(),
            newborn: None,
            moving: None,
            reached: Reached::default(),
            marks: VecDeque::new(),
            syncs: VecDeque::new(),
            whole_at: None,
            last_ticket: Ticket(progress.written),
            seen: (progress.written, progress.durable),
            exists,
        };
        if exists {
            copy.load_records(store)?;
            copy.load_cold(store)?;
            copy.moving = Moving::load(pg, store)?;
        }
        // What the store holds when it is opened is written; whether it is durable, the store knows.
        copy.reached.written = copy.log.head().sequence;
        if progress.durable >= progress.written {
            copy.reached.durable = copy.reached.written;
        }
        Ok(copy)
    }

    /// What a split left in the store with this ticket, which need not be written yet.
    pub(super) fn load_newborn(newborn: Newborn, store: &mut dyn PgStore) -> Result<Self, StoreError> {
        let mut copy = Self::load(newborn.pg, store)?;
        let mark = Mark { ticket: newborn.ticket, sequence: copy.head().sequence, index: 0 };
        copy.reached = Reached::default();
        copy.last_ticket = newborn.ticket;
        copy.marks.push_back(mark);
        copy.advance(copy.seen.0, copy.seen.1);
        Ok(copy)
    }

    fn load_records(&mut self, store: &mut dyn PgStore) -> Result<(), StoreError> {
        let mut at = Position::default();
        if let Some(value) = store.get_meta(&table_key(self.pg))? {
            let image: TableImage = decode(self.pg, "table", &value)?;
            self.table = Table::from_image(&image);
            at = image.at;
        }
        if let Some(value) = store.get_meta(&fill_key(self.pg))? {
            self.fill = Some(decode(self.pg, "fill marker", &value)?);
        }
        self.lost = Losses::load(self.pg, store)?;
        if let Some(value) = store.get_meta(&scrub_key(self.pg))? {
            self.scrub = decode(self.pg, "scrub record", &value)?;
        }
        if let Some(value) = store.get_meta(&extent_key(self.pg))? {
            ExtentRecord { pg_num: self.pg_num, split_at: self.split_at } =
                decode(self.pg, "extent record", &value)?;
        }
        let prefix = log_prefix(self.pg);
        let mut entries: Vec<LogEntry> = Vec::new();
        let mut after: Option<Vec<u8>> = None;
        loop {
            let batch = store.list_meta(&prefix, after.as_deref(), LIST_BATCH)?;
            for (_, value) in &batch {
                let record: LogRecord = decode(self.pg, "log record", value)?;
                if let Some(previous) = entries.last_mut() {
                    previous.allocated = record.previous_allocated;
                }
                entries.push(record.entry);
            }
            match batch.into_iter().last() {
                Some((key, _)) => after = Some(key),
                None => break,
            }
        }
        let skip = match entries.first() {
            // The version before the first entry is gone with its record: the first one becomes the floor.
            Some(first) if first.position.sequence != at.sequence + 1 => {
                self.log = OpLog::new(first.position);
                1
            }
            _ => {
                self.log = OpLog::new(at);
                0
            }
        };
        for entry in entries.into_iter().skip(skip) {
            if entry.position.sequence != self.log.head().sequence + 1 {
                let head = self.log.head().sequence;
                let why = format!("the log of placement group {} has a gap after {head}", self.pg);
                return Err(StoreError::Damaged(why));
            }
            if entry.position.sequence > at.sequence {
                self.table.record(&entry);
            }
            self.log.append(entry);
        }
        Ok(())
    }

    pub(super) fn head(&self) -> Position {
        self.log.head()
    }

    /// What may be acknowledged: an incomplete copy has nothing beyond what it had when it became so.
    pub(super) fn reached(&self) -> Reached {
        // Both: a fill may begin before the end of the last one is written, and until then that one is what a restart finds.
        let filled = self.fill.as_ref().map(|fill| fill.base.sequence);
        let unwritten = self.whole_at.map(|(_, base)| base);
        let cap = filled.into_iter().chain(unwritten).min().unwrap_or(u64::MAX);
        let Reached { written, durable, processed } = self.reached;
        Reached { written: written.min(cap), durable: durable.min(cap), processed }
    }

    /// The store came further.
    pub(super) fn advance(&mut self, written: u64, durable: u64) {
        self.seen = (written, durable);
        self.whole_at = self.whole_at.filter(|(ticket, _)| ticket.0 > written);
        while let Some(mark) = self.marks.front().filter(|mark| mark.ticket.0 <= written) {
            self.reached.written = self.reached.written.max(mark.sequence);
            self.reached.processed = self.reached.processed.max(mark.index);
            self.marks.pop_front();
        }
        while let Some(mark) = self.syncs.front().filter(|mark| mark.ticket.0 <= durable) {
            self.reached.durable = self.reached.durable.max(mark.sequence);
            self.syncs.pop_front();
        }
    }

    /// A new link counts its messages from 1.
    pub(super) fn restart_indices(&mut self) {
        self.reached.processed = 0;
        self.marks.iter_mut().for_each(|mark| mark.index = 0);
    }

    /// Notes that message `index` of the link is executed once everything submitted so far is written.
    pub(super) fn mark_processed(&mut self, index: u64) {
        self.marks.push_back(Mark { ticket: self.last_ticket, sequence: self.head().sequence, index });
        self.advance(self.seen.0, self.seen.1);
    }

    /// Wants everything so far durable; the caller requests it of the store up to the returned ticket.
    pub(super) fn want_durable(&mut self) -> Ticket {
        let mark = Mark { ticket: self.last_ticket, sequence: self.head().sequence, index: 0 };
        if self.syncs.back().is_none_or(|last| last.ticket < mark.ticket || last.sequence < mark.sequence) {
            self.syncs.push_back(mark);
        }
        self.advance(self.seen.0, self.seen.1);
        self.last_ticket
    }

    /// Whether durability up to this sequence is requested already.
    pub(super) fn is_syncing(&self, upto: u64) -> bool {
        self.syncs.back().is_some_and(|mark| mark.sequence >= upto)
    }

    pub(super) fn key(&self, object: GroupObject) -> ObjectKey {
        ObjectKey { pg: self.pg.to_u64(), inode: object.inode.0, chunk: object.chunk }
    }

    pub(super) fn info(
        &self,
        cx: &mut Context<'_>,
        object: GroupObject,
    ) -> Result<Option<ObjectInfo>, StoreError> {
        cx.store.info(self.key(object))
    }

    /// Submits plain changes.
    pub(super) fn submit(
        &mut self,
        cx: &mut Context<'_>,
        ops: Vec<Op>,
        use_reserve: bool,
    ) -> Result<Submitted, StoreError> {
        self.submit_with_lost(cx, Transaction { ops, use_reserve }, &[])
    }

    pub(super) fn submit_with_lost(
        &mut self,
        cx: &mut Context<'_>,
        Transaction { mut ops, use_reserve }: Transaction,
        lost: &[LostBlock],
    ) -> Result<Submitted, StoreError> {
        if self.is_moving() {
            return Err(StoreError::Busy);
        }
        if !self.exists {
            ops.insert(0, keep_presence(self.pg));
            ops.insert(0, keep_extent(self.pg, self.pg_num, self.split_at));
        }
        self.has_stripes |=
            ops.iter().any(|op| matches!(op, Op::Write { key, .. } if RECORDS.contains(&key.inode)));
        let submitted = cx.store.submit_with_lost(Transaction { ops, use_reserve }, lost)?;
        self.exists = true;
        self.last_ticket = submitted.ticket;
        Ok(submitted)
    }

    /// Executes operations in one transaction and appends them to the log. On error nothing happened.
    pub(super) fn execute(
        &mut self,
        cx: &mut Context<'_>,
        entries: Vec<(LogEntry, Option<OpBytes>)>,
        how: &How<'_>,
    ) -> Result<Submitted, StoreError> {
        let mut ops: Vec<Op> = how.fill.iter().map(|fill| self.keep_fill(fill)).collect();
        let mut previous_allocated = self.log.last_mut().map_or(0, |entry| entry.allocated);
        let mut split = None;
        for (entry, bytes) in &entries {
            if let LogOp::Split { pg_num } = entry.op {
                let all = self.split_ops(cx, entry.position, pg_num, how.fill.as_ref(), &mut ops)?;
                let left = all.map(|all| self.first_moves(cx, all, &mut ops)).transpose()?.flatten();
                split = Some((
                    pg_num,
                    entry.position,
                    all.filter(|all| all.begins_child).map(Moving::child),
                    left,
                ));
            }
            if let Some(bytes) = bytes {
                self.entry_ops(cx, entry, bytes, how.skip, &mut ops)?;
            }
            let record = LogRecord { entry: entry.clone(), previous_allocated };
            ops.push(Op::PutMeta { key: log_key(self.pg, entry.position.sequence), value: encode(&record) });
            previous_allocated = entry.allocated;
        }
        let trimmed = self.trim_ops(how.trim, &mut ops);
        let submitted = self.submit(cx, ops, how.use_reserve)?;
        self.log.trim(trimmed);
        for (entry, _) in entries {
            self.table.record(&entry);
            self.log.append(entry);
        }
        if how.fill.is_some() {
            self.fill = how.fill.clone();
        }
        if let Some((pg_num, position, child, left)) = split {
            (self.pg_num, self.split_at, self.moving) = (pg_num, position, left);
            self.newborn = child.map(|pg| Newborn { pg, ticket: submitted.ticket });
        }
        let sequence = self.head().sequence;
        self.marks.push_back(Mark { ticket: submitted.ticket, sequence, index: 0 });
        Ok(submitted)
    }

    /// The primary learns the change of allocated bytes when it has submitted its own entry.
    pub(super) fn settle_allocated(&mut self, allocated: i64) {
        if let Some(entry) = self.log.last_mut() {
            entry.allocated = allocated;
            let entry = entry.clone();
            self.table.record(&entry);
        }
    }

    /// With (`log_max`, `log_trim`): drops the oldest entries, and keeps in their stead the table of what was
    /// executed so far.
    fn trim_ops(&self, bounds: Option<(usize, usize)>, ops: &mut Vec<Op>) -> usize {
        let Some((_, count)) = bounds.filter(|(max, _)| self.log.len() >= *max) else { return 0 };
        let first = self.log.floor().sequence + 1;
        ops.push(Op::DeleteMetaRange {
            // From the beginning: the record of the floor itself may be there too.
            from: log_key(self.pg, 0),
            to: log_key(self.pg, first + count as u64),
        });
        let image = self.table.image(self.head());
        ops.push(Op::PutMeta { key: table_key(self.pg), value: encode(&image) });
        count
    }

    fn entry_ops(
        &self,
        cx: &mut Context<'_>,
        entry: &LogEntry,
        data: &OpBytes,
        skip: &BTreeSet<GroupObject>,
        ops: &mut Vec<Op>,
    ) -> Result<(), StoreError> {
        let version = entry.position.sequence;
        if let Unit::Object(object) = entry.op.unit()
            && skip.contains(&object)
        {
            return Ok(());
        }
        match &entry.op {
            LogOp::Write { object, cut, truncate_seq, offset, .. } => {
                let (key, truncate_seq) = (self.key(*object), *truncate_seq);
                if let Some(cut) = cut {
                    ops.push(Op::Truncate { key, size: u64::from(*cut), truncate_seq, version });
                }
                let (data, crc) = (data.bytes.clone(), data.crc);
                ops.push(Op::Write { key, offset: u64::from(*offset), data, crc, truncate_seq, version });
            }
            LogOp::Zero { object, cut, truncate_seq, offset, length } => {
                let (key, truncate_seq) = (self.key(*object), *truncate_seq);
                if let Some(cut) = cut {
                    ops.push(Op::Truncate { key, size: u64::from(*cut), truncate_seq, version });
                }
                ops.push(Op::Zero { key, offset: u64::from(*offset), len: u64::from(*length), version });
            }
            LogOp::Trim { inode, chunk_size, truncations, .. } => {
                let newest = truncation::newest(truncations);
                for (key, info) in self.objects_of(cx, inode.0)? {
                    if skip.contains(&GroupObject { inode: *inode, chunk: key.chunk }) {
                        continue;
                    }
                    match truncation::cut(truncations, info.truncate_seq, key.chunk, *chunk_size) {
                        None => {}
                        Some(0) => ops.push(Op::Delete { key }),
                        Some(cut) => {
                            let size = info.size.min(u64::from(cut));
                            ops.push(Op::Truncate { key, size, truncate_seq: newest, version });
                        }
                    }
                }
            }
            // `split_ops` does it, also where objects are not executed on.
            LogOp::Split { .. } => {}
        }
        Ok(())
    }

    /// The first `limit` objects of an inode from a chunk on.
    pub(super) fn objects_from(
        &self,
        cx: &mut Context<'_>,
        inode: u64,
        chunk: u64,
        limit: usize,
    ) -> Result<Vec<(ObjectKey, ObjectInfo)>, StoreError> {
        let after = match chunk.checked_sub(1) {
            Some(before) => Some((inode, before as u32)),
            None => inode.checked_sub(1).map(|before| (before, u32::MAX)),
        };
        let mut listed = cx.store.list(self.pg.to_u64(), after, limit)?;
        listed.retain(|(key, _)| key.inode == inode);
        Ok(listed)
    }

    /// All objects of an inode.
    pub(super) fn objects_of(
        &self,
        cx: &mut Context<'_>,
        inode: u64,
    ) -> Result<Vec<(ObjectKey, ObjectInfo)>, StoreError> {
        let mut found: Vec<(ObjectKey, ObjectInfo)> = Vec::new();
        // Most inodes have few objects in a group.
        let mut limit = 8;
        loop {
            let next = found.last().map_or(0, |(key, _)| u64::from(key.chunk) + 1);
            let batch = self.objects_from(cx, inode, next, limit)?;
            let complete = batch.len() < limit;
            found.extend(batch);
            if complete {
                return Ok(found);
            }
            limit = LIST_BATCH;
        }
    }

    /// Keeps where the scrub is.
    pub(super) fn keep_scrub(&mut self, cx: &mut Context<'_>) -> Result<(), StoreError> {
        let record = Op::PutMeta { key: scrub_key(self.pg), value: encode(&self.scrub) };
        self.submit(cx, vec![record], true).map(drop)
    }

    /// Removes everything of the group from the store.
    pub(super) fn remove(&mut self, cx: &mut Context<'_>, is_handed_over: bool) -> Result<(), StoreError> {
        let mut ops = vec![
            Op::DeleteRange { pg: self.pg.to_u64(), from: (0, 0), to: None },
            Op::DeleteMetaRange { from: group_key(self.pg, b'a'), to: group_key(self.pg, b'z') },
            Op::DeleteMeta { key: presence_key(self.pg) },
        ];
        ops.extend((is_handed_over && self.head().version > 0).then(|| super::holdings::tombstone(self.pg)));
        cx.store.submit(Transaction { ops, use_reserve: true })?;
        Ok(())
    }

    pub(super) fn exists(&self) -> bool {
        self.exists
    }
}

/// The record that a server syncs to time its disk. Keys that begin with `p`, `g` or `x` belong to groups.
pub(crate) const PROBE_KEY: &[u8] = b"disk-probe";
/// Some stores have that record under this key, among those of the groups.
const FORMER_PROBE_KEY: &[u8] = b"probe";

/// Groups of which the store holds something.
///
/// # Errors
/// What the store says.
pub fn stored_groups(store: &mut dyn PgStore) -> Result<Vec<PgId>, StoreError> {
    let mut groups = Vec::new();
    let mut after: Option<Vec<u8>> = None;
    loop {
        let batch = store.list_meta(b"p", after.as_deref(), LIST_BATCH)?;
        for (key, _) in batch.iter().filter(|(key, _)| key != FORMER_PROBE_KEY) {
            let raw = key.get(1..).and_then(|raw| <[u8; 8]>::try_from(raw).ok());
            let raw =
                raw.ok_or_else(|| StoreError::Damaged("a group record has a foreign key".to_owned()))?;
            groups.push(PgId::from_u64(u64::from_be_bytes(raw)));
        }
        match batch.into_iter().last() {
            Some((key, _)) => after = Some(key),
            None => return Ok(groups),
        }
    }
}

fn presence_key(pg: PgId) -> Vec<u8> {
    [b"p".as_slice(), &pg.to_u64().to_be_bytes()].concat()
}

fn group_key(pg: PgId, kind: u8) -> Vec<u8> {
    [b"g".as_slice(), &pg.to_u64().to_be_bytes(), &[kind]].concat()
}

fn table_key(pg: PgId) -> Vec<u8> {
    group_key(pg, b't')
}

fn fill_key(pg: PgId) -> Vec<u8> {
    group_key(pg, b'f')
}

fn scrub_key(pg: PgId) -> Vec<u8> {
    group_key(pg, b's')
}

fn extent_key(pg: PgId) -> Vec<u8> {
    group_key(pg, b'n')
}

/// The store holds something of the group.
fn keep_presence(pg: PgId) -> Op {
    Op::PutMeta { key: presence_key(pg), value: Bytes::from_static(&[1]) }
}

fn keep_extent(pg: PgId, pg_num: u32, split_at: Position) -> Op {
    Op::PutMeta { key: extent_key(pg), value: encode(&ExtentRecord { pg_num, split_at }) }
}

fn log_prefix(pg: PgId) -> Vec<u8> {
    group_key(pg, b'l')
}

fn log_key(pg: PgId, sequence: u64) -> Vec<u8> {
    [log_prefix(pg).as_slice(), &sequence.to_be_bytes()].concat()
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    Bytes::from(
        postcard::to_vec(value).expect("these types have no maps or unsized parts that postcard refuses"),
    )
}

fn decode<T: for<'de> Deserialize<'de>>(pg: PgId, what: &str, value: &[u8]) -> Result<T, StoreError> {
    postcard::from_bytes(value).map_err(|error| {
        StoreError::Damaged(format!("the {what} of placement group {pg} does not decode: {error}"))
    })
}
