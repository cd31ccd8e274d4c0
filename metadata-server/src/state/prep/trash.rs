//! Moving removed names into the trash, and out of it.

use super::{Prep, Result, settings};
use crate::state::key;
use crate::state::layers::View;
use crate::state::location::{Location, locate, permissions};
use crate::state::record::{Dentry, Inode, encode};
use crate::state::trash::{Kept, Trashed, Viewer, due, may_create};
use crate::state::usage::{oldest_link, row};
use crate::state::znode::{Tree, export};
use protocol::coordination::watch::join;
use protocol::trash::{Entry, Reply};
use protocol::{EntryName, Errno, FileKind, InodeId};

/// Entries that expire in one transaction.
const EXPIRED_MAX: usize = 1024;

impl Prep<'_> {
    /// A name is about to be removed. If the trash is on, it gets an entry, which keeps the inode.
    pub(super) fn keep_in_trash(&mut self, parent: InodeId, name: &EntryName, id: InodeId) -> Result<()> {
        let Some(seconds) = settings::trash_seconds(&self.draft)? else { return Ok(()) };
        if self.is_exported(parent)? {
            return Ok(());
        }
        let unknown = || Location { path: format!("/#{parent}").into_bytes(), directories: Vec::new() };
        let Location { path, directories } = locate(&self.draft, parent)?.unwrap_or_else(unknown);
        let (attr, path) = (self.inode(id)?.attr, join(&path, name.as_bytes()));
        let entry = Entry::new(self.next_cookie()?, path, &attr, self.leader_time, seconds);
        self.has_filled_trash = true;
        let permissions = permissions(&self.draft, attr)?;
        let Kept { entries, .. } = row(&self.draft, &key::trashed(id))?.unwrap_or_default();
        self.draft.put(key::trashed(id), encode(&Kept { entries: entries + 1, last: entry.id }));
        self.draft.put(key::trash_due(entry.expires, entry.id), bytes::Bytes::new());
        self.draft.put(key::trash(entry.id), encode(&Trashed { entry, permissions, directories }));
        Ok(())
    }

    fn is_exported(&self, directory: InodeId) -> Result<bool> {
        let Some(export) = export(&self.draft)? else { return Ok(false) };
        Ok(Tree { state: &self.draft, top: export.directory }.contains(directory)?)
    }

    fn readable_entry(&self, user: &Viewer, id: u64) -> Result<Option<Trashed>> {
        Ok(row::<Trashed>(&self.draft, &key::trash(id))?.filter(|trashed| trashed.is_readable_by(user)))
    }

    /// Gives the inode of an entry a name again.
    pub(crate) fn restore_from_trash(
        &mut self,
        user: &Viewer,
        (id, inode): (u64, InodeId),
        parent: InodeId,
        name: &EntryName,
    ) -> Result<()> {
        self.directory(parent)?;
        let way = locate(&self.draft, parent)?.map(|location| location.directories);
        if !may_create(user, &way.unwrap_or_default()) {
            return Err(Errno::EACCES.into());
        }
        let Some(trashed) = self.readable_entry(user, id)?.filter(|trashed| trashed.entry.inode == inode)
        else {
            let is_it = |entry: Dentry| entry.inode == inode || entry.kind == FileKind::Directory;
            let is_repeated = self.dentry(parent, name)?.is_some_and(is_it);
            return if is_repeated { Ok(()) } else { Err(Errno::ENOENT.into()) };
        };
        if !trashed.is_changeable_by(user) {
            return Err(Errno::EPERM.into());
        }
        let inode = self.inode(inode)?;
        self.check_other_names(user, &inode)?;
        self.check_addition(parent, name)?;
        for directory in oldest_link(&self.draft, &inode)?.into_iter().chain([parent]) {
            if self.is_exported(directory)? {
                return Err(Errno::EXDEV.into());
            }
        }
        let inode = if inode.is_directory() { self.copy_directory(inode)? } else { inode };
        self.relink(inode, parent, name)?;
        self.drop_from_trash(&trashed.entry)?;
        self.check_quotas()
    }

    /// A file with hard links may have been rewritten or made private under another name since an entry was made.
    fn check_other_names(&self, user: &Viewer, inode: &Inode) -> Result<()> {
        let id = inode.attr.inode;
        let is_allowed = if inode.attr.nlink > 0 {
            self.check_flags(id, false)?;
            user.uid == inode.attr.uid
        } else {
            let Kept { last, .. } = row(&self.draft, &key::trashed(id))?.unwrap_or_default();
            user.uid == inode.attr.uid || self.readable_entry(user, last)?.is_some()
        };
        if is_allowed || user.uid == 0 { Ok(()) } else { Err(Errno::EPERM.into()) }
    }

    /// A removed directory under a new number, without a name. A kernel that still has the old one, as a shell's working directory,
    /// would go on refusing to list it or to create in it.
    fn copy_directory(&mut self, mut directory: Inode) -> Result<Inode> {
        let (old, mut counters) = (directory.attr.inode, self.counters()?);
        let new = InodeId(counters.next_inode);
        (counters.next_inode, counters.inodes) = (new.0 + 1, counters.inodes + 1);
        self.put_counters(&counters);
        (directory.attr.inode, directory.attr.nlink) = (new, 0);
        self.count_in_pool(&directory, true)?;
        let prefix = key::prefix1(key::XATTR, old.0);
        for (row, value) in self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
            self.draft.put(key::xattr(new, &row[prefix.len()..]), value);
        }
        let quota = row(&self.draft, &key::quota(old))?;
        self.put_quota(old, None)?;
        self.put_quota(new, quota)?;
        Ok(directory)
    }

    /// Removes entries for good. Those that do not exist for the user count as removed.
    pub(crate) fn purge_trash(&mut self, user: &Viewer, ids: &[u64]) -> Result<Reply> {
        let (mut denied, mut postponed) = (Vec::new(), Vec::new());
        for id in ids {
            match self.readable_entry(user, *id)? {
                Some(trashed) if !trashed.is_changeable_by(user) => denied.push(*id),
                Some(_) if self.is_release_full() => postponed.push(*id),
                Some(trashed) => self.drop_from_trash(&trashed.entry)?,
                None => {}
            }
        }
        Ok(Reply::Purged { denied, postponed })
    }

    /// Removes the entries whose time has come, as many as fit into one transaction.
    pub(crate) fn expire_trash(&mut self) -> Result<()> {
        for due in due(&self.draft, self.time.seconds, EXPIRED_MAX)? {
            if self.is_release_full() {
                break;
            }
            let at = key::trash(key::number_at(&due, 9).unwrap_or_default());
            if let Some(trashed) = row::<Trashed>(&self.draft, &at)? {
                self.drop_from_trash(&trashed.entry)?;
            }
            self.draft.delete(due);
        }
        Ok(())
    }

    /// With its last entry an inode without a name is destroyed, unless it is open.
    fn drop_from_trash(&mut self, entry: &Entry) -> Result<()> {
        self.draft.delete(key::trash(entry.id));
        self.draft.delete(key::trash_due(entry.expires, entry.id));
        match row(&self.draft, &key::trashed(entry.inode))? {
            Some(Kept { entries: entries @ 2.., last }) => {
                self.draft.put(key::trashed(entry.inode), encode(&Kept { entries: entries - 1, last }));
            }
            _ => self.draft.delete(key::trashed(entry.inode)),
        }
        self.destroy_if_unused(entry.inode)
    }
}
