//! Times of overwrites that are committed later.
//!
//! The holder of a file's size may ask for the right to defer: then its overwrites wait for data servers only, and their
//! times come with a later [`settle`](Prep::settle). The right is part of the inode, so a new leader knows it too. While
//! one session has it, nobody else is told the times, and nobody else sets them: the session is asked to settle first.
//! It can answer at once, whatever its own requests wait for. A session that ends settles by that.
//!
//! The right may include appending: then the session alone knows where the file ends, up to the inode's *reach*. Nobody
//! else reads the file or is told its size meanwhile. If the session ends, the data servers are asked
//! ([`key::MEASURE`] is the queue), as what they acknowledged is there.

use super::Prep;
use crate::state::{Inode, Result, View, key};
use protocol::meta::{MetaError, MetaReply, Push};
use protocol::qualifier::Qualifier;
use protocol::{InodeId, SessionId, Timestamp};

impl Prep<'_> {
    pub(crate) fn settle(
        &mut self,
        session: SessionId,
        id: InodeId,
        changed: bool,
        done: bool,
    ) -> Result<MetaReply> {
        let Some(mut inode) = self.find_inode(id)?.filter(|inode| inode.deferred_by == Some(session)) else {
            return Ok(MetaReply::Done);
        };
        if changed {
            self.touch(&mut inode);
        }
        if done {
            self.take_deferral_back(session, &mut inode);
        }
        self.put_inode(&inode);
        Ok(MetaReply::Done)
    }

    /// The data servers said up to where the bytes go that an ended session appended: that is the size.
    pub fn finish_measure(&mut self, id: InodeId, end: u64) -> Result<()> {
        if self.draft.get(&key::measure(id))?.is_none() {
            return Ok(());
        }
        self.draft.delete(key::measure(id));
        let Some(mut inode) = self.find_inode(id)? else { return Ok(()) };
        let grown = end.min(inode.reach).saturating_sub(inode.attr.size);
        inode.attr.size += grown;
        inode.set_allocated(inode.allocated.saturating_add(grown.next_multiple_of(4096)));
        (inode.deferred_by, inode.reach) = (None, 0);
        self.note_seal(&mut inode);
        self.touch(&mut inode);
        self.cover_size(&mut inode)?;
        self.cut_objects(&mut inode);
        self.put_inode(&inode);
        Ok(())
    }

    /// Everything is settled.
    pub(super) fn take_deferral_back(&self, session: SessionId, inode: &mut Inode) {
        if inode.deferred_by == Some(session) {
            (inode.deferred_by, inode.reach) = (None, 0);
            // A read that began meanwhile may have seen parts of a write.
            self.note_seal(inode);
        }
    }

    /// The hold goes without having been settled: what was overwritten nobody knows, so the times say that something may
    /// have been.
    pub(crate) fn end_deferral(&mut self, session: SessionId, inode: &mut Inode) {
        if inode.deferred_by == Some(session) {
            self.take_deferral_back(session, inode);
            self.touch(inode);
        }
    }

    /// Before the times are set by another session: what was overwritten earlier must not get a later one.
    pub(crate) fn check_deferral(&mut self, session: SessionId, inode: &Inode) -> Result<()> {
        match inode.deferred_by {
            Some(owner) if owner != session => {
                self.pushes.push((owner, Push::Settle(inode.attr.inode)));
                Err(MetaError::Busy.into())
            }
            _ => Ok(()),
        }
    }

    /// Its bytes changed.
    pub(crate) fn touch(&self, inode: &mut Inode) {
        let attr = &mut inode.attr;
        // A mount tells the time by estimate, and the file has to look changed all the same.
        let after = |written: Timestamp, old: Timestamp| match old < self.time {
            true => written.clamp(old.next(), self.time),
            false => self.time,
        };
        (attr.mtime, attr.ctime) = match self.qualifier {
            Some(Qualifier::Written(at)) if at.nanoseconds < 1_000_000_000 => {
                (after(at, attr.mtime), after(at, attr.ctime))
            }
            _ => (self.time, self.time),
        };
        inode.modified = self.revision;
        inode.data_version += 1;
    }
}
