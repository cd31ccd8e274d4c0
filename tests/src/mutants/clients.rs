//! The known bugs of the clients of data servers.

use super::{Mutant, Suite, mutant};

const CLIENT: &[Suite] = &[Suite::Client];

pub(super) const MUTANTS: &[Mutant] = &[
    mutant(
        "members-asked-before-the-fence-is-shown",
        "data: ⚠ fencing",
        CLIENT,
        "a client that heard of a fenced session reads from a member before it asked the primary",
    ),
    mutant(
        "loss-is-told-to-one-file",
        "data: P2",
        CLIENT,
        "of the files whose writes may be lost only the one that is synced first hears of it",
    ),
    mutant(
        "retry-under-a-new-number",
        "data: P6",
        CLIENT,
        "what met a primary that takes over begins again as a new operation",
    ),
    mutant(
        "low-water-mark-runs-ahead",
        "data: P6",
        CLIENT,
        "the low-water mark passes operations that are in flight",
    ),
    mutant(
        "old-writes-under-a-new-session",
        "data: ⚠ fenced client",
        CLIENT,
        "operations of a lost session are sent under the next one",
    ),
    mutant(
        "spill-without-a-sync",
        "data: P2",
        CLIENT,
        "bytes leave the znode before data servers have synced them",
    ),
    mutant(
        "extension-without-a-mark",
        "data: ⚠ extension",
        CLIENT,
        "bytes past the size go to data servers without the hold",
    ),
    mutant(
        "writes-go-on-without-their-lock",
        "data: ⚠ fenced client",
        CLIENT,
        "a file whose lock was lost can be changed",
    ),
    mutant(
        "fenced-client-goes-on",
        "data: ⚠ fenced client",
        CLIENT,
        "being fenced is taken for a passing trouble",
    ),
    mutant(
        "lost-writes-are-not-reported",
        "data: ⚠ fenced client",
        CLIENT,
        "unsynced writes of a lost session leave no error behind",
    ),
    mutant("fence-not-shown", "data: ⚠ fencing", CLIENT, "operations do not carry the newest fence"),
    mutant(
        "write-acknowledged-before-all-groups",
        "data: P2",
        CLIENT,
        "a write is acknowledged when its first chunk is written",
    ),
    mutant("fsync-waits-for-one-group", "data: P2", CLIENT, "an fsync waits for one server"),
    mutant("fsync-forgets-a-group", "data: P2", CLIENT, "a sync leaves groups out that were written to"),
    mutant(
        "scattered-sync-forgets-a-group",
        "data: P2",
        CLIENT,
        "groups that part during a sync are not all synced",
    ),
    mutant(
        "sync-asks-who-does-not-lead",
        "data: P2",
        CLIENT,
        "one server is asked to sync groups that it does not lead",
    ),
    mutant("failed-sync-is-forgotten", "data: P2", CLIENT, "what a failed sync owes is forgotten"),
    mutant("failed-fsync-cleans-the-file", "data: P2", CLIENT, "a failed fsync makes the file clean"),
    mutant(
        "damage-on-the-way-is-read",
        "data: checksums",
        CLIENT,
        "bytes that were damaged on their way are returned",
    ),
    mutant(
        "near-read-not-verified",
        "data: checksums",
        CLIENT,
        "what lies on the disk by now is returned although it is something else",
    ),
    mutant(
        "answer-of-an-older-map-is-taken",
        "data 7.5",
        CLIENT,
        "what a member read counts although the metadata leader knows a newer map",
    ),
    mutant(
        "bytes-read-ahead-are-not-confirmed",
        "data 7.5",
        CLIENT,
        "what was read ahead is returned although somebody wrote since",
    ),
    mutant(
        "low-water-mark-of-another-group",
        "data 7.6",
        CLIENT,
        "a group is told that older writes are finished, which may still have to be repeated",
    ),
    mutant(
        "pieces-of-different-moments",
        "P1",
        CLIENT,
        "a read of several chunks shows a write and lacks one that had returned before",
    ),
    mutant(
        "end-of-another-moment",
        "P1",
        CLIENT,
        "a read up to the end shows a write and lacks an append that had returned before",
    ),
    mutant("older-map-taken", "data: map", CLIENT, "an older map replaces a newer one"),
];
