//! Which files have writes that are not durable, and which have lost some without a sync having said so. Pure.

use crate::weak_table::InodeTable;
use protocol::{Errno, InodeId};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Of more files the one with the smallest number is forgotten: if it is closed and its bytes are lost, no sync of it fails.
const FILES_MAX: usize = 65_536;

/// The inodes with losses of which no program has heard, each with the error if its buffered writes were refused. `None`
/// stands for losses of no particular inode.
pub(crate) type Unheard = BTreeMap<Option<InodeId>, Option<Errno>>;

#[derive(Default)]
pub(super) struct Ledger {
    /// Files with bytes on data servers that no sync has covered.
    unsynced: BTreeSet<InodeId>,
    /// Inodes whose next sync fails.
    unreported: BTreeSet<InodeId>,
    unheard: Unheard,
    /// How often anything was lost.
    losses: u64,
    /// The data client's count of losses when the files were last told.
    data_losses: u64,
    /// How often each open directory has lost deferred changes.
    directories: InodeTable<Cell<u64>>,
}

/// One handle's view of a directory's losses. Each handle reports them once.
pub(in crate::engine) struct DirectoryErrors {
    count: Rc<Cell<u64>>,
    reported: Cell<u64>,
}

impl DirectoryErrors {
    pub(super) fn take(&self) -> bool {
        self.reported.replace(self.count.get()) != self.count.get()
    }
}

impl Ledger {
    pub(super) fn losses(&self) -> u64 {
        self.losses
    }

    pub(super) fn note_unsynced(&mut self, inode: InodeId) {
        remember(&mut self.unsynced, inode);
    }

    /// A sync of the file begins. Returns whether it had unsynced bytes, which a failure has to note again.
    pub(super) fn begin_sync(&mut self, inode: InodeId) -> bool {
        self.unsynced.remove(&inode)
    }

    /// Returns the files with unsynced bytes, and forgets them.
    pub(super) fn take_unsynced(&mut self) -> BTreeSet<InodeId> {
        std::mem::take(&mut self.unsynced)
    }

    /// Whether the data servers have lost writes since the last call.
    pub(super) fn is_new_data_loss(&mut self, data_losses: u64) -> bool {
        assert!(data_losses >= self.data_losses, "losses are only counted up");
        std::mem::replace(&mut self.data_losses, data_losses) != data_losses
    }

    /// The next sync of each of these inodes fails.
    pub(super) fn note_loss(&mut self, inodes: impl IntoIterator<Item = InodeId>) {
        self.losses += 1;
        let mut inodes = inodes.into_iter().peekable();
        if inodes.peek().is_none() {
            self.unheard.insert(None, None);
        }
        for inode in inodes {
            remember(&mut self.unreported, inode);
            let is_full = self.unheard.len() >= FILES_MAX;
            self.unheard.entry((!is_full).then_some(inode)).or_default();
        }
    }

    /// The loss of buffered writes that data servers have refused.
    pub(super) fn note_refusal(&mut self, inode: InodeId, errno: Errno) {
        self.note_loss([inode]);
        self.unheard.entry(Some(inode)).and_modify(|refusal| *refusal = Some(errno));
    }

    pub(super) fn unheard_refusal(&self, inode: InodeId) -> Option<Errno> {
        *self.unheard.get(&Some(inode))?
    }

    /// A call has failed for the inode's loss.
    pub(super) fn hear(&mut self, inode: InodeId) {
        self.unheard.remove(&Some(inode));
    }

    /// A call fails for all losses.
    pub(super) fn hear_all(&mut self) -> Unheard {
        std::mem::take(&mut self.unheard)
    }

    pub(super) fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    /// Whether the inode has a loss to report, which the caller then does.
    pub(super) fn take_loss(&mut self, inode: InodeId) -> bool {
        self.hear(inode);
        self.unreported.remove(&inode)
    }

    pub(super) fn watch_directory(&self, inode: InodeId) -> DirectoryErrors {
        let count = self.directories.get_or(inode, Rc::default);
        DirectoryErrors { reported: Cell::new(count.get()), count }
    }

    /// Tells the open handles of the inode, if it is a directory, that deferred changes of it were dropped.
    pub(super) fn fail_directory(&self, inode: InodeId) {
        self.directories.find(inode).inspect(|count| count.update(|count| count + 1));
    }
}

fn remember(files: &mut BTreeSet<InodeId>, inode: InodeId) {
    files.insert(inode);
    if files.len() > FILES_MAX {
        // Numbers rise, so this is the oldest.
        files.pop_first();
    }
}
