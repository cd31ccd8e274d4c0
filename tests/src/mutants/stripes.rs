//! Bugs that break the invariants of erasure coding and compression.

use super::{Mutant, Suite, mutant};

const STRIPES: &[Suite] = &[Suite::Stripes];

pub(super) const MUTANTS: &[Mutant] = &[
    mutant(
        "partial-writes-promote-nothing",
        "data: stripes, reads",
        STRIPES,
        "a write to part of a coded block zeroes its rest",
    ),
    mutant(
        "members-read-coded-holes",
        "data: stripes, reads",
        STRIPES,
        "a member answers with zeros for coded bytes",
    ),
    mutant("snapshots-skip-coded-bytes", "data: stripes, reads", STRIPES, "coded bytes are saved as holes"),
    mutant(
        "covers-outlive-a-cut",
        "data: stripes, reads",
        STRIPES,
        "extending a chunk revives truncated bytes",
    ),
    mutant(
        "changed-chunks-are-freed",
        "data: stripes, transparency",
        STRIPES,
        "a job frees what a client wrote meanwhile",
    ),
    mutant(
        "coded-blocks-count-twice",
        "data: stripes, transparency",
        STRIPES,
        "an overwrite of coded blocks raises st_blocks",
    ),
    mutant(
        "scrubs-ignore-holes",
        "data: stripes, equal holes",
        STRIPES,
        "stored zeros pass for a coded hole",
    ),
    mutant(
        "puts-answer-before-the-disk",
        "data: stripes, freeing",
        STRIPES,
        "replicas are freed before the fragments are durable",
    ),
    mutant(
        "fragments-go-before-a-sync",
        "data: stripes, deletion",
        STRIPES,
        "a power cut brings back a record whose fragments are deleted",
    ),
    mutant("units-are-not-checked", "data: stripes, losses", STRIPES, "a wrong fragment gives wrong bytes"),
    mutant("stripes-ignore-domains", "data: stripes, losses", STRIPES, "one host gets too many fragments"),
    mutant(
        "orphans-stay",
        "data: stripes, leftovers",
        STRIPES,
        "a returning holder keeps replaced fragments",
    ),
];
