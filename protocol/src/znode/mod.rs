//! Znodes: the exported directory as ZooKeeper's data model shows it (`docs/use/ZOOKEEPER.md`), independent of any wire.
//!
//! Paths are absolute, and `/` is the export. A zxid is a revision of the replicated state.

pub mod acl;
pub mod export;
pub mod forward;
pub mod path;

pub use acl::{Acl, Id};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Most bytes of a znode's data, and the inline limit of every file in the export, unless a setting allows
/// [more](data_bytes_max).
pub const DATA_BYTES_MAX: usize = 1 << 20;
/// The largest value of [`ZOOKEEPER_MAX_BUFFER`](crate::settings::ZOOKEEPER_MAX_BUFFER).
pub const BUFFER_BYTES_MAX: usize = 4 << 20;
/// Most bytes of the names that a ZooKeeper client is sent in one listing, with four more for each.
pub const LISTING_BYTES_MAX: usize = 128 << 20;
/// Most names in a [`Reading::Page`].
pub const PAGE_NAMES_MAX: usize = 4096;
/// The highest zxid that [`Op::Advance`] takes.
pub const ZXID_MAX: u64 = 1 << 56;
/// Longest time to live in milliseconds, as in ZooKeeper.
pub const TTL_MS_MAX: u64 = (1 << 40) - 1;
/// Most znodes that one read lists or counts.
pub const LISTED_MAX: usize = 250_000;
/// Most ephemeral znodes of one session, all of which go at one revision.
pub const EPHEMERALS_MAX: usize = 20_000;
/// Most bytes of their paths.
pub const EPHEMERAL_BYTES_MAX: usize = 3 << 20;
/// The version that matches every version.
pub const ANY_VERSION: i32 = -1;

/// Most bytes of a znode's data where requests stay below `buffer_bytes`. No request has fewer than 20 bytes beside them.
pub const fn data_bytes_max(buffer_bytes: usize) -> usize {
    if buffer_bytes > DATA_BYTES_MAX + 20 { buffer_bytes - 20 } else { DATA_BYTES_MAX }
}

/// A znode's metadata. Times are milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stat {
    /// Revision of its creation.
    pub czxid: u64,
    /// Revision of the last change of its data.
    pub mzxid: u64,
    /// Time of its creation.
    pub ctime: i64,
    /// Time of the last change of its data.
    pub mtime: i64,
    /// Number of changes of its data.
    pub version: i32,
    /// Number of children created and deleted.
    pub cversion: i32,
    /// Number of changes of its ACL.
    pub aversion: i32,
    /// The session that it ends with, or 0.
    pub ephemeral_owner: u64,
    /// Bytes of data.
    pub data_length: i32,
    /// Number of children.
    pub num_children: i32,
    /// Revision at which a child was last created or deleted.
    pub pzxid: u64,
}

/// When a znode is deleted without a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Lifetime {
    /// Never.
    #[default]
    Persistent,
    /// When the session that created it ends. It cannot have children.
    Ephemeral,
    /// Some time after its last child was deleted.
    Container,
    /// When it has no children and its data has not changed for so many milliseconds.
    Ttl(u64),
}

/// One change. A list of them is applied as a whole or not at all, and later ones see earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Op {
    /// → [`Outcome::Created`]
    Create {
        /// Its path, or the prefix of it.
        path: String,
        /// `None` is ZooKeeper's null, which reads back as such.
        data: Option<Bytes>,
        /// Who may do what with it.
        acl: Vec<Acl>,
        /// When it goes.
        lifetime: Lifetime,
        /// Append the number of children that the parent ever had, in ten digits.
        is_sequential: bool,
    },
    /// → [`Outcome::Deleted`]
    Delete {
        /// A znode without children.
        path: String,
        /// The expected [`Stat::version`], or [`ANY_VERSION`].
        version: i32,
    },
    /// → [`Outcome::Changed`]
    SetData {
        /// The znode.
        path: String,
        /// As in [`Self::Create`].
        data: Option<Bytes>,
        /// The expected [`Stat::version`], or [`ANY_VERSION`].
        version: i32,
    },
    /// → [`Outcome::Changed`]
    SetAcl {
        /// The znode.
        path: String,
        /// The new list.
        acl: Vec<Acl>,
        /// The expected [`Stat::aversion`], or [`ANY_VERSION`].
        version: i32,
    },
    /// Changes nothing → [`Outcome::Checked`]
    Check {
        /// The znode.
        path: String,
        /// The expected [`Stat::version`], or [`ANY_VERSION`].
        version: i32,
    },
    /// Gives a copy the times and versions of its original, and the next sequence number that follows from the
    /// original's `cversion` and `num_children`. For the superuser only → [`Outcome::Changed`]
    Restore {
        /// The copy. Its children should exist already, as each new one takes a sequence number.
        path: String,
        /// The original's metadata.
        stat: Stat,
    },
    /// Makes every later revision higher than this zxid of another ensemble. For the superuser only, and alone in its list.
    /// → [`Outcome::Checked`]
    Advance(u64),
    /// Gives a copy the zxids of its original, which revisions have [passed](Self::Advance). For the superuser only → [`Outcome::Changed`]
    RestoreZxids {
        /// The copy.
        path: String,
        /// The original's metadata.
        stat: Stat,
    },
}

impl Op {
    /// About the bytes that it takes in a message.
    pub fn bytes(&self) -> usize {
        let of_acl =
            |acl: &[Acl]| acl.iter().map(|Acl { id, .. }| id.scheme.len() + id.id.len() + 8).sum::<usize>();
        let of_data = |data: &Option<Bytes>| data.as_ref().map_or(0, Bytes::len);
        8 + match self {
            Self::Create { path, data, acl, .. } => path.len() + of_data(data) + of_acl(acl),
            Self::SetData { path, data, .. } => path.len() + of_data(data),
            Self::SetAcl { path, acl, .. } => path.len() + of_acl(acl),
            Self::Delete { path, .. } | Self::Check { path, .. } => path.len(),
            Self::Restore { path, .. } | Self::RestoreZxids { path, .. } => path.len() + size_of::<Stat>(),
            Self::Advance(_) => 0,
        }
    }
}

/// The result of one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Outcome {
    /// The new znode's path and metadata.
    Created(String, Stat),
    /// The znode is gone.
    Deleted,
    /// The znode's metadata after the change.
    Changed(Stat),
    /// The version matched.
    Checked,
}

/// Why a list of changes had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The index of the first change that failed.
    pub index: u32,
    /// Its error.
    pub error: Error,
}

/// The result of a list of changes.
pub type Outcomes = Result<Vec<Outcome>, Failure>;

/// A request that changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Read {
    /// → [`Reading::Stat`]
    Stat(String),
    /// → [`Reading::Data`]
    Data(String),
    /// → [`Reading::Children`]
    Children(String),
    /// Without the admin right, the hashes of digest identities read as `x` → [`Reading::Acl`]
    Acl(String),
    /// → [`Reading::Descendants`]
    Descendants(String),
    /// The session's own ephemeral znodes whose paths start with this string → [`Reading::Paths`]
    Ephemerals(String),
    /// The children of a path from a position on, which is empty at first → [`Reading::Page`], or [`Reading::Children`] if they are few
    Page(String, String),
}

/// The result of a [`Read`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Reading {
    /// The metadata.
    Stat(Stat),
    /// The data, and the metadata.
    Data(Option<Bytes>, Stat),
    /// The children's names in byte order, and the metadata.
    Children(Vec<String>, Stat),
    /// The ACL, and the metadata.
    Acl(Vec<Acl>, Stat),
    /// The number of znodes below it.
    Descendants(u32),
    /// Paths.
    Paths(Vec<String>),
    /// Some names of children, the position of the next page if there is one, and the metadata.
    Page(Vec<String>, Option<String>, Stat),
}

/// Why a znode operation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages say it")]
pub enum Error {
    #[error("the znode or its parent does not exist")]
    NoNode,
    #[error("the znode exists already")]
    NodeExists,
    #[error("the znode has children")]
    NotEmpty,
    #[error("the znode has another version")]
    BadVersion,
    #[error("the ACL does not allow this")]
    NoAuth,
    #[error("the ACL is empty, too long or has an invalid entry")]
    InvalidAcl,
    #[error("an ephemeral znode cannot have children")]
    NoChildrenForEphemerals,
    #[error("the path is invalid or reserved")]
    BadPath,
    #[error("the time to live must be at least 1 ms and below 2^40 ms")]
    BadTtl,
    #[error("it is a symbolic link or a special file, which can only be read and deleted")]
    SpecialFile,
    #[error("the data, the transaction or the listing is too large")]
    TooLarge,
    #[error("the metadata leader's disk is nearly full, or a directory's quota is reached")]
    NoSpace,
    #[error("no directory is exported; run `zabfs zookeeper export DIR`")]
    NotExported,
    #[error("the metadata is damaged; run `zabfs fsck`")]
    Damaged,
    #[error("the cluster's protocol version is too old for this; run `zabfs upgrade finish`")]
    OldCluster,
}

/// What happened to a znode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum EventKind {
    /// It was created. That also changed its parent's children.
    Created,
    /// It was deleted. That also changed its parent's children.
    Deleted,
    /// Its data was set.
    DataChanged,
    /// A mode that closed it to all but the superuser does so no more. Pages of the log leave this out.
    Opened,
    /// More znodes below it were opened than a transaction has events for. Pages of the log leave this out.
    OpenedBelow,
}

/// One entry of the event log. A transaction's events are in the order in which they happened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Event {
    /// What happened.
    pub kind: EventKind,
    /// To which znode.
    pub path: String,
    /// The znode's ACL, which decides who may hear of it; `None` if everyone may read it.
    pub acl: Option<Vec<Acl>>,
    /// Likewise its parent's, for the change of children.
    pub parent_acl: Option<Vec<Acl>>,
}

impl Event {
    /// An event that everyone may hear of.
    pub fn new(kind: EventKind, path: String) -> Self {
        Self { kind, path, acl: None, parent_acl: None }
    }
}

/// A part of the event log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventPage {
    /// Events with the revisions of their transactions, oldest first.
    pub events: Vec<(u64, Event)>,
    /// The page covers every revision up to this one: ask for what follows it next.
    pub through: u64,
    /// The page reaches the end of the log, and [`Notice::ZnodeEvents`](crate::call::Notice::ZnodeEvents) will announce
    /// the next event on this connection.
    pub is_last: bool,
    /// Events that were asked for are no longer in the log. The page starts with the oldest that is.
    pub has_gap: bool,
}
