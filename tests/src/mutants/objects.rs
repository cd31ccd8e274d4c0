//! The known bugs of objects, most of them from other S3 gateways.

use super::{Mutant, Suite, mutant};

const CORE: &[Suite] = &[Suite::Core];

pub(super) const MUTANTS: &[Mutant] = &[
    mutant(
        "puts-ignore-their-condition",
        "objects: conditions",
        &[Suite::Library],
        "several conditional writers win",
    ),
    mutant(
        "etags-outlive-their-bytes",
        "objects: ETags",
        CORE,
        "a file that a mount has written keeps its MD5",
    ),
    mutant(
        "listings-do-not-look-back",
        "objects: order",
        CORE,
        "a listing that resumes at 'a-1' misses 'a/x'",
    ),
    mutant("implicit-directories-stay", "objects: deleting", CORE, "a directory outlives its last key"),
    mutant("retried-parts-go-in-place", "objects: multipart", CORE, "a retry that fails damages a part"),
    mutant(
        "first-sync-trusts-the-lease",
        "data: flushes",
        &[Suite::Contents],
        "a sync under a new lease leaves out what earlier writers have not synced",
    ),
];
