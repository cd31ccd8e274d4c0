//! Broken rules of `docs/CACHING.md`. Each is the patch of its name in `tests/mutants`, and has to fail its suite.

use super::{Mutant, Suite, mutant};

const SIM: &[Suite] = &[Suite::Sim];
const LOSSES: &[Suite] = &[Suite::Losses];
const DATA: &[Suite] = &[Suite::Contents];

pub(super) const MUTANTS: &[Mutant] = &[
    mutant(
        "recall-is-not-awaited",
        "caching: recall",
        SIM,
        "a change is proposed while its recall is on its way",
    ),
    mutant(
        "a-cached-source-is-overlooked",
        "caching: kernel",
        SIM,
        "a rename that outlasts the timeout of its source succeeds on two mounts",
    ),
    mutant(
        "sizes-overtake-staged-chunks",
        "caching: staging",
        DATA,
        "a batch leaves before the data servers have the files that it stages",
    ),
    mutant(
        "allowances-are-not-set-aside",
        "caching: quotas",
        &[Suite::Core],
        "a synchronous change takes the room of an allowance",
    ),
    mutant("names-are-not-recalled", "caching: conflicts", SIM, "removing a link recalls no name"),
    mutant(
        "entries-bypass-leases",
        "caching: conflicts",
        SIM,
        "a change of a directory's entries recalls nothing of the directory",
    ),
    mutant(
        "body-is-leased-beside-a-writer",
        "caching: write leases",
        DATA,
        "a body is leased beside another session's write lease",
    ),
    mutant(
        "name-lease-is-no-handle",
        "caching: open files",
        SIM,
        "a name lease whose holder is silent keeps no file alive",
    ),
    mutant(
        "local-handles-are-not-reported",
        "caching: open files",
        SIM,
        "a released name lease does not name the files opened under it",
    ),
    mutant(
        "new-leader-holds-nothing-back",
        "caching: failover",
        SIM,
        "changes do not wait for sessions to reassert their leases",
    ),
    mutant(
        "reassertion-is-ignored",
        "caching: failover",
        SIM,
        "the leader forgets the leases that a session reasserts",
    ),
    mutant(
        "recall-outlives-the-horizon",
        "caching: horizon",
        SIM,
        "a writer waits for a dead reader's session to end",
    ),
    mutant("waiters-are-not-woken", "caching: queue", SIM, "a queued call is not told when it is its turn"),
    mutant(
        "waiters-lose-their-turn",
        "caching: queue",
        DATA,
        "leases are granted ahead of calls that have waited longer",
    ),
    mutant(
        "overtaken-grant-counts",
        "caching: numbers",
        SIM,
        "a grant counts although its recall has overtaken it",
    ),
    mutant(
        "horizon-ignores-recalls",
        "caching: horizon",
        SIM,
        "the horizon advances before the newest recall has arrived",
    ),
    mutant(
        "horizon-counts-from-the-answer",
        "caching: horizon",
        SIM,
        "the horizon counts from when a renewal was answered",
    ),
    mutant(
        "cache-outlives-the-horizon",
        "caching: horizon",
        SIM,
        "the mount serves its cache past the horizon",
    ),
    mutant(
        "timeouts-have-no-margin",
        "caching: horizon",
        SIM,
        "kernel timeouts leave no margin for replies that are consumed late",
    ),
    mutant(
        "whole-write-beside-readers",
        "caching: write leases",
        DATA,
        "a write in several parts does without the exclusive lease",
    ),
    mutant(
        "overwrite-takes-no-lease",
        "caching: write leases",
        DATA,
        "an overwrite does without a write lease",
    ),
    mutant(
        "writes-show-no-fence",
        "caching: write leases",
        DATA,
        "data servers are not shown a grant's fence",
    ),
    mutant("pages-take-no-lease", "caching: pages", SIM, "a READ fills the page cache without a lease"),
    mutant("recall-keeps-pages", "caching: pages", SIM, "a recall leaves the kernel's pages"),
    mutant("pages-outlive-the-horizon", "caching: pages", SIM, "a mount that is cut off keeps its pages"),
    mutant("recall-keeps-attributes", "caching: kernel", SIM, "a recall leaves the kernel's attributes"),
    mutant("recall-keeps-names", "caching: kernel", SIM, "a recall leaves the kernel's names"),
    mutant("expiry-detaches-mounts", "caching: kernel", SIM, "names that stay are expired with INVAL_ENTRY"),
    mutant(
        "unconsumed-replies-are-ignored",
        "caching: kernel",
        SIM,
        "an invalidation is not repeated for a reply that the kernel has not consumed",
    ),
    mutant("suspension-goes-unnoticed", "caching: kernel", SIM, "timeouts that stood still are left to run"),
    mutant("absent-names-get-a-timeout", "caching: kernel", SIM, "the kernel may cache an absent name"),
    mutant("writers-use-the-page-cache", "caching: kernel", SIM, "writable descriptors are not direct"),
    mutant(
        "padding-has-no-grace-period",
        "caching: padding",
        LOSSES,
        "the size rises as soon as a padded page is dropped",
    ),
    mutant(
        "late-zeros-are-forgotten",
        "caching: padding",
        LOSSES,
        "the size rises while a caller has yet to zero a page",
    ),
    mutant(
        "threads-run-by-the-clock",
        "caching: padding",
        LOSSES,
        "a runnable thread is awaited for 250 ms only",
    ),
    mutant(
        "senders-are-not-sought",
        "caching: padding",
        LOSSES,
        "a grace period covers only the threads that have made a call",
    ),
    mutant(
        "stat-overtakes-a-size",
        "caching: padding",
        LOSSES,
        "a GETATTR does not wait for the callers of earlier answers",
    ),
    mutant(
        "writes-overtake-a-size",
        "caching: padding",
        LOSSES,
        "a write extends a file while a caller has yet to zero a page",
    ),
    mutant(
        "open-forgets-overtaken-sizes",
        "caching: padding",
        LOSSES,
        "an OPEN does not wait for callers that have yet to zero a page",
    ),
    mutant("unseen-creators-are-forgotten", "caching: padding", LOSSES, "nobody waits for an unseen creator"),
    mutant(
        "unseen-callers-take-sizes",
        "caching: padding",
        LOSSES,
        "an unseen caller puts the size of an unguarded file in place",
    ),
    mutant("fsync-leaves-deferred-changes", "caching: deferral", LOSSES, "fsync of a file commits nothing"),
    mutant(
        "deferral-has-no-window",
        "caching: deferral",
        LOSSES,
        "a mount that is cut off goes on deferring",
    ),
];
