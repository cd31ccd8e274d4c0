//! Snapshots of directory trees. `docs/use/SNAPSHOTS.md` has the rules.
//!
//! A snapshot's id is the revision that it shows. A request about one that is not ready gets `ESTALE`.

mod mirror;
mod property;
pub mod restore;
mod schedule;

pub use mirror::{LATE_AFTER_DEFAULT_S, MIRRORS_MAX, Mirror, MirrorChange, PLACE_BYTES_MAX};
pub use property::{PROPERTIES_XATTR, Property};
pub use schedule::{KEPT_MAX, Period, Retention, SCHEDULES_MAX, Schedule};

use crate::attr::{Attr, FileView, Timestamp};
use crate::id::InodeId;
use crate::meta::{DirEntry, MetaReply, ReadOp};
use crate::name::EntryName;
use serde::{Deserialize, Serialize};

/// The name under which a directory shows its snapshots.
pub const DIRECTORY_NAME: &[u8] = b".snap";
/// Most snapshots of one directory.
pub const PER_DIRECTORY_MAX: usize = 256;
/// Most snapshots of a cluster, with those that are being deleted.
pub const SNAPSHOTS_MAX: u32 = 65_536;
/// Longest name of a snapshot, in bytes. `@INODE` has to fit behind it.
pub const NAME_BYTES_MAX: usize = 200;
/// Most inodes in one [`Request::Describe`].
pub const DESCRIBED_MAX: usize = 256;

/// Most holders of one snapshot.
pub const HOLDERS_MAX: usize = 256;

/// Splits `NAME@INODE`.
pub fn split_name(name: &[u8]) -> Option<(&[u8], InodeId)> {
    let at = name.iter().rposition(|byte| *byte == b'@')?;
    let digits = std::str::from_utf8(&name[at + 1..]).ok().filter(|digits| !digits.starts_with('+'))?;
    Some((&name[..at], InodeId(digits.parse().ok()?)))
}

/// Where a snapshot is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum State {
    /// Its instant is fixed, and data servers have yet to make it durable.
    Pending,
    /// It can be read.
    Ready,
    /// Its space is being given back.
    Deleting,
}

impl std::fmt::Display for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Pending => "pending",
            Self::Ready => "ready",
            Self::Deleting => "deleting",
        })
    }
}

/// A snapshot as lists show it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Snapshot {
    /// Its id.
    pub id: u64,
    /// The directory that it was taken of.
    pub directory: InodeId,
    /// Its name.
    pub name: EntryName,
    /// Its instant.
    pub time: Timestamp,
    /// Its state.
    pub state: State,
    /// Where the directory is, or else where it was at that instant.
    pub path: Vec<u8>,
    /// The directory was removed since.
    pub is_orphan: bool,
    /// Of the schedule that took it.
    pub period: Option<Period>,
    /// A mirror or a [`Holder`] needs it, so retention spares it and deleting it takes force.
    pub is_held: bool,
    /// It is older than a restore of the metadata or a salvage, and may lack bytes.
    pub is_suspect: bool,
}

impl Snapshot {
    /// A snapshot with these fields, and with nothing else to say.
    pub fn new(id: u64, directory: InodeId, name: EntryName, time: Timestamp, state: State) -> Self {
        let (is_orphan, is_held, is_suspect) = (false, false, false);
        Self {
            id,
            directory,
            name,
            time,
            state,
            path: Vec::new(),
            is_orphan,
            period: None,
            is_held,
            is_suspect,
        }
    }
}

/// A reason to keep a snapshot. While it has one, retention spares it and deleting it takes force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holder {
    /// The calling session reads it. The hold ends with that session.
    Session,
    /// `zabfs snapshot hold`. Releasing this also releases the holds of restores.
    Administrator,
    /// An unfinished restore of this inode.
    Restore(InodeId),
}

/// What is asked about snapshots. Every request may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named as in each description")]
pub enum Request {
    /// Takes a step towards a snapshot. The caller repeats it, with the same nonce, while the answer is [`Reply::Waiting`] →
    /// [`Reply::Created`]
    Create { directory: InodeId, name: EntryName, nonce: u128, is_held: bool },
    /// A held snapshot is deleted only by force → [`Reply::Done`]
    Delete { snapshot: u64, force: bool },
    /// → [`Reply::Done`]
    Hold { snapshot: u64, is_held: bool },
    /// An empty retention ends the schedule → [`Reply::Done`]
    Schedule { directory: InodeId, keep: Retention },
    /// The snapshots with ids after this one → [`Reply::Snapshots`]
    List { after: u64 },
    /// The schedules of directories after this one → [`Reply::Schedules`]
    Schedules { after: InodeId },
    /// What a directory's `.snap` lists, with ids after this one → [`Reply::Entries`], whose cookies are the ids
    Covering { directory: InodeId, after: u64 },
    /// The snapshot that a directory's `.snap` has under a name, or else its newest → [`Reply::Found`]
    Find { directory: InodeId, name: Option<EntryName> },
    /// Whether the snapshot still exists → [`Reply::Done`]
    Confirm(u64),
    /// A lookup, or a read of an inode's attributes, parent, target, view or extended attributes → [`Reply::Read`]
    Read { snapshot: u64, op: ReadOp },
    /// A directory's entries after a cookie → [`Reply::Entries`]
    Entries { snapshot: u64, directory: InodeId, after: u64 },
    /// The inodes after this one that may differ between two snapshots of one directory. Those that only the later one has may be
    /// left out → [`Reply::Inodes`]
    Changes { between: [u64; 2], after: InodeId },
    /// The names after this one that lead to different inodes in a directory that both have → [`Reply::ChangedEntries`]
    ChangedEntries { between: [u64; 2], directory: InodeId, after: Option<EntryName> },
    /// → [`Reply::Described`]
    Describe { snapshot: u64, inodes: Vec<InodeId> },
    /// What deleting a directory's snapshots from the first to the last would free, of inodes after this one →
    /// [`Reply::Usage`]
    Usage { between: [u64; 2], after: InodeId },
    /// Adds or releases one hold, independently of the flag that [`Request::Hold`] sets → [`Reply::Done`]
    HoldFor { snapshot: u64, holder: Holder, is_held: bool },
    /// A directory as its own `.snap` shows it in this snapshot → [`Reply::Found`]
    Enter { snapshot: u64, directory: InodeId },
    /// → [`Reply::Done`]
    ChangeMirror { place: Vec<u8>, change: MirrorChange },
    /// The mirrors in places after this one → [`Reply::Mirrors`]
    Mirrors { after: Vec<u8> },
    /// → [`Reply::Restored`]
    Restore(Box<(restore::Job, restore::Op)>),
    /// → [`Reply::Properties`]
    Properties { snapshot: u64, inode: InodeId },
    /// Gives a live inode these properties, apart from a quota and the export → [`Reply::Done`]
    SetProperties { inode: InodeId, properties: Vec<Property> },
    /// Looks a live directory up without ending a stale session that has deferred changes there → [`Reply::Located`]
    Locate { parent: InodeId, name: EntryName },
}

/// A part of a list. It may be empty although more follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T, C> {
    /// The items.
    pub items: Vec<T>,
    /// What to ask for the items after; `None` at the end.
    pub next: Option<C>,
}

impl<T, C> Page<T, C> {
    /// A page with these fields.
    pub fn new(items: Vec<T>, next: Option<C>) -> Self {
        Self { items, next }
    }
}

/// An inode in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Described {
    /// Its attributes.
    pub attr: Attr,
    /// It differs whenever its bytes do.
    pub modified: u64,
    /// One of its directories in the snapshot, and its name there. The snapshot's own directory has none.
    pub link: Option<(InodeId, EntryName)>,
    /// Whether it may have extended attributes or properties.
    pub has_xattrs: bool,
}

/// What deleting some snapshots would free of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freed {
    /// The file itself would go.
    pub is_gone: bool,
    /// Bytes that the leader knows of.
    pub bytes: u64,
    /// If data servers have saved some: one of those snapshots, a view in it that is as long as the file has ever been, and
    /// the snapshots that would remain.
    pub saved: Option<(u64, FileView, Vec<u64>)>,
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each request names its answer")]
pub enum Reply {
    Done,
    /// What is in the way, for people.
    Waiting(String),
    /// The snapshot is ready. It lacks what these silent mounts have not sent.
    Created(Snapshot, Vec<String>),
    Snapshots(Page<Snapshot, u64>),
    Schedules(Page<Schedule, InodeId>),
    /// The snapshot, and the directory as it has it.
    Found(u64, Attr),
    Read(Box<MetaReply>),
    Entries(Page<DirEntry, u64>),
    Inodes(Page<InodeId, InodeId>),
    /// Each name with its inode in either snapshot.
    ChangedEntries(Page<(EntryName, [Option<InodeId>; 2]), EntryName>),
    /// `None` for an inode that the snapshot does not have.
    Described(Vec<Option<Described>>),
    Usage(Page<Freed, InodeId>),
    Mirrors(Page<Mirror, Vec<u8>>),
    /// Nothing has changed, because the cluster's protocol version is too old for the request.
    NeedsUpgrade,
    Restored(restore::Outcome),
    /// With whether the snapshot is new enough to be sure of them.
    Properties(Vec<Property>, bool),
    Located(InodeId),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_digits_after_an_at_sign_name_a_directory() {
        assert_eq!(split_name(b"a@b@17"), Some((&b"a@b"[..], InodeId(17))));
        for plain in ["daily", "@GMT-2026.01.01", "a@", "a@+1", "a@1x"] {
            assert_eq!(split_name(plain.as_bytes()), None);
        }
    }
}
