//! The event log.
//!
//! A transaction's events are transient rows. Every server appends them to a tail in memory, which becomes one row of the state
//! when it is full, and trims the oldest of those. Both follow from the transactions alone, so all servers have the same rows.
//! A checkpoint also saves the tail.
//!
//! Before format 11 each transaction wrote a row of its own, and the leader trimmed them. Those come first in a page.

use super::record::export;
use crate::state::key::{self, Key};
use crate::state::{StoreError, View, Writes, encode, load};
use bytes::Bytes;
use protocol::znode::{Error, Event, EventKind, EventPage};
use serde::Deserialize;
use std::collections::VecDeque;

/// The log is trimmed to about this size.
pub(super) const EVENT_BYTES_MAX: u64 = 4 << 20;
/// A tail of this size becomes a block.
const BLOCK_BYTES: usize = 32 << 10;
/// Most transactions of one page.
const PAGE_ROWS_MAX: usize = 1024;
/// Most bytes of a page, unless it has one transaction only.
pub(super) const PAGE_BYTES_MAX: usize = 1 << 20;
/// Most bytes of that one, which still fit a frame. A larger transaction is a gap.
const TRANSACTION_BYTES_MAX: usize = 7 << 20;

/// What an event takes in a page at most.
pub(super) fn page_bytes(event: &Event) -> usize {
    event.path.len() + 16
}

fn head_key() -> Key {
    key::system("event_log")
}

/// What is in memory of the log. A record is a revision and one row of its events.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    /// The blocks and the tail have every event after this revision that no older row has.
    trimmed_through: u64,
    tail: Vec<u8>,
    /// The key and size of each block, oldest first. A key has the block's last revision.
    blocks: VecDeque<(Key, u64)>,
    block_bytes: u64,
    is_saved: bool,
}

impl EventLog {
    pub(crate) fn load(state: &dyn View) -> Result<Self, StoreError> {
        let (trimmed_through, tail) = load::<(u64, Bytes)>(state, &head_key())?.unwrap_or_default();
        let rows = state.scan(&[key::EVENT_BLOCK], &[key::EVENT_BLOCK + 1], usize::MAX)?;
        let blocks: VecDeque<_> = rows.into_iter().map(|(row, block)| (row, block.len() as u64)).collect();
        let block_bytes = blocks.iter().map(|(_, bytes)| bytes).sum();
        Ok(Self { trimmed_through, tail: tail.into(), blocks, block_bytes, is_saved: true })
    }

    pub(crate) fn trimmed_through(&self) -> u64 {
        self.trimmed_through
    }

    /// The row that a checkpoint would save; `None` if there never was an event.
    pub(crate) fn head(&self) -> Option<(Key, Bytes)> {
        let is_used = !self.tail.is_empty() || !self.blocks.is_empty();
        is_used.then(|| (head_key(), encode(&(self.trimmed_through, Bytes::copy_from_slice(&self.tail)))))
    }

    /// The same, unless the last checkpoint has it.
    pub(crate) fn take_head(&mut self) -> Option<(Key, Bytes)> {
        if std::mem::replace(&mut self.is_saved, true) { None } else { self.head() }
    }

    /// Appends a transaction's row number `index`. Returns the changes of the state.
    pub(crate) fn append(&mut self, revision: u64, index: u8, events: &[u8]) -> Writes {
        self.is_saved = false;
        let mut header = [0; 20];
        self.tail.extend_from_slice(
            postcard::to_slice(&(revision, events.len()), &mut header).expect("two numbers fit"),
        );
        self.tail.extend_from_slice(events);
        let mut writes = Writes::new();
        if self.tail.len() < BLOCK_BYTES {
            return writes;
        }
        let (mut row, block) = (key::prefix1(key::EVENT_BLOCK, revision), std::mem::take(&mut self.tail));
        row.push(index);
        self.block_bytes += block.len() as u64;
        self.blocks.push_back((row.clone(), block.len() as u64));
        writes.insert(row, Some(block.into()));
        let last_of = |row: &Key| key::number_at(row, 1).unwrap_or_default();
        while let Some((row, bytes)) =
            self.blocks.pop_front_if(|(row, _)| self.block_bytes > EVENT_BYTES_MAX && last_of(row) < revision)
        {
            (self.block_bytes, self.trimmed_through) = (self.block_bytes - bytes, last_of(&row));
            writes.insert(row, None);
        }
        writes
    }
}

/// Collects whole transactions.
#[derive(Default)]
struct Pager {
    page: EventPage,
    bytes: usize,
    transactions: usize,
    /// The transaction whose rows are being read.
    open: Option<(u64, Vec<Event>)>,
}

impl Pager {
    /// `false` if the page is full.
    fn add(&mut self, revision: u64, row: &[u8]) -> Result<bool, StoreError> {
        if self.open.as_ref().is_some_and(|(open, _)| *open != revision) && !self.close() {
            return Ok(false);
        }
        if revision > self.page.through {
            let events = decode::<Vec<Event>>(row)?.into_iter();
            let told =
                events.filter(|event| !matches!(event.kind, EventKind::Opened | EventKind::OpenedBelow));
            // Its readers are the superuser, and need no ACLs.
            let told = told.map(|event| Event::new(event.kind, event.path));
            self.open.get_or_insert((revision, Vec::new())).1.extend(told);
        }
        Ok(true)
    }

    /// Moves the open transaction to the page. `false` if the page is full.
    fn close(&mut self) -> bool {
        let Some((revision, events)) = self.open.take() else { return true };
        self.bytes += events.iter().map(page_bytes).sum::<usize>();
        if (self.bytes > PAGE_BYTES_MAX && !self.page.events.is_empty()) || self.transactions == PAGE_ROWS_MAX
        {
            return false;
        }
        (self.page.through, self.transactions) = (revision, self.transactions + 1);
        if self.bytes > TRANSACTION_BYTES_MAX {
            self.page.has_gap = true;
            return false;
        }
        self.page.events.extend(events.into_iter().map(|event| (revision, event)));
        true
    }

    fn add_records(&mut self, mut records: &[u8]) -> Result<bool, StoreError> {
        while !records.is_empty() {
            let ((revision, row), rest) =
                postcard::take_from_bytes::<(u64, &[u8])>(records).map_err(undecodable)?;
            if !self.add(revision, row)? {
                return Ok(false);
            }
            records = rest;
        }
        Ok(true)
    }

    /// `false` if the page was full before the end of the log.
    fn fill(&mut self, state: &dyn View, log: &EventLog) -> Result<bool, StoreError> {
        let first = self.page.through.saturating_add(1);
        // A transaction has at most 255 rows, so the page is full before these end.
        for (row, events) in state.scan(&key::event(first), &[key::EVENT + 1], PAGE_ROWS_MAX + 512)? {
            if !self.add(key::number_at(&row, 1).unwrap_or_default(), &events)? {
                return Ok(false);
            }
        }
        for (row, _) in log.blocks.iter().filter(|(row, _)| key::number_at(row, 1) >= Some(first)) {
            if !self.add_records(&state.get(row)?.unwrap_or_default())? {
                return Ok(false);
            }
        }
        Ok(self.add_records(&log.tail)? && self.close())
    }
}

/// The events after revision `after`, in a state that is at `revision`.
pub(super) fn event_page(
    state: &dyn View,
    log: &EventLog,
    revision: u64,
    after: Option<u64>,
) -> Result<Result<EventPage, Error>, StoreError> {
    let Some(export) = export(state)?.filter(|export| export.is_served) else {
        return Ok(Err(Error::NotExported));
    };
    let (after, trimmed) = (after.unwrap_or(revision), export.trimmed_through.max(log.trimmed_through));
    let mut pager = Pager::default();
    (pager.page.has_gap, pager.page.through) = (after < trimmed, after.max(trimmed));
    if pager.fill(state, log)? {
        (pager.page.is_last, pager.page.through) = (true, pager.page.through.max(revision));
    }
    Ok(Ok(pager.page))
}

pub(super) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, StoreError> {
    postcard::from_bytes(bytes).map_err(undecodable)
}

fn undecodable(error: protocol::frame::DecodeError) -> StoreError {
    StoreError(format!("a row of znodes does not decode: {error}"))
}
