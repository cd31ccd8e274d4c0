//! Answers about the snapshots that there are, and about the contents of one.

use super::at::At;
use super::coverage::Coverage;
use super::holds::Holds;
use super::rows::{self, Ledger, Record, Scheduled};
use super::rows_below;
use crate::state::{Dentry, Inode, StoreError, View, key, load};
use crate::tree::description;
use crate::tree::files::{ReadError, read};
use crate::tree::quota::Ancestors;
use protocol::meta::{DirEntry, MetaReply, ReadOp, Space};
use protocol::snapshot::{Described, Page, Schedule, Snapshot, split_name};
use protocol::{EntryName, Errno, InodeId, SessionId};

/// Most snapshots or schedules in one answer, and most entries.
const LISTED_MAX: usize = 128;
const ENTRIES_MAX: usize = 256;
/// Most directories in an overview.
const OVERVIEW_MAX: usize = 32;

type Result<T> = std::result::Result<T, ReadError>;

/// ESTALE unless the snapshot is ready.
pub(super) fn at(state: &dyn View, id: u64) -> Result<At<'_>> {
    Ok(At::new(state, id)?.ok_or(Errno::ESTALE)?)
}

/// `None` for a directory that was removed.
pub(super) fn path(state: &dyn View, directory: InodeId) -> std::result::Result<Option<Vec<u8>>, StoreError> {
    match read::read(state, SessionId::default(), &ReadOp::Path(directory), Space::default()) {
        Ok(MetaReply::Bytes(path)) => Ok(Some(path)),
        Err(ReadError::Store(error)) => Err(error),
        _ => Ok(None),
    }
}

/// Where a directory is, or else where its newest snapshot was taken.
pub(super) fn last_path(state: &dyn View, directory: InodeId) -> std::result::Result<Vec<u8>, StoreError> {
    Ok(match (path(state, directory)?, rows::of(state, directory)?.last()) {
        (None, Some(newest)) => Record::load(state, *newest)?.map(|record| record.path),
        (path, _) => path,
    }
    .unwrap_or_default())
}

pub(super) fn show(state: &dyn View, id: u64, record: Record) -> std::result::Result<Snapshot, StoreError> {
    let (mut shown, now) =
        (Snapshot::new(id, record.root, record.name, record.time, record.state), path(state, record.root)?);
    (shown.is_orphan, shown.path) = (now.is_none(), now.unwrap_or(record.path));
    (shown.period, shown.is_held) = (record.period, record.is_held || Holds::load(state, id)?.count() > 0);
    shown.is_suspect = id <= Ledger::load(state)?.suspect_through;
    Ok(shown)
}

pub(super) fn list(state: &dyn View, after: u64) -> Result<Page<Snapshot, u64>> {
    let mut items = Vec::new();
    for (row, _) in state.scan(&Record::key(after.saturating_add(1)), &[key::SNAPSHOT + 1], LISTED_MAX)? {
        if let Some((id, record)) = key::number_at(&row, 1).zip(load(state, &row)?) {
            items.push(show(state, id, record)?);
        }
    }
    let next = items.get(LISTED_MAX - 1).map(|last| last.id);
    Ok(Page::new(items, next))
}

pub(super) fn schedules(state: &dyn View, after: InodeId, now: i64) -> Result<Page<Schedule, InodeId>> {
    let mut items = Vec::new();
    for (directory, scheduled) in Scheduled::list(state, after, LISTED_MAX)? {
        let shown = Schedule {
            directory,
            path: last_path(state, directory)?,
            missed: scheduled.missed(now),
            keep: scheduled.keep,
        };
        items.push(shown);
    }
    let next = items.get(LISTED_MAX - 1).map(|last| last.directory);
    Ok(Page::new(items, next))
}

pub(super) fn overview(state: &dyn View, now: i64) -> Result<protocol::monitor::Snapshots> {
    let (ledger, mut overview) = (Ledger::load(state)?, protocol::monitor::Snapshots::default());
    (overview.count, overview.deleting) = (ledger.count - ledger.deleting, ledger.deleting);
    let mut schedules = schedules(state, InodeId(0), now)?.items;
    for (row, _) in state.scan(&[key::SNAPSHOTS_OF], &[key::SNAPSHOTS_OF + 1], OVERVIEW_MAX)? {
        let directory = InodeId(key::number_at(&row, 1).ok_or(Errno::EIO)?);
        if schedules.iter().all(|schedule| schedule.directory != directory) {
            let none = Schedule { directory, ..Schedule::default() };
            schedules.push(none);
        }
    }
    schedules.sort_by_key(|schedule| schedule.missed.is_empty());
    for schedule in schedules.into_iter().take(OVERVIEW_MAX) {
        let (ids, mut newest) = (rows::of(state, schedule.directory)?, None);
        // A schedule has at most one that is pending for each period.
        for id in ids.iter().rev().take(8) {
            if let Some(record) = Record::ready(state, *id)? {
                newest = Some(show(state, *id, record)?);
                break;
            }
        }
        overview.directories.push((schedule, ids.len() as u32, newest));
    }
    Ok(overview)
}

/// The snapshots that a live directory's `.snap` has.
pub(crate) struct Shown<'a> {
    state: &'a dyn View,
    /// By id, each with its root. Some may be pending.
    pub(crate) snapshots: std::collections::BTreeMap<u64, InodeId>,
    /// The nearest first; last those that it has been moved out of.
    roots: Vec<InodeId>,
}

impl<'a> Shown<'a> {
    pub(crate) fn new(state: &'a dyn View, directory: InodeId) -> Result<Self> {
        let coverage = Coverage::new(state)?;
        let covering = coverage.newest_by_root(directory)?;
        let mut roots = match covering.len() {
            0 | 1 => Vec::new(),
            _ => Ancestors::new(state, |above| Ok(covering.contains_key(&above))).all(directory)?,
        };
        let others: Vec<_> = covering.keys().filter(|root| !roots.contains(root)).copied().collect();
        roots.extend(others);
        Ok(Self { state, snapshots: coverage.snapshots(directory)?, roots })
    }

    fn nearest(&self, name: &[u8], roots: &[InodeId]) -> Result<Option<u64>> {
        for root in roots {
            if let Some(id) =
                rows::named(self.state, *root, name)?.filter(|id| self.snapshots.contains_key(id))
                && Record::ready(self.state, id)?.is_some()
            {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    pub(crate) fn find(&self, name: &EntryName) -> Result<Option<u64>> {
        match split_name(name.as_bytes()) {
            Some((name, root)) => self.nearest(name, &[root]),
            None => self.nearest(name.as_bytes(), &self.roots),
        }
    }

    pub(crate) fn name_of(&self, at: &At<'_>) -> Result<EntryName> {
        let name = Record::load(self.state, at.id)?.ok_or(Errno::ESTALE)?.name;
        if self.nearest(name.as_bytes(), &self.roots)? == Some(at.id) {
            return Ok(name);
        }
        Ok(EntryName::new([name.as_bytes(), format!("@{}", at.root.0).as_bytes()].concat())
            .map_err(Errno::from)?)
    }
}

/// Whether a read is about one inode or name, as a snapshot can answer it.
pub(super) fn is_about_one(op: &ReadOp) -> bool {
    use ReadOp::{Getattr, Getxattr, Listxattr, Lookup, Parent, Readlink, View};
    matches!(
        op,
        Lookup { .. } | Getattr(_) | Parent(_) | Readlink(_) | View { .. } | Getxattr { .. } | Listxattr(_)
    )
}

pub(super) fn one(at: &At<'_>, op: &ReadOp) -> Result<MetaReply> {
    if is_about_one(op) {
        read::read(at, SessionId::default(), op, Space::default())
    } else {
        Err(Errno::EINVAL.into())
    }
}

pub(super) fn entries(at: &At<'_>, directory: InodeId, after: u64) -> Result<Page<DirEntry, u64>> {
    read::directory(at, directory)?;
    let end = key::prefix_end(&key::prefix1(key::ORDER, directory.0));
    let (rows, next) = at.page((&key::order(directory, after), true), &end, ENTRIES_MAX)?;
    let (mut items, patience) = (Vec::with_capacity(rows.len()), crate::state::Patience::begin(at));
    for (row, name) in rows {
        let name = EntryName::new(name.to_vec()).map_err(|_| Errno::EIO)?;
        let entry: Dentry = load(at, &key::dentry(directory, &name))?.ok_or(Errno::EIO)?;
        let cookie = key::number_at(&row, 9).ok_or(Errno::EIO)?;
        items.push(DirEntry { name, cookie, attr: read::inode(at, entry.inode)?.attr });
        if patience.is_over(at) {
            return Ok(Page::new(items, Some(cookie)));
        }
    }
    Ok(Page::new(items, next.and_then(|row| key::number_at(&row, 9))))
}

pub(super) fn describe(live: &dyn View, at: &At<'_>, id: InodeId) -> Result<Option<Described>> {
    let Some(inode) = load::<Inode>(at, &key::inode(id))? else { return Ok(None) };
    let first = |table| rows_below(at, &key::prefix1(table, id.0), 1);
    let link = first(key::LINK)?.first().and_then(|(row, _)| key::parse_link(row));
    let modified = inode.modified.max(inode.data_revision);
    let has_more = !first(key::XATTR)?.is_empty() || !description::of(live, at, &inode)?.is_empty();
    Ok(Some(Described { attr: inode.attr, modified, link, has_xattrs: has_more }))
}
