//! Adding up pending rows, for a read or to move them into the totals.

use super::tree::parent;
use super::{Result, Usage};
use crate::state::{Found, View, find, key};
use protocol::InodeId;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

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
    /// A pending row does not decode. It is not taken.
    is_damaged: bool,
}

impl Fold {
    /// The true totals of a directory; `None` if a row that they rest on does not decode. The fold must be complete.
    pub(crate) fn usage(&self, state: &dyn View, directory: InodeId) -> Result<Option<Usage>> {
        assert!(self.is_complete, "pending rows are missing");
        let stored = match find(state, &key::totals(directory))? {
            Found::Absent => Some(Usage::ZERO),
            found => found.value(),
        };
        let gain = self.gains.get(&directory).copied().unwrap_or_default();
        Ok(stored.filter(|_| !self.is_damaged).map(|stored| stored + gain))
    }
}

/// Carries as many pending rows as the limits allow. Each directory is read once.
pub(crate) fn fold(state: &dyn View) -> Result<Fold> {
    let mut fold = Fold::default();
    for (row, value) in state.scan(&[key::PENDING], &[key::PENDING + 1], ROWS_MAX)? {
        let directory = InodeId(key::number_at(&row, 1).unwrap_or_default());
        let Ok(pending) = postcard::from_bytes(&value) else {
            fold.is_damaged = true;
            continue;
        };
        fold.taken.push(directory);
        fold.rest.insert(directory, pending);
    }
    let parents = parents(state, &fold.taken)?;
    let mut children = BTreeMap::<InodeId, usize>::new();
    parents.values().flatten().for_each(|parent| *children.entry(*parent).or_default() += 1);
    let mut ready: Vec<_> = parents.keys().copied().filter(|id| !children.contains_key(id)).collect();
    while let Some(directory) = ready.pop() {
        let gain = fold.rest.remove(&directory).unwrap_or_default();
        fold.gains.insert(directory, gain);
        let Some(parent) = parents[&directory] else { continue };
        *fold.rest.entry(parent).or_default() += gain;
        let left = children.entry(parent).and_modify(|left| *left -= 1).or_default();
        ready.extend((*left == 0 && parents.contains_key(&parent)).then_some(parent));
    }
    // Those that never became ready are in a cycle of directories, which no path reaches.
    fold.rest.retain(|directory, _| !parents.contains_key(directory));
    fold.is_complete = fold.taken.len() < ROWS_MAX && fold.rest.is_empty();
    Ok(fold)
}

/// The parents of the directories and of their ancestors, a level at a time, so that paths merge before any gets long.
fn parents(state: &dyn View, directories: &[InodeId]) -> Result<BTreeMap<InodeId, Option<InodeId>>> {
    let (mut parents, mut queue) = (BTreeMap::new(), VecDeque::from(directories.to_vec()));
    while let Some(directory) = queue.pop_front().filter(|_| parents.len() < DIRECTORIES_MAX) {
        if let Entry::Vacant(entry) = parents.entry(directory) {
            queue.extend(*entry.insert(parent(state, directory)?));
        }
    }
    Ok(parents)
}
