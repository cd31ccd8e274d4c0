//! Shutdowns and operations under a real systemd. Only `--long` and `--full` have these tests.

use cluster_tests::programs::{workspace, zabfs_binary};

use crate::Row;
use crate::install::{SYSTEM, provide_packages};
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("shutdown::a_writing_service_loses_nothing", (900, 900), poweroffs),
    ("shutdown::all_servers_at_once_lose_nothing", (1200, 1200), all_at_once),
    ("shutdown::the_second_day_under_systemd", (1200, 1200), second_day),
];

fn second_day(scene: &Scene) -> anyhow::Result<()> {
    provide_packages(scene)?;
    let script = workspace().join("tests/scenarios/second_day.sh");
    print!(
        "{}",
        scene.bash(1100, &format!("unshare -m -n '{}' \"$PWD\"/*.deb '{SYSTEM}'", script.display()))?
    );
    Ok(())
}

fn poweroffs(scene: &Scene) -> anyhow::Result<()> {
    let (script, binary) = (workspace().join("tests/scenarios/shutdown.sh"), zabfs_binary()?);
    print!(
        "{}",
        scene
            .bash(850, &format!("unshare -m '{}' '{}' '{SYSTEM}' 10", script.display(), binary.display()))?
    );
    Ok(())
}

fn all_at_once(scene: &Scene) -> anyhow::Result<()> {
    let (script, binary) = (workspace().join("tests/scenarios/poweroff.sh"), zabfs_binary()?);
    print!(
        "{}",
        scene.bash(
            1150,
            &format!("unshare -m -n '{}' '{}' '{SYSTEM}' 10", script.display(), binary.display())
        )?
    );
    Ok(())
}
