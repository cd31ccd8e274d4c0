//! What must hold of mounts. A failure begins with one of these names.

use std::collections::BTreeMap;

use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Invariant {
    /// The calls of all mounts have one order that keeps real time and explains every result.
    Linearizable,
    /// A write across a chunk boundary is seen whole or not at all.
    WritesAreAtomic,
    /// Of several mounts that make the same rename, one succeeds.
    RenamesSucceedOnce,
    /// Beside another mount's resizes, a cached read neither ends early nor shows the kernel's padding.
    ReadsEndWithTheFile,
    /// Beside an extension on its own mount, `stat` shows the growth that another mount has finished.
    StatShowsGrowth,
    /// After a GETATTR beside other calls, the kernel checks access against the mode that another mount has set.
    AccessFollowsModes,
    /// A user's `chmod` takes no effect after another mount has given the file away.
    FormerOwnersChangeNothing,
    /// No change that is under way lands after another mount has taken the right to it away.
    RevokedRightsChangeNothing,
    /// A size that a caller takes late zeroes no mapped byte of a file that only grows.
    MappingsKeepTheirBytes,
    /// A change whose caller got no result takes effect before its session ends, or never.
    FencedSessionsChangeNothing,
    /// A mapping shows a write soon after it returned, and `sendfile` does after `fstat`.
    PagesBecomeFresh,
    /// A change that returned shows as a newer mtime on every mount.
    ChangesShowInMtime,
    /// An open file stays readable while its mount's session lives, whoever unlinks it.
    OpenFilesSurvive,
    /// Synced data survives any power loss, and truncated data never returns.
    SyncedDataSurvives,
    /// After a lost session, a mount's private tree is the result of a prefix of its changes. So a renamed file has the bytes
    /// that were written before the rename.
    CrashesLeaveAPrefix,
    /// That prefix includes everything that was synced, and on a strict mount everything that returned.
    SyncedChangesSurvive,
    /// Another mount sees the changes that have returned, and nothing that is lost later.
    SeenChangesSurvive,
    /// Lost changes were acknowledged within one second. A healthy cluster commits a change within that time.
    LossesAreBounded,
    /// A mount that loses changes and keeps running reports `EIO`.
    LossesAreReported,
    /// After such a loss no change lands until the mount is resumed, unless it has `errors=continue`.
    NoChangeFollowsALoss,
    /// A mount that is silent keeps its session, deferred work, nameless files and locks while nobody needs them.
    SilenceCostsNoWork,
    /// Nobody is told that a lock is held by a session whose timeout has passed.
    StaleSessionsYield,
    /// One exclusive mount has a directory at a time, and its predecessor changes nothing, also after `zabfs resume`.
    ExclusiveMountsExclude,
    /// A directory never holds more than its quota, and only the call that would exceed it gets `EDQUOT`.
    QuotasHold,
    /// A file that was removed is in the trash, whether the removal was deferred or not.
    RemovalsReachTheTrash,
    /// No write through a fenced view lands after one with a newer token, and the ordinary path shows it at once.
    ViewsAreFenced,
    /// `stat` shows the same before and after a commit, on every mount.
    CommitsKeepAttributes,
    /// No two living sessions hold one exclusive lock.
    LocksExclude,
    /// A mount sends a chunk write only between the grant of a write lease and its return. That of a staged file comes
    /// between its ticket and its size.
    ChunkWritesHaveALease,
    /// Such a write shows the data server the fence that came with the grant, or a newer one.
    ChunkWritesShowTheFence,
    /// A snapshot equals the tree at one instant of its `create`, unless that names a silent mount.
    SnapshotsShowOneInstant,
    /// It shows the same ever after, on every mount.
    SnapshotsNeverChange,
    /// It has exactly the inodes that were below its directory at that instant.
    CoverageIsReachability,
    /// A directory that receives the changes between snapshots equals the last one, also after interruptions.
    MirrorsEqualSnapshots,
    /// A restored tree equals its snapshot, also after interruptions, and the files outside it keep their contents.
    RestoresEqualSnapshots,
    /// A read that races a snapshot's deletion gives the right bytes, or fails.
    DeletedSnapshotsAreRightOrStale,
    /// Files that no snapshot covers save nothing, and nothing that was saved outlives the last snapshot.
    SnapshotsLeaveNothing,
    /// Of conditional PUTs from one state of an object at most one succeeds, and a GET has the last one's ETag and bytes.
    ObjectsChangeAtomically,
    /// A gateway sees a file that a mount has closed, and the mount sees the object that has replaced it.
    ObjectsAreFiles,
    /// No kernel timeout that is taken promptly ends after the session's horizon.
    TimeoutsEndByTheHorizon,
    /// One that a starved caller takes late shows nothing stale after a recall.
    LateTimeoutsAreRevoked,
    /// After a suspension, the target of a rename is the file that the rename has moved.
    RenamesCarryNoStaleName,
    /// Soon after a suspension, the kernel has no attributes from before it.
    SuspensionsAreNoticed,
    /// Absent names get no kernel timeout.
    AbsentNamesAreNotCached,
    /// INVAL_ENTRY, which detaches nested mounts, is sent only for names that are being removed.
    OnlyRemovedNamesAreInvalidated,
    /// Writable descriptors, and all descriptors of a strict mount, bypass the page cache.
    WritersAreDirect,
    /// In a healthy cluster no call starves, and a dead reader delays a writer by 4 s at most.
    WaitsAreBounded,
    /// A call fails only for a documented reason, and the client does not panic.
    NoUnexpectedError,
}

impl Invariant {
    pub(super) fn violated(self, details: &str) -> String {
        format!("{self:?}: {details}")
    }
}

/// How often each invariant was checked in a situation in which a bug could have violated it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exercised(BTreeMap<Invariant, u64>);

impl Exercised {
    pub(super) fn note(&mut self, invariant: Invariant, is_exercised: bool) {
        if is_exercised {
            *self.0.entry(invariant).or_default() += 1;
        }
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Self) {
        other.0.iter().for_each(|(invariant, count)| *self.0.entry(*invariant).or_default() += count);
    }

    /// The names of the invariants that passed only because their situation never arose.
    pub fn missing(&self) -> Vec<String> {
        let missing = Invariant::value_variants().iter().filter(|invariant| !self.0.contains_key(invariant));
        missing.map(|invariant| format!("{invariant:?}")).collect()
    }
}
