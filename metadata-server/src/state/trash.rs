//! The rows of the trash, and which users have access to an entry.
//!
//! An entry stands for one removed name. It keeps the inode as a pin does, with contents and extended attributes.

use super::key;
use super::layers::{StoreError, View};
use protocol::InodeId;
use protocol::access::Scope;
use protocol::coordination::Permissions;
use protocol::coordination::watch::{User, is_within};
use protocol::trash::Entry;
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
pub(crate) fn may_create(user: &Viewer, directories: &[(InodeId, Permissions)]) -> bool {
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

/// A page of the entries at and below `path` that the user can read, and where the next one starts.
pub(crate) fn list(
    state: &dyn View,
    user: &Viewer,
    path: &[u8],
    after: u64,
) -> Result<(Vec<Trashed>, Option<u64>), StoreError> {
    let rows = state.scan(&key::trash(after.saturating_add(1)), &[key::TRASH + 1], PAGE_ROWS_MAX)?;
    let (mut page, mut bytes) = (Vec::new(), 0);
    for (index, (row, value)) in rows.iter().enumerate() {
        if let Ok(trashed) = postcard::from_bytes::<Trashed>(value)
            && is_within(&trashed.entry.path, path)
            && trashed.is_readable_by(user)
        {
            bytes += trashed.entry.path.len();
            page.push(trashed);
        }
        if bytes > PAGE_BYTES_MAX || index + 1 == PAGE_ROWS_MAX {
            return Ok((page, key::number_at(row, 1)));
        }
    }
    Ok((page, None))
}

/// At most `limit` rows of [`key::TRASH_DUE`] whose time has come.
pub(crate) fn due(state: &dyn View, now_seconds: i64, limit: usize) -> Result<Vec<key::Key>, StoreError> {
    let rows = state.scan(&[key::TRASH_DUE], &key::trash_due(now_seconds.saturating_add(1), 0), limit)?;
    Ok(rows.into_iter().map(|(row, _)| row).collect())
}
