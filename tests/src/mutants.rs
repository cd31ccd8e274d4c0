//! The known bugs that `scripts/mutants` brings back, and which suite has to notice each.
//!
//! `zab::mutant` (`protocol::mutant` where zab is not seen) is the switch, and only the patches in `tests/mutants` use it.
//! Every switch has a row here or in a submodule, and every row a switch (a test compares).

mod chunks;
mod clients;
mod data;
mod leases;
mod objects;
mod snapshots;
mod stripes;

/// Something that may notice a bug. Each is a bounded run with fixed seeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suite {
    /// Whole metadata clusters, simulated.
    Sim,
    /// The same with data servers that hold contents.
    Contents,
    /// The same with snapshots.
    Snapshots,
    /// The same without contents, and with a client of the library beside the mounts.
    Library,
    /// The same as `Sim`, with mounts that often lose deferred work.
    Losses,
    /// Only the simulated workloads that starve threads.
    Overloaded,
    /// The same with seeds in which a page is filled during a cached write, which few reach.
    Refills,
    /// zab alone, simulated.
    ZabSim,
    /// zab, one rule per test.
    Paper,
    /// What simulated zab peers do are steps of the model.
    Model,
    /// The core of a leader, one rule per test.
    Core,
    /// The namespace beside its model.
    Namespace,
    /// Unit tests of the metadata server, its log on failing disks among them.
    Units,
    /// A placement group: its rules, and its simulation.
    Groups,
    /// The same with erasure coding and compression.
    Stripes,
    /// The chunk store: beside its model, on disks that fail, lose and damage.
    Chunks,
    /// The client library, beside small servers.
    Client,
    /// Streams and their receiver.
    Backup,
    /// ZooKeeper's protocol, beside a toy tree.
    Port,
}

/// A known bug.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// As in its patch.
    pub name: &'static str,
    /// The row of the list of other implementations' bugs, or the rule of the design; begins with "data" where it is
    /// about file contents.
    pub lesson: &'static str,
    /// What is broken.
    pub broken: &'static str,
    /// Who has to notice, in the order in which they are asked.
    pub suites: &'static [Suite],
}

use Suite::{Core, Model, Namespace, Paper, Port, Sim, Units, ZabSim};

const ZAB: &[Suite] = &[Paper, ZabSim, Sim, Model];
const CLUSTER: &[Suite] = &[Core, Units, Sim];
const STATE: &[Suite] = &[Core, Sim, Namespace];
const BYTES: &[Suite] = &[Namespace];
const UNITS: &[Suite] = &[Units, Sim];

const fn mutant(
    name: &'static str,
    lesson: &'static str,
    suites: &'static [Suite],
    broken: &'static str,
) -> Mutant {
    Mutant { name, lesson, broken, suites }
}

/// All of them.
pub fn all() -> impl Iterator<Item = &'static Mutant> {
    MUTANTS
        .iter()
        .chain(data::MUTANTS)
        .chain(chunks::MUTANTS)
        .chain(clients::MUTANTS)
        .chain(leases::MUTANTS)
        .chain(snapshots::MUTANTS)
        .chain(objects::MUTANTS)
        .chain(stripes::MUTANTS)
}

/// Those of zab, of the metadata and of mounts.
const MUTANTS: &[Mutant] = &[
    mutant(
        "no-proposals-before-newleader-ack",
        "1",
        ZAB,
        "proposals skip followers that did not acknowledge NEWLEADER",
    ),
    mutant("repetition-is-a-fault", "2", ZAB, "a message that comes twice ends the session"),
    mutant(
        "uptodate-carries-the-ack",
        "3",
        ZAB,
        "UPTODATE carries what was acknowledged, not what is committed",
    ),
    mutant(
        "newleader-acked-before-disk",
        "4, 9",
        ZAB,
        "NEWLEADER is acknowledged before history and epoch are on disk",
    ),
    mutant("counter-of-32-bits", "26", &[Paper], "an epoch has no room for more than 2³² transactions"),
    mutant("ack-before-disk", "5", ZAB, "acks claim what is in memory"),
    mutant(
        "waiting-voters-do-not-count",
        "⚠ election",
        &[Paper],
        "who waits for a candidate since an earlier round is no vote for it",
    ),
    mutant(
        "own-absence-counts",
        "⚠ election",
        &[Paper],
        "who did not run for a while takes the others for silent",
    ),
    mutant(
        "silence-is-never-usual",
        "⚠ election",
        &[Paper],
        "who hears late because of its work takes the others for silent",
    ),
    mutant(
        "kept-locks-outlive-their-session",
        "locks",
        BYTES,
        "locks that a session kept are never free again",
    ),
    mutant("locks-are-kept-from-their-holders", "locks", BYTES, "a session keeps locks that others hold"),
    mutant("kept-locks-are-granted", "locks", BYTES, "the cluster grants what a session keeps"),
    mutant(
        "log-outgrows-checkpoints",
        "⚠ bounds",
        &[Paper],
        "a follower takes ever more while its checkpoints lag",
    ),
    mutant(
        "backlog-at-once",
        "⚠ election",
        &[Paper],
        "a new leader delivers all that it inherited in one turn",
    ),
    mutant(
        "outrun-snapshots-go-on",
        "⚠ bounds",
        &[Paper],
        "a snapshot is sent to its end although the log behind it is gone",
    ),
    mutant(
        "everybody-is-dispensable",
        "⚠ repair",
        &[Paper],
        "a server gives up its damaged state while the others need it",
    ),
    mutant("epoch-before-history", "6", ZAB, "the epoch is written before the history that it stands for"),
    mutant("unsynced-acks-commit", "7", ZAB, "acks count before the ack of NEWLEADER"),
    mutant("commit-before-uptodate", "8", ZAB, "a COMMIT before UPTODATE delivers"),
    mutant(
        "archive-serves-cut-entries",
        "10",
        UNITS,
        "a follower is sent entries of the archive that were cut",
    ),
    mutant("transfer-trusts-the-receiver", "13", UNITS, "a resumed transfer keeps rows that have changed"),
    mutant("log-with-holes", "10", ZAB, "entries are taken that are no neighbours"),
    mutant("diff-across-a-gap", "11", ZAB, "a DIFF starts where the log starts, whatever the follower has"),
    mutant("snapshot-in-memory", "13", ZAB, "the last zxid moves before the snapshot is durable"),
    mutant(
        "next-role-before-the-disk",
        "9, 14, 17",
        ZAB,
        "a new role begins while the old one's writes are under way",
    ),
    mutant("failed-fsync-ignored", "15", UNITS, "a server goes on after a failed fsync"),
    mutant(
        "speculation-outlives-the-role",
        "16, ⚠ layers",
        CLUSTER,
        "a deposed leader keeps what it had proposed",
    ),
    mutant("promise-in-memory", "18", ZAB, "an epoch is promised before the promise is on disk"),
    mutant("epoch-told-before-disk", "18", ZAB, "a candidate names its epoch before that is on disk"),
    mutant("promise-goes-back", "18", ZAB, "a promise is given for an older epoch than the last"),
    mutant(
        "snapshot-keeps-the-log",
        "19, ⚠ record",
        ZAB,
        "what is left of the log before a snapshot stays valid",
    ),
    mutant(
        "old-log-removed-before-the-record",
        "19, 30",
        UNITS,
        "the old log goes before the record names the new one",
    ),
    mutant("checkpoint-without-sessions", "20", CLUSTER, "a checkpoint holds the tree and not the sessions"),
    mutant(
        "checkpoint-holds-speculation",
        "20, ⚠ layers",
        CLUSTER,
        "a checkpoint holds what is not committed",
    ),
    mutant("expiry-leaves-locks", "21", STATE, "the end of a session leaves its locks"),
    mutant("expiry-leaves-pins", "21", STATE, "the end of a session leaves its pins"),
    mutant(
        "expiry-leaves-holds",
        "21, ⚠ extension",
        STATE,
        "the end of a session leaves its extension marks",
    ),
    mutant("read-without-a-round", "22", CLUSTER, "reads are answered without lease or round"),
    mutant("read-joins-an-older-round", "22", ZAB, "a round confirms reads that came after it began"),
    mutant("lease-outlives-guard", "22", ZAB, "the leader's lease is longer than its followers' guards"),
    mutant(
        "followers-guard-nothing",
        "22",
        ZAB,
        "followers elect although they have just heard their leader",
    ),
    mutant(
        "no-guard-after-restart",
        "22",
        ZAB,
        "a restarted voter does not wait out the lease that it took part in",
    ),
    mutant("torn-tail-is-damage", "30", UNITS, "a torn tail counts as damage"),
    mutant("damage-is-a-torn-tail", "⚠ damage", UNITS, "damage counts as a torn tail"),
    mutant("damaged-log-votes", "⚠ damage", ZAB, "a server votes with a damaged log"),
    mutant("log-purged-ahead-of-checkpoint", "30", ZAB, "the log is purged up to what was delivered"),
    mutant("no-fsync", "4, 5", UNITS, "the log is written and not synced"),
    mutant("hung-disk-leads", "32", ZAB, "a leader whose disk hangs leads on"),
    mutant(
        "shared-stall-counts",
        "32",
        ZAB,
        "a leader steps down because a disk stalls that all servers share",
    ),
    mutant("minority-is-quorum", "(paper)", ZAB, "half of the voters decide"),
    mutant(
        "newer-history-ignored",
        "(paper)",
        ZAB,
        "a candidate leads although a promise came with a newer history",
    ),
    mutant("no-truncation", "(paper)", ZAB, "a follower keeps what its leader does not have"),
    mutant(
        "delivery-before-disk",
        "⚠ layers",
        ZAB,
        "committed transactions are applied before they are on the own disk",
    ),
    mutant(
        "wiped-voter-votes",
        "⚠ voter",
        ZAB,
        "the number suffices: an empty directory votes and acknowledges",
    ),
    mutant("new-membership-decides", "⚠ membership", ZAB, "a change counts alone while it is in the log"),
    mutant("old-membership-decides", "⚠ membership", ZAB, "a change counts for nothing until it commits"),
    mutant("reads-see-speculation", "⚠ layers", CLUSTER, "reads see what is not committed"),
    mutant("answer-before-commit", "⚠ layers", CLUSTER, "changes are answered when they are proposed"),
    mutant("retry-is-executed-again", "exactly once", CLUSTER, "a repeated request is carried out again"),
    mutant(
        "new-leader-forgets-replies",
        "exactly once",
        CLUSTER,
        "a new leader does not know the replies of the old one",
    ),
    mutant("time-goes-back", "time", STATE, "transactions take the leader's clock as it is"),
    mutant("only-the-last-truncation", "⚠ truncation", BYTES, "an inode remembers its last truncation only"),
    mutant(
        "mark-not-cut-at-expiry",
        "⚠ extension",
        BYTES,
        "the end of a writer does not cut what it wrote past the size",
    ),
    mutant(
        "heartbeat-without-a-round",
        "⚠ heartbeat",
        CLUSTER,
        "a heartbeat is answered without a quorum round",
    ),
    mutant(
        "renewal-of-an-ending-session",
        "⚠ heartbeat",
        CLUSTER,
        "a heartbeat renews a session whose end is proposed",
    ),
    mutant("sessions-end-early", "⚠ heartbeat", UNITS, "sessions end before their owners count on it"),
    mutant(
        "new-leader-counts-its-absence",
        "⚠ heartbeat",
        CLUSTER,
        "time without a leader counts against sessions",
    ),
    mutant("servers-pause-counts", "⚠ heartbeat", UNITS, "the leader's own pauses count against sessions"),
    mutant("expiry-without-a-fence", "⚠ fencing", STATE, "a session ends without a fence epoch"),
    mutant("two-holders", "locks", STATE, "a lock is granted to everybody"),
    mutant("close-keeps-the-pin", "pins", CLUSTER, "the last close leaves the pin of a file without a name"),
    mutant(
        "open-of-what-is-being-let-go",
        "pins",
        CLUSTER,
        "a session opens a nameless file whose pin it is giving back",
    ),
    mutant(
        "resumed-session-stays-unknown",
        "pins",
        CLUSTER,
        "whoever asks for its session again counts as having everything open",
    ),
    mutant(
        "sealed-files-are-read",
        "P1",
        &[Core],
        "a write into several objects is read by others before all of it is there",
    ),
    mutant(
        "deferred-times-stay-hidden",
        "deferral",
        STATE,
        "times are told although another session may have newer ones",
    ),
    mutant(
        "expiry-forgets-deferred-times",
        "deferral",
        STATE,
        "the end of a session leaves the times of what it overwrote",
    ),
    mutant(
        "times-are-set-over-deferred-ones",
        "deferral",
        STATE,
        "times are set although another session has older ones to commit",
    ),
    mutant(
        "others-read-up-to-the-committed-end",
        "deferral",
        &[Core],
        "a file is read by others while its writer alone knows where it ends",
    ),
    mutant(
        "expiry-cuts-what-was-appended",
        "deferral",
        STATE,
        "the end of a session cuts what it appended without a commit",
    ),
    mutant(
        "forgotten-replies-keep-pins",
        "pins",
        CLUSTER,
        "a reply that is forgotten leaves the pin that it kept",
    ),
    mutant(
        "silence-ends-a-session",
        "caching: silence",
        &[Sim],
        "a silent mount's session ends although nobody needs it",
    ),
    mutant(
        "changes-go-on-after-a-loss",
        "caching: deferral",
        &[Suite::Losses],
        "a mount that has dropped work takes more changes",
    ),
    mutant(
        "a-rename-succeeds-twice",
        "caching: kernel",
        &[Sim],
        "the kernel finds a moved file under both names",
    ),
    mutant(
        "short-fills-become-zeros",
        "caching: pages",
        &[Suite::Losses],
        "a READ is answered short of the kernel's size",
    ),
    mutant(
        "reads-end-at-an-old-size",
        "caching: pages",
        &[Suite::Losses],
        "a read goes on although the kernel discarded the size",
    ),
    mutant(
        "dropped-changes-are-overtaken",
        "caching: library",
        &[Suite::Library],
        "a call does not wait for a change whose future was dropped",
    ),
    mutant(
        "lost-changes-are-not-reported",
        "caching: deferral",
        &[Suite::Losses],
        "lost changes give no EIO later",
    ),
    mutant(
        "preparations-are-not-sliced",
        "⚠ bounded turns",
        &[Core],
        "a large multi or the end of a session is prepared in one turn",
    ),
    mutant(
        "ephemerals-go-in-slices",
        "⚠ bounded turns",
        &[Core],
        "the ephemeral znodes of a session go at several revisions",
    ),
    mutant(
        "forwarded-twice",
        "⚠ ZooKeeper",
        &[Core],
        "the leader executes a request that is forwarded again",
    ),
    mutant(
        "a-new-leader-cuts-writers",
        "⚠ ZooKeeper",
        &[Port],
        "a change of leader closes the connections that have writes in flight",
    ),
    mutant(
        "pings-need-no-quorum",
        "⚠ ZooKeeper",
        &[Port],
        "a server without a quorum keeps its clients beyond their sessions",
    ),
    mutant(
        "listings-miss-changes",
        "⚠ ZooKeeper",
        &[Port],
        "a listing in pages lacks what changed between them",
    ),
    mutant("timeouts-never-grow", "⚠ election", &[Paper], "needless elections do not lengthen the timeout"),
    mutant("slow-disk-leads", "⚠ election", &[Paper], "a leader with a slow disk keeps its office"),
    mutant(
        "recalls-have-no-deadline",
        "⚠ recalls",
        &[Core],
        "a mount that is stuck keeps others waiting for ever",
    ),
    mutant(
        "evictions-ignore-the-data-servers",
        "⚠ recalls",
        &[Core],
        "a mount is evicted while the data servers are away",
    ),
    mutant(
        "evictions-take-locks-early",
        "⚠ recalls",
        &[Core],
        "an evicted mount loses its locks before its timeout",
    ),
    mutant(
        "leases-block-paths-below",
        "⚠ recalls",
        &[Core],
        "a directory is leased although other mounts pass through it",
    ),
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::path::Path;

    fn switches(directory: &Path, found: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(directory).expect("a directory of sources").flatten() {
            let path = entry.path();
            if path.is_dir() {
                switches(&path, found);
            } else if path.extension().is_some_and(|extension| extension == "rs" || extension == "patch") {
                let text = std::fs::read_to_string(&path).expect("a source file");
                let names = text.split("mutant!(\"").skip(1).filter_map(|rest| rest.split('"').next());
                found.extend(names.map(str::to_owned));
            }
        }
    }

    #[test]
    fn every_switch_has_a_row_and_every_row_a_switch() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace");
        let mut found = BTreeSet::new();
        switches(&root.join("tests/mutants"), &mut found);
        let listed: BTreeSet<String> = all().map(|mutant| mutant.name.to_owned()).collect();
        assert_eq!(listed.len(), all().count(), "a name is listed twice");
        assert_eq!(found, listed);
    }

    #[test]
    fn the_sources_have_no_switch() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace");
        let mut found = BTreeSet::new();
        for entry in std::fs::read_dir(root).expect("the workspace").flatten() {
            let sources = entry.path().join("src");
            if sources.is_dir() {
                switches(&sources, &mut found);
            }
        }
        assert!(found.is_empty(), "these belong in patches of tests/mutants: {found:?}");
    }

    #[test]
    fn every_patch_applies() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace");
        let patches: Vec<_> =
            std::fs::read_dir(root.join("tests/mutants")).expect("the patches").flatten().collect();
        assert!(patches.len() >= leases::MUTANTS.len());
        for path in patches.iter().map(std::fs::DirEntry::path) {
            let mut patch = std::process::Command::new("patch");
            patch
                .args(["--dry-run", "--strip=1", "--fuzz=0", "--batch", "--forward", "--quiet"])
                .current_dir(root);
            let status = patch.arg("--input").arg(&path).status().expect("patch(1) is installed");
            assert!(status.success(), "{} does not apply any more", path.display());
        }
    }
}
