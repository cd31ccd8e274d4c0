//! The rows of znodes (`docs/internals/FORMATS.md`).

use crate::state::{StoreError, View, key, load};
use protocol::znode::forward::Password;
use protocol::znode::{Acl, Lifetime, acl};
use protocol::{InodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// The exported directory, and the extent of its event log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExportRow {
    pub(crate) directory: InodeId,
    /// Until then its existing files are being adopted, and it has no znode rows and no events.
    pub(crate) is_served: bool,
    /// What the rows of the event log take.
    pub(crate) event_bytes: u64,
    /// The log has every event after this revision, and none before.
    pub(crate) trimmed_through: u64,
}

pub(crate) fn export(state: &dyn View) -> Result<Option<ExportRow>, StoreError> {
    load(state, &key::export())
}

/// Where a znode's rights come from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Access {
    /// A mount made it: from the nearest ancestor that has an ACL.
    #[default]
    Inherited,
    /// [`Acl::open`].
    Open,
    List(Vec<Acl>),
}

impl Access {
    pub(crate) fn of(list: Vec<Acl>) -> Self {
        if acl::is_open(&list) { Self::Open } else { Self::List(list) }
    }

    pub(crate) fn is_world_readable(&self) -> bool {
        match self {
            Self::Inherited => false,
            Self::Open => true,
            Self::List(list) => acl::permits(list, acl::READ, &[]),
        }
    }
}

/// What a znode has beyond its inode. The default has no row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Znode {
    pub(crate) access: Access,
    pub(crate) lifetime: Lifetime,
    /// Empty data reads as null.
    pub(crate) is_null: bool,
    /// Of a directory: when its data last changed, if not at its creation.
    pub(crate) data_time: Option<Timestamp>,
    /// The time in its [`key::SWEEP`] row.
    pub(crate) sweep_at: Option<u64>,
}

/// A session of a ZooKeeper client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ZnodeSession {
    pub(crate) password: Password,
    pub(crate) timeout_ms: u32,
    /// The only connection whose requests take effect.
    pub(crate) connection: u64,
}
