//! Shutdowns under a real systemd. The first run downloads a Debian system, so only `--long` and `--full` have this test.

use cluster_tests::programs::{workspace, zabfs_binary};

use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[("shutdown::a_writing_service_loses_nothing", (900, 900), poweroffs)];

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
