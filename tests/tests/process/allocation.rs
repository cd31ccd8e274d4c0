//! `tar --sparse` skips a file without blocks, so a count that a dead client left too low must not reach zero.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use cluster_tests::harness::{Cluster, Server};
use fs_client::meta::znodes::Znodes;
use protocol::InodeId;
use protocol::identity::Identity;
use protocol::meta::WriteOp;

use crate::Row;
use crate::outages::stage;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[("allocation::a_file_with_data_keeps_blocks", (60, 60), undercounted)];

const BLOCK: i64 = 4096;

/// Takes blocks off a file's count, as if their writer had died before its commit.
fn uncount(cluster: &Cluster, file: &Path, blocks: i64) -> Result<()> {
    let (inode, servers) = (InodeId(fs::metadata(file)?.ino()), vec![cluster.address(Server::metadata(1))?]);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let endpoint =
            fs_client::mount::bind(&servers, Identity::load(&cluster.layout().identity("admin"))?)?;
        let client = Znodes::connect(endpoint, servers).await?;
        let (view, _) = client.session().confirm(inode, 0).await?;
        let (truncate_seq, allocated) = (view.context("no view")?.truncate_seq(), -blocks * BLOCK);
        let commit = WriteOp::CommitWrite { inode, truncate_seq, end: 0, allocated, kill_privileges: false };
        client.session().write(commit).await?;
        client.close().await;
        Ok(())
    })
}

fn undercounted(scene: &Scene) -> Result<()> {
    let stage = stage(scene, "rw")?;
    let fill =
        "put() { yes | dd of=$1 bs=4K count=1 seek=$2 conv=notrunc,fsync iflag=fullblock status=none || :; }";
    let punch = "punch() { fallocate --punch-hole --offset $2 --length 4K $1; }";
    for (side, other) in [("a", "b"), ("b", "a")] {
        for (name, uncounted, change, left) in [
            ("punched", 2, "punch $f 4M", 2),
            // Each punch alone leaves a counted block.
            ("raced", 1, "punch $f 4M & punch $other 8000K; wait $!", 1),
            ("emptied", 2, "fallocate --punch-hole --length 16M $f", 0),
            ("rewritten", 3, "put $f 1024", 3),
        ] {
            let name = format!("{name}-{side}");
            let start = format!("{fill}; {punch}; f={side}/{name} other={other}/{name}");
            scene.bash(
                30,
                &format!("{start}; truncate -s 16M $f; for n in 1024 2000 3000; do put $f $n; done"),
            )?;
            let seen = scene.dir().join(other).join(&name);
            let counted = || anyhow::Ok(fs::metadata(&seen)?.blocks().cast_signed() * 512 / BLOCK);
            uncount(&stage.cluster, &seen, uncounted)?;
            ensure!(counted()? == 3 - uncounted, "{name} begins with {} blocks", counted()?);
            scene.bash(30, &format!("{start}; {change}"))?;
            ensure!(counted()? == left, "{name} has {} blocks instead of {left}", counted()?);
            scene.bash(30, &format!("tar -C {other} --sparse -c {name} | tar -xO | cmp - {side}/{name}"))?;
        }
    }
    Ok(())
}
