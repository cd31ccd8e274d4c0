//! Finding the pools in which a pending snapshot has chunks, by a walk of its tree in bounded steps.

use super::Result;
use super::at::At;
use crate::state::key::{self, Key};
use crate::state::{Dentry, Inode, StoreError, View, load};
use protocol::{InodeId, PoolId};
use std::collections::BTreeSet;

/// Entries that one step reads.
const ENTRIES_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct PoolSearch {
    snapshot: u64,
    root: InodeId,
    /// Directories, each with the key of the last entry that was read.
    pending: Vec<(InodeId, Option<Key>)>,
    pub(crate) found: BTreeSet<PoolId>,
}

impl PoolSearch {
    pub(crate) fn new(snapshot: u64, root: InodeId) -> Self {
        Self { snapshot, root, pending: vec![(root, None)], found: BTreeSet::new() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn step(&mut self, state: &dyn View) -> Result<()> {
        let Some((directory, after)) = self.pending.last() else { return Ok(()) };
        let (at, all) = (At::of(state, self.snapshot, self.root)?, key::prefix1(key::DENTRY, directory.0));
        let (rows, next) =
            at.page((after.as_ref().unwrap_or(&all), true), &key::prefix_end(&all), ENTRIES_MAX)?;
        let mut more = Vec::from_iter(next.map(|last| (*directory, Some(last))));
        for (_, entry) in rows {
            let entry: Dentry = postcard::from_bytes(&entry).map_err(|error| {
                StoreError(format!("an entry of directory {directory} does not decode: {error}"))
            })?;
            match load::<Inode>(&at, &key::inode(entry.inode))? {
                Some(inode)
                    if inode.is_directory() && inode.parent == *directory && entry.inode != self.root =>
                {
                    more.push((entry.inode, None))
                }
                Some(inode) if inode.chunked => _ = self.found.insert(inode.pool),
                _ => {}
            }
        }
        self.pending.pop();
        self.pending.extend(more);
        Ok(())
    }
}
