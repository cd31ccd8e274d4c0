//! Shutdowns and operations under a real systemd. The first run downloads a Debian system, so only `--long` and `--full` have these tests.

use cluster_tests::programs::{workspace, zabfs_binary};

use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("shutdown::a_writing_service_loses_nothing", (900, 900), poweroffs),
    ("shutdown::all_servers_at_once_lose_nothing", (1200, 1200), all_at_once),
    ("shutdown::the_second_day_under_systemd", (1200, 1200), second_day),
];

fn second_day(scene: &Scene) -> anyhow::Result<()> {
    let script = format!(
        "ZABFS_BIN='{}' DPKG_DEB_COMPRESSOR_TYPE=none '{root}/scripts/package' .
        unshare -m -n '{root}/tests/scenarios/second_day.sh' \"$PWD\"/*.deb '{}/bookworm'",
        std::path::absolute(zabfs_binary()?)?.display(),
        env!("CARGO_TARGET_TMPDIR"),
        root = workspace().display()
    );
    print!("{}", scene.bash(1150, &script)?);
    Ok(())
}

fn poweroffs(scene: &Scene) -> anyhow::Result<()> {
    let (script, binary) = (workspace().join("tests/scenarios/shutdown.sh"), zabfs_binary()?);
    let system = concat!(env!("CARGO_TARGET_TMPDIR"), "/bookworm");
    print!(
        "{}",
        scene
            .bash(850, &format!("unshare -m '{}' '{}' '{system}' 10", script.display(), binary.display()))?
    );
    Ok(())
}

fn all_at_once(scene: &Scene) -> anyhow::Result<()> {
    let (script, binary) = (workspace().join("tests/scenarios/poweroff.sh"), zabfs_binary()?);
    let system = concat!(env!("CARGO_TARGET_TMPDIR"), "/bookworm");
    print!(
        "{}",
        scene.bash(
            1150,
            &format!("unshare -m -n '{}' '{}' '{system}' 10", script.display(), binary.display())
        )?
    );
    Ok(())
}
