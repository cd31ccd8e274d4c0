//! A transaction's row in the change log, derived from its keys, so that no kind of request can bypass a watch.
//!
//! Keys do not keep the order of operations. The row has the net effect of the transaction, or of each change of a batch:
//! deletions bottom-up, then creations top-down, then other changes. While no path is watched, all this costs one cached lookup.

use super::watch::ROW_BYTES;
use crate::state::{
    Dentry, Draft, Inode, RESERVED_NAME, Result, StoreError, View, Writes, encode, find, key, load,
};
use crate::tree::Prep;
use crate::tree::coordination::changes::{
    Change, Log, Row, change_key, is_followed, log_key, logged_since, watched_key,
};
use crate::tree::coordination::rows;
use crate::tree::files::without_acl;
use protocol::coordination::private::PrivateNames;
use protocol::coordination::watch::{ChangeKind, join};
use protocol::coordination::{Kind, Permissions};
use protocol::{EntryName, FileKind, InodeId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A transaction with more bytes of changes is logged as a gap.
const CHANGES_BYTES_MAX: usize = 128 << 10;
/// Most names of one file that its change is reported under.
const LINKS_MAX: usize = 64;
/// Changes below more directories than this are not reported.
const DEPTH_MAX: usize = 2048;

/// Changes that the transaction's keys do not show.
#[derive(Default)]
pub(crate) struct Noted {
    /// Of special files: a kind's directory, a name, and a service's instance.
    special: Vec<(ChangeKind, Kind, EntryName, Option<EntryName>)>,
    /// Of the tree, if the transaction consists of steps.
    steps: Option<Vec<Change>>,
}

/// A directory's path, and the guards of its entries.
type Location = (Vec<u8>, Vec<(u32, Permissions)>);

/// Finds paths in one state.
struct Paths<'a> {
    state: &'a dyn View,
    directories: BTreeMap<InodeId, Option<Rc<Location>>>,
}

impl Paths<'_> {
    fn links(&self, id: InodeId, limit: usize) -> std::result::Result<Vec<(InodeId, EntryName)>, StoreError> {
        let prefix = key::prefix1(key::LINK, id.0);
        let rows = self.state.scan(&prefix, &key::prefix_end(&prefix), limit)?;
        Ok(rows.iter().filter_map(|(row, _)| key::parse_link(row)).collect())
    }

    /// `None` if the directory has no name.
    fn locate(&self, mut id: InodeId) -> std::result::Result<Option<Location>, StoreError> {
        let mut chain = Vec::new();
        while id != InodeId::ROOT {
            let link = self.links(id, 1)?.pop().filter(|_| chain.len() < DEPTH_MAX);
            let Some((parent, name)) = link else { return Ok(None) };
            chain.push((std::mem::replace(&mut id, parent), Some(name)));
        }
        let (mut path, mut guards) = (b"/".to_vec(), Vec::new());
        for (id, name) in [(InodeId::ROOT, None)].into_iter().chain(chain.into_iter().rev()) {
            if let Some(name) = name {
                path = join(&path, name.as_bytes());
            }
            let attr = find::<Inode>(self.state, &key::inode(id))?.value().map(|inode| inode.attr);
            let attr = attr.map(|attr| without_acl(self.state, attr)).transpose()?;
            if let Some(attr) = attr.filter(|attr| attr.mode & 0o555 != 0o555) {
                guards
                    .push((path.len() as u32, Permissions { uid: attr.uid, gid: attr.gid, mode: attr.mode }));
            }
        }
        Ok(Some((path, guards)))
    }

    fn change(&mut self, kind: ChangeKind, parent: InodeId, name: &[u8]) -> Result<Option<Change>> {
        if !self.directories.contains_key(&parent) {
            self.directories.insert(parent, self.locate(parent)?.map(Rc::new));
        }
        let location = self.directories[&parent].as_deref();
        Ok(location.map(|(path, guards)| Change { kind, path: join(path, name), guards: guards.clone() }))
    }
}

/// Whether a watcher follows changes of this inode or, if it is a directory, of a name below it.
pub(crate) fn has_watcher(
    state: &dyn View,
    inode: &Inode,
    now: Timestamp,
) -> std::result::Result<bool, StoreError> {
    if load::<Log>(state, &log_key())?.is_none_or(|log| log.paths == 0) {
        return Ok(false);
    }
    let paths = Paths { state, directories: BTreeMap::new() };
    let path = paths.locate(inode.attr.inode)?;
    path.map_or(Ok(false), |(path, _)| is_followed(state, &path, now))
}

/// Notes a change of an election's value or of a service's instance.
pub(super) fn note_special(
    prep: &mut Prep<'_>,
    change: ChangeKind,
    kind: Kind,
    name: &EntryName,
    id: Option<&EntryName>,
) {
    prep.noted.special.push((change, kind, name.clone(), id.cloned()));
}

fn active_log(prep: &Prep<'_>) -> Result<Option<Log>> {
    Ok(prep.load::<Log>(&log_key())?.filter(|log| log.paths > 0))
}

/// Executes one of several changes that watchers have to see in order. All of the transaction's changes of the tree must be
/// steps.
pub(crate) fn as_step(prep: &mut Prep<'_>, change: impl FnOnce(&mut Prep<'_>) -> Result<()>) -> Result<()> {
    if active_log(prep)?.is_none() {
        return change(prep);
    }
    prep.draft.begin_step();
    change(prep)?;
    let undo = prep.draft.end_step()?;
    let before = Draft::with(&prep.draft, undo);
    let changes = tree_changes(prep, &before, before.writes())?;
    prep.noted.steps.get_or_insert_default().extend(changes);
    Ok(())
}

/// Whether a watcher follows one of the steps so far.
pub(crate) fn has_followed_steps(prep: &Prep<'_>) -> Result<bool> {
    for change in prep.noted.steps.iter().flatten() {
        if is_followed(&prep.draft, &change.path, prep.time)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn special_change(
    prep: &Prep<'_>,
    change: ChangeKind,
    kind: Kind,
    name: EntryName,
    id: Option<EntryName>,
) -> Result<Change> {
    let directory: &[u8] = if kind == Kind::Service { b"services" } else { b"elections" };
    let (top, shown) = match PrivateNames::split(&name) {
        Some((names, shown)) => (names.watched_path(), shown),
        None => (join(b"/", RESERVED_NAME), name.as_bytes()),
    };
    let (mut path, mut guards) = (join(&top, directory), Vec::new());
    let levels = [
        (PrivateNames::parent_of(kind, &name), Some(shown)),
        ((kind, Some(name.clone())), id.as_ref().map(EntryName::as_bytes)),
    ];
    for (subject, below) in levels {
        let Some(below) = below else { break };
        let row = rows::permissions(&subject).expect("it is a known kind");
        guards.extend(prep.load::<Permissions>(&row)?.map(|set| (path.len() as u32, set)));
        path = join(&path, below);
    }
    Ok(Change { kind: change, path, guards })
}

pub(super) fn log_changes(prep: &mut Prep<'_>) -> Result<()> {
    let Some(mut log) = active_log(prep)? else { return Ok(()) };
    let Noted { special, steps } = std::mem::take(&mut prep.noted);
    let mut changes = steps.map_or_else(|| tree_changes(prep, prep.draft.base(), prep.draft.writes()), Ok)?;
    for (change, kind, name, id) in special {
        let change = special_change(prep, change, kind, name, id)?;
        if logged_since(&prep.draft, &change.path)?.is_some() {
            changes.push(change);
        }
    }
    if changes.is_empty() {
        return Ok(());
    }
    let mut row = encode(&(changes, prep.origin));
    if row.len() > CHANGES_BYTES_MAX {
        row = encode(&Row::default());
    }
    log.bytes += row.len() as u64 + ROW_BYTES;
    prep.draft.put(change_key(prep.revision), row);
    prep.draft.put(log_key(), encode(&log));
    Ok(())
}

/// The changes of watched paths between `base` and the draft, which differ in the keys of `rows`.
fn tree_changes(prep: &Prep<'_>, base: &dyn View, rows: &Writes) -> Result<Vec<Change>> {
    let mut before = Paths { state: base, directories: BTreeMap::new() };
    let mut after = Paths { state: &prep.draft, directories: BTreeMap::new() };
    let (mut deleted, mut created, mut changed) = (Vec::new(), Vec::new(), Vec::new());
    for row in rows.keys().take_while(|row| row[0] <= key::DENTRY) {
        let value = prep.draft.get(row)?;
        let id = InodeId(key::number_at(row, 1).unwrap_or_default());
        if row[0] == key::INODE {
            let new = value.as_ref().and_then(|value| postcard::from_bytes::<Inode>(value).ok());
            if find(base, row)?.value().zip(new).is_some_and(|(old, new)| is_changed(&old, &new)) {
                for (parent, name) in after.links(id, LINKS_MAX)? {
                    changed.extend(after.change(ChangeKind::Changed, parent, name.as_bytes())?);
                }
            }
            continue;
        }
        let old = find::<Dentry>(base, row)?.value();
        let new = value.as_ref().and_then(|value| postcard::from_bytes::<Dentry>(value).ok());
        let is_replaced_file =
            |old: Dentry, new: Dentry| ![old.kind, new.kind].contains(&FileKind::Directory);
        match (old, new) {
            (Some(old), Some(new)) if old.inode == new.inode => {}
            (Some(old), Some(new)) if is_replaced_file(old, new) => {
                changed.extend(after.change(ChangeKind::Changed, id, &row[9..])?);
            }
            _ => {
                if old.is_some() {
                    deleted.extend(before.change(ChangeKind::Deleted, id, &row[9..])?);
                }
                if new.is_some() {
                    created.extend(after.change(ChangeKind::Created, id, &row[9..])?);
                }
            }
        }
    }
    deleted.sort_by(|a, b| b.path.cmp(&a.path));
    created.sort_by(|a, b| a.path.cmp(&b.path));
    let mut seen: BTreeSet<Vec<u8>> = created.iter().map(|change| change.path.clone()).collect();
    changed.retain(|change| seen.insert(change.path.clone()));
    let mut watched = Vec::new();
    for change in deleted.into_iter().chain(created).chain(changed) {
        if is_watched(prep, &change)? {
            watched.push(change);
        }
    }
    Ok(watched)
}

fn is_watched(prep: &Prep<'_>, change: &Change) -> Result<bool> {
    if logged_since(&prep.draft, &change.path)?.is_some() {
        return Ok(true);
    }
    let below = watched_key(&join(&change.path, b""));
    Ok(change.kind != ChangeKind::Changed
        && !prep.draft.scan(&below, &key::prefix_end(&below), 1)?.is_empty())
}

/// A directory's entries report their own changes.
fn is_changed(old: &Inode, new: &Inode) -> bool {
    let permissions = |inode: &Inode| (inode.attr.mode, inode.attr.uid, inode.attr.gid);
    let contents = |inode: &Inode| (inode.data_version, inode.attr.size, inode.attr.mtime);
    permissions(old) != permissions(new) || (!new.is_directory() && contents(old) != contents(new))
}
