//! Keys of the replicated state: one ordered key space, the first byte is the table.
//!
//! All numbers are big-endian so that byte order is numeric order. `docs/internals/FORMATS.md` draws every key and value.
//!
//! | byte | table | key | value |
//! |---|---|---|---|
//! | 01 | inodes | inode | [`super::record::Inode`] |
//! | 02 | dentries | parent, name | [`super::record::Dentry`] |
//! | 03 | directory order | parent, cookie | name |
//! | 04 | links | inode, parent, name | nothing, or the age |
//! | 05 | xattrs | inode, name | value |
//! | 06 | inline bytes, symlink targets | inode | bytes |
//! | 07 | holds | inode | session |
//! | 08 | pins of unlinked files | inode, session | – |
//! | 09 | sessions | session | [`super::record::Session`] |
//! | 0a | replies | session, sequence | response |
//! | 0b | locks | resource | [`super::record::LockTable`] |
//! | 0c | purge queue | inode | [`super::record::Purge`] |
//! | 0d | system | name | by name |
//! | 0e | cluster map: data servers, pools, blocked sessions, overrides, … | kind, id | by kind |
//! | 0f | placement groups | pool, seed | `PgConfig` |
//! | 10 | what a session owns | session, kind, id | – |
//! | 11 | sessions that ended and own something yet | session | – |
//! | 12 | files whose end data servers have to be asked for | inode | – |
//! | 13 | shared-write leases | inode, session | – |
//! | 14 | znodes | inode | `Znode` |
//! | 15 | sessions of ZooKeeper's clients | session | `ZnodeSession` |
//! | 16 | ephemeral znodes | session, inode | path |
//! | 17 | sessions that ended and still have ephemeral znodes | session | – |
//! | 18 | znodes to sweep | milliseconds, inode | – |
//! | 19 | event log before format 11 | revision | events |
//! | 1a | transient: the answer to a forwarded request | – | `Receipt` |
//! | 1b | rosters of named locks | name | `Roster` |
//! | 1c | owners and modes of names | kind, name | `Permissions` |
//! | 1d | claims | session, number | `Claim` |
//! | 1e | queues | name | `Queue` |
//! | 1f | records | queue, id | bytes |
//! | 20 | barriers | name | claims |
//! | 21 | service instances | service, id | `Instance` |
//! | 22 | watched paths | path | `Watched` |
//! | 23 | change log | revision | changes |
//! | 24 | the right to stage files | session | `Staging` |
//! | 25 | allowances below quotas | session, directory | `Allowance` |
//! | 26 | their sum for each quota | directory | `Amount` |
//! | 27 | allowances by quota | directory, session, nearest directory | – |
//! | 28 | write-behind leases | inode | session |
//! | 29 | reserved inode numbers | session | `Reserved` |
//! | 2a | sessions that may become stale | session | since when it is, if so |
//! | 2b | counts of ephemeral znodes | session | number, bytes of paths |
//! | 2c | long names of znodes | parent, alias | name |
//! | 2d | what znodes had that mounts removed | path | `Former` |
//! | 2e | those by age | number | path |
//! | 2f | blocks of the event log | revision, index | records |
//! | 30 | the authority | – | `AuthorityRow` |
//! | 31 | join tokens | hash | `TokenRow` |
//! | 32 | certificates | name | `Holder` |
//! | 33 | revoked certificates | name | – |
//! | 34 | scopes of sessions | session | `Scope` |
//! | 35 | members that a takeover does not wait for | pool, seed | `Absent` |
//! | 36 | dates of certificates | name | `Dates` |
//! | 37 | certificates by their end | seconds, name | from when to warn |
//! | 38 | events for operators | number | `Event` |
//! | 40 | recursive totals | directory | `Usage` |
//! | 41 | pending changes of totals | directory | `Usage` |
//! | 42 | where a file counts, if not in its `parent` | inode | directory |
//! | 43 | quotas | directory | `Quota` |
//! | 44 | the trash | id | `Trashed` |
//! | 45 | inodes that the trash keeps | inode | number of entries |
//! | 46 | when entries of the trash expire | seconds, id | – |
//! | 50 | snapshots | id | `Record` |
//! | 51 | pending and ready snapshots of a directory | directory | ids |
//! | 52 | their names | directory, name | id |
//! | 53 | pending and deleted snapshots | state, directory, id | – |
//! | 54 | history | key, 0, stamp | the value before, if any |
//! | 55 | coverage | inode | `Cover` |
//! | 56 | inodes that changed after a snapshot | id, inode | where reclaim goes on |
//! | 57 | schedules | directory | `Scheduled` |
//! | 58 | holders of snapshots | id | `Holds` |
//! | 59 | permissions above snapshots | id | `Gate`s |
//! | 5a | mirrors | place | `Mirrored` |
//! | 60 | access keys of S3 clients | id | `AccessKey` |
//! | 70 | transient: events | index | events |
//! | 71 | transient: revisions are skipped | – | the revision before |
//!
//! Transient rows are only part of a transaction, and never of the state.

use protocol::meta::LockResource;
use protocol::{DataServerId, EntryName, InodeId, PgId, PoolId, SessionId, StoreUuid};

/// An encoded key.
pub type Key = Vec<u8>;

macro_rules! tables {
    ($($(#[$doc:meta])* $name:ident = $byte:literal),* $(,)?) => {
        $($(#[$doc])* pub const $name: u8 = $byte;)*

        /// The same as a type, so that a `match` has to name every table.
        #[derive(Clone, Copy)]
        #[allow(non_camel_case_types, clippy::upper_case_acronyms, reason = "named as the constants")]
        pub(crate) enum Table { $($name = $byte),* }

        impl Table {
            /// In the order of their bytes.
            pub(crate) const ALL: &[Self] = &[$(Self::$name),*];
        }
    };
}

tables! {
    /// inode → Inode
    INODE = 0x01,
    /// parent, name → Dentry
    DENTRY = 0x02,
    /// parent, cookie → name
    ORDER = 0x03,
    /// inode, parent, name
    LINK = 0x04,
    /// inode, name → value
    XATTR = 0x05,
    /// inode → bytes
    INLINE = 0x06,
    /// inode → SessionId
    HOLD = 0x07,
    /// inode, session
    PIN = 0x08,
    /// session → Session
    SESSION = 0x09,
    /// session, sequence → MetaResponse
    REPLY = 0x0a,
    /// resource → LockTable
    LOCK = 0x0b,
    /// inode → Purge
    PURGE = 0x0c,
    /// name → by name
    SYSTEM = 0x0d,
    /// kind, id → by kind
    MAP = 0x0e,
    /// pool, seed → PgConfig
    PG = 0x0f,
    /// session, kind, id
    OWNED = 0x10,
    /// session
    ENDING = 0x11,
    /// inode
    MEASURE = 0x12,
    /// inode, session
    WRITER = 0x13,
    /// inode → Znode
    ZNODE = 0x14,
    /// session → ZnodeSession
    ZNODE_SESSION = 0x15,
    /// session, inode → path
    EPHEMERAL = 0x16,
    /// session
    ORPHANING = 0x17,
    /// milliseconds, inode
    SWEEP = 0x18,
    /// revision → events
    EVENT = 0x19,
    /// → Receipt
    RECEIPT = 0x1a,
    /// name → Roster
    NAMED = 0x1b,
    /// kind, name → Permissions
    PERMISSION = 0x1c,
    /// session, number → Claim
    CLAIM = 0x1d,
    /// name → Queue
    QUEUE = 0x1e,
    /// queue, id → bytes
    RECORD = 0x1f,
    /// name → claims
    BARRIER = 0x20,
    /// service, id → Instance
    INSTANCE = 0x21,
    /// path → Watched
    WATCHED = 0x22,
    /// revision → changes
    CHANGE = 0x23,
    /// session → Staging
    STAGING = 0x24,
    /// session, directory → Allowance
    ALLOWANCE = 0x25,
    /// directory → Amount
    ALLOWED = 0x26,
    /// directory, session, nearest directory → nothing
    ALLOWANCE_BELOW = 0x27,
    /// inode → SessionId
    WRITE_BEHIND = 0x28,
    /// session → Reserved
    RESERVED = 0x29,
    /// session → since when it is stale, if so
    GRACE = 0x2a,
    /// session → number of its ephemeral znodes, bytes of their paths
    EPHEMERAL_COUNT = 0x2b,
    /// parent, alias → name
    LONG_NAME = 0x2c,
    /// path → Former
    FORMER = 0x2d,
    /// number → path
    FORMER_AGE = 0x2e,
    /// revision, index → records
    EVENT_BLOCK = 0x2f,
    /// → AuthorityRow
    AUTHORITY = 0x30,
    /// hash → TokenRow
    TOKEN = 0x31,
    /// name → Holder
    CERTIFICATE = 0x32,
    /// name
    REVOKED = 0x33,
    /// session → Scope
    SCOPE = 0x34,
    /// pool, seed → Absent
    ABSENT = 0x35,
    /// name → Dates
    DATES = 0x36,
    /// seconds, name → seconds
    EXPIRY = 0x37,
    /// number → Event
    JOURNAL = 0x38,
    /// directory → Usage
    TOTALS = 0x40,
    /// directory → Usage
    PENDING = 0x41,
    /// inode → InodeId
    HOME = 0x42,
    /// directory → Quota
    QUOTA = 0x43,
    /// id → Trashed
    TRASH = 0x44,
    /// inode → number of entries
    TRASHED = 0x45,
    /// seconds, id
    TRASH_DUE = 0x46,
    /// id → Record
    SNAPSHOT = 0x50,
    /// directory → ids
    SNAPSHOTS_OF = 0x51,
    /// directory, name → id
    SNAPSHOT_NAME = 0x52,
    /// state, directory, id
    SNAPSHOT_WORK = 0x53,
    /// key, 0, stamp → the value before, if any
    HISTORY = 0x54,
    /// inode → Cover
    COVER = 0x55,
    /// id, inode → where reclaim goes on
    CHANGED = 0x56,
    /// directory → Scheduled
    SCHEDULE = 0x57,
    /// id → Holds
    SNAPSHOT_HOLDS = 0x58,
    /// id → the gates above its directory
    SNAPSHOT_GATES = 0x59,
    /// place → Mirrored
    MIRROR = 0x5a,
    /// id → AccessKey
    ACCESS_KEY = 0x60,
    /// index → events
    NEW_EVENTS = 0x70,
    /// → the revision before
    SKIP = 0x71,
}

/// Kinds of [`MAP`] keys.
pub const MAP_SERVER: u8 = 1;
/// A pool.
pub const MAP_POOL: u8 = 2;
/// A fenced session.
pub const MAP_BLOCKED: u8 = 3;
/// A server that was taken out because it stayed away, not by a person.
pub const MAP_AUTO_OUT: u8 = 4;
/// The CRUSH map's text.
pub const MAP_CRUSH: u8 = 5;
/// A store whose server was removed.
pub const MAP_REMOVED: u8 = 6;

/// A pool that was removed.
pub const MAP_POOL_REMOVED: u8 = 7;
/// Kind of a data server's device.
pub const MAP_CLASS: u8 = 8;
/// What replaces servers that CRUSH chose for a group.
pub const MAP_OVERRIDE: u8 = 9;
/// The mark of a data server's start that registered last.
pub const MAP_START: u8 = 10;

/// Kinds of [`LOCK`] keys.
pub const LOCK_FLOCK: u8 = 1;
/// POSIX byte ranges.
pub const LOCK_POSIX: u8 = 2;
/// A named lock.
pub const LOCK_NAMED: u8 = 3;

/// Kinds of [`OWNED`] keys.
pub const OWNED_HOLD: u8 = 1;
/// A pin.
pub const OWNED_PIN: u8 = 2;
/// A lock or a wait for one.
pub const OWNED_LOCK: u8 = 3;
/// A shared-write lease.
pub(crate) const OWNED_WRITER: u8 = 4;

fn table1(table: u8, a: u64) -> Key {
    let mut key = Vec::with_capacity(32);
    key.push(table);
    key.extend_from_slice(&a.to_be_bytes());
    key
}

pub(crate) fn staging(session: SessionId) -> Key {
    table1(STAGING, session.0)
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

fn table2(table: u8, a: u64, b: u64) -> Key {
    let mut key = table1(table, a);
    key.extend_from_slice(&b.to_be_bytes());
    key
}

/// Key of a file whose end only the data servers know.
pub fn measure(inode: InodeId) -> Key {
    table1(MEASURE, inode.0)
}

/// Key of an inode's write-behind lease.
pub(crate) fn write_behind(inode: InodeId) -> Key {
    table1(WRITE_BEHIND, inode.0)
}

/// Key of a session's reserved inode numbers.
pub(crate) fn reserved(session: SessionId) -> Key {
    table1(RESERVED, session.0)
}

/// Key that says that a session may become stale.
pub(crate) fn grace(session: SessionId) -> Key {
    table1(GRACE, session.0)
}

/// Key of an S3 client's access key.
pub(crate) fn access_key(id: &str) -> Key {
    [&[ACCESS_KEY], id.as_bytes()].concat()
}

/// Key of the size of the trash.
pub(crate) fn trash_ledger() -> Key {
    system("trash")
}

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
pub fn parse_link(key: &[u8]) -> Option<(InodeId, EntryName)> {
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

/// Key that says that a session has a shared-write lease.
pub(crate) fn owned_writer(session: SessionId, inode: InodeId) -> Key {
    owned(session, OWNED_WRITER, &inode.0.to_be_bytes())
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

/// Whether a row is only part of a transaction, and never of the state.
pub(crate) fn is_transient(key: &[u8]) -> bool {
    matches!(key.first(), Some(&RECEIPT | &NEW_EVENTS | &SKIP))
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

/// Key of a session's pin on an unlinked inode.
pub fn pin(inode: InodeId, session: SessionId) -> Key {
    table2(PIN, inode.0, session.0)
}

/// Key of a session.
pub fn session(session: SessionId) -> Key {
    table1(SESSION, session.0)
}

/// Key of a stored reply.
pub fn reply(session: SessionId, sequence: u64) -> Key {
    table2(REPLY, session.0, sequence)
}

/// Whether a row with this key is put once at most and then deleted: a reply's sequence number never comes again.
pub fn is_written_once(key: &[u8]) -> bool {
    key.len() == 17 && key[0] == REPLY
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

/// Key of an inode whose objects must be cut or deleted.
pub fn purge(inode: InodeId) -> Key {
    table1(PURGE, inode.0)
}

/// Key of a single value by name.
pub fn system(name: &str) -> Key {
    let mut key = Vec::with_capacity(1 + name.len());
    key.push(SYSTEM);
    key.extend_from_slice(name.as_bytes());
    key
}

/// Key of a data server in the map.
pub fn map_server(id: DataServerId) -> Key {
    map_entry(MAP_SERVER, u64::from(id.0))
}

/// Key of a pool in the map.
pub fn map_pool(id: PoolId) -> Key {
    map_entry(MAP_POOL, u64::from(id.0))
}

/// Key that says that a pool was removed.
pub fn map_pool_removed(id: PoolId) -> Key {
    map_entry(MAP_POOL_REMOVED, u64::from(id.0))
}

/// Key of the number of inodes that name a pool.
pub fn pool_inodes(id: PoolId) -> Key {
    system(&format!("pool_inodes_{}", id.0))
}

/// Key of the kind of a data server's device.
pub fn map_class(id: DataServerId) -> Key {
    map_entry(MAP_CLASS, u64::from(id.0))
}

/// Key of a fenced session in the map.
pub fn map_blocked(id: SessionId) -> Key {
    map_entry(MAP_BLOCKED, id.0)
}

/// Key of an automatic decision to take a server out.
pub fn map_auto_out(id: DataServerId) -> Key {
    map_entry(MAP_AUTO_OUT, u64::from(id.0))
}

/// Key of the mark of a server's last start.
pub fn map_start(id: DataServerId) -> Key {
    map_entry(MAP_START, u64::from(id.0))
}

/// Key of the store of a server that was removed.
pub fn map_removed(id: DataServerId, store: StoreUuid) -> Key {
    let mut key = map_entry(MAP_REMOVED, u64::from(id.0));
    key.extend_from_slice(&store.0.to_be_bytes());
    key
}

/// Key of a group's overrides.
pub fn map_override(pg: PgId) -> Key {
    map_entry(MAP_OVERRIDE, pg.to_u64())
}

/// Key of the CRUSH map.
pub fn map_crush() -> Key {
    vec![MAP, MAP_CRUSH]
}

fn map_entry(kind: u8, id: u64) -> Key {
    let mut key = vec![MAP, kind];
    key.extend_from_slice(&id.to_be_bytes());
    key
}

/// Key of a placement group's configuration.
pub fn pg(pg: PgId) -> Key {
    let mut key = vec![PG];
    key.extend_from_slice(&pg.to_u64().to_be_bytes());
    key
}

/// Key of the members that a group's takeover does not wait for.
pub(crate) fn absent(pg: PgId) -> Key {
    table1(ABSENT, pg.to_u64())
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

fn owned(session: SessionId, kind: u8, id: &[u8]) -> Key {
    let mut key = table1(OWNED, session.0);
    key.push(kind);
    key.extend_from_slice(id);
    key
}

/// Key that says that a session ended and not everything that it owned is released yet.
pub fn ending(session: SessionId) -> Key {
    table1(ENDING, session.0)
}

/// What an [`OWNED`] key says: the kind, and the bytes behind it.
pub fn parse_owned(key: &[u8]) -> Option<(u8, &[u8])> {
    Some((*key.get(9)?, key.get(10..)?))
}

/// All keys that begin with `table` and `a`.
pub fn prefix1(table: u8, a: u64) -> Key {
    table1(table, a)
}

/// The number in bytes 1 to 9 of a key.
pub fn number_at(key: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(at..at + 8)?.try_into().ok()?))
}

/// The least key that does not begin with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Key {
    let mut end = prefix.to_vec();
    while let Some(last) = end.last_mut() {
        if *last < 0xff {
            *last += 1;
            return end;
        }
        end.pop();
    }
    vec![0xff; 64]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_is_numeric_order() {
        assert!(inode(InodeId(255)) < inode(InodeId(256)));
        assert!(order(InodeId(1), 2) < order(InodeId(1), 300));
        assert!(order(InodeId(1), u64::MAX) < order(InodeId(2), 0));
    }

    #[test]
    fn the_end_of_a_prefix_is_behind_all_its_keys() {
        let prefix = prefix1(DENTRY, 0x00ff);
        assert!(
            dentry(InodeId(0x00ff), &EntryName::new(vec![0xff; 255]).expect("legal")) < prefix_end(&prefix)
        );
        assert!(dentry(InodeId(0x0100), &EntryName::new("a").expect("legal")) >= prefix_end(&prefix));
    }

    /// The examples in `docs/internals/FORMATS.md`.
    #[test]
    fn keys_are_as_drawn() {
        let hex = |key: Key| key.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let etc = EntryName::new("etc").expect("legal");
        assert_eq!(hex(dentry(InodeId::ROOT, &etc)), "020000000000000001657463");
        assert_eq!(hex(order(InodeId::ROOT, 41 << 3 | 1)), "0300000000000000010000000000000149");
        assert_eq!(hex(link(InodeId(7), InodeId::ROOT, &etc)), "0400000000000000070000000000000001657463");
        assert_eq!(hex(lock(&LockResource::Posix(InodeId(7)))), "0b020000000000000007");
        assert_eq!(hex(owned_hold(SessionId(3), InodeId(7))), "100000000000000003010000000000000007");
    }

    #[test]
    fn lock_keys_say_what_they_lock() {
        for resource in [
            LockResource::Flock(InodeId(7)),
            LockResource::Posix(InodeId(8)),
            LockResource::Named(EntryName::new("n").expect("legal")),
        ] {
            assert_eq!(parse_lock(&lock(&resource)[1..]), Some(resource.clone()));
            let owned = owned_lock(SessionId(3), &resource);
            let (kind, id) = parse_owned(&owned).expect("parses");
            assert_eq!((kind, parse_lock(id)), (OWNED_LOCK, Some(resource)));
        }
    }
}
