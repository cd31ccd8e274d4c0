//! Leases on inodes: what lets a mount cache and write. `docs/internals/LEASES.md` has the rules.
//!
//! Read leases live in the leader's memory and have [`Parts`]. Write leases are replicated and have a [`WriteMode`].
//! The leader numbers a session's grants, updates and recalls in one series, because pushes overtake replies.

use crate::attr::{Attr, FileKind, FileView};
use crate::id::{InodeId, MapEpoch};
use crate::inode_flags::Flags;
use crate::meta::MetaReply;
use crate::name::EntryName;
use serde::{Deserialize, Serialize};
use std::ops::{BitAnd, BitOr, Sub};

/// A session's read leases end this many milliseconds after the leader last renewed them. The client counts from when it
/// sent the request, and takes a tenth off.
pub const HORIZON_MS: u64 = 3_000;
/// Most read leases of one session.
pub const SESSION_LEASES_MAX: usize = 262_144;
/// Bytes past the committed size that an exclusive lease can reserve for appends.
pub const RESERVATION_BYTES: u64 = 16 << 20;

/// A set of the parts of a read lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Parts(u8);

impl Parts {
    /// No lease.
    pub const NONE: Self = Self(0);
    /// No link to the inode is removed. It counts as an open handle.
    pub const NAME: Self = Self(1);
    /// Attributes, bytes and extended attributes do not change, nor do a directory's entries.
    pub const BODY: Self = Self(2);
    /// The holder is told before the bytes change. Unlike [`Self::BODY`] it is granted under contention.
    pub const PAGES: Self = Self(4);
    /// What a change of the inode recalls.
    pub const CONTENTS: Self = Self(2 | 4);
    /// Every part.
    pub const ALL: Self = Self(1 | 2 | 4);

    /// Whether it has any of `parts`.
    pub fn has(self, parts: Self) -> bool {
        self.0 & parts.0 != 0
    }

    /// Itself if `condition` holds, else nothing.
    #[must_use]
    pub fn only_if(self, condition: bool) -> Self {
        if condition { self } else { Self::NONE }
    }
}

impl BitOr for Parts {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for Parts {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Sub for Parts {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

/// Linearizable reads that ask for leases. All but `Entries` and `Open` wait for another session's exclusive lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fetch {
    /// One item.
    Attributes(InodeId),
    /// The directory, and one item if the name exists.
    Entry {
        /// Directory.
        parent: InodeId,
        /// Name in it.
        name: EntryName,
    },
    /// The directory, and its entries after `cookie`. Attributes without a body lease are the committed ones.
    Entries {
        /// Directory.
        parent: InodeId,
        /// Cookie of the last entry seen, 0 for the start.
        cookie: u64,
        /// Most entries, at most 1,024.
        limit: u32,
        /// Leased files come with their views, and the page ends after 512 KiB of inline bytes.
        views: bool,
    },
    /// One item, with its view unless that is known and not leased.
    View {
        /// The file.
        inode: InodeId,
        /// `data_revision` of the view at hand, 0 for none.
        known: u64,
        /// Grant [`Parts::PAGES`], recalling other sessions' write leases first.
        pages: bool,
    },
    /// As [`MetaRequest::OpenFile`](crate::meta::MetaRequest::OpenFile): one item with its view.
    Open {
        /// The file.
        inode: InodeId,
        /// A number that the session never reuses.
        handle: u64,
    },
}

/// An inode, and the parts of a read lease that are granted on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// Its attributes.
    pub attr: Attr,
    /// What is granted.
    pub parts: Parts,
    /// As in [`FileView::data_revision`].
    pub data_revision: u64,
    /// Of a directory: its parent.
    pub parent: InodeId,
    /// It has no extended attributes. Said only with a body lease.
    pub lacks_xattrs: bool,
    /// Its name and cookie in the directory that was read.
    pub entry: Option<(EntryName, u64)>,
    /// Where a file's bytes are.
    pub view: Option<Box<FileView>>,
    /// Its flags. Said only to [`Fetch::Open`].
    pub flags: Flags,
    /// Another session executes it. Likewise.
    pub is_running: bool,
}

impl Item {
    /// An item without entry and view.
    pub fn new(attr: Attr, parts: Parts, data_revision: u64, parent: InodeId) -> Self {
        let (entry, view, flags) = (None, None, Flags::NONE);
        Self {
            attr,
            parts,
            data_revision,
            parent,
            lacks_xattrs: false,
            entry,
            view,
            flags,
            is_running: false,
        }
    }
}

/// What every grant carries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    /// Its place among the session's grants and recalls.
    pub number: u64,
    /// The newest map epoch that fenced a session: carry it in data operations.
    pub fence: MapEpoch,
    /// As in [`MetaReply::Confirmed`].
    pub map_epoch: MapEpoch,
}

/// The answer to a [`Fetch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fetched {
    /// Of the grants.
    pub stamp: Stamp,
    /// The directory that was read.
    pub directory: Option<Item>,
    /// What was found.
    pub items: Vec<Item>,
    /// No entry follows these.
    pub end: bool,
}

/// What a session's own change did to inodes that it has leased. The body lease on each ends unless it is granted again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// Of the grants.
    pub stamp: Stamp,
    /// Inodes that changed or were created.
    pub items: Vec<Item>,
    /// Inodes that no longer exist. Their leases are gone.
    pub removed: Vec<InodeId>,
    /// Directory, name, and what it refers to now.
    pub entries: Vec<(InodeId, EntryName, Option<Target>)>,
}

/// What a directory entry refers to: inode, kind and cookie.
pub type Target = (InodeId, FileKind, u64);

/// The answer to a renewal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    /// A [`MetaReply::Session`].
    pub session: MetaReply,
    /// The leases are extended only once the recall with this number has arrived.
    pub recalled: u64,
    /// The leader grants the session no more read leases than this.
    pub limit: u32,
}

/// Parts of a read lease that were granted up to a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recall {
    /// The inode.
    pub inode: InodeId,
    /// The parts.
    pub parts: Parts,
    /// Later grants are not meant.
    pub number: u64,
}

/// Read leases that a session gives up, recalled or not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// Handles that were opened under a name lease. They are registered first.
    pub open: Vec<(InodeId, u64)>,
    /// The leases.
    pub leases: Vec<Recall>,
    /// Inodes of an earlier release that met overload: their pins may be left.
    pub unpin: Vec<InodeId>,
    /// Handles that are closed. A file that they kept is unpinned.
    pub closed: Vec<(InodeId, u64)>,
}

/// What a session may do to a file's chunks. Each mode includes those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WriteMode {
    /// Nothing.
    #[default]
    None,
    /// Overwrite one chunk below the committed size, committing the times before returning. Other sessions may too.
    Shared,
    /// Also write past the committed size, committing the size before returning. One session at most may.
    Extending,
    /// Nobody else reads or writes: commits may be deferred, and a write may have several parts.
    Exclusive,
}

/// The next state of a session's write lease. A session has one change per inode in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseChange {
    /// The file.
    pub inode: InodeId,
    /// The mode from now on.
    pub mode: WriteMode,
    /// Take the exclusive lease instead if nobody else uses the file.
    pub upgrade: bool,
    /// Under the exclusive lease: reserve [`RESERVATION_BYTES`] for appends. Otherwise a reservation ends.
    pub reserve: bool,
    /// Bytes were written under the exclusive lease: mtime and ctime become the time of this transaction.
    pub written: bool,
    /// Appends within the reservation to commit.
    pub appended: Option<Appended>,
    /// An extension failed: cut what lies past the committed size. Only with [`WriteMode::None`].
    pub discard: bool,
}

impl LeaseChange {
    /// A change of the mode alone.
    pub fn new(inode: InodeId, mode: WriteMode) -> Self {
        Self { inode, mode, upgrade: false, reserve: false, written: false, appended: None, discard: false }
    }
}

/// Appends that are not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appended {
    /// Newest truncation that the data operations carried.
    pub truncate_seq: u64,
    /// Where they end.
    pub end: u64,
    /// Newly allocated bytes.
    pub allocated: i64,
}

/// A session's write lease on a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteGrant {
    /// Its mode.
    pub mode: WriteMode,
    /// Appends up to here need no commit; 0 without a reservation.
    pub reach: u64,
    /// As in [`Stamp::fence`].
    pub fence: MapEpoch,
    /// `None` if the file is gone.
    pub view: Option<FileView>,
    /// The file's inline limit, where it is not that of its pool.
    pub inline_limit: Option<u32>,
}
