//! Values of the replicated state. Encoded with postcard behind the format version in the system table.

use super::rows::Blocks;
use protocol::attr::TRUNCATIONS_MAX;
use protocol::meta::ClientInfo;
use protocol::{Attr, DataServerId, FileKind, InodeId, PoolId, SessionId, Timestamp, Truncation};
use serde::{Deserialize, Deserializer, Serialize};

/// Version of everything in this file and in [`crate::state::key`]. A server refuses a newer one. 2: the system table may have a
/// generation, which one that knows version 1 would not heed. 3: files may have another chunk size than their pool, and the
/// CRUSH map may be an administrator's. 4: there may be shared-write leases. 5: there may be znodes. 6: there may be
/// settings and write-behind leases. 7: there may be rows of coordination. 8: there may be rows of access control.
/// 9: there are recursive totals, and there may be quotas, a trash, POSIX ACLs and inode flags. 10: the cluster's
/// protocol version is recorded. 11: there may be stale sessions, the trash has a size and origins, and
/// znodes have long names, former ACLs and an event log in blocks. There may be snapshots, records of objects, and
/// access keys. 12: there may be holders of snapshots, permissions above them, and mirrors.
/// 13: its backups are compressed.
pub const FORMAT_VERSION: u32 = 13;
/// The oldest that is read. A state has the newest that its cluster's protocol version allows, from the first transaction on
/// that needs it.
pub(crate) const FORMAT_VERSION_OLDEST: u32 = 2;

/// An inode (= znode).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inode {
    /// POSIX attributes; `attr.blocks` follows from `allocated`.
    pub attr: Attr,
    /// Directory that holds it; of files the one they were created in (their other names are in the links).
    pub parent: InodeId,
    /// Allocated bytes of file data.
    pub allocated: u64,
    /// Whether the bytes are in chunk objects.
    pub chunked: bool,
    /// The pool of its chunks.
    pub pool: PoolId,
    /// One more than the highest chunk index that committed data may be in.
    pub chunks_high: u32,
    /// Chunks above `chunks_high` may exist: a writer died while it extended the file.
    pub strays: bool,
    /// Made by O_TMPFILE and never named so far: link(2) may give it a name.
    pub linkable: bool,
    /// Truncations that objects may not have seen, oldest first, sizes rising.
    pub truncations: Vec<Truncation>,
    /// Revision of the last change of size, layout, truncations or inline bytes.
    pub data_revision: u64,
    /// Revision of the creation (ZooKeeper's czxid).
    pub created: u64,
    /// Revision of the last change of data (mzxid).
    pub modified: u64,
    /// Revision of the last change of the set of children (pzxid).
    pub children: u64,
    /// Number of data changes (version).
    pub data_version: u64,
    /// Number of children changes (cversion).
    pub children_version: u64,
    /// Number of ACL changes (aversion).
    pub acl_version: u64,
    /// The session that this znode lives as long as.
    pub ephemeral_owner: Option<SessionId>,
    /// The session that has the hold and may have overwritten bytes without having committed the times.
    pub deferred_by: Option<SessionId>,
    /// The session that has the hold and is writing what others must see as a whole.
    #[serde(deserialize_with = "or_default")]
    pub sealed_by: Option<SessionId>,
    /// The `data_revision` at which such a write last began or ended.
    #[serde(deserialize_with = "or_default")]
    pub sealed_at: u64,
    /// `deferred_by` may have appended bytes up to here; see [`Self::open_end`].
    #[serde(deserialize_with = "or_default")]
    pub reach: u64,
    /// Of a file, in bytes: see [`Pool::chunk_size_of`](protocol::map::Pool::chunk_size_of).
    #[serde(deserialize_with = "or_default")]
    pub chunk_size: u32,
    /// A truncation that took nothing which `allocated` counts; see [`Self::is_counted_exactly`].
    #[serde(deserialize_with = "or_default")]
    pub exact_at: u64,
}

/// Rows end before this field if they were written when there was none.
pub(crate) fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(from).unwrap_or_default())
}

impl Inode {
    /// Sets the size of a chunked file, remembering what to cut from objects. `false`: the list is full and the
    /// truncation must wait for the sweep.
    pub fn truncate(&mut self, seq: u64, size: u64) -> bool {
        if size < self.attr.size {
            self.truncations.retain(|t| t.size < size);
            if self.truncations.len() >= TRUNCATIONS_MAX {
                return false;
            }
            self.truncations.push(Truncation { seq, size });
            self.set_allocated(self.allocated.min(size.next_multiple_of(4096)));
        }
        self.attr.size = size;
        self.data_revision = seq;
        true
    }

    /// Sets the allocated bytes and the blocks that `stat` shows.
    pub(crate) fn set_allocated(&mut self, bytes: u64) {
        self.allocated = bytes;
        self.attr.blocks = bytes.div_ceil(512);
    }

    /// The session that alone knows where the file ends: somewhere between `attr.size` and `reach`. If it is gone, the data
    /// servers know.
    pub fn open_end(&self) -> Option<SessionId> {
        self.deferred_by.filter(|_| self.reach > self.attr.size)
    }

    /// Whether its objects hold `allocated` bytes at least. How many a truncation took from a sparse file is only estimated.
    pub fn is_counted_exactly(&self) -> bool {
        self.truncations.iter().all(|t| t.size == 0) || self.truncate_seq() == self.exact_at
    }

    /// Whether it is a directory.
    pub fn is_directory(&self) -> bool {
        self.attr.kind == FileKind::Directory
    }

    /// Newest truncation that data operations must know.
    pub fn truncate_seq(&self) -> u64 {
        self.truncations.last().map_or(0, |t| t.seq)
    }
}

/// A directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dentry {
    /// What it names.
    pub inode: InodeId,
    /// Kind of that.
    pub kind: FileKind,
    /// Position in the directory's order.
    pub cookie: u64,
}

/// Whose session it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionKind {
    /// A mount or another client.
    Client,
    /// A data server.
    Data(DataServerId),
}

/// A session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    /// Proof of ownership.
    pub nonce: u128,
    /// Milliseconds of silence after which it expires.
    pub timeout_ms: u32,
    /// Name in the certificate that opened it.
    pub certificate: String,
    /// Who, for people.
    pub info: ClientInfo,
    /// Mount or data server.
    pub kind: SessionKind,
    /// When it was opened.
    pub opened: Timestamp,
}

/// Objects of an inode that must go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purge {
    /// The inode's pool.
    pub pool: PoolId,
    /// Groups of the chunks below this may hold objects.
    pub chunks_high: u32,
    /// Every group of the pool may hold objects.
    pub strays: bool,
    /// What to cut; a single entry of size 0 deletes everything.
    pub truncations: Vec<Truncation>,
    /// The inode itself is gone.
    pub deleted: bool,
    /// As in [`Inode`].
    #[serde(deserialize_with = "or_default")]
    pub chunk_size: u32,
}

/// Numbers that are handed out or counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// The next inode's number.
    pub next_inode: u64,
    /// Inodes in use.
    pub inodes: u64,
    /// The next session's number.
    pub next_session: u64,
}

impl Default for Counters {
    fn default() -> Self {
        Self { next_inode: InodeId::ROOT.0 + 1, inodes: 1, next_session: 1 }
    }
}

/// Bookkeeping that every transaction updates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Zab's epoch of the last applied transaction.
    pub zab_epoch: u64,
    /// Zab's counter of the last applied transaction.
    pub counter: u64,
    /// Number of applied transactions.
    pub revision: u64,
    /// Time of the last transaction.
    pub time: Timestamp,
    /// Chained checksum over all transactions: equal on all servers at equal revisions.
    pub digest: u64,
}

/// Most values fit into this many bytes.
const USUAL_BYTES: usize = 1024;

/// Encodes a value.
pub fn encode<T: Serialize>(value: &T) -> bytes::Bytes {
    encode_with(value, bytes::Bytes::copy_from_slice)
}

/// Encodes a row that lives no longer than its transaction is under way. Such values share an allocation.
pub(crate) fn encode_row<T: Serialize>(value: &T) -> bytes::Bytes {
    thread_local!(static BLOCKS: std::cell::RefCell<Blocks> = Default::default());
    encode_with(value, |encoded| BLOCKS.with_borrow_mut(|blocks| blocks.copy(encoded)))
}

fn encode_with<T: Serialize>(value: &T, keep: impl FnOnce(&[u8]) -> bytes::Bytes) -> bytes::Bytes {
    match postcard::to_slice(value, &mut [0; USUAL_BYTES]) {
        Ok(encoded) => keep(encoded),
        Err(_) => postcard::to_vec(value).expect("encoding into memory does not fail").into(),
    }
}
