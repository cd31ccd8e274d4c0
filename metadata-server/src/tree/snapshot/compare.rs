//! Answers about two snapshots of one directory. They cost as much as has changed, whatever the size of the tree.

use super::at::At;
use super::coverage::{Cover, Coverage};
use super::history;
use super::read::at;
use super::rows::{self, parse_work, work_key};
use crate::state::{Dentry, Inode, View, key, load, row};
use crate::tree::files::{self, ReadError, read};
use protocol::snapshot::{Freed, Page, State};
use protocol::{EntryName, Errno, FileKind, InodeId, Layout};
use std::collections::BTreeSet;
use std::ops::Range;

/// Rows that one answer is made from, roughly.
const ROWS_MAX: usize = 4096;
/// Most inodes or names in one answer.
const ITEMS_MAX: usize = 512;
const FILES_MAX: usize = 32;
/// While more snapshots between two are being deleted, the answer is EAGAIN.
const DELETED_MAX: usize = 1024;

type Result<T> = std::result::Result<T, ReadError>;

fn pair(state: &dyn View, [one, other]: [u64; 2]) -> Result<[At<'_>; 2]> {
    let (one, other) = (at(state, one)?, at(state, other)?);
    if one.root == other.root { Ok([one, other]) } else { Err(Errno::EXDEV.into()) }
}

/// The inodes that changed while one of a directory's snapshots in `ids` was their newest.
fn changed(
    state: &dyn View,
    root: InodeId,
    ids: Range<u64>,
    (after, most): (InodeId, usize),
) -> Result<Page<InodeId, InodeId>> {
    // Reclaim has yet to pass their rows on.
    let deleted = |id| work_key(State::Deleting, root, id);
    let deleted = state.scan(&deleted(ids.start), &deleted(ids.end), DELETED_MAX + 1)?;
    if deleted.len() > DELETED_MAX {
        return Err(Errno::EAGAIN.into());
    }
    let mut sources: Vec<_> = rows::of(state, root)?.into_iter().filter(|id| ids.contains(id)).collect();
    sources.extend(deleted.iter().filter_map(|(row, _)| parse_work(row)).map(|(_, id)| id));
    let (limit, mut all, mut end) = ((ROWS_MAX / sources.len().max(1)).clamp(2, most), BTreeSet::new(), None);
    for id in sources {
        let inodes = rows::changed(state, id, after, limit)?;
        end = end.into_iter().chain(inodes.get(limit - 1).copied()).min();
        all.extend(inodes);
    }
    let items: Vec<_> =
        all.into_iter().take_while(|inode| end.is_none_or(|end| *inode <= end)).take(most).collect();
    let next = items.get(most - 1).copied().or(end);
    Ok(Page::new(items, next))
}

pub(super) fn changes(state: &dyn View, between: [u64; 2], after: InodeId) -> Result<Page<InodeId, InodeId>> {
    let [one, other] = pair(state, between)?;
    changed(state, one.root, one.id.min(other.id)..one.id.max(other.id), (after, ITEMS_MAX))
}

#[allow(clippy::type_complexity, reason = "it is the reply's")]
pub(super) fn changed_entries(
    state: &dyn View,
    between: [u64; 2],
    directory: InodeId,
    after: Option<&EntryName>,
) -> Result<Page<(EntryName, [Option<InodeId>; 2]), EntryName>> {
    let [one, other] = pair(state, between)?;
    read::directory(&one, directory).and_then(|_| read::directory(&other, directory))?;
    let all = history::place(&key::prefix1(key::DENTRY, directory.0));
    let from = after.map_or_else(|| all.clone(), |name| history::behind(&key::dentry(directory, name)));
    let saved = history::scan(state, &from, &key::prefix_end(&all), ITEMS_MAX)?;
    let (stamps, last) =
        (one.id.min(other.id)..one.id.max(other.id), saved.get(ITEMS_MAX - 1).map(|last| &last.key));
    let rows: BTreeSet<_> = saved
        .iter()
        .filter(|saved| stamps.contains(&saved.stamp))
        .map(|saved| &saved.key)
        .chain(last)
        .collect();
    let name = |row: &[u8]| EntryName::new(&row[9..]).map_err(|_| Errno::EIO);
    let mut items = Vec::new();
    for row in rows {
        let target = |at: &At<'_>| load::<Dentry>(at, row).map(|entry| entry.map(|entry| entry.inode));
        let targets = [target(&one)?, target(&other)?];
        if targets[0] != targets[1] {
            items.push((name(row)?, targets));
        }
    }
    Ok(Page::new(items, last.map(|row| name(row)).transpose()?))
}

/// What reclaim would free if the snapshots from one to the other were deleted.
pub(super) fn usage(state: &dyn View, between: [u64; 2], after: InodeId) -> Result<Page<Freed, InodeId>> {
    let ([one, other], coverage) = (pair(state, between)?, Coverage::new(state)?);
    let ids = one.id.min(other.id)..one.id.max(other.id) + 1;
    let (page, mut items) = (changed(state, one.root, ids.clone(), (after, FILES_MAX))?, Vec::new());
    for id in page.items {
        let Some(inode) =
            row::<Inode>(state, &key::inode(id))?.filter(|inode| inode.attr.kind == FileKind::File)
        else {
            continue;
        };
        let (mut kept, mut doomed) = (Vec::new(), None);
        for (snapshot, root) in coverage.snapshots(id)? {
            if root == one.root && ids.contains(&snapshot) {
                doomed = doomed.or(Some(snapshot))
            } else {
                kept.push(snapshot)
            }
        }
        if let Some(doomed) = doomed {
            items.push(freed(state, inode, doomed, kept)?);
        }
    }
    Ok(Page::new(items, page.next))
}

fn freed(state: &dyn View, inode: Inode, doomed: u64, kept: Vec<u64>) -> Result<Freed> {
    let (id, mut freed) = (inode.attr.inode, Freed::default());
    freed.is_gone = inode.attr.nlink == 0 && kept.is_empty() && state.get(&key::trashed(id))?.is_none();
    freed.bytes = if freed.is_gone { inode.allocated } else { 0 };
    let mut before = 0;
    for saved in history::from(state, &key::inline(id), 0, ROWS_MAX / FILES_MAX)? {
        let is_read = kept.iter().any(|snapshot| (before + 1..=saved.stamp).contains(snapshot));
        freed.bytes += saved.value.filter(|_| !is_read).map_or(0, |bytes| bytes.len() as u64);
        before = saved.stamp;
    }
    if Cover::load(state, id)?.has_versions {
        let mut view = files::view(state, &inode)?;
        (view.layout, view.attr.size) =
            (Layout::Chunks, u64::from(inode.chunks_high) * u64::from(view.chunk_size));
        freed.saved = Some((doomed, view, kept));
    }
    Ok(freed)
}
