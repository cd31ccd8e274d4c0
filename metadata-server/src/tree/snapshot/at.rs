//! The state as a snapshot shows it. Inodes that the snapshot does not have are absent, and so are links in them.

use super::coverage::Coverage;
use super::rows::{self, Record};
use super::{Result, history};
use crate::state::key::{self, Key};
use crate::state::{Dentry, View, load};
use crate::tree::description::has_history;
use bytes::Bytes;
use protocol::InodeId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Rows of each kind that a scan reads at a time.
const PAGE_MAX: usize = 256;

/// See the module.
pub(crate) struct At<'a> {
    coverage: Coverage<'a>,
    pub(crate) id: u64,
    pub(crate) root: InodeId,
    /// Inodes that its directories were seen to name.
    named: RefCell<BTreeSet<InodeId>>,
}

/// Some rows, and the key to go on behind if there may be more.
pub(crate) type Page = (Vec<(Key, Bytes)>, Option<Key>);

impl<'a> At<'a> {
    /// `None` unless the snapshot is ready.
    pub(crate) fn new(state: &'a dyn View, id: u64) -> Result<Option<Self>> {
        Record::ready(state, id)?.map(|record| Self::of(state, id, record.root)).transpose()
    }

    /// A snapshot that is ready or pending.
    pub(super) fn of(state: &'a dyn View, id: u64, root: InodeId) -> Result<Self> {
        Ok(Self { coverage: Coverage::new(state)?, id, root, named: RefCell::default() })
    }

    pub(crate) fn has(&self, inode: InodeId) -> Result<bool> {
        Ok(self.named.borrow().contains(&inode) || self.coverage.covers(inode, self.root, self.id)?)
    }

    /// Whether every leader since it was taken has kept the history of znodes and quotas.
    pub(crate) fn has_all_tables(&self) -> Result<bool> {
        let first = load::<u64>(self.coverage.state, &rows::first_whole_key())?;
        Ok(first.is_some_and(|first| first <= self.id))
    }

    fn is_visible(&self, row: &[u8]) -> Result<bool> {
        let has = |at| key::number_at(row, at).map_or(Ok(false), |inode| self.has(InodeId(inode)));
        Ok(has(1)? && (row[0] != key::LINK || has(9)?))
    }

    fn value(&self, row: &[u8]) -> Result<Option<Bytes>> {
        match history::from(self.coverage.state, row, self.id, 1)?.pop() {
            Some(saved) => Ok(saved.value),
            _ => self.coverage.state.get(row),
        }
    }

    /// One inode's rows of one table below `to`, from `from` on or behind it. It reads at most `limit` live rows and as many of
    /// history, so it may find none although more follow.
    pub(crate) fn page(&self, (from, is_behind): (&[u8], bool), to: &[u8], limit: usize) -> Result<Page> {
        let state = self.coverage.state;
        let (live_from, saved_from) = match is_behind {
            true => ([from, &[0]].concat(), history::behind(from)),
            false => (from.to_vec(), history::place(from)),
        };
        let live = state.scan(&live_from, to, limit)?;
        let saved = history::scan(state, &saved_from, &history::place(to), limit)?;
        let cut = saved.get(limit - 1).map(|last| last.key.clone());
        let end = live.get(limit - 1).map(|(last, _)| last.clone()).into_iter().chain(cut.clone()).min();
        let mut rows: BTreeMap<_, _> = live.into_iter().map(|(row, value)| (row, Some(value))).collect();
        rows.extend(
            saved
                .into_iter()
                .rev()
                .filter(|saved| saved.stamp >= self.id)
                .map(|saved| (saved.key, saved.value)),
        );
        if let Some(cut) = cut {
            let value = self.value(&cut)?;
            rows.insert(cut, value);
        }
        let mut found = Vec::new();
        for (row, value) in rows.into_iter().take_while(|(row, _)| end.as_ref().is_none_or(|end| row <= end))
        {
            if let Some(value) = value
                && self.is_visible(&row)?
            {
                found.push((row, value));
            }
        }
        Ok((found, end))
    }
}

impl View for At<'_> {
    fn get(&self, row: &[u8]) -> Result<Option<Bytes>> {
        if !row.first().is_some_and(|table| has_history(*table)) {
            return self.coverage.state.get(row);
        }
        let value = if self.is_visible(row)? { self.value(row)? } else { None };
        let entry = value.as_ref().filter(|_| row[0] == key::DENTRY);
        let entry = entry.and_then(|value| postcard::from_bytes::<Dentry>(value).ok());
        self.named.borrow_mut().extend(entry.map(|entry| entry.inode));
        Ok(value)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Key, Bytes)>> {
        assert!(from.first().is_some_and(|table| has_history(*table)), "a snapshot has no other tables");
        let (mut rows, mut next) = self.page((from, false), to, limit.clamp(8, PAGE_MAX))?;
        while let Some(last) = next.filter(|_| rows.len() < limit) {
            let more;
            (more, next) = self.page((&last, true), to, PAGE_MAX)?;
            rows.extend(more);
        }
        rows.truncate(limit);
        Ok(rows)
    }

    fn budgets_waited(&self) -> u64 {
        self.coverage.state.budgets_waited()
    }
}
