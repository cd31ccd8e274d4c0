//! Moving removed names into the trash, and out of it.

use super::{Details, Kept, Ledger, Trashed, Viewer, decode, due, may_create, paths};
use crate::cluster::interface::trash_seconds;
use crate::state::{Dentry, Found, Inode, Result, View, encode, find, key, row};
use crate::tree::Prep;
use crate::tree::description::{self, Description};
use crate::tree::files::{Location, locate, permissions};
use crate::tree::quota::{self, oldest_link};
use crate::tree::znode::{Tree, export};
use protocol::coordination::watch::join;
use protocol::qualifier::Qualifier;
use protocol::trash::{Entry, Reply};
use protocol::{EntryName, Errno, FileKind, InodeId};

/// Entries that expire in one transaction.
const EXPIRED_MAX: usize = 1024;
/// Most runs of which the ledger says that they have lost entries. Entries leave in order, so few are left in part.
const EXPIRED_ORIGINS_MAX: usize = 32;

/// A name is about to be removed. If the trash is on, it gets an entry, which keeps the inode.
pub(crate) fn keep_in_trash(
    prep: &mut Prep<'_>,
    parent: InodeId,
    name: &EntryName,
    id: InodeId,
) -> Result<()> {
    let Some(seconds) = trash_seconds(&prep.draft)? else { return Ok(()) };
    if prep.bypasses_trash || is_exported(prep, parent)? {
        return Ok(());
    }
    let unknown = || Location { path: format!("/#{parent}").into_bytes(), directories: Vec::new() };
    let Location { path, directories } = locate(&prep.draft, parent)?.unwrap_or_else(unknown);
    let (attr, path) = (prep.inode(id)?.attr, join(&path, name.as_bytes()));
    let entry = Entry::new(prep.next_cookie()?, path, &attr, prep.leader_time, seconds);
    prep.has_filled_trash = true;
    let permissions = permissions(&prep.draft, attr)?;
    let kept = match find(&prep.draft, &key::trashed(id))? {
        Found::Absent => Some(Kept::default()),
        found => found.value(),
    };
    if let Some(Kept { entries, .. }) = kept {
        prep.draft.put(key::trashed(id), encode(&Kept { entries: entries + 1, last: entry.id }));
    }
    prep.draft.put(key::trash_due(entry.expires, entry.id), bytes::Bytes::new());
    paths::add(prep, entry.id, &entry.path)?;
    let (number, trashed) = (entry.id, Trashed { entry, permissions, directories });
    let removal = if let Some(Qualifier::Removal(removal)) = prep.qualifier { Some(removal) } else { None };
    let frees_space = attr.kind == FileKind::File && attr.nlink == 1;
    let bytes = if frees_space { attr.size.min(attr.blocks.saturating_mul(512)) } else { 0 };
    prep.draft
        .put(key::trash(number), encode(&(trashed, Details { origin: prep.origin.zip(removal), bytes })));
    change_trash_ledger(prep, number, |ledger| {
        (ledger.entries, ledger.bytes) = (ledger.entries + 1, ledger.bytes + u128::from(bytes));
    })
}

/// Changes the ledger, if it counts this entry.
fn change_trash_ledger(prep: &mut Prep<'_>, id: u64, change: impl FnOnce(&mut Ledger)) -> Result<()> {
    let mut ledger = Ledger::load(&prep.draft)?;
    if id < ledger.counted_below {
        change(&mut ledger);
        prep.draft.put(key::trash_ledger(), encode(&ledger));
    }
    Ok(())
}

/// The next step of counting the entries that are older than the ledger.
pub(super) fn count_trash(prep: &mut Prep<'_>) -> Result<()> {
    let mut ledger = Ledger::load(&prep.draft)?;
    let rows = prep.draft.scan(&key::trash(ledger.counted_below), &[key::TRASH + 1], EXPIRED_MAX)?;
    for (_, details) in rows.iter().filter_map(|(_, value)| decode(value)) {
        (ledger.entries, ledger.bytes) = (ledger.entries + 1, ledger.bytes + u128::from(details.bytes));
    }
    let last = rows.get(EXPIRED_MAX - 1).and_then(|(row, _)| key::number_at(row, 1));
    ledger.counted_below = last.map_or(u64::MAX, |last| last + 1);
    prep.draft.put(key::trash_ledger(), encode(&ledger));
    Ok(())
}

fn is_exported(prep: &Prep<'_>, directory: InodeId) -> Result<bool> {
    let Some(export) = export(&prep.draft)? else { return Ok(false) };
    Ok(Tree { state: &prep.draft, top: export.directory }.contains(directory)?)
}

/// EIO if it is damaged.
fn readable_entry(prep: &Prep<'_>, user: &Viewer, id: u64) -> Result<Option<(Trashed, Details)>> {
    let found = prep.draft.get(&key::trash(id))?.map(|value| decode(&value).ok_or(Errno::EIO));
    Ok(found.transpose()?.filter(|(trashed, _)| trashed.is_readable_by(user)))
}

/// Gives the inode of an entry a name again.
pub(super) fn restore_from_trash(
    prep: &mut Prep<'_>,
    user: &Viewer,
    (id, inode): (u64, InodeId),
    parent: InodeId,
    name: &EntryName,
) -> Result<()> {
    prep.directory(parent)?;
    let (way, path) = locate(&prep.draft, parent)?
        .map(|location| (location.directories, location.path))
        .unwrap_or_default();
    if !may_create(user, &way) {
        return Err(Errno::EACCES.into());
    }
    let Some((trashed, details)) =
        readable_entry(prep, user, id)?.filter(|(trashed, _)| trashed.entry.inode == inode)
    else {
        let is_it = |entry: Dentry| entry.inode == inode || entry.kind == FileKind::Directory;
        let is_repeated = prep.dentry(parent, name)?.is_some_and(is_it);
        return if is_repeated { Ok(()) } else { Err(Errno::ENOENT.into()) };
    };
    if !trashed.is_changeable_by(user) {
        return Err(Errno::EPERM.into());
    }
    let inode = prep.inode(inode)?;
    check_other_names(prep, user, &inode)?;
    prep.check_addition(parent, name)?;
    for directory in oldest_link(&prep.draft, &inode)?.into_iter().chain([parent]) {
        if is_exported(prep, directory)? {
            return Err(Errno::EXDEV.into());
        }
    }
    let names = |path| <[u8]>::split(path, |byte| *byte == b'/').filter(|name| !name.is_empty());
    let is_in_place = names(&path).chain([name.as_bytes()]).eq(names(&trashed.entry.path));
    let inode = if inode.is_directory() { copy_directory(prep, inode, is_in_place)? } else { inode };
    prep.relink(inode, parent, name)?;
    drop_from_trash(prep, &trashed.entry, details)?;
    quota::check_quotas(prep)
}

/// A file with hard links may have been rewritten or made private under another name since an entry was made.
fn check_other_names(prep: &Prep<'_>, user: &Viewer, inode: &Inode) -> Result<()> {
    let id = inode.attr.inode;
    let is_allowed = if inode.attr.nlink > 0 {
        prep.check_flags(id, false)?;
        user.uid == inode.attr.uid
    } else {
        let Kept { last, .. } = row(&prep.draft, &key::trashed(id))?.unwrap_or_default();
        user.uid == inode.attr.uid || readable_entry(prep, user, last)?.is_some()
    };
    if is_allowed || user.uid == 0 { Ok(()) } else { Err(Errno::EPERM.into()) }
}

/// A removed directory under a new number, without a name. A kernel that still has the old one, as a shell's working directory,
/// would go on refusing to list it or to create in it.
fn copy_directory(prep: &mut Prep<'_>, mut directory: Inode, is_in_place: bool) -> Result<Inode> {
    let (old, mut counters) = (directory.attr.inode, prep.counters()?);
    let (new, mut description) = (InodeId(counters.next_inode), Description::of(&prep.draft, &directory)?);
    (counters.next_inode, counters.inodes) = (new.0 + 1, counters.inodes + 1);
    prep.put_counters(&counters);
    (directory.attr.inode, directory.attr.nlink) = (new, 0);
    prep.count_in_pool(&directory, true)?;
    prep.put_inode(&directory);
    if !is_in_place {
        description.settings.bucket = description.settings.bucket.for_copy();
    }
    description::impose(prep, new, &description)?;
    let quota = match find(&prep.draft, &key::quota(old))? {
        Found::Broken => return Err(Errno::EIO.into()),
        found => found.value(),
    };
    quota::put_quota(prep, old, None)?;
    quota::put_quota(prep, new, quota)?;
    description::pass_schedule(prep, old, new)?;
    Ok(directory)
}

/// A restore from a snapshot has given the inode a name again, so its newest entry is not needed.
pub(crate) fn take_from_trash(prep: &mut Prep<'_>, id: InodeId) -> Result<()> {
    let Some(Kept { last, .. }) = row(&prep.draft, &key::trashed(id))? else { return Ok(()) };
    let entry = prep.draft.get(&key::trash(last))?.and_then(|value| decode(&value));
    entry.map_or(Ok(()), |(trashed, details)| drop_from_trash(prep, &trashed.entry, details))
}

/// Removes entries for good. Those that do not exist for the user count as removed.
pub(super) fn purge_trash(prep: &mut Prep<'_>, user: &Viewer, ids: &[u64]) -> Result<Reply> {
    let (mut denied, mut postponed) = (Vec::new(), Vec::new());
    for id in ids {
        match readable_entry(prep, user, *id)? {
            Some((trashed, _)) if !trashed.is_changeable_by(user) => denied.push(*id),
            Some(_) if prep.is_release_full() => postponed.push(*id),
            Some((trashed, details)) => drop_from_trash(prep, &trashed.entry, details)?,
            None => {}
        }
    }
    Ok(Reply::Purged { denied, postponed })
}

/// Removes the entries whose time has come, as many as fit into one transaction.
pub(super) fn expire_trash(prep: &mut Prep<'_>) -> Result<()> {
    for due in due(&prep.draft, prep.time.seconds, EXPIRED_MAX)? {
        if prep.is_release_full() {
            break;
        }
        let at = key::trash(key::number_at(&due, 9).unwrap_or_default());
        // One that is damaged stays, and the audit reports it.
        if let Some((trashed, details)) = prep.draft.get(&at)?.and_then(|value| decode(&value)) {
            expire_entry(prep, &trashed.entry, details)?;
        }
        prep.draft.delete(due);
    }
    Ok(())
}

/// Removes the oldest entries while the trash has more than `limit` bytes, as many as fit into one transaction. EIO if
/// all of those are damaged.
pub(super) fn shrink_trash(prep: &mut Prep<'_>, limit: u64) -> Result<()> {
    let mut result = Err(Errno::EIO.into());
    for (_, value) in prep.draft.scan(&[key::TRASH], &[key::TRASH + 1], EXPIRED_MAX)? {
        if prep.is_release_full() || Ledger::load(&prep.draft)?.bytes <= limit.into() {
            break;
        }
        if let Some((trashed, details)) = decode(&value) {
            expire_entry(prep, &trashed.entry, details)?;
            result = Ok(());
        }
    }
    result
}

fn expire_entry(prep: &mut Prep<'_>, entry: &Entry, details: Details) -> Result<()> {
    if let Some((session, removal)) = details.origin {
        change_trash_ledger(prep, entry.id, |ledger| {
            ledger.expired.retain(|(other, known)| (*other, known.run) != (session, removal.run));
            ledger.expired.truncate(EXPIRED_ORIGINS_MAX - 1);
            ledger.expired.insert(0, (session, removal));
        })?;
    }
    drop_from_trash(prep, entry, details)
}

/// With its last entry an inode without a name is destroyed, unless it is open.
fn drop_from_trash(prep: &mut Prep<'_>, entry: &Entry, details: Details) -> Result<()> {
    prep.draft.delete(key::trash(entry.id));
    prep.draft.delete(key::trash_due(entry.expires, entry.id));
    paths::remove(prep, entry.id, &entry.path)?;
    change_trash_ledger(prep, entry.id, |ledger| {
        ledger.entries = ledger.entries.saturating_sub(1);
        ledger.bytes = ledger.bytes.saturating_sub(details.bytes.into());
    })?;
    match find(&prep.draft, &key::trashed(entry.inode))? {
        Found::Value(Kept { entries: entries @ 2.., last }) => {
            prep.draft.put(key::trashed(entry.inode), encode(&Kept { entries: entries - 1, last }));
        }
        // Other entries may need the inode.
        Found::Broken => {}
        _ => prep.draft.delete(key::trashed(entry.inode)),
    }
    prep.destroy_if_unused(entry.inode)
}
