//! Znodes: the exported directory as ZooKeeper's data model shows it (`docs/ZOOKEEPER.md`), independent of any wire.
//!
//! Paths are absolute, and `/` is the export. A zxid is a revision of the replicated state.

pub mod acl;
pub mod export;
pub mod forward;
pub mod path;

pub use acl::{Acl, Id};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Most bytes of a znode's data, and the inline limit of every file in the export.
pub const DATA_BYTES_MAX: usize = 1 << 20;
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
#[non_exhaustive]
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
