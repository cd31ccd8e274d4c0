//! How each table is backed up. A new table does not compile until it is listed here.

use crate::state::key::Table;

/// What becomes of a table's rows in snapshots, restores and streams.
enum Backup {
    /// They are part of an inode's [`Description`](crate::tree::description::Description).
    Described,
    /// They come back with a directory's entries.
    Names,
    /// They come back with a file's bytes.
    Contents,
    /// They follow from other rows.
    Derived,
    /// They end with a session.
    OfSession,
    /// They belong to no tree. `zabfs metadata backup` has them.
    OfCluster,
}

#[deny(clippy::wildcard_enum_match_arm)]
const fn backup(table: Table) -> Backup {
    use Table::*;
    match table {
        INODE | XATTR | ZNODE | QUOTA => Backup::Described,
        DENTRY | ORDER | LINK | LONG_NAME => Backup::Names,
        INLINE => Backup::Contents,
        TOTALS | PENDING | HOME | SWEEP | PURGE | MEASURE => Backup::Derived,
        HOLD | PIN | SESSION | REPLY | LOCK | OWNED | ENDING | WRITER | ZNODE_SESSION | EPHEMERAL
        | ORPHANING | NAMED | CLAIM | BARRIER | INSTANCE | STAGING | ALLOWANCE | ALLOWED
        | ALLOWANCE_BELOW | WRITE_BEHIND | RESERVED | GRACE | EPHEMERAL_COUNT | SCOPE => Backup::OfSession,
        SYSTEM | MAP | PG | EVENT | RECEIPT | PERMISSION | QUEUE | RECORD | WATCHED | CHANGE | FORMER
        | FORMER_AGE | EVENT_BLOCK | AUTHORITY | TOKEN | CERTIFICATE | REVOKED | ABSENT | DATES | EXPIRY
        | JOURNAL | TRASH | TRASHED | TRASH_DUE | TRASH_PATH | SNAPSHOT | SNAPSHOTS_OF | SNAPSHOT_NAME
        | SNAPSHOT_WORK | HISTORY | COVER | CHANGED | SCHEDULE | SNAPSHOT_HOLDS | SNAPSHOT_GATES | MIRROR
        | ACCESS_KEY | NEW_EVENTS | SKIP => Backup::OfCluster,
    }
}

/// One bit for each table with history.
const WITH_HISTORY: u128 = {
    let (mut bits, mut index) = (0, 0);
    while index < Table::ALL.len() {
        if matches!(backup(Table::ALL[index]), Backup::Described | Backup::Names | Backup::Contents) {
            bits |= 1 << Table::ALL[index] as u8;
        }
        index += 1;
    }
    bits
};

/// Whether snapshots keep a table's rows. The keys of such a table begin with the inode that owns the row.
pub(crate) fn has_history(table: u8) -> bool {
    WITH_HISTORY.checked_shr(table.into()).is_some_and(|bits| bits & 1 == 1)
}

/// Those tables, in the order of their bytes.
pub(crate) fn with_history() -> impl Iterator<Item = u8> {
    Table::ALL.iter().map(|table| *table as u8).filter(|table| has_history(*table))
}
