//! The trash: names that were removed or replaced while the [setting](crate::settings::TRASH) was on.

use crate::attr::{FileKind, Timestamp};
use crate::coordination::watch::User;
use crate::id::InodeId;
use crate::name::EntryName;
use serde::{Deserialize, Serialize};

/// Most entries in one [`Action::Purge`].
pub const PURGE_MAX: usize = 256;
/// Most groups of the user of a request.
pub const GROUPS_MAX: usize = 1024;

/// A removed name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Rises in the order of removal.
    pub id: u64,
    /// The path that it had, from the root of the file system.
    pub path: Vec<u8>,
    /// What it named.
    pub inode: InodeId,
    /// The kind of that.
    pub kind: FileKind,
    /// The size of that when the name was removed.
    pub size: u64,
    /// When it was removed.
    pub deleted: Timestamp,
    /// When it leaves the trash, in seconds since 1970.
    pub expires: i64,
}

impl Entry {
    /// The entry of a name that is removed at `deleted` and kept for `seconds`.
    pub fn new(id: u64, path: Vec<u8>, attr: &crate::Attr, deleted: Timestamp, seconds: u64) -> Self {
        let expires = deleted.seconds.saturating_add_unsigned(seconds).saturating_add(1);
        Self { id, path, inode: attr.inode, kind: attr.kind, size: attr.size, deleted, expires }
    }
}

/// An action on behalf of a user. As with mounts, the client vouches for the user. Every request may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Entries that this user could not read do not exist for the request.
    pub user: User,
    /// What to do.
    pub action: Action,
}

/// What a [`Request`] does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// The entries at and below a path → [`Reply::Entries`]
    List {
        /// From the root of the file system.
        path: Vec<u8>,
        /// 0, or from the previous page.
        after: u64,
    },
    /// Gives an entry's inode a name, which must be free, and removes the entry. A directory gets a new inode number →
    /// [`Reply::Done`]
    Restore {
        /// The entry.
        id: u64,
        /// Its inode. If the entry is gone and the name is that of this inode or of a directory, the request counts as repeated.
        inode: InodeId,
        /// The directory.
        parent: InodeId,
        /// The name in it.
        name: EntryName,
    },
    /// Removes entries for good → [`Reply::Purged`]
    Purge(Vec<u64>),
    /// As [`Self::List`], with the entries' origins → [`Reply::Surveyed`]
    Survey {
        /// As there.
        path: Vec<u8>,
        /// As there.
        after: u64,
    },
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The change is committed.
    Done,
    /// A page of entries, oldest first, and where the next page starts if there is one. It may be empty.
    Entries(Vec<Entry>, Option<u64>),
    /// What is left of the entries to purge.
    Purged {
        /// The user may not remove these.
        denied: Vec<u64>,
        /// These did not fit into the transaction.
        postponed: Vec<u64>,
    },
    /// A page of a survey.
    Surveyed(Survey),
}

/// What a mount knows of the process that removes a name. It tells `rm -r` from a program that deletes its journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removal {
    /// Within a session, equal for the removals that one process makes in a row.
    pub run: u64,
    /// Why the name is removed, by the look of it.
    pub motive: Motive,
}

/// Why a name is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Motive {
    /// It is replaced, or removed by a program that also writes.
    Incidental,
    /// The process removes and does nothing else, as `rm FILE` does.
    Named,
    /// The process has listed the name's directory, as `rm -r` does.
    Listed,
}

/// Who removed the name of an entry.
pub type Origin = (crate::SessionId, Removal);

/// A page of entries with their origins, and what keeps a removal from being restored completely.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// Oldest first. An entry has no origin unless a mount made it in a state of format 11 or later.
    pub entries: Vec<(Entry, Option<Origin>)>,
    /// The origins of entries whose names the user could see, but which the user may not read.
    pub hidden: Vec<Origin>,
    /// Entries that do not decode. Their paths are not known.
    pub damaged: Vec<u64>,
    /// The origins of the last entries that expired, or gave way to the limit.
    pub expired: Vec<Origin>,
    /// Where the next page starts, if there is one.
    pub next: Option<u64>,
    /// The size of the whole trash; `None` for a limited client, and while it is being counted.
    pub size: Option<Size>,
}

/// How much is in the trash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// Removed names.
    pub entries: u64,
    /// The space of the files that have no other name, without holes and replicas.
    pub bytes: u64,
}
