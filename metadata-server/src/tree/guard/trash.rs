//! Which entries of the trash a [`Guard`] lets its client reach.

use super::{Denial, Guard, READ, SEARCH, Verdict, WRITE};
use crate::state::{Inode, StoreError, key, row};
use crate::tree::trash::{Kept, Trashed};
use protocol::InodeId;

impl Guard<'_> {
    /// For a normalized path that need not exist.
    pub(crate) fn path(&self, path: &[u8]) -> Verdict {
        if self.scope.covers(path) { Ok(()) } else { Err(Denial::Outside) }
    }

    /// Whether the name was removed below the subtree's present directory. An earlier directory at that path may have been
    /// another tenant's.
    pub(crate) fn covers_trashed(&self, trashed: &Trashed) -> bool {
        let was_below = trashed.directories.iter().any(|(directory, _)| Some(*directory) == self.top);
        self.scope.subtree.is_none() || (was_below && self.scope.covers(&trashed.entry.path))
    }

    pub(crate) fn has_trash_entry(&self, id: u64) -> Result<bool, StoreError> {
        Ok(row::<Trashed>(self.state, &key::trash(id))?.is_some_and(|trashed| self.covers_trashed(&trashed)))
    }

    pub(crate) fn restore(&self, id: u64, parent: InodeId) -> Verdict {
        self.check(parent, WRITE | SEARCH)?;
        let Some(trashed) = row::<Trashed>(self.state, &key::trash(id))? else { return Ok(()) };
        if !self.covers_trashed(&trashed) {
            return Err(Denial::Gone);
        }
        // If the file still has a name, this makes a hard link to it.
        match row::<Inode>(self.state, &key::inode(trashed.entry.inode))? {
            Some(inode) if inode.attr.nlink > 0 => self.check(trashed.entry.inode, READ | WRITE),
            // It may have been rewritten under the name that was removed last.
            _ => {
                let kept: Kept = row(self.state, &key::trashed(trashed.entry.inode))?.unwrap_or_default();
                if self.scope.subtree.is_none() || self.has_trash_entry(kept.last)? {
                    Ok(())
                } else {
                    Err(Denial::Outside)
                }
            }
        }
    }
}
