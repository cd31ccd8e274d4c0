//! The archive: segments before the start of the log, which stay on disk for servers that were away.
//!
//! Segments also hold entries that were cut later. An entry belongs to the history if its epoch does and does not end before
//! it. Where an epoch ends is told by the first entry of the next one, so a reader walks back from a committed position.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use zab::{Entry, Zxid};

use super::files::{Directory, read_all};
use super::log_store::{segment_name, segment_number};
use super::segment::{Operation, SEGMENT_HEADER_BYTES, SegmentHeader, decode_batch};

/// A state of at least this size takes long to transfer.
const LARGE_STATE_BYTES: u64 = 256 << 20;
/// The least that is kept beside such a state: some minutes of writes at full rate.
const LARGE_ARCHIVE_BYTES: u64 = 8 << 30;

/// How much of the archive is kept. The default keeps nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retention {
    /// Bytes that are kept for whoever may come.
    pub bytes: u64,
    /// A follower needs what comes after this position.
    pub pin: Option<Zxid>,
    /// Bytes beyond which even that is given up.
    pub bytes_max: u64,
}

impl Retention {
    pub(super) const ALL: Retention = Retention { bytes: u64::MAX, pin: None, bytes_max: u64::MAX };

    /// A log as large as the state, since more would cost a follower more than the state does. But a large state is not sent
    /// for a reboot. `room` is what the archive takes and what the disk has to spare; half of it is left to others.
    pub(super) fn new(state: u64, room: u64, pin: Option<Zxid>) -> Retention {
        let least = if state < LARGE_STATE_BYTES { 0 } else { LARGE_ARCHIVE_BYTES };
        Retention { bytes: state.max(least), pin, bytes_max: room / 2 }
    }

    /// Whether an archive of `bytes` keeps its oldest segment, which ends at `end`.
    pub(super) fn keeps(&self, bytes: u64, end: Zxid) -> bool {
        bytes <= self.bytes_max && (bytes <= self.bytes || self.pin.is_some_and(|pin| pin < end))
    }
}

/// The archive as it is on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Extent {
    /// The position before its first entry.
    pub start: Zxid,
    pub bytes: u64,
}

/// Reads one generation of the log while it is being written and purged. Every call waits for the disk.
pub struct Archive {
    directory: Arc<dyn Directory>,
    generation: u64,
    /// The log's last position when each segment was begun, by its number.
    segments: BTreeMap<u64, Zxid>,
    /// The position before the first entry of an epoch. It is the same in every log that has the entry.
    predecessors: BTreeMap<u64, Zxid>,
    /// Segments before this one are not used, as one of them could not be read.
    first_usable: u64,
}

impl Archive {
    pub fn new(directory: Arc<dyn Directory>, generation: u64) -> Archive {
        Archive {
            directory,
            generation,
            segments: BTreeMap::new(),
            predecessors: BTreeMap::new(),
            first_usable: 0,
        }
    }

    /// The last position that the history up to `upto` shares with one that has these `tails`, if the archive has all after it.
    pub fn common_with(&mut self, tails: &[Zxid], upto: Zxid) -> Option<Zxid> {
        self.refresh();
        let start = *self.segments.first_key_value()?.1;
        for tail in tails.iter().take_while(|tail| **tail >= start) {
            if let Some(ours) = self.epoch_ends(tail.epoch, upto)?.get(&tail.epoch) {
                return Some(*tail.min(ours)).filter(|common| *common >= start);
            }
        }
        None
    }

    /// The entries of one segment that continue the history from `after` to `upto`; none if they cannot be read.
    pub fn read(&mut self, after: Zxid, upto: Zxid) -> Vec<Entry> {
        self.refresh();
        let Some(ends) = self.epoch_ends(after.epoch, upto) else { return Vec::new() };
        let successor = |last: Zxid| match ends.get(&last.epoch)? {
            end if last < *end => Some(Zxid::new(last.epoch, last.counter + 1)),
            _ => ends.range((Excluded(last.epoch), Unbounded)).next().map(|(epoch, _)| Zxid::new(*epoch, 1)),
        };
        let Some(first) = successor(after) else { return Vec::new() };
        // The log lacked that entry when this segment was begun.
        let from =
            self.segments.iter().rfind(|(_, prev)| **prev < first).map_or(u64::MAX, |(number, _)| *number);
        let is_past = |prev: &Zxid| *prev >= first && ends.get(&prev.epoch).is_some_and(|end| prev <= end);
        let numbers = self.segments.range(from..).take_while(|(_, prev)| !is_past(prev));
        let numbers: Vec<u64> = numbers.map(|(number, _)| *number).collect();
        for number in numbers {
            let Some(mut entries) = self.entries(number) else { break };
            let mut next = Some(first);
            entries.retain(|entry| {
                let is_next = next == Some(entry.zxid) && entry.zxid <= upto;
                next = if is_next { successor(entry.zxid) } else { next };
                is_next
            });
            if !entries.is_empty() {
                return entries;
            }
        }
        // Otherwise the follower would be offered the same place again.
        self.first_usable = self.first_usable.max(from.checked_add(1).unwrap_or(0));
        Vec::new()
    }

    /// Segments that hold entries after `position`.
    pub(super) fn segments_after(&self, position: Zxid) -> u64 {
        1 + self.segments.values().filter(|prev| **prev > position).count() as u64
    }

    /// The last position of each epoch in the history up to `upto`, back to the newest that is not after `epoch`.
    fn epoch_ends(&mut self, epoch: u64, upto: Zxid) -> Option<BTreeMap<u64, Zxid>> {
        let (mut end, mut ends) = (upto, BTreeMap::from([(upto.epoch, upto)]));
        while end.epoch > epoch {
            end = self.predecessor(end.epoch)?;
            ends.insert(end.epoch, end);
        }
        Some(ends)
    }

    /// The position before the first entry of `epoch`, which is in the history.
    fn predecessor(&mut self, epoch: u64) -> Option<Zxid> {
        // The entry came in a segment that began in one epoch and ended in another, or in the last.
        let ends = self.segments.values().skip(1).map(|next| Some(next.epoch)).chain([None]);
        let changes = self.segments.iter().zip(ends).filter(|((_, prev), end)| *end != Some(prev.epoch));
        let candidates = changes.filter(|(_, end)| end.is_none_or(|end| end >= epoch));
        let mut numbers = candidates.map(|((number, _), _)| *number).collect::<Vec<u64>>().into_iter();
        while !self.predecessors.contains_key(&epoch) {
            self.entries(numbers.next()?);
        }
        self.predecessors.get(&epoch).copied()
    }

    /// All entries that were appended to a segment, also those that were cut.
    fn entries(&mut self, number: u64) -> Option<Vec<Entry>> {
        let file = self.directory.open(&segment_name(self.generation, number)).ok()?;
        let bytes = read_all(&*file).ok()?.bytes;
        let (mut offset, mut entries) = (SEGMENT_HEADER_BYTES, Vec::new());
        while let Some(batch) = bytes.get(offset..).and_then(decode_batch)
            && (batch.header.generation, batch.header.durable.segment) == (self.generation, number)
        {
            offset += batch.len;
            let mut last = batch.header.prev;
            for operation in batch.operations {
                match operation {
                    Operation::Truncate(after) => last = after,
                    Operation::Append(entry) => {
                        if entry.zxid.counter == 1 {
                            self.predecessors.insert(entry.zxid.epoch, last);
                        }
                        last = entry.zxid;
                        entries.push(entry);
                    }
                }
            }
        }
        Some(entries)
    }

    /// Finds the newest segments that have no gap between them.
    fn refresh(&mut self) {
        let names = self.directory.list().unwrap_or_default();
        let numbers = names.iter().filter_map(|name| segment_number(name, self.generation));
        let mut numbers: Vec<u64> = numbers.filter(|number| *number >= self.first_usable).collect();
        numbers.sort_unstable();
        let known = std::mem::take(&mut self.segments);
        for (number, expected) in numbers.iter().rev().zip((0..=numbers.last().copied().unwrap_or(0)).rev()) {
            let read = || begins_after(&*self.directory, self.generation, *number);
            let Some(prev) = known.get(number).copied().or_else(read).filter(|_| *number == expected) else {
                break;
            };
            self.segments.insert(*number, prev);
        }
    }
}

/// The log's last position when a segment was begun, if that is there and has a whole header.
pub(super) fn begins_after(directory: &dyn Directory, generation: u64, number: u64) -> Option<Zxid> {
    let mut bytes = [0; SEGMENT_HEADER_BYTES];
    directory.open(&segment_name(generation, number)).ok()?.read_at(0, &mut bytes).ok()?;
    let header = SegmentHeader::decode(&bytes)?;
    ((header.generation, header.number) == (generation, number)).then_some(header.prev)
}
