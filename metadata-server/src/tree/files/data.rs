//! Operations on a file's bytes and size.
//!
//! The *hold* is the exclusive right of one session to change a file's size and layout. It is also the
//! replicated mark without which no bytes past the committed size may reach a data server: if the holder dies,
//! the file is truncated at its committed size, so that what it wrote beyond never shows.

use super::Prep;
use crate::cluster::interface::INLINE_LIMIT_MAX;
use crate::state::{Inode, Purge, Result, StoreError, View, encode, key, load};
use crate::tree::leases::{holder, recall_other_writers};
use crate::tree::{claim, locks, znode};
use protocol::attr::{FILE_SIZE_MAX, TRUNCATIONS_MAX};
use protocol::map::{CHUNK_SIZE_DEFAULT, INLINE_LIMIT_DEFAULT, Pool};
use protocol::meta::{MetaError, MetaReply, Push};
use protocol::ticket::Ticket;
use protocol::{Errno, FileKind, FileView, InodeId, Layout, SessionId, Truncation};

impl Prep<'_> {
    /// Where the file's bytes are.
    pub(super) fn view(&self, inode: &Inode) -> Result<FileView> {
        Ok(view(&self.draft, inode)?)
    }

    pub(super) fn write_inline(
        &mut self,
        session: SessionId,
        id: InodeId,
        offset: Option<u64>,
        data: &[u8],
        kill: bool,
    ) -> Result<MetaReply> {
        let mut inode = self.file(id)?;
        let offset = offset.unwrap_or(inode.attr.size);
        let end = offset.checked_add(data.len() as u64).ok_or(Errno::EFBIG)?;
        let mut bytes = self.draft.get(&key::inline(id))?.unwrap_or_default().to_vec();
        // What was there before the limit was lowered may be overwritten where it is.
        let limit = if self.is_deferred { INLINE_LIMIT_MAX } else { self.inline_limit(&inode)? };
        let limit = u64::from(limit).max(bytes.len() as u64);
        if inode.chunked || end > limit {
            return Err(MetaError::Respill.into());
        }
        self.check_hold(session, &inode)?;
        claim::note_write(self, id, session)?;
        self.spoil_spill(&mut inode)?;
        let (start, stop) = (offset as usize, end as usize);
        if bytes.len() < stop {
            bytes.resize(stop, 0);
        }
        bytes[start..stop].copy_from_slice(data);
        inode.set_allocated(bytes.len() as u64);
        self.draft.put(key::inline(id), bytes.into());
        inode.attr.size = inode.attr.size.max(end);
        inode.data_revision = self.revision;
        self.unseal(session, &mut inode);
        self.written(&mut inode, kill)?;
        Ok(MetaReply::Written { attr: inode.attr, offset, data_revision: inode.data_revision })
    }

    pub(crate) fn hold(&mut self, session: SessionId, id: InodeId) -> Result<MetaReply> {
        let mut inode = self.file(id)?;
        self.check_hold(session, &inode)?;
        if inode.truncations.len() > TRUNCATIONS_MAX {
            // One entry too many was left by a holder that died: until the sweep took some, no other may follow.
            return Err(MetaError::Busy.into());
        }
        self.draft.put(key::hold(id), encode(&session));
        self.draft.put(key::owned_hold(session, id), bytes::Bytes::new());
        if !inode.chunked {
            // What an earlier, abandoned spill left in objects must not show in the next one.
            inode.truncations = vec![Truncation { seq: self.revision, size: 0 }];
            inode.data_revision = self.revision;
            self.put_inode(&inode);
        }
        self.held(&inode)
    }

    pub(super) fn held(&self, inode: &Inode) -> Result<MetaReply> {
        Ok(MetaReply::Held { view: self.view(inode)?, fence: locks::fence(self)? })
    }

    /// What the session wrote is whole.
    pub(crate) fn unseal(&self, session: SessionId, inode: &mut Inode) {
        if inode.sealed_by == Some(session) {
            inode.sealed_by = None;
            self.note_seal(inode);
        }
    }

    /// Whoever read meanwhile finds another number.
    pub(super) fn note_seal(&self, inode: &mut Inode) {
        inode.sealed_at = self.revision;
        inode.data_revision = self.revision;
    }

    /// The holder has committed whatever it deferred.
    pub(crate) fn release_hold(&mut self, session: SessionId, id: InodeId) -> Result<MetaReply> {
        if self.forget_hold(session, id)? {
            let is_used = |inode: &Inode| [inode.deferred_by, inode.sealed_by].contains(&Some(session));
            if let Some(mut inode) = self.find_inode(id)?.filter(is_used) {
                self.take_deferral_back(session, &mut inode);
                self.unseal(session, &mut inode);
                self.put_inode(&inode);
            }
        }
        Ok(MetaReply::Done)
    }

    /// Whether the session had it.
    fn forget_hold(&mut self, session: SessionId, id: InodeId) -> Result<bool> {
        let is_held = self.load::<SessionId>(&key::hold(id))? == Some(session);
        if is_held {
            self.draft.delete(key::hold(id));
            self.draft.delete(key::owned_hold(session, id));
        }
        Ok(is_held)
    }

    /// A holder is gone, or gives up an extension that failed half-way: what lies past the committed size is
    /// cut before anybody can see it. If it was appending without commits, the data servers are asked for the size first.
    pub(crate) fn abandon_hold(&mut self, session: SessionId, id: InodeId) -> Result<()> {
        if !self.forget_hold(session, id)? {
            return Ok(());
        }
        let Some(mut inode) = self.find_inode(id)? else { return Ok(()) };
        self.unseal(session, &mut inode);
        if inode.open_end() == Some(session) {
            self.draft.put(key::measure(id), bytes::Bytes::new());
            self.put_inode(&inode);
            return Ok(());
        }
        self.end_deferral(session, &mut inode);
        inode.strays = true;
        if inode.chunked {
            let size = inode.attr.size;
            self.cut_uncommitted(&mut inode, size);
        } else {
            // A spill that was not committed may have left objects, which count against no quota.
            self.sweep_strays(&mut inode);
        }
        self.put_inode(&inode);
        Ok(())
    }

    /// Has all objects of an inline file removed.
    pub(crate) fn sweep_strays(&mut self, inode: &mut Inode) {
        inode.strays = true;
        inode.truncations = vec![Truncation { seq: self.revision, size: 0 }];
        inode.data_revision = self.revision;
        self.schedule_sweep(inode);
    }

    pub(crate) fn commit_write(
        &mut self,
        session: SessionId,
        id: InodeId,
        truncate_seq: u64,
        end: u64,
        allocated: i64,
        kill: bool,
    ) -> Result<MetaReply> {
        let mut inode = self.file(id)?;
        if end > FILE_SIZE_MAX {
            return Err(Errno::EFBIG.into());
        }
        let held = self.load::<SessionId>(&key::hold(id))? == Some(session);
        let needs_hold = end > inode.attr.size || !inode.chunked;
        if inode.truncate_seq() != truncate_seq || (needs_hold && !held) {
            return Err(MetaError::Respill.into());
        }
        if !inode.chunked {
            self.draft.delete(key::inline(id));
            inode.chunked = true;
            inode.set_allocated(0);
        }
        // A reader fetches bytes while its view is confirmed, and only the confirmation recalls a buffered write. A new
        // revision makes it fetch again. An exclusive lease gives one when it ends.
        let may_have_returned =
            inode.deferred_by != Some(session) && holder(&self.draft, id)? == Some(session);
        if needs_hold || may_have_returned {
            inode.attr.size = inode.attr.size.max(end);
            inode.data_revision = self.revision;
        }
        self.cover_size(&mut inode)?;
        inode.set_allocated(inode.allocated.saturating_add_signed(allocated));
        self.unseal(session, &mut inode);
        self.written(&mut inode, kill)?;
        Ok(MetaReply::Written { attr: inode.attr, offset: end, data_revision: inode.data_revision })
    }

    /// Sets the size (truncate(2), O_TRUNC).
    pub(crate) fn resize(&mut self, session: SessionId, inode: &mut Inode, size: u64) -> Result<()> {
        match inode.attr.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(Errno::EISDIR.into()),
            _ => return Err(Errno::EINVAL.into()),
        }
        if size > FILE_SIZE_MAX {
            return Err(Errno::EFBIG.into());
        }
        self.check_hold(session, inode)?;
        claim::note_write(self, inode.attr.inode, session)?;
        inode.reach = 0;
        if inode.chunked {
            let shorter = size < inode.attr.size;
            if shorter {
                // Their views would let them overwrite across the new end, of which readers would see a part.
                recall_other_writers(self, session, inode)?;
            }
            if !inode.truncate(self.revision, size) {
                // The list is full: the sweep, which every entry scheduled, shortens it in a moment.
                return Err(MetaError::Busy.into());
            }
            if size == 0 {
                inode.chunked = false;
                inode.set_allocated(0);
            }
            if shorter {
                self.schedule_sweep(inode);
            }
            self.cover_size(inode)?;
        } else {
            self.spoil_spill(inode)?;
            self.cut_inline(inode, size)?;
        }
        inode.attr.size = size;
        inode.data_revision = self.revision;
        inode.attr.mtime = self.time;
        inode.modified = self.revision;
        inode.data_version += 1;
        Ok(())
    }

    /// The sweep of an inode's objects is through: its older truncations can be forgotten. The newest stays,
    /// and the groups refuse whatever is based on less.
    pub fn finish_purge(&mut self, id: InodeId, done: &Purge) -> Result<()> {
        let Some(current) = self.load::<Purge>(&key::purge(id))? else { return Ok(()) };
        if current != *done {
            return Ok(());
        }
        self.draft.delete(key::purge(id));
        if let (false, Some(mut inode)) = (done.deleted, self.find_inode(id)?) {
            let newest = done.truncations.last().map_or(0, |t| t.seq);
            inode.truncations.retain(|t| t.seq >= newest);
            self.put_inode(&inode);
        }
        Ok(())
    }

    fn cut_inline(&mut self, inode: &mut Inode, size: u64) -> Result<()> {
        let key = key::inline(inode.attr.inode);
        if let Some(bytes) = self.draft.get(&key)? {
            let kept = bytes.slice(..bytes.len().min(usize::try_from(size).unwrap_or(usize::MAX)));
            inode.set_allocated(kept.len() as u64);
            self.draft.put(key, kept);
        }
        Ok(())
    }

    /// The holder of an inline file may be about to spill it: its spill, which does not contain the change that is
    /// made now, is refused from here on, and what it left in objects is cut to nothing before use.
    fn spoil_spill(&self, inode: &mut Inode) -> Result<()> {
        if self.draft.get(&key::hold(inode.attr.inode))?.is_some() {
            inode.truncations = vec![Truncation { seq: self.revision, size: 0 }];
            inode.strays = true;
        }
        Ok(())
    }

    /// Objects of any chunk below the size may exist: an overwrite needs neither the hold nor a commit before it.
    pub(crate) fn cover_size(&self, inode: &mut Inode) -> Result<()> {
        if inode.chunked {
            let chunk_size = u64::from(chunk_size(&self.draft, inode)?);
            let chunks = u32::try_from(inode.attr.size.div_ceil(chunk_size)).unwrap_or(u32::MAX);
            inode.chunks_high = inode.chunks_high.max(chunks);
        }
        Ok(())
    }

    pub(crate) fn schedule_sweep(&mut self, inode: &Inode) {
        let purge = Purge {
            pool: inode.pool,
            chunks_high: inode.chunks_high,
            strays: inode.strays,
            truncations: inode.truncations.clone(),
            deleted: false,
            chunk_size: inode.chunk_size,
        };
        self.draft.put(key::purge(inode.attr.inode), encode(&purge));
    }

    /// Only one session at a time may change size and layout; others ask it to let go and try again. Nor may anybody while
    /// the end of what an ended session wrote is asked for.
    fn check_hold(&mut self, session: SessionId, inode: &Inode) -> Result<()> {
        let id = inode.attr.inode;
        match self.load::<SessionId>(&key::hold(id))?.or(inode.open_end()) {
            Some(holder) if holder != session => {
                self.pushes.push((holder, Push::RecallHold(id)));
                Err(MetaError::Busy.into())
            }
            _ => Ok(()),
        }
    }

    fn written(&mut self, inode: &mut Inode, kill: bool) -> Result<()> {
        if kill {
            self.kill_privileges(inode)?;
        } else {
            self.drop_capabilities(inode)?;
        }
        self.touch(inode);
        self.put_inode(inode);
        Ok(())
    }

    pub(crate) fn file(&self, inode: InodeId) -> Result<Inode> {
        let inode = self.inode(inode)?;
        match inode.attr.kind {
            FileKind::File => Ok(inode),
            FileKind::Directory => Err(Errno::EISDIR.into()),
            _ => Err(Errno::EINVAL.into()),
        }
    }

    pub(crate) fn pool(&self, inode: &Inode) -> Result<Option<Pool>> {
        self.load(&key::map_pool(inode.pool))
    }

    pub(crate) fn inline_limit(&self, inode: &Inode) -> Result<u32> {
        match znode::inline_limit(&self.draft, inode)? {
            Some(limit) => Ok(limit),
            None => Ok(self.pool(inode)?.map_or(INLINE_LIMIT_DEFAULT, |p| p.inline_limit)),
        }
    }
}

/// Bytes per chunk of a file.
pub(crate) fn chunk_size(state: &dyn View, inode: &Inode) -> std::result::Result<u32, StoreError> {
    if inode.chunk_size > 0 {
        return Ok(inode.chunk_size);
    }
    let pool: Option<Pool> = load(state, &key::map_pool(inode.pool))?;
    Ok(pool.map_or(CHUNK_SIZE_DEFAULT, |pool| pool.chunk_size_of(inode.chunk_size)))
}

/// Where the file's bytes are.
pub(crate) fn view(state: &dyn View, inode: &Inode) -> std::result::Result<FileView, StoreError> {
    let layout = match inode.chunked {
        true => Layout::Chunks,
        false => Layout::Inline(state.get(&key::inline(inode.attr.inode))?.unwrap_or_default().to_vec()),
    };
    Ok(FileView {
        attr: inode.attr,
        data_revision: inode.data_revision,
        pool: inode.pool,
        chunk_size: chunk_size(state, inode)?,
        layout,
        truncations: inode.truncations.clone(),
        sealed_at: inode.sealed_at,
        ticket: Ticket::default(),
    })
}
