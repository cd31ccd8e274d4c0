//! One description of an inode's state, apart from its names and bytes. Restores, the trash, diffs and streams all use it.
//!
//! Records are taken apart without `..` here, in [`properties`] and in `prep.rs`. So a new field does not compile
//! until each of them says what becomes of it.

mod prep;
mod properties;
mod tables;

pub(crate) use prep::{impose, pass_schedule, set_properties};
pub(crate) use properties::{of, record};
pub(crate) use tables::{has_history, with_history};

use crate::state::{Inode, StoreError, View, key, row};
use crate::tree::object::Record;
use crate::tree::quota::Quota;
use crate::tree::snapshot::{ORIGIN_XATTR, rows_below};
use crate::tree::znode::{self, Access, Znode};
use bytes::Bytes;
use protocol::claim::CLAIM_XATTR;
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::object::RECORD_XATTR;
use protocol::object::settings::{SETTINGS_XATTR, Settings as BucketSettings};
use protocol::quota::Limits;
use protocol::znode::Lifetime;
use protocol::znode::path::DATA_NAME;
use protocol::{Attr, PoolId, Timestamp};
use std::collections::BTreeMap;

type Result<T> = std::result::Result<T, StoreError>;

/// In a description, an object's `modified` is this if its digest fits the file's bytes, and otherwise 0.
const CURRENT: u64 = u64::MAX;

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Description {
    pub(crate) settings: Settings,
    pub(crate) atime: Timestamp,
    pub(crate) mtime: Timestamp,
    pub(crate) btime: Timestamp,
    pub(crate) flags: Flags,
    pub(crate) quota: Option<Limits>,
    pub(crate) counters: Counters,
    /// As in [`Znode`].
    pub(crate) data_time: Option<Timestamp>,
}

/// The part that changes only on request, and that flags protect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// Those that users see, with POSIX ACLs.
    pub(crate) xattrs: BTreeMap<Vec<u8>, Bytes>,
    pub(crate) pool: PoolId,
    pub(crate) object: Option<Record>,
    pub(crate) bucket: BucketSettings,
    pub(crate) znode: ZnodeSettings,
}

/// As in [`Znode`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ZnodeSettings {
    pub(crate) access: Access,
    pub(crate) lifetime: Lifetime,
    pub(crate) is_null: bool,
}

/// A znode's counters. Clients rely on it that they never go back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) version: u64,
    pub(crate) aversion: u64,
    /// The number of its next sequential child.
    pub(crate) sequence: u64,
}

impl Counters {
    /// Whether any of them is above that of `other`.
    pub(crate) fn exceeds(self, other: Self) -> bool {
        self.version > other.version || self.aversion > other.aversion || self.sequence > other.sequence
    }
}

/// Whether clients never see this extended attribute.
pub(super) fn is_internal_xattr(name: &[u8]) -> bool {
    [RECORD_XATTR, SETTINGS_XATTR, ORIGIN_XATTR, CLAIM_XATTR].contains(&name)
}

impl Description {
    /// Of an inode in the live state, or in a snapshot.
    pub(crate) fn of(state: &dyn View, inode: &Inode) -> Result<Self> {
        let Inode {
            attr,
            pool,
            modified,
            data_version,
            acl_version,
            children_version,
            // Names.
            parent: _,
            linkable: _,
            // Contents.
            allocated: _,
            chunked: _,
            chunks_high: _,
            strays: _,
            truncations: _,
            chunk_size: _,
            exact_at: _,
            // Revisions, which mean nothing in another inode or cluster.
            data_revision: _,
            created: _,
            children: _,
            sealed_at: _,
            // State of sessions.
            ephemeral_owner: _,
            deferred_by: _,
            sealed_by: _,
            reach: _,
        } = *inode;
        let Attr {
            inode: id,
            mode,
            uid,
            gid,
            size,
            atime,
            mtime,
            btime,
            // Given at its creation, or following from its names and contents.
            kind: _,
            rdev: _,
            nlink: _,
            blocks: _,
            ctime: _,
        } = attr;
        let Znode { access, lifetime, is_null, data_time, sweep_at: _ } =
            row(state, &key::znode(id))?.unwrap_or_default();
        let prefix = key::prefix1(key::XATTR, id.0);
        let rows = rows_below(state, &prefix, usize::MAX)?;
        let mut xattrs: BTreeMap<_, _> =
            rows.into_iter().map(|(row, value)| (row[prefix.len()..].to_vec(), value)).collect();
        xattrs.remove(ORIGIN_XATTR);
        // It is about servers that run now.
        xattrs.remove(CLAIM_XATTR);
        let bucket = xattrs
            .remove(SETTINGS_XATTR)
            .and_then(|value| postcard::from_bytes(&value).ok())
            .unwrap_or_default();
        let flags =
            xattrs.remove(FLAGS_XATTR).and_then(|value| Flags::decode(&value).ok()).unwrap_or_default();
        let mut object = xattrs.remove(RECORD_XATTR).and_then(|value| postcard::from_bytes(&value).ok());
        if let Some(Record::Object { modified: described, .. }) = &mut object {
            *described = if *described == modified { CURRENT } else { 0 };
        }
        let (mut quota, mut children) = (None, 0);
        if inode.is_directory() {
            quota = row(state, &key::quota(id))?.map(|Quota { limits, used: _ }| limits);
            let data_file = state.get(&key::dentry(id, &znode::constant_name(DATA_NAME)))?;
            children = size.saturating_sub(data_file.is_some().into());
        }
        let counters = Counters {
            version: data_version,
            aversion: acl_version,
            sequence: (children_version + children) / 2,
        };
        let settings = Settings {
            mode,
            uid,
            gid,
            xattrs,
            pool,
            object,
            bucket,
            znode: ZnodeSettings { access, lifetime, is_null },
        };
        Ok(Self { settings, atime, mtime, btime, flags, quota, counters, data_time })
    }
}
