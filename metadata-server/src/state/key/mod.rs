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
//! | 47 | the trash by path | segment, path, 0, id | – |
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

mod cluster;
mod tree;

pub use cluster::*;
pub use tree::*;

use protocol::SessionId;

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
    /// segment, path, 0, id
    TRASH_PATH = 0x47,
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
pub(crate) const MAP_BLOCKED: u8 = 3;
/// A server that was taken out because it stayed away, not by a person.
pub(crate) const MAP_AUTO_OUT: u8 = 4;
/// The CRUSH map's text.
pub(crate) const MAP_CRUSH: u8 = 5;
/// A store whose server was removed.
pub(crate) const MAP_REMOVED: u8 = 6;

/// A pool that was removed.
pub(crate) const MAP_POOL_REMOVED: u8 = 7;
/// Kind of a data server's device.
pub(crate) const MAP_CLASS: u8 = 8;
/// What replaces servers that CRUSH chose for a group.
pub(crate) const MAP_OVERRIDE: u8 = 9;
/// The mark of a data server's start that registered last.
pub(crate) const MAP_START: u8 = 10;

/// Kinds of [`LOCK`] keys.
pub(crate) const LOCK_FLOCK: u8 = 1;
/// POSIX byte ranges.
pub(crate) const LOCK_POSIX: u8 = 2;
/// A named lock.
pub const LOCK_NAMED: u8 = 3;

/// Kinds of [`OWNED`] keys.
pub(crate) const OWNED_HOLD: u8 = 1;
/// A pin.
pub(crate) const OWNED_PIN: u8 = 2;
/// A lock or a wait for one.
pub(crate) const OWNED_LOCK: u8 = 3;
/// A shared-write lease.
pub(crate) const OWNED_WRITER: u8 = 4;

fn table1(table: u8, a: u64) -> Key {
    let mut key = Vec::with_capacity(32);
    key.push(table);
    key.extend_from_slice(&a.to_be_bytes());
    key
}

fn table2(table: u8, a: u64, b: u64) -> Key {
    let mut key = table1(table, a);
    key.extend_from_slice(&b.to_be_bytes());
    key
}

/// Whether a row is only part of a transaction, and never of the state.
pub(crate) fn is_transient(key: &[u8]) -> bool {
    matches!(key.first(), Some(&RECEIPT | &NEW_EVENTS | &SKIP))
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
pub(crate) fn is_written_once(key: &[u8]) -> bool {
    key.len() == 17 && key[0] == REPLY
}

/// Key of a single value by name.
pub fn system(name: &str) -> Key {
    let mut key = Vec::with_capacity(1 + name.len());
    key.push(SYSTEM);
    key.extend_from_slice(name.as_bytes());
    key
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
    use protocol::meta::LockResource;
    use protocol::{EntryName, InodeId};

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
