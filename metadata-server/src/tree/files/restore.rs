//! The transactions that begin a new life of the cluster, on top of the rows of a backup.
//!
//! What data servers hold may be newer than the backup: bytes behind the end of files, truncations that nobody remembers
//! any more, groups that have moved. So every file in chunks is cut at the size that it had, as when the writer that held
//! it died; every member of a group is uncertain, so that the one that holds most leads once all are back; and numbers of
//! inodes and sessions that were handed out after the backup are never handed out again.

use super::Prep;
use crate::cluster::interface::enter_generation;
use crate::state::{Inode, Result};
use crate::tree::{coordination, snapshot};
use protocol::attr::Truncation;
use protocol::map::Generation;
use protocol::{DataServerId, FileKind, InodeId, SessionId};
use std::collections::BTreeSet;

impl Prep<'_> {
    /// Begins the generation: the first transaction of all. `raise` makes of a number one that was never used.
    /// Data servers in `lost` are forgotten.
    pub(crate) fn begin_generation(
        &mut self,
        number: u64,
        lost: &BTreeSet<DataServerId>,
        raise: impl Fn(u64) -> u64,
    ) -> Result<Generation> {
        let mut counters = self.counters()?;
        counters.next_inode = raise(counters.next_inode);
        counters.next_session = raise(counters.next_session);
        self.put_counters(&counters);
        let generation = enter_generation(self, number, SessionId(counters.next_session), lost, raise)?;
        coordination::restart_log(self)?;
        snapshot::doubt_snapshots(self)?;
        Ok(generation)
    }

    /// Cuts a file in chunks at its size: objects may hold more than the backup knows, under truncations that it does
    /// not know either. Other inodes stay as they are: a file that moves to chunks later begins with a truncation.
    pub fn cut_at_size(&mut self, id: InodeId) -> Result<()> {
        let Some(mut inode) = self.find_inode(id)? else { return Ok(()) };
        if inode.attr.kind != FileKind::File || !inode.chunked {
            return Ok(());
        }
        // Where a session appended without commits, data servers are asked for the size first, and it is cut again then.
        let size = inode.open_end().map_or(inode.attr.size, |_| inode.reach);
        self.cut_uncommitted(&mut inode, size);
        self.put_inode(&inode);
        Ok(())
    }

    /// A rolled-back leader has given a file's number out again, and its objects from `offset` on may be another file's.
    pub(crate) fn disown_objects(&mut self, id: InodeId, offset: u64) -> Result<()> {
        let Some(mut inode) = self.find_inode(id)? else { return Ok(()) };
        self.cut_uncommitted(&mut inode, offset);
        self.put_inode(&inode);
        Ok(())
    }

    /// Cuts what lies past `size` and was never counted.
    pub(super) fn cut_uncommitted(&mut self, inode: &mut Inode, size: u64) {
        if inode.is_counted_exactly() {
            inode.exact_at = self.revision;
        }
        self.cut_objects_at(inode, size);
    }

    /// What lies past the committed size, in whatever chunk, is cut before anybody can see it.
    pub(crate) fn cut_objects(&mut self, inode: &mut Inode) {
        self.cut_objects_at(inode, inode.attr.size);
    }

    fn cut_objects_at(&mut self, inode: &mut Inode, size: u64) {
        inode.strays = true;
        inode.truncations.retain(|t| t.size < size);
        inode.truncations.push(Truncation { seq: self.revision, size });
        inode.data_revision = self.revision;
        self.schedule_sweep(inode);
    }
}
