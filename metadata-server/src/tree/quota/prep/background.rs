//! The leader's own work on totals. Each step is one transaction of bounded size.

use super::{Amounts, Charge, add_usage, put_ledger};
use crate::state::{Inode, Result, View, encode, key};
use crate::tree::Prep;
use crate::tree::quota::pending::fold;
use crate::tree::quota::tree::oldest_link;
use crate::tree::quota::{Ledger, Phase, Quota};
use protocol::InodeId;

/// Rows that one step clears, or inodes that it counts.
const STEP_ROWS: usize = 2048;

/// Moves pending rows into the totals.
pub(crate) fn propagate(prep: &mut Prep<'_>) -> Result<()> {
    let fold = fold(&prep.draft)?;
    fold.taken.into_iter().for_each(|directory| prep.draft.delete(key::pending(directory)));
    for (directory, gain) in fold.gains {
        add_usage(prep, key::totals(directory), gain)?;
    }
    fold.rest.into_iter().try_for_each(|(directory, rest)| add_usage(prep, key::pending(directory), rest))
}

/// Discards the totals, so that the tree is counted again. Quotas stay in force meanwhile.
pub(crate) fn restart_count(prep: &mut Prep<'_>) -> Result<()> {
    let ledger = Ledger::load(&prep.draft)?;
    put_ledger(prep, Ledger { phase: Phase::Clearing, ..ledger });
    Ok(())
}

/// The next step of counting the tree. Returns whether the totals are complete after it.
pub(crate) fn count_tree(prep: &mut Prep<'_>) -> Result<bool> {
    let mut ledger = Ledger::load(&prep.draft)?;
    ledger.phase = match ledger.phase {
        Phase::Clearing => clear_totals(prep)?,
        Phase::Counting { next, end } if next < end => {
            Phase::Counting { next: count_inodes(prep, next, end)?, end }
        }
        Phase::Counting { .. } => match correct_quotas(prep)? {
            Some(quotas) => {
                ledger.quotas = quotas;
                Phase::Complete
            }
            None => ledger.phase,
        },
        Phase::Complete => Phase::Complete,
    };
    put_ledger(prep, ledger);
    Ok(ledger.phase == Phase::Complete)
}

fn clear_totals(prep: &mut Prep<'_>) -> Result<Phase> {
    let rows = prep.draft.scan(&[key::TOTALS], &[key::HOME + 1], STEP_ROWS)?;
    let is_last = rows.len() < STEP_ROWS;
    rows.into_iter().for_each(|(row, _)| prep.draft.delete(row));
    Ok(if is_last { Phase::Counting { next: 0, end: prep.counters()?.next_inode } } else { Phase::Clearing })
}

/// Returns the number at which the next step starts.
fn count_inodes(prep: &mut Prep<'_>, next: u64, end: u64) -> Result<u64> {
    let rows = prep.draft.scan(&key::inode(InodeId(next)), &key::inode(InodeId(end)), STEP_ROWS)?;
    let mut gains = Amounts::new();
    for inode in rows.iter().filter_map(|(_, value)| postcard::from_bytes::<Inode>(value).ok()) {
        let Some(charge) = Charge::new(&inode, oldest_link(prep.draft.base(), &inode)?) else { continue };
        *gains.entry(charge.home).or_default() += charge.usage;
        if charge.is_displaced {
            prep.draft.put(key::home(inode.attr.inode), encode(&charge.home));
        }
    }
    gains.into_iter().try_for_each(|(directory, gain)| add_usage(prep, key::pending(directory), gain))?;
    let last = rows.last().filter(|_| rows.len() == STEP_ROWS).and_then(|(row, _)| key::number_at(row, 1));
    Ok(last.map_or(end, |last| last + 1))
}

/// Gives every quota the totals that were counted. Returns how many there are; `None` while too much is pending.
fn correct_quotas(prep: &mut Prep<'_>) -> Result<Option<u32>> {
    let fold = fold(&prep.draft)?;
    if !fold.is_complete {
        return propagate(prep).map(|()| None);
    }
    let mut count = 0;
    for (row, value) in prep.draft.scan(&[key::QUOTA], &[key::QUOTA + 1], usize::MAX)? {
        count += 1;
        // One that does not decode stays until an administrator replaces it.
        if let (Some(id), Ok(quota)) = (key::number_at(&row, 1), postcard::from_bytes::<Quota>(&value))
            && let Some(used) = fold.usage(&prep.draft, InodeId(id))?.filter(|used| *used != quota.used)
        {
            prep.draft.put(row, encode(&Quota { used, ..quota }));
        }
    }
    Ok(Some(count))
}
