//! Keys of the namespace.

use super::*;
use protocol::meta::LockResource;
use protocol::{EntryName, InodeId, PoolId};

/// Key of an inode.
pub fn inode(inode: InodeId) -> Key {
    table1(INODE, inode.0)
}

/// Key of a directory entry.
pub fn dentry(parent: InodeId, name: &EntryName) -> Key {
    let mut key = table1(DENTRY, parent.0);
    key.extend_from_slice(name.as_bytes());
    key
}

/// Key of a directory entry's position.
pub fn order(parent: InodeId, cookie: u64) -> Key {
    table2(ORDER, parent.0, cookie)
}

/// Key of a link from an inode to a name of it.
pub fn link(inode: InodeId, parent: InodeId, name: &EntryName) -> Key {
    let mut key = table2(LINK, inode.0, parent.0);
    key.extend_from_slice(name.as_bytes());
    key
}

/// Parent and name in a [`LINK`] key.
pub(crate) fn parse_link(key: &[u8]) -> Option<(InodeId, EntryName)> {
    let parent = u64::from_be_bytes(key.get(9..17)?.try_into().ok()?);
    Some((InodeId(parent), EntryName::new(key.get(17..)?).ok()?))
}

/// Key of an extended attribute.
pub fn xattr(inode: InodeId, name: &[u8]) -> Key {
    let mut key = table1(XATTR, inode.0);
    key.extend_from_slice(name);
    key
}

/// Key of a file's inline bytes or a symlink's target.
pub fn inline(inode: InodeId) -> Key {
    table1(INLINE, inode.0)
}

/// Key of the right to change a file's size.
pub fn hold(inode: InodeId) -> Key {
    table1(HOLD, inode.0)
}

/// Key of a session's shared-write lease on a file.
pub(crate) fn writer(inode: InodeId, session: SessionId) -> Key {
    table2(WRITER, inode.0, session.0)
}

/// Key of a session's pin on an unlinked inode.
pub fn pin(inode: InodeId, session: SessionId) -> Key {
    table2(PIN, inode.0, session.0)
}

/// Key of an inode whose objects must be cut or deleted.
pub fn purge(inode: InodeId) -> Key {
    table1(PURGE, inode.0)
}

/// Key of a file whose end only the data servers know.
pub fn measure(inode: InodeId) -> Key {
    table1(MEASURE, inode.0)
}

/// Key of the number of inodes that name a pool.
pub fn pool_inodes(id: PoolId) -> Key {
    system(&format!("pool_inodes_{}", id.0))
}

/// Key that says that a session holds an inode's size.
pub fn owned_hold(session: SessionId, inode: InodeId) -> Key {
    owned(session, OWNED_HOLD, &inode.0.to_be_bytes())
}

/// Key that says that a session pins an inode.
pub fn owned_pin(session: SessionId, inode: InodeId) -> Key {
    owned(session, OWNED_PIN, &inode.0.to_be_bytes())
}

/// Key that says that a session holds or waits for a lock.
pub fn owned_lock(session: SessionId, resource: &LockResource) -> Key {
    owned(session, OWNED_LOCK, &lock_suffix(resource))
}

/// Key that says that a session has a shared-write lease.
pub(crate) fn owned_writer(session: SessionId, inode: InodeId) -> Key {
    owned(session, OWNED_WRITER, &inode.0.to_be_bytes())
}

fn owned(session: SessionId, kind: u8, id: &[u8]) -> Key {
    let mut key = table1(OWNED, session.0);
    key.push(kind);
    key.extend_from_slice(id);
    key
}

/// What an [`OWNED`] key says: the kind, and the bytes behind it.
pub(crate) fn parse_owned(key: &[u8]) -> Option<(u8, &[u8])> {
    Some((*key.get(9)?, key.get(10..)?))
}

/// Key that says that a session ended and not everything that it owned is released yet.
pub fn ending(session: SessionId) -> Key {
    table1(ENDING, session.0)
}

/// Key that says that a session may become stale.
pub(crate) fn grace(session: SessionId) -> Key {
    table1(GRACE, session.0)
}

/// Key of a lock table: kind byte, then inode or name.
pub fn lock(resource: &LockResource) -> Key {
    let mut key = vec![LOCK];
    key.extend_from_slice(&lock_suffix(resource));
    key
}

fn lock_suffix(resource: &LockResource) -> Vec<u8> {
    let (kind, id) = match resource {
        LockResource::Flock(inode) => (LOCK_FLOCK, inode.0.to_be_bytes().to_vec()),
        LockResource::Posix(inode) => (LOCK_POSIX, inode.0.to_be_bytes().to_vec()),
        LockResource::Named(name) => (LOCK_NAMED, name.as_bytes().to_vec()),
    };
    let mut suffix = vec![kind];
    suffix.extend_from_slice(&id);
    suffix
}

/// The resource in the part of a key behind its table (and session) bytes.
pub fn parse_lock(suffix: &[u8]) -> Option<LockResource> {
    let (kind, id) = suffix.split_first()?;
    let number = || Some(InodeId(u64::from_be_bytes(id.try_into().ok()?)));
    match *kind {
        LOCK_FLOCK => Some(LockResource::Flock(number()?)),
        LOCK_POSIX => Some(LockResource::Posix(number()?)),
        LOCK_NAMED => Some(LockResource::Named(EntryName::new(id).ok()?)),
        _ => None,
    }
}

/// Key of an inode's write-behind lease.
pub(crate) fn write_behind(inode: InodeId) -> Key {
    table1(WRITE_BEHIND, inode.0)
}

/// Key of a session's reserved inode numbers.
pub(crate) fn reserved(session: SessionId) -> Key {
    table1(RESERVED, session.0)
}

pub(crate) fn staging(session: SessionId) -> Key {
    table1(STAGING, session.0)
}

/// Key of the state of the totals and the number of quotas.
pub(crate) fn ledger() -> Key {
    system("totals")
}

/// Key of a directory's totals.
pub(crate) fn totals(directory: InodeId) -> Key {
    table1(TOTALS, directory.0)
}

/// Key of what is yet to be added to the totals of a directory and of those above it.
pub(crate) fn pending(directory: InodeId) -> Key {
    table1(PENDING, directory.0)
}

/// Key of the directory that a file counts in.
pub(crate) fn home(inode: InodeId) -> Key {
    table1(HOME, inode.0)
}

/// Key of a directory's quota.
pub(crate) fn quota(directory: InodeId) -> Key {
    table1(QUOTA, directory.0)
}

pub(crate) fn allowance(session: SessionId, quota: InodeId) -> Key {
    table2(ALLOWANCE, session.0, quota.0)
}

pub(crate) fn allowance_below(quota: InodeId, session: SessionId, nearest: InodeId) -> Key {
    let mut key = table2(ALLOWANCE_BELOW, quota.0, session.0);
    key.extend_from_slice(&nearest.0.to_be_bytes());
    key
}

pub(crate) fn allowed(quota: InodeId) -> Key {
    table1(ALLOWED, quota.0)
}

/// Key of an entry of the trash.
pub(crate) fn trash(id: u64) -> Key {
    table1(TRASH, id)
}

/// Key that says that the trash keeps an inode.
pub fn trashed(inode: InodeId) -> Key {
    table1(TRASHED, inode.0)
}

/// Key of an entry of the trash that expires at `seconds` since 1970.
pub(crate) fn trash_due(seconds: i64, id: u64) -> Key {
    table2(TRASH_DUE, seconds.try_into().unwrap_or(0), id)
}

/// Key of the size of the trash.
pub(crate) fn trash_ledger() -> Key {
    system("trash")
}

/// Key of the exported directory.
pub(crate) fn export() -> Key {
    system("export")
}

/// Key of what a znode has beyond its inode.
pub(crate) fn znode(inode: InodeId) -> Key {
    table1(ZNODE, inode.0)
}

/// Key of a ZooKeeper client's session.
pub(crate) fn znode_session(session: SessionId) -> Key {
    table1(ZNODE_SESSION, session.0)
}

/// Key of an ephemeral znode.
pub(crate) fn ephemeral(session: SessionId, inode: InodeId) -> Key {
    table2(EPHEMERAL, session.0, inode.0)
}

/// Key of the count of a session's ephemeral znodes.
pub(crate) fn ephemeral_count(session: SessionId) -> Key {
    table1(EPHEMERAL_COUNT, session.0)
}

/// Key that says that a session has ended and still has ephemeral znodes.
pub(crate) fn orphaning(session: SessionId) -> Key {
    table1(ORPHANING, session.0)
}

/// Key of a znode that may be due at `ms` since 1970.
pub(crate) fn sweep(ms: u64, inode: InodeId) -> Key {
    table2(SWEEP, ms, inode.0)
}

/// Key of a transaction's events.
pub(crate) fn event(revision: u64) -> Key {
    table1(EVENT, revision)
}

/// Key of the events of a transaction that has several rows of them. The first row's is [`event`].
pub(crate) fn event_row(revision: u64, index: u8) -> Key {
    let mut key = event(revision);
    key.extend((index > 0).then_some(index));
    key
}

/// Key of the name that an alias stands for.
pub(crate) fn long_name(parent: InodeId, alias: &EntryName) -> Key {
    let mut key = table1(LONG_NAME, parent.0);
    key.extend_from_slice(alias.as_bytes());
    key
}

/// Key of an S3 client's access key.
pub(crate) fn access_key(id: &str) -> Key {
    [&[ACCESS_KEY], id.as_bytes()].concat()
}
