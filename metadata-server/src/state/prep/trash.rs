//! Moving removed names into the trash, and out of it.

use super::version::cluster_version;
use super::{Prep, Result, settings};
use crate::state::description::Description;
use crate::state::examine::{Found, find};
use crate::state::key;
use crate::state::layers::View;
use crate::state::location::{Location, locate, permissions};
use crate::state::record::{Dentry, Inode, encode};
use crate::state::trash::{Details, Kept, Ledger, Trashed, Viewer, decode, due, may_create};
use crate::state::usage::{oldest_link, row};
use crate::state::znode::{Tree, export};
use protocol::coordination::watch::join;
use protocol::qualifier::Qualifier;
use protocol::trash::{Entry, Reply};
use protocol::version::REMOVALS;
use protocol::{EntryName, Errno, FileKind, InodeId};

/// Entries that expire in one transaction.
const EXPIRED_MAX: usize = 1024;
/// Most runs of which the ledger says that they have lost entries. Entries leave in order, so few are left in part.
const EXPIRED_ORIGINS_MAX: usize = 32;

impl Prep<'_> {
    /// A name is about to be removed. If the trash is on, it gets an entry, which keeps the inode.
    pub(super) fn keep_in_trash(&mut self, parent: InodeId, name: &EntryName, id: InodeId) -> Result<()> {
        let Some(seconds) = settings::trash_seconds(&self.draft)? else { return Ok(()) };
        if self.bypasses_trash || self.is_exported(parent)? {
            return Ok(());
        }
        let unknown = || Location { path: format!("/#{parent}").into_bytes(), directories: Vec::new() };
        let Location { path, directories } = locate(&self.draft, parent)?.unwrap_or_else(unknown);
        let (attr, path) = (self.inode(id)?.attr, join(&path, name.as_bytes()));
        let entry = Entry::new(self.next_cookie()?, path, &attr, self.leader_time, seconds);
        self.has_filled_trash = true;
        let permissions = permissions(&self.draft, attr)?;
        let kept = match find(&self.draft, &key::trashed(id))? {
            Found::Absent => Some(Kept::default()),
            found => found.value(),
        };
        if let Some(Kept { entries, .. }) = kept {
            self.draft.put(key::trashed(id), encode(&Kept { entries: entries + 1, last: entry.id }));
        }
        self.draft.put(key::trash_due(entry.expires, entry.id), bytes::Bytes::new());
        let (number, trashed) = (entry.id, Trashed { entry, permissions, directories });
        if cluster_version(&self.draft)? < REMOVALS {
            self.draft.put(key::trash(number), encode(&trashed));
            return Ok(());
        }
        let removal =
            if let Some(Qualifier::Removal(removal)) = self.qualifier { Some(removal) } else { None };
        let frees_space = attr.kind == FileKind::File && attr.nlink == 1;
        let bytes = if frees_space { attr.size.min(attr.blocks.saturating_mul(512)) } else { 0 };
        self.draft
            .put(key::trash(number), encode(&(trashed, Details { origin: self.origin.zip(removal), bytes })));
        self.change_trash_ledger(number, |ledger| {
            (ledger.entries, ledger.bytes) = (ledger.entries + 1, ledger.bytes + u128::from(bytes));
        })
    }

    /// Changes the ledger, if it counts this entry.
    fn change_trash_ledger(&mut self, id: u64, change: impl FnOnce(&mut Ledger)) -> Result<()> {
        let mut ledger = Ledger::load(&self.draft)?;
        if id < ledger.counted_below {
            change(&mut ledger);
            self.draft.put(key::trash_ledger(), encode(&ledger));
        }
        Ok(())
    }

    /// The next step of counting the entries that are older than the ledger.
    pub(crate) fn count_trash(&mut self) -> Result<()> {
        let mut ledger = Ledger::load(&self.draft)?;
        let rows = self.draft.scan(&key::trash(ledger.counted_below), &[key::TRASH + 1], EXPIRED_MAX)?;
        for (_, details) in rows.iter().filter_map(|(_, value)| decode(value)) {
            (ledger.entries, ledger.bytes) = (ledger.entries + 1, ledger.bytes + u128::from(details.bytes));
        }
        let last = rows.get(EXPIRED_MAX - 1).and_then(|(row, _)| key::number_at(row, 1));
        ledger.counted_below = last.map_or(u64::MAX, |last| last + 1);
        self.draft.put(key::trash_ledger(), encode(&ledger));
        Ok(())
    }

    fn is_exported(&self, directory: InodeId) -> Result<bool> {
        let Some(export) = export(&self.draft)? else { return Ok(false) };
        Ok(Tree { state: &self.draft, top: export.directory }.contains(directory)?)
    }

    /// EIO if it is damaged.
    fn readable_entry(&self, user: &Viewer, id: u64) -> Result<Option<(Trashed, Details)>> {
        let found = self.draft.get(&key::trash(id))?.map(|value| decode(&value).ok_or(Errno::EIO));
        Ok(found.transpose()?.filter(|(trashed, _)| trashed.is_readable_by(user)))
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
        let (way, path) = locate(&self.draft, parent)?
            .map(|location| (location.directories, location.path))
            .unwrap_or_default();
        if !may_create(user, &way) {
            return Err(Errno::EACCES.into());
        }
        let Some((trashed, details)) =
            self.readable_entry(user, id)?.filter(|(trashed, _)| trashed.entry.inode == inode)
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
        let names = |path| <[u8]>::split(path, |byte| *byte == b'/').filter(|name| !name.is_empty());
        let is_in_place = names(&path).chain([name.as_bytes()]).eq(names(&trashed.entry.path));
        let inode = if inode.is_directory() { self.copy_directory(inode, is_in_place)? } else { inode };
        self.relink(inode, parent, name)?;
        self.drop_from_trash(&trashed.entry, details)?;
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
    fn copy_directory(&mut self, mut directory: Inode, is_in_place: bool) -> Result<Inode> {
        let (old, mut counters) = (directory.attr.inode, self.counters()?);
        let (new, mut description) =
            (InodeId(counters.next_inode), Description::of(&self.draft, &directory)?);
        (counters.next_inode, counters.inodes) = (new.0 + 1, counters.inodes + 1);
        self.put_counters(&counters);
        (directory.attr.inode, directory.attr.nlink) = (new, 0);
        self.count_in_pool(&directory, true)?;
        self.put_inode(&directory);
        if !is_in_place {
            description.settings.bucket = description.settings.bucket.for_copy();
        }
        self.impose(new, &description)?;
        let quota = match find(&self.draft, &key::quota(old))? {
            Found::Broken => return Err(Errno::EIO.into()),
            found => found.value(),
        };
        self.put_quota(old, None)?;
        self.put_quota(new, quota)?;
        self.pass_schedule(old, new)?;
        Ok(directory)
    }

    /// A restore from a snapshot has given the inode a name again, so its newest entry is not needed.
    pub(super) fn take_from_trash(&mut self, id: InodeId) -> Result<()> {
        let Some(Kept { last, .. }) = row(&self.draft, &key::trashed(id))? else { return Ok(()) };
        let entry = self.draft.get(&key::trash(last))?.and_then(|value| decode(&value));
        entry.map_or(Ok(()), |(trashed, details)| self.drop_from_trash(&trashed.entry, details))
    }

    /// Removes entries for good. Those that do not exist for the user count as removed.
    pub(crate) fn purge_trash(&mut self, user: &Viewer, ids: &[u64]) -> Result<Reply> {
        let (mut denied, mut postponed) = (Vec::new(), Vec::new());
        for id in ids {
            match self.readable_entry(user, *id)? {
                Some((trashed, _)) if !trashed.is_changeable_by(user) => denied.push(*id),
                Some(_) if self.is_release_full() => postponed.push(*id),
                Some((trashed, details)) => self.drop_from_trash(&trashed.entry, details)?,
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
            // One that is damaged stays, and the audit reports it.
            if let Some((trashed, details)) = self.draft.get(&at)?.and_then(|value| decode(&value)) {
                self.expire_entry(&trashed.entry, details)?;
            }
            self.draft.delete(due);
        }
        Ok(())
    }

    /// Removes the oldest entries while the trash has more than `limit` bytes, as many as fit into one transaction.
    pub(crate) fn shrink_trash(&mut self, limit: u64) -> Result<()> {
        for (_, value) in self.draft.scan(&[key::TRASH], &[key::TRASH + 1], EXPIRED_MAX)? {
            if self.is_release_full() || Ledger::load(&self.draft)?.bytes <= limit.into() {
                break;
            }
            if let Some((trashed, details)) = decode(&value) {
                self.expire_entry(&trashed.entry, details)?;
            }
        }
        Ok(())
    }

    fn expire_entry(&mut self, entry: &Entry, details: Details) -> Result<()> {
        if let Some((session, removal)) = details.origin {
            self.change_trash_ledger(entry.id, |ledger| {
                ledger.expired.retain(|(other, known)| (*other, known.run) != (session, removal.run));
                ledger.expired.truncate(EXPIRED_ORIGINS_MAX - 1);
                ledger.expired.insert(0, (session, removal));
            })?;
        }
        self.drop_from_trash(entry, details)
    }

    /// With its last entry an inode without a name is destroyed, unless it is open.
    fn drop_from_trash(&mut self, entry: &Entry, details: Details) -> Result<()> {
        self.draft.delete(key::trash(entry.id));
        self.draft.delete(key::trash_due(entry.expires, entry.id));
        self.change_trash_ledger(entry.id, |ledger| {
            ledger.entries = ledger.entries.saturating_sub(1);
            ledger.bytes = ledger.bytes.saturating_sub(details.bytes.into());
        })?;
        match find(&self.draft, &key::trashed(entry.inode))? {
            Found::Value(Kept { entries: entries @ 2.., last }) => {
                self.draft.put(key::trashed(entry.inode), encode(&Kept { entries: entries - 1, last }));
            }
            // Other entries may need the inode.
            Found::Broken => {}
            _ => self.draft.delete(key::trashed(entry.inode)),
        }
        self.destroy_if_unused(entry.inode)
    }
}
