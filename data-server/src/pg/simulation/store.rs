//! A store in memory that can lose what was not synced, refuse for lack of room, and hold damaged objects.

use protocol::crc32c::crc32c;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use protocol::meta::FullRatios;
use protocol::replication::Room;

use crate::pg::types::PgStore;
use crate::store::{
    BLOCK_BYTES, Digest, FRAGMENT_SEED, LostBlock, ObjectInfo, ObjectKey, Op, Piece, Placed, Progress,
    STRIPE_RECORDS, StoreError, Submitted, Ticket, Transaction,
};

/// The size of holes in a store that has them. Checksums and damage keep their real size.
pub(super) const HOLE_BYTES: usize = 8;
/// Far apart, since a store with a capacity holds few objects.
pub(super) const RATIOS: FullRatios = FullRatios { nearfull: 6000, full: 8000 };

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SimObject {
    pub(super) data: Vec<u8>,
    /// The blocks that are no holes, in a store that has them.
    pub(super) blocks: Option<BTreeSet<usize>>,
    truncate_seq: u64,
    version: u64,
}

impl SimObject {
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.blocks
            .as_ref()
            .map_or(self.data.len().next_multiple_of(BLOCK_BYTES), |blocks| blocks.len() * HOLE_BYTES)
            as u64
    }
}

/// What happens to an object behind everybody's back.
#[derive(Clone, Copy, Debug)]
pub(super) enum Spoil {
    Lose,
    Alter,
    Invent,
    /// Its first block is stored, with the bytes that it reads as.
    FillHole,
}

#[derive(Clone, Debug, Default)]
struct State {
    has_holes: bool,
    objects: BTreeMap<ObjectKey, SimObject>,
    meta: BTreeMap<Vec<u8>, Bytes>,
}

#[derive(Debug, Default)]
pub(super) struct SimStore {
    durable_state: State,
    /// Transactions behind the durable state.
    since: Vec<Transaction>,
    now: State,
    submitted: u64,
    written: u64,
    durable: u64,
    /// Blocks of objects whose bytes do not match their checksum.
    pub(super) damaged: BTreeSet<(ObjectKey, u64)>,
    /// Reads that have met one of them.
    pub(super) corrupt_reads: u64,
    pub(super) older_blocks: BTreeMap<(ObjectKey, u32), Bytes>,
    pub(super) busy: bool,
    /// The objects that a replica has waited for.
    warm: BTreeSet<ObjectKey>,
    /// When it is full, ordinary writes are refused.
    pub(super) room: Room,
    /// With a capacity, the room follows from the used bytes instead.
    pub(super) capacity: Option<u64>,
    /// Transactions that were refused at the capacity, where the reserve ends too.
    pub(super) overflows: u64,
    /// The disk fails for good with this transaction.
    pub(super) fails_at: Option<u64>,
    /// So many of the next writes get lost or end up in another object's place, chosen by the first number.
    pub(super) lies: Option<(u64, u64)>,
}

impl SimStore {
    pub(super) fn with_holes() -> Self {
        let state = State { has_holes: true, ..State::default() };
        Self { durable_state: state.clone(), now: state, ..Self::default() }
    }

    pub(super) fn durable_objects(&self) -> &BTreeMap<ObjectKey, SimObject> {
        &self.durable_state.objects
    }

    /// The bytes of chunks and fragments. Stripe records do not count, as they are not scaled down with the rest.
    pub(super) fn used(&self) -> u64 {
        let is_record =
            |key: &ObjectKey| key.pg as u32 != FRAGMENT_SEED && STRIPE_RECORDS.contains(&key.inode);
        self.now.objects.iter().filter(|(key, _)| !is_record(key)).map(|(_, one)| one.allocated_bytes()).sum()
    }

    /// Transactions submitted so far.
    pub(super) fn submitted(&self) -> u64 {
        self.submitted
    }

    /// Nothing is damaged, nor about to be.
    pub(super) fn is_honest(&self) -> bool {
        self.damaged.is_empty() && self.lies.is_none() && self.fails_at.is_none()
    }

    /// The disk is of no more use.
    pub(super) fn has_failed(&self) -> bool {
        self.fails_at.is_some_and(|at| self.submitted >= at)
    }

    /// A lost or misdirected write: the old bytes are still where the new ones should be, or the new ones are where
    /// another object's should be. Either way a block does not match its checksum.
    fn lie(&mut self, written: ObjectKey) {
        let Some((seed, left)) = self.lies else { return };
        self.lies = Some((seed.rotate_left(7), left - 1)).filter(|(_, left)| *left > 0);
        let place = seed as usize % self.now.objects.len().max(1);
        let victim = self.now.objects.keys().nth(place).filter(|_| seed & 1024 == 0);
        self.damaged.insert((victim.copied().unwrap_or(written), 0));
    }

    /// The first damaged block that bytes of an object lie in.
    fn damaged_block(&self, key: ObjectKey, from: u64, to: u64) -> Option<u64> {
        let block = BLOCK_BYTES as u64;
        let blocks = (key, from / block)..(key, to.div_ceil(block));
        (from < to).then(|| self.damaged.range(blocks).next().map(|(_, block)| *block)).flatten()
    }

    pub(super) fn set_written(&mut self, upto: u64) {
        self.written = self.written.max(upto.min(self.submitted));
    }

    pub(super) fn set_durable(&mut self, upto: u64) {
        let upto = upto.min(self.submitted);
        if upto <= self.durable {
            return;
        }
        for transaction in self.since.drain(..(upto - self.durable) as usize) {
            apply(&mut self.durable_state, &transaction);
        }
        self.durable = upto;
        self.written = self.written.max(upto);
    }

    /// The process or the machine stops; `keep` transactions survive.
    pub(super) fn crash(&mut self, keep: u64) {
        let keep = keep.clamp(self.durable, self.submitted);
        self.since.truncate((keep - self.durable) as usize);
        self.now = self.durable_state.clone();
        for transaction in &self.since {
            apply(&mut self.now, transaction);
        }
        (self.submitted, self.written) = (keep, keep);
        self.busy = false;
        let objects = &self.now.objects;
        self.damaged.retain(|(key, _)| objects.contains_key(key));
    }

    pub(super) fn least_kept(&self, power_loss: bool) -> u64 {
        if power_loss { self.durable } else { self.written }
    }

    /// Whether the copy of one of these groups lacks something that its log says, also while no process runs.
    pub(super) fn is_incomplete(&self, pgs: impl Iterator<Item = protocol::PgId>) -> bool {
        let mut store = SimStore { now: self.now.clone(), ..SimStore::default() };
        let copy = |pg| crate::pg::copy::LocalCopy::load(pg, &mut store);
        let mut copies = pgs.map(copy);
        copies.any(|copy| copy.is_ok_and(|copy| copy.fill.is_some()))
    }

    /// Up to where everything is there after a power loss.
    pub(super) fn durable_log_end(&self, pg: protocol::PgId) -> u64 {
        complete_to(pg, self.durable_state.clone())
    }

    /// Up to where everything is there after the process was killed.
    pub(super) fn written_log_end(&self, pg: protocol::PgId) -> u64 {
        let mut state = self.durable_state.clone();
        let written = self.since.iter().take((self.written - self.durable) as usize);
        written.for_each(|transaction| apply(&mut state, transaction));
        complete_to(pg, state)
    }

    /// The disk, or a bug, changes an object without anybody noticing.
    pub(super) fn spoil(&mut self, key: ObjectKey, how: Spoil) {
        for state in [&mut self.now, &mut self.durable_state] {
            match how {
                Spoil::Lose => drop(state.objects.remove(&key)),
                Spoil::Alter => {
                    if let Some(byte) = state.objects.get_mut(&key).and_then(|o| o.data.first_mut()) {
                        *byte ^= 0x40;
                    }
                }
                Spoil::FillHole => {
                    _ = state
                        .objects
                        .get_mut(&key)
                        .and_then(|object| object.blocks.as_mut())
                        .map(|blocks| blocks.insert(0))
                }
                Spoil::Invent => {
                    let data = b"nobody wrote this".to_vec();
                    state.objects.entry(key).or_insert(SimObject {
                        data,
                        blocks: None,
                        truncate_seq: 0,
                        version: 1,
                    });
                }
            }
        }
    }

    pub(super) fn objects(&self) -> &BTreeMap<ObjectKey, SimObject> {
        &self.now.objects
    }

    fn check_bytes(op: &Op) -> Result<(), StoreError> {
        if let Op::Write { key, data, crc, .. } = op
            && crc32c(data) != *crc
        {
            let (expected, actual) = (*crc, crc32c(data));
            return Err(StoreError::BadChecksum { key: *key, expected, actual });
        }
        Ok(())
    }

    /// Refuses what keeps a part of a damaged block: its checksum would cover bytes that nobody can vouch for. Of what
    /// `earlier` operations of the same transaction deleted nothing is kept.
    fn check_damage(&self, earlier: &[Op], op: &Op) -> Result<(), StoreError> {
        let (key, from, to) = match op {
            Op::Write { key, offset, data, .. } if !data.is_empty() => {
                (key, *offset, offset + data.len() as u64)
            }
            Op::Truncate { key, size, .. } if *size > 0 => (key, *size, u64::MAX),
            Op::Zero { key, offset, len, .. } => (key, *offset, offset + len),
            _ => return Ok(()),
        };
        let deletes = |earlier: &Op| match earlier {
            Op::Delete { key: deleted } => deleted == key,
            Op::DeleteRange { pg, from, to } => {
                key.pg == *pg && is_between((key.inode, key.chunk), *from, *to)
            }
            _ => false,
        };
        if earlier.iter().any(deletes) {
            return Ok(());
        }
        let size = self.now.objects.get(key).map_or(0, |object| object.data.len() as u64);
        if matches!(op, Op::Truncate { .. }) && from >= size {
            return Ok(());
        }
        let keeps_some = |block: u64| {
            let start = block * BLOCK_BYTES as u64;
            let end = size.min(start + BLOCK_BYTES as u64);
            from.min(end) > start || to < end
        };
        let edges = [self.damaged_block(*key, from, from + 1), self.damaged_block(*key, to - 1, to)];
        let is_freed = |block: u64| earlier.iter().any(|op| frees(op, *key, block));
        match edges.into_iter().flatten().find(|block| keeps_some(*block) && !is_freed(*block)) {
            Some(block) => Err(StoreError::Corrupt { key: *key, block: block as u32 }),
            None => Ok(()),
        }
    }

    /// What an operation replaces is not damaged any more.
    fn forget_damage(&mut self, op: &Op) {
        let block = BLOCK_BYTES as u64;
        match op {
            Op::Delete { key } => self.damaged.retain(|(damaged, _)| damaged != key),
            Op::DeleteRange { pg, from, to } => self
                .damaged
                .retain(|(key, _)| key.pg != *pg || !is_between((key.inode, key.chunk), *from, *to)),
            Op::Write { key, offset, data, .. } if !data.is_empty() => {
                let blocks = offset / block..(offset + data.len() as u64).div_ceil(block);
                self.damaged.retain(|(damaged, at)| damaged != key || !blocks.contains(at));
            }
            Op::Truncate { key, size, .. } => {
                self.damaged.retain(|(damaged, at)| damaged != key || at * block < *size);
            }
            Op::Zero { .. } => self.damaged.retain(|(key, block)| !frees(op, *key, *block)),
            Op::Move { key, pg } => {
                let moved = |(damaged, at): (ObjectKey, u64)| {
                    (if damaged == *key { ObjectKey { pg: *pg, ..damaged } } else { damaged }, at)
                };
                self.damaged = std::mem::take(&mut self.damaged).into_iter().map(moved).collect();
            }
            _ => {}
        }
    }
}

/// Whether the operation punches out that whole block.
fn frees(op: &Op, of: ObjectKey, block: u64) -> bool {
    let [start, end] = [block, block + 1].map(|block| block * BLOCK_BYTES as u64);
    matches!(op, Op::Zero { key, offset, len, .. } if *key == of && *offset <= start && end <= offset + len)
}

/// A copy that is incomplete has what it had before it became so.
fn complete_to(pg: protocol::PgId, state: State) -> u64 {
    let mut store = SimStore { now: state, ..SimStore::default() };
    let copy = crate::pg::copy::LocalCopy::load(pg, &mut store);
    copy.map_or(0, |copy| copy.fill.as_ref().map_or(copy.head(), |fill| fill.base).sequence)
}

fn apply(state: &mut State, transaction: &Transaction) {
    // A repair rewrites a checksummed block, within which a real store has no holes to fill.
    if let [Op::Write { key, data, version, .. }] = &transaction.ops[..]
        && state.has_holes
        && state.objects.get(key).is_some_and(|old| old.version == *version && old.data == *data)
    {
        return;
    }
    for op in &transaction.ops {
        apply_op(state, op);
    }
}

fn apply_op(state: &mut State, op: &Op) {
    match op {
        Op::Write { key, offset, data, truncate_seq, version, .. } => {
            let object = state.objects.entry(*key).or_default();
            let (from, to) = (*offset as usize, *offset as usize + data.len());
            if state.has_holes {
                object.blocks.get_or_insert_default().extend((from..to).map(|at| at / HOLE_BYTES));
            }
            if !data.is_empty() {
                object.data.resize(object.data.len().max(to), 0);
                object.data[from..to].copy_from_slice(data);
            }
            object.truncate_seq = object.truncate_seq.max(*truncate_seq);
            object.version = *version;
        }
        Op::Truncate { key, size, truncate_seq, version } => {
            if let Some(object) = state.objects.get_mut(key) {
                object.data.resize(*size as usize, 0);
                object
                    .blocks
                    .iter_mut()
                    .for_each(|blocks| blocks.retain(|block| block * HOLE_BYTES < *size as usize));
                object.truncate_seq = object.truncate_seq.max(*truncate_seq);
                object.version = *version;
            }
        }
        Op::Zero { key, offset, len, version } => {
            if let Some(object) = state.objects.get_mut(key) {
                let end = ((offset + len) as usize).min(object.data.len());
                let start = (*offset as usize).min(end);
                object.data[start..end].fill(0);
                let is_kept = |block: &usize| {
                    block * HOLE_BYTES < start || object.data.len().min((block + 1) * HOLE_BYTES) > end
                };
                object.blocks.iter_mut().for_each(|blocks| blocks.retain(is_kept));
                object.version = *version;
            }
        }
        Op::Delete { key } => drop(state.objects.remove(key)),
        Op::DeleteRange { pg, from, to } => {
            state.objects.retain(|key, _| key.pg != *pg || !is_between((key.inode, key.chunk), *from, *to))
        }
        Op::Move { key, pg } => {
            if let Some(object) = state.objects.remove(key) {
                state.objects.insert(ObjectKey { pg: *pg, ..*key }, object);
            }
        }
        Op::PutMeta { key, value } => drop(state.meta.insert(key.clone(), value.clone())),
        Op::DeleteMeta { key } => drop(state.meta.remove(key)),
        Op::DeleteMetaRange { from, to } => state.meta.retain(|key, _| key < from || key >= to),
    }
}

fn is_between(place: (u64, u32), from: (u64, u32), to: Option<(u64, u32)>) -> bool {
    place >= from && to.is_none_or(|to| place < to)
}

thread_local! {
    /// A damaged block keeps its right bytes here, in the place of a checksum. These are the bytes of the checksums given out.
    static CHECKSUMMED: RefCell<BTreeMap<u32, Bytes>> = RefCell::default();
}

impl PgStore for SimStore {
    fn is_warm(&mut self, key: ObjectKey, _: Range<u32>) -> bool {
        !self.warm.insert(key)
    }

    fn checksum(&mut self, key: ObjectKey, block: u32) -> Result<Option<u32>, StoreError> {
        let object = self.now.objects.get(&key);
        let Some(bytes) = object.and_then(|object| object.data.chunks(BLOCK_BYTES).nth(block as usize))
        else {
            return Ok(None);
        };
        CHECKSUMMED.with_borrow_mut(|known| known.insert(crc32c(bytes), Bytes::copy_from_slice(bytes)));
        Ok(Some(crc32c(bytes)))
    }

    fn save_older_blocks(
        &mut self,
        key: ObjectKey,
        _: u64,
        blocks: &[(u32, Bytes)],
    ) -> Result<(), StoreError> {
        self.older_blocks.extend(blocks.iter().map(|(offset, bytes)| ((key, *offset), bytes.clone())));
        Ok(())
    }

    fn submit_with_lost(
        &mut self,
        mut transaction: Transaction,
        lost: &[LostBlock],
    ) -> Result<Submitted, StoreError> {
        for &LostBlock { key, block, crc } in lost {
            let Some(&Op::Write { truncate_seq, version, .. }) = transaction.ops.last() else {
                panic!("a lost block is written first")
            };
            let (offset, data) =
                (u64::from(block) * BLOCK_BYTES as u64, CHECKSUMMED.with_borrow(|known| known[&crc].clone()));
            transaction.ops.push(Op::Write { key, offset, data, crc, truncate_seq, version });
        }
        let submitted = self.submit(transaction)?;
        self.damaged.extend(lost.iter().map(|lost| (lost.key, lost.block.into())));
        Ok(submitted)
    }

    fn submit(&mut self, transaction: Transaction) -> Result<Submitted, StoreError> {
        if self.busy {
            return Err(StoreError::Busy);
        }
        if self.has_failed() {
            return Err(StoreError::Failed("the disk gave up".to_owned()));
        }
        let takes_space = transaction.ops.iter().any(|op| matches!(op, Op::Write { .. }));
        let overflows = takes_space && self.capacity.is_some_and(|capacity| self.used() >= capacity);
        self.overflows += u64::from(overflows);
        if overflows || (self.room() == Room::Full && takes_space && !transaction.use_reserve) {
            return Err(StoreError::Full { needed: 1, used: 1, capacity: 1 });
        }
        let total = |state: &State| state.objects.values().map(|o| o.allocated_bytes() as i64).sum::<i64>();
        let before = total(&self.now);
        for (index, op) in transaction.ops.iter().enumerate() {
            Self::check_bytes(op)?;
            self.check_damage(&transaction.ops[..index], op)?;
        }
        apply(&mut self.now, &transaction);
        transaction.ops.iter().for_each(|op| self.forget_damage(op));
        for op in &transaction.ops {
            if let Op::Write { key, data, .. } = op
                && !data.is_empty()
            {
                self.lie(*key);
            }
        }
        let objects = &self.now.objects;
        self.damaged.retain(|(key, _)| objects.contains_key(key));
        self.since.push(transaction);
        self.submitted += 1;
        let allocated_delta = total(&self.now) - before;
        Ok(Submitted { ticket: Ticket(self.submitted), allocated_delta })
    }

    fn read(&mut self, key: ObjectKey, offset: u64, len: usize) -> Result<Option<Piece>, StoreError> {
        let Some(object) = self.now.objects.get(&key) else { return Ok(None) };
        let end = (offset as usize + len).min(object.data.len());
        if let Some(block) = self.damaged_block(key, offset, end as u64) {
            self.corrupt_reads += 1;
            return Err(StoreError::Corrupt { key, block: block as u32 });
        }
        let data = Bytes::copy_from_slice(&object.data[(offset as usize).min(end)..end]);
        let crc = crc32c(&data);
        Ok(Some(Piece { data, crc, info: info(object) }))
    }

    fn place(&mut self, _key: ObjectKey, _offset: u64, _len: usize) -> Result<Option<Placed>, StoreError> {
        Ok(None)
    }

    fn info(&mut self, key: ObjectKey) -> Result<Option<ObjectInfo>, StoreError> {
        Ok(self.now.objects.get(&key).map(info))
    }

    fn fits(&mut self, key: ObjectKey, offset: u64, bytes: &[u8]) -> Result<bool, StoreError> {
        let from = offset as usize;
        let right = self.now.objects.get(&key).and_then(|object| object.data.get(from..from + bytes.len()));
        Ok(!bytes.is_empty() && right == Some(bytes))
    }

    fn list(
        &mut self,
        pg: u64,
        after: Option<(u64, u32)>,
        limit: usize,
    ) -> Result<Vec<(ObjectKey, ObjectInfo)>, StoreError> {
        let of_group = self.now.objects.iter().filter(|(key, _)| key.pg == pg);
        let behind = of_group.filter(|(key, _)| after.is_none_or(|after| (key.inode, key.chunk) > after));
        Ok(behind.take(limit).map(|(key, object)| (*key, info(object))).collect())
    }

    fn get_meta(&mut self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.now.meta.get(key).cloned())
    }

    fn list_meta(
        &mut self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        let with_prefix = self.now.meta.iter().filter(|(key, _)| key.starts_with(prefix));
        let behind = with_prefix.filter(|(key, _)| after.is_none_or(|after| key.as_slice() > after));
        Ok(behind.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn digest(&mut self, key: ObjectKey) -> Result<Option<Digest>, StoreError> {
        let digest = |object: &SimObject| {
            let content = u64::from(crc32c(&object.data)) << 32 | object.data.len() as u64;
            Digest { info: info(object), content }
        };
        Ok(self.now.objects.get(&key).map(digest))
    }

    /// In a store without real holes, zeros count as holes.
    fn stored(&mut self, key: ObjectKey, bytes: Range<u32>) -> Result<Vec<Range<u32>>, StoreError> {
        let Some(object) = self.now.objects.get(&key) else { return Ok(Vec::new()) };
        if let Some(blocks) = &object.blocks {
            let stored =
                blocks.iter().map(|block| (block * HOLE_BYTES) as u32..((block + 1) * HOLE_BYTES) as u32);
            return Ok(rangemap::RangeSet::from_iter(
                stored.filter_map(|block| crate::pg::cold::overlap(&block, &bytes)),
            )
            .into_iter()
            .collect());
        }
        let is_hole = object.data.iter().skip(bytes.start as usize).take(bytes.len()).all(|byte| *byte == 0);
        Ok((!is_hole).then_some(bytes).into_iter().collect())
    }

    fn progress(&self) -> Progress {
        Progress { written: self.written, durable: self.durable, failed: None }
    }

    fn room(&self) -> Room {
        match self.capacity.map(|capacity| (self.used(), capacity)) {
            None => self.room,
            Some((used, capacity)) if used >= RATIOS.full_at(capacity) => Room::Full,
            Some((used, capacity)) if used >= RATIOS.backfill_until(capacity) => Room::Little,
            Some(_) => Room::Plenty,
        }
    }
}

fn info(object: &SimObject) -> ObjectInfo {
    ObjectInfo {
        size: object.data.len() as u64,
        truncate_seq: object.truncate_seq,
        version: object.version,
        allocated_bytes: object.allocated_bytes(),
    }
}

#[test]
fn a_store_whose_disk_was_probed_lists_its_groups() {
    let (mut store, group) = (SimStore::default(), [b"p".as_slice(), &7_u64.to_be_bytes()].concat());
    let keys = [crate::pg::PROBE_KEY.to_vec(), b"probe".to_vec(), group];
    let ops = keys.map(|key| Op::PutMeta { key, value: Bytes::from_static(b"1") }).into();
    store.submit(Transaction { ops, use_reserve: true }).expect("it has room");
    assert_eq!(crate::pg::stored_groups(&mut store).expect("it opens"), [protocol::PgId::from_u64(7)]);
}

/// As in the real store, each operation of a transaction sees the earlier ones, and the bytes of each are checked.
#[test]
fn a_transaction_is_checked_operation_by_operation() {
    let [key, other] = [1, 2].map(|inode| ObjectKey { pg: 1, inode, chunk: 0 });
    let write = |data: &'static [u8], crc| Op::Write {
        key,
        offset: 0,
        data: Bytes::from_static(data),
        crc,
        truncate_seq: 0,
        version: 1,
    };
    let mut store = SimStore::default();
    let submit = |store: &mut SimStore, ops| store.submit(Transaction { ops, use_reserve: true }).map(drop);
    submit(&mut store, vec![write(b"old bytes", crc32c(b"old bytes"))]).expect("it has room");
    store.damaged.insert((key, 0));
    let (part, garbled) = (write(b"new", crc32c(b"new")), write(b"new", crc32c(b"neW")));
    let kept = submit(&mut store, vec![Op::Delete { key: other }, part.clone()]);
    assert!(matches!(kept, Err(StoreError::Corrupt { .. })), "{kept:?}");
    let taken = submit(&mut store, vec![Op::Delete { key }, garbled]);
    assert!(matches!(taken, Err(StoreError::BadChecksum { .. })), "{taken:?}");
    assert_eq!(submit(&mut store, vec![Op::Delete { key: other }, Op::Delete { key }, part]), Ok(()));
}
