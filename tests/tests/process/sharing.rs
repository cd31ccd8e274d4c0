//! Two mounts with `cache=full` work together within budgets. The programs are `tests/scenarios/sharing.py`.

use cluster_tests::harness::{Options, Server, Target};

use crate::Row;
use crate::outages::command;
use crate::scenarios::Stage;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[("sharing::two_mounts_stay_within_their_budgets", (180, 180), budgets)];

fn budgets(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })?;
    let mount = |name| scene.mount_with(&cluster, name, "cache=full");
    let stage = Stage { mounts: [mount("a")?, mount("b")?], cluster };
    let command = command(&stage)?;
    for case in [
        "a_change_costs_a_reader_one_recall",
        "a_replaced_file_is_cached_between_its_changes",
        "a_small_file_costs_one_commit",
        "a_file_is_handed_over_in_three_commits",
    ] {
        print!("{}", stage.play_in(case, "sharing", case, &[&command])?);
    }
    let servers = stage.pid(&Target::Server(Server::metadata(1)))?;
    stage.play("sharing", "statfs_asks_nobody_until_there_is_a_quota", &[&command, &servers])
}
