//! Copies of the pages that the kernel was given, against which written-back pages are compared. Pure.
//!
//! The kernel writes a dirty page back whole. Bytes that the mapping did not touch are as old as the READ that filled the page,
//! and writing them would undo every write since. So a page's *baseline* is kept, and only the difference is written.
//!
//! Invariant: a baseline equals its page as that was last clean. A page without one is *bare*: it was last clean with the bytes
//! that the servers have, so [those](super::bare) stand in for it. A [checksum](checksums) tells whether they still do.

mod checksums;

use crate::data::WriteData;
use crate::fuse::mount::PAGE_BYTES as PAGE;
use bytes::Bytes;
use checksums::{Checksum, Checksums};
use protocol::InodeId;
use std::collections::BTreeMap;
use std::ops::Range;

/// What a page costs beside its bytes.
const ENTRY_BYTES: usize = 64;
static ZEROS: [u8; PAGE] = [0; PAGE];

/// The baselines of one mount.
#[derive(Debug, Default)]
pub(in crate::fs) struct Baselines {
    /// By file and offset.
    pages: BTreeMap<(InodeId, u64), Baseline>,
    bytes: usize,
    /// Counts the pages that were filled.
    clock: u64,
    /// Where the last eviction ended.
    hand: (InodeId, u64),
    evicted: Checksums,
}

#[derive(Debug)]
struct Baseline {
    /// `None`: all zeros.
    bytes: Option<Box<[u8]>>,
    filled_at: u64,
}

/// What a mapping changed in written-back pages.
pub(crate) struct Changes {
    /// One write, with its offset, for each run of changed pages.
    pub(crate) writes: Vec<(u64, WriteData)>,
    /// The pages that had no baseline. They are not among the writes.
    pub(crate) bare: Vec<BareRun>,
    pub(crate) rollback: Rollback,
}

/// Adjacent written-back pages without baselines.
pub(crate) struct BareRun {
    pub(super) offset: u64,
    pub(super) pages: Bytes,
    /// Of each page's evicted baseline.
    checksums: Vec<Option<Checksum>>,
}

impl BareRun {
    /// How many bytes [`compare`](Self::compare) needs.
    pub(super) fn length(&self) -> usize {
        self.checksums.len() * PAGE
    }

    /// What the mapping changed, given the servers' bytes. The flag says that a page was changed both there and by the mapping:
    /// nothing tells the two apart, so none of it is written.
    pub(super) fn compare(&self, mut stored: Vec<u8>) -> (Vec<(u64, WriteData)>, bool) {
        stored.resize(self.length(), 0);
        let mut has_conflict = false;
        for ((before, page), checksum) in
            stored.chunks_mut(PAGE).zip(self.pages.chunks(PAGE)).zip(&self.checksums)
        {
            if let Some(checksum) = checksum.filter(|checksum| *checksum != Checksum::of(before)) {
                has_conflict |= checksum != Checksum::of(page) && before[..page.len()] != *page;
                before[..page.len()].copy_from_slice(page);
            }
        }
        stored.truncate(self.pages.len());
        (differences(self.offset, &stored.into(), &self.pages), has_conflict)
    }
}

/// How to take [`Changes`] out of the baselines again if they cannot be written.
pub(crate) struct Rollback {
    inode: InodeId,
    offset: u64,
    before: Bytes,
    after: Bytes,
    clock: u64,
}

impl Changes {
    pub(crate) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.bare.is_empty()
    }
}

impl Baseline {
    fn new(bytes: &[u8], filled_at: u64) -> Self {
        Self { bytes: (*bytes != ZEROS).then(|| bytes.into()), filled_at }
    }

    fn bytes(&self) -> &[u8] {
        self.bytes.as_deref().unwrap_or(&ZEROS)
    }

    fn cost(&self) -> usize {
        ENTRY_BYTES + self.bytes.as_ref().map_or(0, |bytes| bytes.len())
    }
}

impl Baselines {
    /// Memory in use.
    pub(in crate::fs) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Rises with every page that gets a baseline.
    pub(in crate::fs) fn clock(&self) -> u64 {
        self.clock
    }

    /// The same with the checksums.
    pub(in crate::fs) fn all_bytes(&self) -> usize {
        self.bytes + self.evicted.bytes()
    }

    /// The kernel fills `length` bytes of its pages at `offset` with `parts`, and with zeros behind them.
    pub(in crate::fs) fn fill(&mut self, inode: InodeId, offset: u64, length: usize, parts: &[Bytes]) {
        for_each_page(offset, length, parts, |at, page| self.copy((inode, at), page));
    }

    /// The same, but only pages of zeros get a baseline. The others are bare from the start.
    pub(in crate::fs) fn fill_bare(&mut self, inode: InodeId, offset: u64, length: usize, parts: &[Bytes]) {
        for_each_page(offset, length, parts, |at, page| {
            if *page == ZEROS {
                return self.copy((inode, at), page);
            }
            self.bytes -= self.pages.remove(&(inode, at)).map_or(0, |old| old.cost());
            self.evicted.put(inode, at, Checksum::of(page));
        });
    }

    /// Whether the page at `offset` has a checksum instead of a baseline.
    pub(in crate::fs) fn is_bare(&self, inode: InodeId, offset: u64) -> bool {
        !self.pages.contains_key(&(inode, offset)) && self.evicted.get(inode, offset).is_some()
    }

    /// Gives a bare page its baseline back, if the servers still have that.
    pub(in crate::fs) fn restore(&mut self, inode: InodeId, offset: u64, stored: Bytes) {
        if self.is_bare(inode, offset) && self.evicted.get(inode, offset) == Some(Checksum::of(&stored)) {
            self.fill(inode, offset, PAGE, &[stored]);
        }
    }

    /// The kernel copied a `write` into its pages, which stay clean. False if a bare page has lost its checksum.
    pub(in crate::fs) fn write_through(&mut self, inode: InodeId, offset: u64, data: &[u8]) -> bool {
        let (mut at, mut rest, mut is_whole) = (offset, data, true);
        while !rest.is_empty() {
            let within = at as usize % PAGE;
            let (part, later) = rest.split_at(rest.len().min(PAGE - within));
            if part.len() == PAGE {
                self.copy((inode, at), part);
            } else {
                let key = (inode, at - within as u64);
                is_whole &= self.pages.contains_key(&key) || self.evicted.get(inode, at).is_none();
                self.patch(key, within, part);
                self.evicted.forget(inode, &(at..at + 1));
            }
            (at, rest) = (at + part.len() as u64, later);
        }
        is_whole
    }

    /// Takes written-back pages as the new baselines, and returns what the mapping changed in them.
    pub(in crate::fs) fn take_changes(&mut self, inode: InodeId, offset: u64, data: &Bytes) -> Changes {
        let mut before = Vec::with_capacity(data.len());
        let mut bare: Vec<Range<usize>> = Vec::new();
        let mut changed = Vec::new();
        for (start, page) in (0..).step_by(PAGE).zip(data.chunks(PAGE)) {
            let key = (inode, offset + start as u64);
            if let Some(baseline) = self.pages.get(&key) {
                before.extend_from_slice(&baseline.bytes()[..page.len()]);
                if let Some(range) = changed_range(&before[start..], page) {
                    extend_runs(&mut changed, start, range);
                    self.patch(key, 0, page);
                }
            } else {
                // After a rollback, all of it counts as changed.
                before.extend(page.iter().map(|byte| !byte));
                extend_runs(&mut bare, start, 0..page.len());
                self.fill(inode, key.1, PAGE, &[data.slice_ref(page)]);
            }
        }
        let before = Bytes::from(before);
        let bare_run = |run: Range<usize>| BareRun {
            offset: offset + run.start as u64,
            checksums: run
                .clone()
                .step_by(PAGE)
                .map(|start| self.evicted.get(inode, offset + start as u64))
                .collect(),
            pages: data.slice(run),
        };
        Changes {
            writes: writes_of(changed, offset, &before, data),
            bare: bare.into_iter().map(bare_run).collect(),
            rollback: Rollback { inode, offset, before, after: data.clone(), clock: self.clock },
        }
    }

    /// The changes were not written, so the next write-back of their pages must contain them again. Pages that were filled since,
    /// and bytes that were changed again, keep their baselines.
    pub(in crate::fs) fn roll_back(&mut self, Rollback { inode, offset, before, after, clock }: Rollback) {
        for (at, (before, after)) in (offset..).step_by(PAGE).zip(before.chunks(PAGE).zip(after.chunks(PAGE)))
        {
            let Some(baseline) = self.pages.get(&(inode, at)).filter(|page| page.filled_at <= clock) else {
                continue;
            };
            let bytes = baseline.bytes().iter().zip(before.iter().zip(after));
            let page: Vec<u8> = bytes.map(|(now, (old, new))| if now == new { *old } else { *now }).collect();
            self.patch((inode, at), 0, &page);
        }
    }

    /// The [`clock`](Self::clock) just after the youngest page in `range` was filled.
    pub(in crate::fs) fn last_fill(&self, inode: InodeId, range: Range<u64>) -> u64 {
        let pages = self.pages.range((inode, range.start)..(inode, range.end));
        pages.map(|(_, baseline)| baseline.filled_at).max().unwrap_or(u64::MAX)
    }

    /// Makes the pages in `range` bare, except those that were filled after `clock`.
    pub(in crate::fs) fn evict(&mut self, inode: InodeId, range: &Range<u64>, clock: u64) {
        let keys = (inode, range.start)..(inode, range.end);
        for ((_, at), baseline) in self.pages.extract_if(keys, |_, baseline| baseline.filled_at <= clock) {
            self.bytes -= baseline.cost();
            self.evicted.put(inode, at, Checksum::of(baseline.bytes()));
        }
    }

    /// This mount cuts the file, in the page cache and on the servers alike.
    pub(in crate::fs) fn note_cut(&mut self, inode: InodeId, size: u64) {
        self.evicted.forget(inode, &(size..u64::MAX));
    }

    /// No page of the file can be dirtied any more.
    pub(in crate::fs) fn forget(&mut self, inode: InodeId) {
        let dropped = self.pages.extract_if((inode, 0)..=(inode, u64::MAX), |_, _| true);
        self.bytes -= dropped.map(|(_, baseline)| baseline.cost()).sum::<usize>();
        self.note_cut(inode, 0);
    }

    /// A range of one file whose baselines take up to about `bytes`. Successive calls go round all pages.
    pub(in crate::fs) fn next_victims(&mut self, bytes: usize) -> Option<(InodeId, Range<u64>)> {
        let (&(inode, start), _) = self.pages.range(self.hand..).next().or(self.pages.first_key_value())?;
        let (mut freed, mut end) = (0, start);
        for ((_, at), baseline) in self.pages.range((inode, start)..(inode, u64::MAX)) {
            (freed, end) = (freed + baseline.cost(), at + PAGE as u64);
            if freed >= bytes {
                break;
            }
        }
        self.hand = (inode, end);
        Some((inode, start..end))
    }

    fn copy(&mut self, key: (InodeId, u64), page: &[u8]) {
        self.clock += 1;
        self.put(key, Baseline::new(page, self.clock));
    }

    fn patch(&mut self, key: (InodeId, u64), within: usize, part: &[u8]) {
        let Some(old) = self.pages.get(&key) else { return };
        let mut page = old.bytes().to_vec();
        page[within..within + part.len()].copy_from_slice(part);
        self.put(key, Baseline::new(&page, old.filled_at));
    }

    fn put(&mut self, key: (InodeId, u64), baseline: Baseline) {
        self.bytes += baseline.cost();
        self.bytes -= self.pages.insert(key, baseline).map_or(0, |old| old.cost());
    }
}

/// Cuts `parts`, and the zeros behind them, into the pages of `length` bytes at `offset`.
fn for_each_page(offset: u64, length: usize, parts: &[Bytes], mut take: impl FnMut(u64, &[u8])) {
    let (mut rest, mut parts, mut joined): (&[u8], _, _) = (&[], parts.iter(), Vec::new());
    for at in (offset..offset + length as u64).step_by(PAGE) {
        joined.clear();
        let page = loop {
            if rest.is_empty() {
                rest = parts.next().map_or(&ZEROS[..], |part| part);
            }
            let (taken, later) = rest.split_at(rest.len().min(PAGE - joined.len()));
            rest = later;
            if taken.len() == PAGE {
                break taken;
            }
            joined.extend_from_slice(taken);
            if joined.len() == PAGE {
                break &joined;
            }
        };
        take(at, page);
    }
}

/// The writes that turn `before` into `after`, which are whole pages at `offset`.
fn differences(offset: u64, before: &Bytes, after: &Bytes) -> Vec<(u64, WriteData)> {
    let mut changed = Vec::new();
    for (start, (old, new)) in (0..).step_by(PAGE).zip(before.chunks(PAGE).zip(after.chunks(PAGE))) {
        changed_range(old, new).into_iter().for_each(|range| extend_runs(&mut changed, start, range));
    }
    writes_of(changed, offset, before, after)
}

/// Adds `range` of the page at `start` to the last run if that ends in the page before, or else begins a run.
fn extend_runs(runs: &mut Vec<Range<usize>>, start: usize, range: Range<usize>) {
    match runs.last_mut() {
        Some(run) if run.end.next_multiple_of(PAGE) == start => run.end = start + range.end,
        _ => runs.push(start + range.start..start + range.end),
    }
}

fn writes_of(runs: Vec<Range<usize>>, offset: u64, before: &Bytes, after: &Bytes) -> Vec<(u64, WriteData)> {
    let write = |run: Range<usize>| {
        (offset + run.start as u64, WriteData::difference(after.slice(run.clone()), before.slice(run)))
    };
    runs.into_iter().map(write).collect()
}

/// From the first byte that differs to the last.
fn changed_range(before: &[u8], after: &[u8]) -> Option<Range<usize>> {
    if before == after {
        return None;
    }
    let differences = || before.iter().zip(after).map(|(old, new)| old != new);
    Some(differences().position(|differs| differs)?..differences().rposition(|differs| differs)? + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FILE: InodeId = InodeId(9);

    fn apply(file: &mut [u8], changes: Vec<(u64, WriteData)>) {
        for (offset, data) in changes {
            let range = &mut file[offset as usize..][..data.len()];
            let merged = data.mask().map_or(data.bytes.clone(), |mask| mask.merge(range, &data.bytes));
            range.copy_from_slice(&merged);
        }
    }

    fn spans(changes: &[(u64, WriteData)]) -> Vec<(u64, usize)> {
        changes.iter().map(|(offset, data)| (*offset, data.len())).collect()
    }

    #[test]
    fn zeros_behind_the_end_of_the_file_are_not_written() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, 2 * PAGE, &[Bytes::from(vec![7; 100])]);
        let mut pages = vec![0; 2 * PAGE];
        pages[..100].fill(7);
        assert_eq!(baselines.take_changes(FILE, 0, &pages.clone().into()).writes, []);
        pages[50] = 0;
        assert_eq!(spans(&baselines.take_changes(FILE, 0, &pages.clone().into()).writes), [(50, 1)]);
        assert_eq!(baselines.take_changes(FILE, 0, &pages.into()).writes, [], "a change is written once");
    }

    #[test]
    fn a_change_that_was_not_written_is_a_change_again() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, 2 * PAGE, &[]);
        let mut pages = vec![0; 2 * PAGE];
        (pages[5], pages[9], pages[PAGE]) = (1, 1, 1);
        let failed = baselines.take_changes(FILE, 0, &pages.clone().into());
        // Meanwhile one byte is changed again and written, and the second page is read anew.
        pages[9] = 2;
        assert_eq!(spans(&baselines.take_changes(FILE, 0, &pages.clone().into()).writes), [(9, 1)]);
        baselines.fill(FILE, PAGE as u64, PAGE, &[Bytes::from(vec![1])]);
        baselines.roll_back(failed.rollback);
        assert_eq!(spans(&baselines.take_changes(FILE, 0, &pages.into()).writes), [(5, 1)]);
    }

    #[test]
    fn scattered_stores_make_one_write_and_unchanged_pages_none() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, 4 * PAGE, &[]);
        let mut pages = vec![0; 4 * PAGE];
        pages[8..2 * PAGE].iter_mut().step_by(8).for_each(|byte| *byte = 1);
        pages[3 * PAGE + 5] = 1;
        let changes = baselines.take_changes(FILE, 0, &pages.into()).writes;
        assert_eq!(spans(&changes), [(8, 2 * PAGE - 15), (3 * PAGE as u64 + 5, 1)]);
    }

    #[test]
    fn a_young_page_keeps_its_baseline() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, 2 * PAGE, &[Bytes::from(vec![7; 2 * PAGE])]);
        let clock = baselines.clock();
        baselines.fill(FILE, 0, PAGE, &[Bytes::from(vec![8; PAGE])]);
        baselines.evict(FILE, &(0..u64::MAX), clock);
        assert_eq!(baselines.bytes(), PAGE + ENTRY_BYTES);
        assert_eq!(baselines.take_changes(FILE, 0, &vec![8; PAGE].into()).writes, []);
    }

    #[test]
    fn writes_through_the_page_cache_are_no_changes_of_the_mapping() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, PAGE, &[]);
        assert!(baselines.write_through(FILE, 10, &[1; 2 * PAGE]));
        let mut pages = vec![1; 2 * PAGE];
        pages[..10].fill(0);
        assert_eq!(baselines.take_changes(FILE, 0, &pages.into()).writes, []);
    }

    #[test]
    fn a_bare_page_is_compared_with_the_file_once() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, 3 * PAGE, &[]);
        baselines.evict(FILE, &(PAGE as u64..u64::MAX), baselines.clock());
        let mut pages = vec![0; 2 * PAGE + 100];
        (pages[1], pages[2 * PAGE + 7]) = (1, 1);
        let pages = Bytes::from(pages);
        let changes = baselines.take_changes(FILE, 0, &pages);
        assert_eq!(spans(&changes.writes), [(1, 1)]);
        let [run] = &changes.bare[..] else { panic!("one run is bare") };
        let (writes, has_conflict) = run.compare(vec![0; PAGE + 100]);
        assert_eq!((spans(&writes), has_conflict), (vec![(2 * PAGE as u64 + 7, 1)], false));
        assert!(baselines.take_changes(FILE, 0, &pages).is_empty());
    }

    #[test]
    fn a_bare_page_never_undoes_another_mounts_write() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, 3 * PAGE, &[]);
        baselines.evict(FILE, &(0..u64::MAX), baselines.clock());
        let (mut pages, mut stored) = (vec![0; 3 * PAGE], vec![0; 3 * PAGE]);
        (pages[1], pages[2 * PAGE], stored[PAGE]) = (1, 1, 2);
        let run = baselines.take_changes(FILE, 0, &pages.into()).bare.remove(0);
        let (writes, has_conflict) = run.compare(stored.clone());
        assert_eq!((spans(&writes), has_conflict), (vec![(1, 1), (2 * PAGE as u64, 1)], false));
        stored[5] = 2;
        let (writes, has_conflict) = run.compare(stored);
        assert_eq!((spans(&writes), has_conflict), (vec![(2 * PAGE as u64, 1)], true));
    }

    #[test]
    fn this_mounts_own_changes_of_a_bare_page_are_no_conflict() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, 2 * PAGE, &[Bytes::from(vec![7; 2 * PAGE])]);
        baselines.evict(FILE, &(0..u64::MAX), baselines.clock());
        let mut stored = vec![7; PAGE + 10];
        stored[3] = 8;
        assert!(!baselines.write_through(FILE, 3, &[8]), "the page has to be dropped");
        baselines.note_cut(FILE, stored.len() as u64);
        let mut pages = stored.clone();
        (pages[PAGE - 1], pages[PAGE]) = (1, 1);
        let (writes, has_conflict) = baselines.take_changes(FILE, 0, &pages.into()).bare[0].compare(stored);
        assert_eq!((spans(&writes), has_conflict), (vec![(PAGE as u64 - 1, 2)], false));
    }

    #[test]
    fn a_bare_fill_costs_no_copy_and_a_page_gets_only_its_own_baseline_back() {
        let mut baselines = Baselines::default();
        baselines.fill(FILE, 0, PAGE, &[Bytes::from(vec![6; PAGE])]);
        baselines.fill_bare(FILE, 0, 2 * PAGE, &[vec![7; 100].into(), vec![7; PAGE - 100].into()]);
        assert_eq!(baselines.bytes(), ENTRY_BYTES, "that of the zeros");
        baselines.restore(FILE, 0, vec![6; PAGE].into());
        assert!(baselines.is_bare(FILE, 0));
        baselines.restore(FILE, 0, vec![7; PAGE].into());
        assert!(baselines.write_through(FILE, 3, &[8]));
        let mut page = vec![7; PAGE];
        (page[3], page[9]) = (8, 1);
        assert_eq!(spans(&baselines.take_changes(FILE, 0, &page.into()).writes), [(9, 1)]);
    }

    #[test]
    fn eviction_reaches_every_page() {
        let mut baselines = Baselines::default();
        for inode in [FILE, InodeId(10)] {
            baselines.fill(inode, 0, 3 * PAGE, &[Bytes::from(vec![7; 3 * PAGE])]);
        }
        let mut evicted = Vec::new();
        while let Some((inode, range)) = baselines.next_victims(2 * PAGE) {
            baselines.evict(inode, &range, baselines.clock());
            evicted.push((inode.0, range));
        }
        assert_eq!(evicted, [(9, 0..8192), (9, 8192..12_288), (10, 0..8192), (10, 8192..12_288)]);
        assert_eq!(baselines.bytes(), 0);
    }

    proptest! {
        /// A mapping owns the even bytes and another writer the odd ones; neither may undo the other.
        #[test]
        fn a_mapping_and_a_writer_keep_their_own_bytes(
            steps in prop::collection::vec((0..4_u8, 0..3 * PAGE / 2, 0..3_u8), 1..60),
        ) {
            let (mut file, mut expected) = (vec![1; 3 * PAGE], vec![1; 3 * PAGE]);
            let (mut baselines, mut pages) = (Baselines::default(), file.clone());
            baselines.fill(FILE, 0, pages.len(), &[pages.clone().into()]);
            for (kind, pair, value) in steps.into_iter().chain([(2, 0, 0)]) {
                match kind {
                    0 => (pages[2 * pair], expected[2 * pair]) = (value, value),
                    1 => (file[2 * pair + 1], expected[2 * pair + 1]) = (value, value),
                    _ => apply(&mut file, baselines.take_changes(FILE, 0, &pages.clone().into()).writes),
                }
                if kind == 3 {
                    pages.clone_from(&file);
                    baselines.fill(FILE, 0, pages.len(), &[pages.clone().into()]);
                }
            }
            prop_assert!(file == expected);
        }
    }
}
