//! The known bugs of snapshots and their copies.

use super::{Mutant, Suite, mutant};

const WORLDS: &[Suite] = &[Suite::Snapshots];
const COPIES: &[Suite] = &[Suite::Backup, Suite::Snapshots];

pub(super) const MUTANTS: &[Mutant] = &[
    mutant(
        "snapshots-show-live-rows",
        "instant",
        WORLDS,
        "a snapshot reads the live row although one was saved",
    ),
    mutant("snapshots-ignore-leases", "instant", WORLDS, "a snapshot is taken while mounts may be writing"),
    mutant(
        "pending-snapshots-outlive-interruptions",
        "instant",
        &[Suite::Core],
        "a snapshot becomes ready although writes that it shows may be lost",
    ),
    mutant(
        "snapshots-need-no-barrier",
        "instant",
        &[Suite::Core],
        "a snapshot is ready before its bytes are durable",
    ),
    mutant(
        "snapshots-keep-no-inodes",
        "instant",
        WORLDS,
        "a removed file is destroyed although a snapshot has it",
    ),
    mutant("trims-have-no-stamp", "instant", WORLDS, "a truncation drops bytes that a snapshot shows"),
    mutant("writes-have-no-stamp", "instant", WORLDS, "a write overwrites bytes that a snapshot shows"),
    mutant("coverage-follows-moves", "coverage", WORLDS, "what moves between trees changes its snapshots"),
    mutant(
        "changes-go-with-their-snapshot",
        "diff",
        WORLDS,
        "a diff misses what changed after a deleted snapshot",
    ),
    mutant("new-holes-are-no-changes", "diff", WORLDS, "a stream leaves out new holes"),
    mutant(
        "truncations-are-no-changes",
        "diff",
        COPIES,
        "a stream leaves out truncations that data servers have not seen",
    ),
    mutant("phases-are-not-journaled", "diff", COPIES, "a receiver resumes at the first phase"),
    mutant(
        "reads-of-snapshots-are-not-confirmed",
        "deletion",
        WORLDS,
        "a read of a deleted snapshot shows live bytes",
    ),
    mutant(
        "saving-has-a-limit",
        "batches",
        WORLDS,
        "an acknowledged batch is refused because it saves too much",
    ),
    mutant("uncovered-inodes-are-saved", "reclaim", WORLDS, "files without a snapshot get history"),
];
