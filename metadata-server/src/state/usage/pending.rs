//! Adding up pending rows, for a read or to move them into the totals.

use super::tree::parent;
use super::{Result, Usage, row};
use crate::state::key;
use crate::state::layers::View;
use protocol::InodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Most pending rows in one fold, and most directories that it passes.
const ROWS_MAX: usize = 2048;
const DIRECTORIES_MAX: usize = 8192;

/// Pending rows, carried towards the root.
#[derive(Debug, Default)]
pub(crate) struct Fold {
    /// The directories whose pending rows were taken.
    pub(crate) taken: Vec<InodeId>,
    /// What each directory on the way gains.
    pub(crate) gains: BTreeMap<InodeId, Usage>,
    /// What is pending instead, where the way was too long.
    pub(crate) rest: BTreeMap<InodeId, Usage>,
    /// Every pending row was taken and has reached the root.
    pub(crate) is_complete: bool,
}

impl Fold {
    /// The true totals of a directory. The fold must be complete.
    pub(crate) fn usage(&self, state: &dyn View, directory: InodeId) -> Result<Usage> {
        assert!(self.is_complete, "pending rows are missing");
        let stored: Usage = row(state, &key::totals(directory))?.unwrap_or_default();
        Ok(stored + self.gains.get(&directory).copied().unwrap_or_default())
    }
}

/// Carries as many pending rows as the limits allow. Each directory is read once.
pub(crate) fn fold(state: &dyn View) -> Result<Fold> {
    let rows = state.scan(&[key::PENDING], &[key::PENDING + 1], ROWS_MAX)?;
    let (mut fold, mut seen, mut ways) = (Fold::default(), BTreeSet::new(), Vec::new());
    for (row, value) in &rows {
        let start = InodeId(key::number_at(row, 1).unwrap_or_default());
        let (mut next, mut way) = (Some(start), Vec::new());
        while let Some(directory) = next.filter(|at| seen.len() < DIRECTORIES_MAX && seen.insert(*at)) {
            next = parent(state, directory)?;
            way.push((directory, next));
        }
        if seen.contains(&start) {
            fold.taken.push(start);
            fold.rest.insert(start, postcard::from_bytes(value).unwrap_or_default());
            ways.push(way);
        }
    }
    // A way ends where it meets an earlier one, so this order has children before their parents.
    for (directory, parent) in ways.into_iter().rev().flatten() {
        let gain = fold.rest.remove(&directory).unwrap_or_default();
        fold.gains.insert(directory, gain);
        if let Some(parent) = parent {
            *fold.rest.entry(parent).or_default() += gain;
        }
    }
    // What comes round again is in a cycle of directories, which no path reaches.
    fold.rest.retain(|directory, _| !seen.contains(directory));
    fold.is_complete = rows.len() < ROWS_MAX && fold.taken.len() == rows.len() && fold.rest.is_empty();
    Ok(fold)
}
