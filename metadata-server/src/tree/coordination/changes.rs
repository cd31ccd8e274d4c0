//! The change log of the tree: its rows, and reading it. Only changes of watched paths are logged.

use crate::state::key::{self, Key};
use crate::state::{StoreError, View, load};
use protocol::coordination::Permissions;
use protocol::coordination::watch::{ChangeKind, Cursor, Event, Page, RETENTION_S, User, is_within, join};
use protocol::{SessionId, Timestamp};
use serde::{Deserialize, Serialize};

/// Most transactions of one page.
const PAGE_ROWS_MAX: usize = 256;
/// A page takes no further transaction beyond this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// A path has no watcher once it was not renewed for this many seconds: twice the interval of renewals.
const IDLE_AFTER_S: i64 = RETENTION_S / 6;
/// The path of the special files.
const SPECIAL: &[u8] = b"/.zabfs";

/// The extent of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Log {
    /// The number of [`Watched`] rows.
    pub(crate) paths: u32,
    /// None of them expires before this second.
    pub(crate) next_expiry: i64,
    pub(crate) bytes: u64,
    /// There is no row up to this revision.
    pub(crate) trimmed_through: u64,
    /// Changes up to this revision were lost in a restore.
    pub(crate) restored_at: u64,
}

/// A path whose changes are logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Watched {
    /// Every change after this revision was logged.
    pub(crate) since: u64,
    /// Seconds since 1970.
    pub(crate) expires: i64,
}

impl Watched {
    pub(crate) fn is_idle(self, now: Timestamp) -> bool {
        now.seconds >= self.expires - RETENTION_S + IDLE_AFTER_S
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) kind: ChangeKind,
    pub(crate) path: Vec<u8>,
    /// The directories above it that not everyone may list, each with the length of its path.
    pub(crate) guards: Vec<(u32, Permissions)>,
}

impl Change {
    fn concerns(&self, cursor: &Cursor) -> bool {
        if is_within(&self.path, SPECIAL) {
            // They are not part of the tree, and the kernel has checked none of their directories.
            return is_within(&cursor.path, SPECIAL)
                && is_within(&self.path, &cursor.path)
                && self.guards.iter().all(|(_, directory)| may_list(&cursor.user, directory));
        }
        if !is_within(&self.path, &cursor.path) {
            return self.kind != ChangeKind::Changed && is_within(&cursor.path, &self.path);
        }
        let mut below = self.guards.iter().filter(|(length, _)| *length as usize >= cursor.path.len());
        below.all(|(_, directory)| may_list(&cursor.user, directory))
    }
}

fn may_list(user: &User, directory: &Permissions) -> bool {
    let shift = match user {
        _ if user.uid == directory.uid => 6,
        _ if user.gids.contains(&directory.gid) => 3,
        _ => 0,
    };
    user.uid == 0 || (directory.mode >> shift) & 0o5 == 0o5
}

pub(super) fn log_key() -> Key {
    key::system("changes")
}

pub(super) fn watched_key(path: &[u8]) -> Key {
    [&[key::WATCHED], path].concat()
}

/// A transaction's changes, and the mount that made them. An empty list says that there were too many.
pub(crate) type Row = (Vec<Change>, Option<SessionId>);

pub(super) fn change_key(revision: u64) -> Key {
    key::prefix1(key::CHANGE, revision)
}

/// The watched paths at and above `path`.
fn watched_above(state: &dyn View, path: &[u8]) -> Result<Vec<Watched>, StoreError> {
    let ends = (1..=path.len()).filter(|end| *end == 1 || path.get(*end).is_none_or(|byte| *byte == b'/'));
    ends.filter_map(|end| load(state, &watched_key(&path[..end])).transpose()).collect()
}

/// The revision after which every change at and below `path` was logged, if they are.
pub(super) fn logged_since(state: &dyn View, path: &[u8]) -> Result<Option<u64>, StoreError> {
    Ok(watched_above(state, path)?.iter().map(|watched| watched.since).min())
}

/// Whether a path at, above or below `path` has a watcher now. Special files do not count.
pub(super) fn is_followed(state: &dyn View, path: &[u8], now: Timestamp) -> Result<bool, StoreError> {
    let below = watched_key(&join(path, b""));
    let rows = state.scan(&below, &key::prefix_end(&below), usize::MAX)?;
    let of_tree = rows.iter().filter(|(row, _)| !is_within(&row[1..], SPECIAL));
    let below = of_tree.filter_map(|(_, value)| postcard::from_bytes::<Watched>(value).ok());
    Ok(watched_above(state, path)?.into_iter().chain(below).any(|watched| !watched.is_idle(now)))
}

/// The page after `cursor`, in a state that is at `revision`.
pub(super) fn page(
    state: &dyn View,
    revision: u64,
    session: SessionId,
    cursor: &Cursor,
) -> Result<Page, StoreError> {
    let log: Log = load(state, &log_key())?.unwrap_or_default();
    let since = logged_since(state, &cursor.path)?.unwrap_or(revision);
    let complete_after = since.max(log.trimmed_through).max(log.restored_at);
    let mut page = Page { through: cursor.after.max(complete_after), ..Page::default() };
    page.events.extend((cursor.after < complete_after).then_some(Event::Compacted(complete_after)));
    let rows = state.scan(&change_key(page.through.saturating_add(1)), &[key::CHANGE + 1], PAGE_ROWS_MAX)?;
    let mut bytes = 0;
    for (row, value) in &rows {
        if bytes > PAGE_BYTES {
            return Ok(page);
        }
        bytes += value.len();
        let at = key::number_at(row, 1).unwrap_or_default();
        let (changes, origin): Row = postcard::from_bytes(value)
            .map_err(|error| StoreError(format!("a row of the change log does not decode: {error}")))?;
        page.events.extend(changes.is_empty().then_some(Event::Compacted(at)));
        let is_wanted = !cursor.is_foreign_only || origin != Some(session);
        let selected = changes.into_iter().filter(|change| is_wanted && change.concerns(cursor));
        page.events.extend(selected.map(|change| Event::Change(at, change.kind, change.path)));
        page.through = at;
    }
    if rows.len() < PAGE_ROWS_MAX {
        (page.is_last, page.through) = (true, page.through.max(revision));
    }
    Ok(page)
}
