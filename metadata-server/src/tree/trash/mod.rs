//! The rows of the trash, and which users have access to an entry.
//!
//! An entry stands for one removed name. It keeps the inode as a pin does, with contents and extended attributes.
//!
//! `prep` has the changes, `paths` the index, and `leader` serves the requests.

mod leader;
mod paths;
mod prep;

pub(crate) use leader::{serve, tend_trash, trash_size};
pub(crate) use prep::{keep_in_trash, take_from_trash};

use crate::state::{StoreError, View, find, key};
use protocol::access::Scope;
use protocol::coordination::Permissions;
use protocol::coordination::watch::{User, is_within};
use protocol::trash::{Entry, Origin, Size};
use protocol::{FileKind, InodeId};
use serde::{Deserialize, Serialize};

/// Rows that one page of a list examines, and bytes of paths after which it ends.
const PAGE_ROWS_MAX: usize = 1024;
const PAGE_BYTES_MAX: usize = 256 << 10;

const READ: u32 = 4;
const WRITE: u32 = 2;
const SEARCH: u32 = 1;
const STICKY: u32 = 0o1000;

/// The value of [`key::TRASH`]. Permissions are those at the time of the removal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Trashed {
    pub(crate) entry: Entry,
    pub(crate) permissions: Permissions,
    /// From the root to the directory that had the name. Empty if the path was too long: then only root has access.
    pub(crate) directories: Vec<(InodeId, Permissions)>,
}

/// The value of [`key::TRASHED`].
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Kept {
    pub(crate) entries: u64,
    /// The newest entry that it has had.
    pub(crate) last: u64,
}

/// A user of one client.
#[derive(Clone, Debug)]
pub(crate) struct Viewer {
    pub(crate) uid: u32,
    gids: Vec<u32>,
    /// The directories above the client's subtree, whose permissions do not apply to it.
    hidden: usize,
}

impl Viewer {
    /// `user` has been mapped by the scope already.
    pub(crate) fn new(User { uid, gids }: User, scope: Option<&Scope>) -> Self {
        let subtree = scope.and_then(|scope| scope.subtree.as_deref());
        Self { uid, gids, hidden: subtree.map_or(0, |path| path.matches('/').count()) }
    }
}

fn permits(user: &Viewer, permissions: Permissions, wanted: u32) -> bool {
    let shift = match permissions {
        _ if user.uid == permissions.uid => 6,
        _ if user.gids.contains(&permissions.gid) => 3,
        _ => 0,
    };
    (permissions.mode >> shift) & wanted == wanted
}

/// Whether the user can walk the directories, and has the `wanted` permissions on the last.
fn reaches(user: &Viewer, directories: &[(InodeId, Permissions)], wanted: u32) -> bool {
    directories.iter().skip(user.hidden).all(|(_, directory)| permits(user, *directory, SEARCH))
        && directories.last().is_some_and(|(_, last)| permits(user, *last, wanted))
}

/// Whether the user may add a name to the last of the directories.
fn may_create(user: &Viewer, directories: &[(InodeId, Permissions)]) -> bool {
    user.uid == 0 || reaches(user, directories, WRITE)
}

impl Trashed {
    /// Whether the user could reach the inode and owned it, or could both see its name and read it.
    pub(crate) fn is_readable_by(&self, user: &Viewer) -> bool {
        user.uid == 0
            || (user.uid == self.permissions.uid && reaches(user, &self.directories, 0))
            || (permits(user, self.permissions, READ) && reaches(user, &self.directories, READ))
    }

    /// Whether the user may restore or purge an entry that is readable: as its owner, or as one who could have renamed it.
    pub(crate) fn is_changeable_by(&self, user: &Viewer) -> bool {
        let is_protected =
            |(_, last): &(InodeId, Permissions)| last.mode & STICKY != 0 && last.uid != user.uid;
        [0, self.permissions.uid].contains(&user.uid)
            || (reaches(user, &self.directories, WRITE) && !self.directories.last().is_some_and(is_protected))
    }
}

/// What follows [`Trashed`] in the rows since format 11.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Details {
    pub(crate) origin: Option<Origin>,
    /// What the entry counts for in the size of the trash.
    pub(crate) bytes: u64,
}

/// A row of [`key::TRASH`]; `None` if it is damaged.
fn decode(value: &[u8]) -> Option<(Trashed, Details)> {
    let (trashed, rest) = postcard::take_from_bytes::<Trashed>(value).ok()?;
    let bytes = if trashed.entry.kind == FileKind::File { trashed.entry.size } else { 0 };
    let details =
        if rest.is_empty() { Details { origin: None, bytes } } else { postcard::from_bytes(rest).ok()? };
    Some((trashed, details))
}

/// The value of [`key::trash_ledger`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub(crate) entries: u64,
    /// Two sparse files can exceed 64 bits.
    pub(crate) bytes: u128,
    /// The entries below this id are counted; `u64::MAX` once all are.
    pub(crate) counted_below: u64,
    /// The origins of the last entries that left by themselves.
    pub(crate) expired: Vec<Origin>,
}

impl Ledger {
    /// One that is missing or damaged is counted anew.
    pub(crate) fn load(state: &dyn View) -> Result<Self, StoreError> {
        Ok(find(state, &key::trash_ledger())?.value().unwrap_or_default())
    }

    /// `None` while the trash is being counted.
    pub(crate) fn size(&self) -> Option<Size> {
        let size = Size { entries: self.entries, bytes: self.bytes.try_into().unwrap_or(u64::MAX) };
        (self.counted_below == u64::MAX).then_some(size)
    }
}

/// The entries at and below a path.
#[derive(Default)]
pub(crate) struct Page {
    /// Those that the user can read.
    pub(crate) entries: Vec<(Trashed, Option<Origin>)>,
    /// Those of which the user could see only the name.
    pub(crate) hidden: Vec<(Trashed, Option<Origin>)>,
    pub(crate) damaged: Vec<u64>,
    /// Where the next page starts.
    pub(crate) next: Option<u64>,
}

fn list(state: &dyn View, user: &Viewer, path: &[u8], after: u64) -> Result<Page, StoreError> {
    let paths::Candidates { rows, next } = paths::candidates(state, path, after)?;
    let (mut page, mut bytes) = (Page { next, ..Page::default() }, 0);
    for (row, value) in &rows {
        match decode(value) {
            None => page.damaged.extend(key::number_at(row, 1)),
            Some((trashed, _)) if !is_within(&trashed.entry.path, path) => {}
            Some((trashed, details)) if trashed.is_readable_by(user) => {
                bytes += trashed.entry.path.len();
                page.entries.push((trashed, details.origin));
            }
            Some((trashed, details)) if reaches(user, &trashed.directories, READ) => {
                page.hidden.push((trashed, details.origin));
            }
            Some(_) => {}
        }
        if bytes > PAGE_BYTES_MAX {
            page.next = key::number_at(row, 1);
            break;
        }
    }
    Ok(page)
}

/// At most `limit` rows of [`key::TRASH_DUE`] whose time has come.
fn due(state: &dyn View, now_seconds: i64, limit: usize) -> Result<Vec<key::Key>, StoreError> {
    let rows = state.scan(&[key::TRASH_DUE], &key::trash_due(now_seconds.saturating_add(1), 0), limit)?;
    Ok(rows.into_iter().map(|(row, _)| row).collect())
}
