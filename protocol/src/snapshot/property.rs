//! The state of an inode that POSIX has no place for. `docs/internals/FORMATS.md` has the stored form.

use crate::attr::Timestamp;
use crate::inode_flags::Flags;
use crate::object::{Digest, Labels};
use crate::quota::Limits;
use crate::znode::{Acl, Lifetime};
use serde::{Deserialize, Serialize};

/// The extended attribute in which streams and mirrors keep an inode's properties.
pub const PROPERTIES_XATTR: &[u8] = b"user.zabfs.properties";
const FORMAT: u8 = 1;

/// One kind of state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named as in each description")]
pub enum Property {
    /// The flags of `chattr`.
    Flags(Flags),
    /// The name of its pool, unless that is the default one.
    Pool(String),
    /// A directory's quota.
    Quota(Limits),
    /// An S3 object. The digest, if any, holds while the file has this size and modification time.
    Object { labels: Labels, digest: Option<(Digest, u64, Timestamp)> },
    /// A directory that is an S3 object.
    Marker { labels: Labels, digest: Digest, time: Timestamp },
    /// A directory that S3 removes with its last key.
    ImplicitDirectory,
    /// The top of the exported tree.
    Export,
    /// A znode. Without an ACL it inherits one.
    Znode { acl: Option<Vec<Acl>>, lifetime: Lifetime, is_null: bool },
    /// A znode's counters and times. `sequence` is the number of its next sequential child.
    ZnodeStat { version: u64, aversion: u64, sequence: u64, created: Timestamp, data_time: Option<Timestamp> },
    /// The name of a znode whose directory entry is an alias.
    LongName(String),
    /// The settings of a directory that is an S3 bucket.
    Bucket(crate::object::settings::Settings),
}

impl Property {
    /// The value of [`PROPERTIES_XATTR`].
    pub fn encode(all: &[Self]) -> Vec<u8> {
        postcard::to_vec(&(FORMAT, all)).expect("encoding into memory does not fail")
    }

    /// `None` if the value is damaged, or of a newer release.
    pub fn decode(value: &[u8]) -> Option<Vec<Self>> {
        postcard::from_bytes(value.strip_prefix(&[FORMAT])?).ok()
    }
}
