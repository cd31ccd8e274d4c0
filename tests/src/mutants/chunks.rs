//! The known bugs of chunk stores.

use super::{Mutant, Suite, mutant};

const CHUNKS: &[Suite] = &[Suite::Chunks];

pub(super) const MUTANTS: &[Mutant] = &[
    mutant(
        "cut-journal-passes-for-whole",
        "data 7.1",
        CHUNKS,
        "a store that left acknowledged writes out says that it lost none",
    ),
    mutant(
        "index-goes-without-space",
        "data: bounds",
        CHUNKS,
        "a store takes more on a disk that others filled up, until its index finds no space",
    ),
    mutant(
        "damaged-index-is-opened-again",
        "data: rot",
        CHUNKS,
        "a server whose index rotted joins and stops again and again",
    ),
    mutant("fsync-without-contents", "data: store", CHUNKS, "a sync leaves the extents out"),
    mutant("failed-data-fsync-ignored", "data: store", CHUNKS, "a failed sync counts as done"),
    mutant("written-before-the-write", "data: store", CHUNKS, "a transaction counts as written before it is"),
    mutant(
        "checkpoint-before-the-journal",
        "data: store",
        CHUNKS,
        "a checkpoint covers what is not durable yet",
    ),
    mutant(
        "checkpoint-before-its-blocks",
        "data: store",
        CHUNKS,
        "a checkpoint is published before its blocks are synced",
    ),
    mutant(
        "checkpoint-takes-others-files",
        "data: store",
        CHUNKS,
        "a checkpoint's sync takes the files that an fsync at the same time answers for",
    ),
    mutant(
        "journal-freed-before-the-checkpoint",
        "data: store",
        CHUNKS,
        "the journal is used again before the checkpoint is durable",
    ),
    mutant(
        "extents-freed-at-once",
        "data: store",
        CHUNKS,
        "freed blocks are used again before the transaction that frees them is durable",
    ),
    mutant(
        "bitmap-forgets-allocations",
        "data: store",
        CHUNKS,
        "a checkpoint forgets which blocks are in use",
    ),
    mutant(
        "damaged-frame-is-a-torn-tail",
        "data: store",
        CHUNKS,
        "damage below the durable end is cut as if it were a torn tail",
    ),
    mutant("torn-frame-is-damage", "data: store", CHUNKS, "a torn tail counts as damage"),
    mutant("torn-frame-replayed", "data: store", CHUNKS, "a frame is replayed whose checksum does not match"),
    mutant(
        "frames-of-the-dead-replayed",
        "data: store",
        CHUNKS,
        "frames of an earlier incarnation are replayed",
    ),
    mutant(
        "record-without-its-contents",
        "data: store",
        CHUNKS,
        "a record is replayed whose contents did not reach the disk",
    ),
    mutant("unclean-stop-forgotten", "data 7.1", CHUNKS, "an unclean stop is not noticed"),
    mutant(
        "merge-not-verified",
        "data: checksums",
        CHUNKS,
        "a partial write gives a rotten block a valid checksum",
    ),
    mutant(
        "ingest-not-verified",
        "data: checksums",
        CHUNKS,
        "what a client sends is not compared with its checksum",
    ),
    mutant(
        "partial-block-forgets-the-rest",
        "data: merge",
        CHUNKS,
        "a partial write makes the rest of its block zero",
    ),
    mutant(
        "merge-from-a-stale-base",
        "data: merge",
        CHUNKS,
        "a partial write does not see an earlier one of its transaction",
    ),
    mutant(
        "range-delete-takes-the-next",
        "data: store",
        CHUNKS,
        "deleting a range deletes the object behind it",
    ),
    mutant(
        "refused-write-keeps-its-space",
        "data: full",
        CHUNKS,
        "a refused write keeps the space it had taken",
    ),
    mutant("reserve-for-everybody", "data: full", CHUNKS, "ordinary writes use the reserve"),
    mutant(
        "older-superblock-is-believed",
        "data 7.1",
        CHUNKS,
        "rot in the newer superblock hides an unclean stop",
    ),
    mutant("free-space-is-kept", "data: space", CHUNKS, "a store never gives blocks back to its file system"),
];
