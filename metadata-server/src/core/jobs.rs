//! The background jobs, each with the memory that it is given.

use super::scheduler::{Due, Job, Work};
use crate::cluster::{health, history, map};
use crate::tree::{coordination, files, leases, quota, sessions, trash};

const fn chore(name: &'static str, step: Work) -> Job {
    Job { name, due: Due::EachRound, step }
}

const fn bulk(name: &'static str, step: Work) -> Job {
    Job { name, due: Due::UntilDone, step }
}

const LANES: Due = Due::At(|_, tree, replica| tree.znodes.next_deadline(replica.is_congested()));

/// In the order in which they run.
pub(super) const JOBS: &[Job] = &[
    chore("form", Work::Tree(|_, cx| _ = files::form_cluster(cx))),
    chore("term", Work::Cluster(|all, cx| all.lineage.record_term(cx))),
    chore("expiry", Work::Tree(|_, cx| sessions::expire_sessions(cx))),
    chore("space", Work::Tree(|_, cx| _ = leases::watch_space(cx))),
    chore("stale sessions", Work::Tree(|_, cx| sessions::end_stale_sessions(cx))),
    chore("failover", Work::Cluster(|all, cx| all.failovers.watch_data_servers(cx))),
    chore("disks", Work::Cluster(|all, cx| all.disks.watch_disks(cx))),
    chore("recalls", Work::Tree(|_, cx| leases::watch_recalls(cx))),
    chore("ended sessions", Work::Tree(|_, cx| sessions::release_ended(cx))),
    chore("znodes", Work::Tree(|all, cx| all.znodes.tend_znodes(cx))),
    chore("change log", Work::Tree(|_, cx| coordination::tend_change_log(cx))),
    chore("private names", Work::Tree(|all, cx| all.leftovers.tend(cx))),
    chore("totals", Work::Tree(|_, cx| quota::tend_totals(cx))),
    bulk("counting", Work::Tree(|_, cx| quota::count_totals(cx))),
    bulk("trash", Work::Tree(|_, cx| trash::tend_trash(cx))),
    chore("snapshots", Work::Tree(|all, cx| all.snapshots.tend_snapshots(cx, &all.purger))),
    bulk("reclaim", Work::Tree(|all, cx| all.snapshots.reclaim_deleted(cx))),
    chore("audit", Work::Tree(|all, cx| all.audit.audit(cx))),
    chore("growth", Work::Cluster(|all, cx| all.expansion.grow(cx))),
    chore("aftermath", Work::Cluster(|_, cx| history::tend_aftermath(cx))),
    chore("shutdown", Work::Cluster(|all, cx| all.stopping.tend_shutdown(cx))),
    chore("complaints", Work::Cluster(|_, cx| health::expire_complaints(cx))),
    chore("absent servers", Work::Cluster(|_, cx| map::take_out_overdue(cx))),
    chore(
        "journal",
        Work::Cluster(|all, cx| all.recorder.tend_journal(cx, (&all.planner, &all.failovers, &all.disks))),
    ),
    Job { name: "small znodes", due: LANES, step: Work::Tree(|all, cx| all.znodes.run_lanes(cx, false)) },
    Job { name: "bulk znodes", due: LANES, step: Work::Tree(|all, cx| all.znodes.run_lanes(cx, true)) },
    Job {
        name: "planner",
        due: Due::At(|cluster, _, _| cluster.planner.next_deadline()),
        step: Work::Cluster(|all, cx| all.planner.make_plan(cx, &mut all.failovers, &all.disks)),
    },
    Job {
        name: "purger",
        due: Due::At(|_, tree, _| tree.purger.next_deadline()),
        step: Work::Tree(|all, cx| all.purger.begin_purge(cx)),
    },
];
