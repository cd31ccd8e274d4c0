//! The layers of the replicated state.
//!
//! ```text
//! speculative   leader only: proposed, not committed     <- prep reads from here down
//! committed     applied, newer than the checkpoint       <- replies, reads and pushes read from here down
//! frozen        being written to disk by a checkpoint
//! disk          the last checkpoint (redb, immutable until the next one)
//! ```
//!
//! Invariants: nothing below `speculative` holds anything uncommitted; a checkpoint holds exactly the
//! transactions up to the progress record inside it; a role change drops `speculative` and nothing else.
//!
//! Rows of the disk layer that were read lately stay in a [`RowCache`], absent ones too.

use super::key::{Key, is_transient, is_written_once};
use super::row_cache::RowCache;
use super::rows::{Blocks, Changes, RowKey, Rows};
use super::work::Work;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;

/// Changes by key; `None` deletes.
pub type Writes = BTreeMap<Key, Option<Bytes>>;

/// Reading the disk layer failed. The server cannot go on: it leaves the quorum and says so.
#[derive(Clone, Debug, thiserror::Error)]
#[error("cannot read the metadata store: {0}; check the disk, then start the server again or replace it")]
pub struct StoreError(pub String);

/// The immutable layer at the bottom.
pub trait Disk {
    /// Value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// At most `limit` keys and values in `[from, to)`, in order.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError>;

    /// How long reads have waited for the disk since the last call, in rows of work that take as long.
    fn take_wait(&self) -> u64 {
        0
    }
}

/// A disk layer in memory, for tests and the simulator.
impl Disk for BTreeMap<Key, Bytes> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError> {
        Ok(self.range(from.to_vec()..to.to_vec()).take(limit).map(|(k, v)| (k.clone(), v.clone())).collect())
    }
}

/// Something that can be read by key.
pub trait View {
    /// Value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// At most `limit` keys and values in `[from, to)`, in order.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError>;

    /// How long all reads so far have waited for the disk, in budgets of one turn.
    fn budgets_waited(&self) -> u64 {
        0
    }
}

/// All layers of one server.
pub struct Layers<D: ?Sized> {
    /// What `disk` says; nothing that `committed` or `frozen` say anything about.
    cache: RefCell<RowCache>,
    frozen: Option<Arc<Changes>>,
    /// The same, if [`Self::freeze`] gave it out.
    frozen_writes: Option<Arc<Writes>>,
    committed: Changes,
    blocks: Blocks,
    committed_bytes: usize,
    /// Each with the revision that wrote it last.
    speculative: Rows<(u64, Option<Bytes>)>,
    work: Work,
    /// The last field, so that a reference can erase `D`.
    disk: D,
}

/// Beginning a scan takes as long as reading so many rows.
const SCAN_ROWS: usize = 4;
/// Rows that are taken from the disk at a time. A scan cannot stop within them.
const SCAN_BATCH_ROWS: usize = 256;

impl<D: Disk> Layers<D> {
    /// Only a disk layer.
    pub fn new(disk: D) -> Self {
        Self {
            disk,
            cache: RefCell::default(),
            frozen: None,
            frozen_writes: None,
            blocks: Blocks::default(),
            committed: Rows::default(),
            committed_bytes: 0,
            speculative: Rows::default(),
            work: Work::default(),
        }
    }

    /// Ends a checkpoint: `disk` holds what was frozen. Returns that, because freeing it takes a while.
    pub fn thaw(&mut self, disk: D) -> Option<Arc<Writes>> {
        self.disk = disk;
        self.frozen = None;
        self.frozen_writes.take()
    }
}

impl<D: Disk + ?Sized> Layers<D> {
    pub(crate) fn work(&self) -> &Work {
        &self.work
    }

    /// Adds a proposed transaction's changes on top.
    pub fn speculate(&mut self, revision: u64, writes: &Writes) {
        self.take_proposal(revision, writes.clone());
    }

    pub(super) fn take_proposal(&mut self, revision: u64, writes: Writes) {
        self.work.add(writes.len());
        for (key, value) in writes.into_iter().filter(|(key, _)| !is_transient(key)) {
            self.speculative.insert(RowKey::new(&key), (revision, value));
        }
    }

    /// Moves a transaction's changes to the committed layer.
    pub fn commit(&mut self, revision: u64, writes: Writes) {
        writes.iter().for_each(|(key, value)| self.commit_row(revision, key, value.as_deref()));
    }

    pub(super) fn commit_row(&mut self, revision: u64, key: &[u8], value: Option<&[u8]>) {
        self.work.add(1);
        let row = RowKey::new(key);
        self.speculative.remove_if(&row, |(by, _)| *by == revision);
        self.cache.get_mut().forget(&row);
        let value = value.map(|value| self.blocks.copy(value));
        // A reply that comes and goes within this layer leaves no trace: nothing below can have it, so nothing has to
        // be hidden.
        let once = is_written_once(key);
        if once
            && value.is_none()
            && let Some(reply) = self.committed.remove_if(&row, Option::is_some)
        {
            self.committed_bytes -= row_bytes(key.len(), reply.as_ref());
            return;
        }
        let key_bytes = key.len();
        self.committed_bytes += row_bytes(key_bytes, value.as_ref());
        if let Some(before) = self.committed.insert(row, value) {
            debug_assert!(!once, "a reply is put once and deleted once");
            self.committed_bytes -= row_bytes(key_bytes, before.as_ref());
        }
    }

    /// Forgets everything that was proposed and not committed.
    pub(crate) fn drop_speculative(&mut self) {
        self.speculative = Rows::default();
    }

    /// Whether any uncommitted change stands on `key`.
    pub fn is_speculative(&self, key: &[u8]) -> bool {
        self.speculative.get(&RowKey::new(key)).is_some()
    }

    /// Bytes in the committed layer: what the next checkpoint will write.
    pub(crate) fn committed_bytes(&self) -> usize {
        self.committed_bytes
    }

    /// Whether a checkpoint is being written.
    pub(crate) fn is_freezing(&self) -> bool {
        self.frozen.is_some()
    }

    /// Starts a checkpoint: the committed layer becomes immutable and a new one begins.
    pub fn freeze(&mut self) -> Arc<Writes> {
        let writes = Arc::new(self.freeze_rows().to_writes());
        self.frozen_writes.insert(writes).clone()
    }

    /// As [`Self::freeze`], without a copy.
    pub(super) fn freeze_rows(&mut self) -> Arc<Changes> {
        assert!(self.frozen.is_none(), "one checkpoint at a time");
        let frozen = std::mem::take(&mut self.committed);
        self.committed_bytes = 0;
        self.frozen.insert(Arc::new(frozen)).clone()
    }

    /// What is committed.
    pub fn committed(&self) -> Committed<'_, D> {
        Committed(self)
    }

    /// What will be committed if every proposal is.
    pub fn proposed(&self) -> Proposed<'_, D> {
        Proposed(self)
    }

    fn scan_layers(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
        with_speculative: bool,
    ) -> Result<Vec<(Key, Bytes)>, StoreError> {
        let mut result = Vec::new();
        if from >= to {
            return Ok(result);
        }
        let mut overlay = self.overlay(from, to, with_speculative);
        let (mut from, mut spare) = (from.to_vec(), 1usize);
        while result.len() < limit {
            // Deleted keys make a batch of the disk layer yield fewer than asked for: go on behind it.
            let want = (limit - result.len()).saturating_add(spare).min(SCAN_BATCH_ROWS);
            spare = spare.saturating_mul(4);
            let base = self.read_disk(|disk| disk.scan(&from, to, want))?;
            self.work.add(SCAN_ROWS + base.len());
            let is_last = base.len() < want;
            for (key, value) in base {
                overlay.take_below(Some(&key), limit, &mut result);
                from.clone_from(&key);
                let value = overlay.take(&key).map_or(Some(value), |newer| newer.clone());
                result.extend(value.map(|value| (key, value)));
            }
            if is_last {
                overlay.take_below(None, limit, &mut result);
                break;
            }
            from.push(0);
        }
        result.truncate(limit);
        Ok(result)
    }

    fn read_disk<T>(&self, read: impl FnOnce(&D) -> Result<T, StoreError>) -> Result<T, StoreError> {
        if !self.work.may_wait() {
            return Err(StoreError("a preparation has waited for the disk long enough".into()));
        }
        let result = read(&self.disk);
        self.work.add_wait(self.disk.take_wait());
        result
    }

    /// What stands above the disk in `[from, to)`.
    fn overlay(&self, from: &[u8], to: &[u8], with_speculative: bool) -> Overlay<'_> {
        let mut layers: Vec<Peekable<LayerRows<'_>>> = Vec::with_capacity(3);
        if with_speculative {
            let rows = self.speculative.range(from, to).map(|(key, (_, value))| (key, value));
            layers.push((Box::new(rows) as LayerRows<'_>).peekable());
        }
        for layer in [Some(&self.committed), self.frozen.as_deref()].into_iter().flatten() {
            layers.push((Box::new(layer.range(from, to)) as LayerRows<'_>).peekable());
        }
        Overlay { layers, work: &self.work }
    }

    fn get_committed(&self, key: &RowKey) -> Result<Option<Bytes>, StoreError> {
        self.work.add(1);
        if let Some(value) = self.committed.get(key) {
            return Ok(value.clone());
        }
        if let Some(value) = self.frozen.as_ref().and_then(|f| f.get(key)) {
            return Ok(value.clone());
        }
        if let Some(known) = self.cache.borrow().get(key) {
            return Ok(known.clone());
        }
        let value = self.read_disk(|disk| disk.get(key.as_slice()))?;
        self.cache.borrow_mut().note(key, value.clone());
        Ok(value)
    }
}

/// What a row is reckoned to take.
pub(super) fn row_bytes(key_bytes: usize, value: Option<&Bytes>) -> usize {
    key_bytes + value.map_or(0, Bytes::len) + 64
}

type LayerRows<'a> = Box<dyn Iterator<Item = (&'a [u8], &'a Option<Bytes>)> + 'a>;

/// Several layers read as one, the newest first. Looks at no more rows than it is asked for.
struct Overlay<'a> {
    layers: Vec<Peekable<LayerRows<'a>>>,
    work: &'a Work,
}

impl<'a> Overlay<'a> {
    fn first_key(&mut self) -> Option<&'a [u8]> {
        self.layers.iter_mut().filter_map(|layer| layer.peek().map(|(key, _)| *key)).min()
    }

    /// The newest row of `key`, if there is one; the rows of that key are behind.
    fn take(&mut self, key: &[u8]) -> Option<&'a Option<Bytes>> {
        let mut newest = None;
        for layer in &mut self.layers {
            let row = layer.next_if(|(other, _)| *other == key);
            newest = newest.or(row.map(|(_, value)| value));
        }
        newest
    }

    /// Moves rows below `end` to `result`, until that has `limit`.
    fn take_below(&mut self, end: Option<&[u8]>, limit: usize, result: &mut Vec<(Key, Bytes)>) {
        while result.len() < limit
            && let Some(key) = self.first_key()
            && end.is_none_or(|end| key < end)
        {
            self.work.add(1);
            let value = self.take(key).and_then(Option::as_ref);
            result.extend(value.map(|value| (key.to_vec(), value.clone())));
        }
    }
}

/// See [`Layers::committed`].
pub struct Committed<'a, D: ?Sized>(&'a Layers<D>);

impl<D: Disk + ?Sized> View for Committed<'_, D> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.0.get_committed(&RowKey::new(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError> {
        self.0.scan_layers(from, to, limit, false)
    }

    fn budgets_waited(&self) -> u64 {
        self.0.work.budgets_waited()
    }
}

/// See [`Layers::proposed`].
pub struct Proposed<'a, D: ?Sized>(&'a Layers<D>);

impl<D: Disk + ?Sized> View for Proposed<'_, D> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let key = &RowKey::new(key);
        match self.0.speculative.get(key) {
            Some((_, value)) => Ok(value.clone()),
            None => self.0.get_committed(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError> {
        self.0.scan_layers(from, to, limit, true)
    }
}

/// Lengths and marks of one change in a transaction.
const ROW_BYTES: usize = 8;

/// A view with a transaction's own changes on top.
pub struct Draft<'a> {
    base: &'a dyn View,
    writes: Writes,
    bytes: usize,
    /// During a [step](Self::begin_step): the keys that it changed, with what `writes` had for them.
    replaced: Option<BTreeMap<Key, Option<Option<Bytes>>>>,
}

impl<'a> Draft<'a> {
    /// Nothing changed yet.
    pub fn new(base: &'a dyn View) -> Self {
        Self { base, writes: Writes::new(), bytes: 0, replaced: None }
    }

    /// Sets `key`.
    pub fn put(&mut self, key: Key, value: Bytes) {
        self.bytes += key.len() + value.len() + ROW_BYTES;
        self.write(key, Some(value));
    }

    /// Deletes `key`.
    pub fn delete(&mut self, key: Key) {
        self.bytes += key.len() + ROW_BYTES;
        self.write(key, None);
    }

    fn write(&mut self, key: Key, value: Option<Bytes>) {
        if let Some(replaced) = &mut self.replaced {
            replaced.entry(key.clone()).or_insert_with(|| self.writes.get(&key).cloned());
        }
        let key_bytes = key.len();
        if let Some(before) = self.writes.insert(key, value) {
            self.bytes =
                self.bytes.saturating_sub(key_bytes + before.map_or(0, |value| value.len()) + ROW_BYTES);
        }
    }

    /// Starts to remember what the next changes replace.
    pub(crate) fn begin_step(&mut self) {
        self.replaced = Some(BTreeMap::new());
    }

    /// The changes that would undo the step.
    pub(crate) fn end_step(&mut self) -> Result<Writes, StoreError> {
        let before = |(key, own): (Key, Option<_>)| {
            let value = own.map_or_else(|| self.base.get(&key), Ok)?;
            Ok((key, value))
        };
        self.replaced.take().unwrap_or_default().into_iter().map(before).collect()
    }

    /// `base` with these changes on top.
    pub(crate) fn with(base: &'a dyn View, writes: Writes) -> Self {
        Self { writes, ..Self::new(base) }
    }

    /// Goes on with changes of which [`Self::bytes`] said `bytes`.
    pub(crate) fn resume(base: &'a dyn View, writes: Writes, bytes: usize) -> Self {
        Self { writes, bytes, ..Self::new(base) }
    }

    /// The state without the changes.
    pub(crate) fn base(&self) -> &'a dyn View {
        self.base
    }

    /// Bytes that the changes take in a transaction, or a little less than this.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Bytes of rows that there are more with the changes so far.
    pub fn growth(&self) -> Result<i64, StoreError> {
        growth(self.base, &self.writes)
    }

    /// The changes so far.
    pub fn writes(&self) -> &Writes {
        &self.writes
    }

    /// The changes.
    pub(crate) fn into_writes(self) -> Writes {
        self.writes
    }
}

/// Bytes of rows, keys included, that `base` has more with these changes.
pub fn growth(base: &dyn View, writes: &Writes) -> Result<i64, StoreError> {
    let mut bytes = 0;
    for (key, value) in writes {
        let size = |value: &[u8]| (key.len() + value.len()) as i64;
        bytes += value.as_deref().map_or(0, size) - base.get(key)?.as_deref().map_or(0, size);
    }
    Ok(bytes)
}

impl View for Draft<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        match self.writes.get(key) {
            Some(value) => Ok(value.clone()),
            None => self.base.get(key),
        }
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>, StoreError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let own: Vec<_> =
            self.writes.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to))).collect();
        if own.is_empty() {
            return self.base.scan(from, to, limit);
        }
        let mut merged: BTreeMap<Key, Bytes> =
            self.base.scan(from, to, limit.saturating_add(own.len()))?.into_iter().collect();
        let deleted: BTreeSet<&Key> = own.iter().filter(|(_, v)| v.is_none()).map(|(k, _)| *k).collect();
        for (key, value) in &own {
            if let Some(value) = value {
                merged.insert((*key).clone(), value.clone());
            }
        }
        Ok(merged.into_iter().filter(|(k, _)| !deleted.contains(k)).take(limit).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn writes(key: u8, value: Option<u8>) -> Writes {
        Writes::from([(vec![key], value.map(|v| Bytes::from(vec![v])))])
    }

    #[test]
    fn speculation_is_invisible_to_readers_and_dies_with_the_role() {
        let mut layers = Layers::new(BTreeMap::<Key, Bytes>::new());
        layers.speculate(1, &writes(1, Some(7)));
        assert!(layers.committed().get(&[1]).expect("reads").is_none());
        assert!(layers.proposed().get(&[1]).expect("reads").is_some());
        layers.drop_speculative();
        assert!(layers.proposed().get(&[1]).expect("reads").is_none());
    }

    #[test]
    fn a_commit_keeps_newer_speculation_on_the_same_key() {
        let mut layers = Layers::new(BTreeMap::<Key, Bytes>::new());
        layers.speculate(1, &writes(1, Some(7)));
        layers.speculate(2, &writes(1, Some(8)));
        layers.commit(1, writes(1, Some(7)));
        assert_eq!(layers.proposed().get(&[1]).expect("reads").expect("there")[0], 8);
        assert_eq!(layers.committed().get(&[1]).expect("reads").expect("there")[0], 7);
    }

    #[test]
    fn a_reply_that_comes_and_goes_leaves_no_trace_but_hides_one_below() {
        let reply = |sequence| super::super::key::reply(protocol::SessionId(1), sequence);
        let put = |sequence| Writes::from([(reply(sequence), Some(Bytes::from_static(b"done")))]);
        let delete = |sequence| Writes::from([(reply(sequence), None)]);
        let mut layers = Layers::new(BTreeMap::<Key, Bytes>::new());
        layers.commit(1, put(1));
        layers.commit(2, put(2));
        layers.commit(3, delete(1));
        assert_eq!(layers.freeze().keys().collect::<Vec<_>>(), [&reply(2)]);
        layers.commit(4, delete(2));
        assert!(layers.committed().get(&reply(2)).expect("reads").is_none(), "the frozen one is hidden");
        assert_eq!(layers.committed_bytes(), row_bytes(reply(2).len(), None));
    }

    #[test]
    fn what_was_read_from_the_disk_does_not_outlive_a_change() {
        let disk = BTreeMap::from([(vec![1], Bytes::from_static(b"old"))]);
        let mut layers = Layers::new(disk.clone());
        assert_eq!(layers.committed().get(&[1]).expect("reads").expect("there"), "old");
        assert!(layers.committed().get(&[2]).expect("reads").is_none());
        layers.commit(1, Writes::from([(vec![1], None), (vec![2], Some(Bytes::from_static(b"new")))]));
        layers.freeze();
        layers.thaw(BTreeMap::from([(vec![2], Bytes::from_static(b"new"))]));
        assert!(layers.committed().get(&[1]).expect("reads").is_none());
        assert_eq!(layers.committed().get(&[2]).expect("reads").expect("there"), "new");
    }

    #[test]
    fn rows_count_with_their_keys() {
        let layers = Layers::new(BTreeMap::from([
            (vec![1], Bytes::from_static(b"abc")),
            (vec![2], Bytes::from_static(b"d")),
        ]));
        let change = |key: u8, value: Option<&'static [u8]>| (vec![key], value.map(Bytes::from_static));
        let growth = |writes| growth(&layers.committed(), &Writes::from(writes)).expect("reads");
        assert_eq!(growth([change(1, Some(b"abcdef")), change(2, None), change(3, Some(b""))]), 3 - 2 + 1);
        assert_eq!(growth([change(4, None), change(1, Some(b"xyz")), change(2, Some(b"d"))]), 0);
    }

    proptest! {
        /// Whatever is spread over the layers in whatever way reads like one map.
        #[test]
        fn layers_read_like_one_map(ops in prop::collection::vec((0u8..40, prop::option::of(any::<u8>()), 0u8..12), 0..200), limit in 1usize..50) {
            let mut layers = Layers::new(BTreeMap::<Key, Bytes>::new());
            let mut model = BTreeMap::<Key, Bytes>::new();
            let mut frozen: Option<Arc<Writes>> = None;
            for (revision, (key, value, action)) in ops.into_iter().enumerate() {
                let change = writes(key, value);
                layers.speculate(revision as u64, &change);
                layers.commit(revision as u64, change.clone());
                for (k, v) in change {
                    match v { Some(v) => { model.insert(k, v); } None => { model.remove(&k); } }
                }
                if action == 0 && frozen.is_none() {
                    frozen = Some(layers.freeze());
                } else if action == 1 && let Some(done) = frozen.take() {
                    let mut disk = std::mem::take(&mut layers.disk);
                    for (k, v) in done.iter() {
                        match v { Some(v) => { disk.insert(k.clone(), v.clone()); } None => { disk.remove(k); } }
                    }
                    layers.thaw(disk);
                }
            }
            let range = |model: &BTreeMap<Key, Bytes>, from: u8, to: u8| -> Vec<_> {
                model.range(vec![from]..vec![to]).take(limit).map(|(k, v)| (k.clone(), v.clone())).collect()
            };
            for (from, to) in [(0, 255), (0, 7), (5, 30), (39, 255)] {
                let found = layers.committed().scan(&[from], &[to], limit).expect("scans");
                prop_assert_eq!(found, range(&model, from, to));
            }
            layers.speculate(9999, &Writes::from([(vec![3], Some(Bytes::from_static(&[1]))), (vec![6], None)]));
            let mut proposed = model.clone();
            proposed.insert(vec![3], Bytes::from_static(&[1]));
            proposed.remove([6].as_slice());
            let found = layers.proposed().scan(&[0], &[255], limit).expect("scans");
            prop_assert_eq!(found, range(&proposed, 0, 255));
            for key in 0u8..40 {
                prop_assert_eq!(layers.committed().get(&[key]).expect("reads"), model.get([key].as_slice()).cloned());
            }
        }
    }
}
