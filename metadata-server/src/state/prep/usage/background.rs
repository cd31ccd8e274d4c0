//! The leader's own work on totals. Each step is one transaction of bounded size.

use super::{Amounts, Charge};
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::{Prep, Result};
use crate::state::record::{Inode, encode};
use crate::state::usage::{Ledger, Phase, Quota, fold, oldest_link};
use protocol::InodeId;

/// Rows that one step clears, or inodes that it counts.
const STEP_ROWS: usize = 2048;

impl Prep<'_> {
    /// Moves pending rows into the totals.
    pub(crate) fn propagate(&mut self) -> Result<()> {
        let fold = fold(&self.draft)?;
        fold.taken.into_iter().for_each(|directory| self.draft.delete(key::pending(directory)));
        for (directory, gain) in fold.gains {
            self.add_usage(key::totals(directory), gain)?;
        }
        fold.rest.into_iter().try_for_each(|(directory, rest)| self.add_usage(key::pending(directory), rest))
    }

    /// Discards the totals, so that the tree is counted again. Quotas stay in force meanwhile.
    pub(in crate::state::prep) fn restart_count(&mut self) -> Result<()> {
        let ledger = Ledger::load(&self.draft)?;
        self.put_ledger(Ledger { phase: Phase::Clearing, ..ledger });
        Ok(())
    }

    /// The next step of counting the tree. Returns whether the totals are complete after it.
    pub(crate) fn count_tree(&mut self) -> Result<bool> {
        let mut ledger = Ledger::load(&self.draft)?;
        ledger.phase = match ledger.phase {
            Phase::Clearing => self.clear_totals()?,
            Phase::Counting { next, end } if next < end => {
                Phase::Counting { next: self.count_inodes(next, end)?, end }
            }
            Phase::Counting { .. } => match self.correct_quotas()? {
                Some(quotas) => {
                    ledger.quotas = quotas;
                    Phase::Complete
                }
                None => ledger.phase,
            },
            Phase::Complete => Phase::Complete,
        };
        self.put_ledger(ledger);
        Ok(ledger.phase == Phase::Complete)
    }

    fn clear_totals(&mut self) -> Result<Phase> {
        let rows = self.draft.scan(&[key::TOTALS], &[key::HOME + 1], STEP_ROWS)?;
        let is_last = rows.len() < STEP_ROWS;
        rows.into_iter().for_each(|(row, _)| self.draft.delete(row));
        Ok(if is_last {
            Phase::Counting { next: 0, end: self.counters()?.next_inode }
        } else {
            Phase::Clearing
        })
    }

    /// Returns the number at which the next step starts.
    fn count_inodes(&mut self, next: u64, end: u64) -> Result<u64> {
        let rows = self.draft.scan(&key::inode(InodeId(next)), &key::inode(InodeId(end)), STEP_ROWS)?;
        let mut gains = Amounts::new();
        for inode in rows.iter().filter_map(|(_, value)| postcard::from_bytes::<Inode>(value).ok()) {
            let Some(charge) = Charge::new(&inode, oldest_link(self.draft.base(), &inode)?) else { continue };
            *gains.entry(charge.home).or_default() += charge.usage;
            if charge.is_displaced {
                self.draft.put(key::home(inode.attr.inode), encode(&charge.home));
            }
        }
        gains.into_iter().try_for_each(|(directory, gain)| self.add_usage(key::pending(directory), gain))?;
        let last =
            rows.last().filter(|_| rows.len() == STEP_ROWS).and_then(|(row, _)| key::number_at(row, 1));
        Ok(last.map_or(end, |last| last + 1))
    }

    /// Gives every quota the totals that were counted. Returns how many there are; `None` while too much is pending.
    fn correct_quotas(&mut self) -> Result<Option<u32>> {
        let fold = fold(&self.draft)?;
        if !fold.is_complete {
            return self.propagate().map(|()| None);
        }
        let mut count = 0;
        for (row, value) in self.draft.scan(&[key::QUOTA], &[key::QUOTA + 1], usize::MAX)? {
            count += 1;
            // One that does not decode stays until an administrator replaces it.
            if let (Some(id), Ok(quota)) = (key::number_at(&row, 1), postcard::from_bytes::<Quota>(&value))
                && let Some(used) = fold.usage(&self.draft, InodeId(id))?.filter(|used| *used != quota.used)
            {
                self.draft.put(row, encode(&Quota { used, ..quota }));
            }
        }
        Ok(Some(count))
    }
}
