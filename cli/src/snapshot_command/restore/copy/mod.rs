//! A restore through the client library, for `--to` without an administrator's certificate.
//!
//! The tree is copied beside its place, and then takes it in one step.

mod target;

use super::{Restore, as_path};
use crate::progress::Progress;
use crate::snapshot_command::catalog::{Catalog, now};
use crate::snapshot_command::transfer::show;
use crate::tree_command::path;
use anyhow::{Context as _, Result, bail, ensure};
use backup::Diff;
use backup::step::{Position, TreePath};
use fs_client::client::{Client, Rename};
use fs_client::meta::MetaFailure;
use protocol::snapshot::Snapshot;
use protocol::text::escape;
use protocol::{EntryName, Errno, InodeId};
use target::Target;

impl Restore {
    pub(super) async fn through_library(
        &self,
        catalog: &Catalog,
        client: &Client,
        (snapshot, inode): (&Snapshot, InodeId),
        place: &[u8],
    ) -> Result<()> {
        match client.symlink_metadata(as_path(place)).await {
            Err(error) if error.errno() == libc::ENOENT => {}
            Err(error) => return Err(error.into()),
            Ok(_) => bail!("{} exists already", escape(place)),
        }
        let staging = format!(".zabfs-restore-{}", now());
        let (above, name) = path::split(place).context("it is the root directory")?;
        // Links are not followed: another user may have put one where a directory was.
        if let Err(MetaFailure::Errno(Errno::ENOENT)) = path::directory_at(&catalog.meta, above).await {
            client.create_dir_all(as_path(above)).await?;
        }
        let directory = path::directory_at(&catalog.meta, above)
            .await
            .with_context(|| format!("{} is no directory", escape(above)))?;
        let parent = client.open_dir(as_path(above)).await?;
        ensure!(parent.metadata(".").await?.ino() == directory.0, "{} was replaced meanwhile", escape(above));
        let diff = Diff::gather(catalog.reader.clone(), inode, None, snapshot.id).await?;
        parent.create_dir_with_mode(&staging, 0o700).await?;
        let (beside, copy) = (parent.open_dir(&staging).await?, TreePath(vec![EntryName::new("copy")?]));
        let copied = async {
            apply(&diff, Target::new(beside.clone()), copy).await?;
            client.sync_all().await?;
            anyhow::Ok(beside.rename_with("copy", &parent, as_path(name), Rename::NoReplace).await?)
        };
        let copied = copied.await;
        copied.and(parent.remove_dir_all(&staging).await.map_err(Into::into))
    }
}

async fn apply(diff: &Diff, mut target: Target, place: TreePath) -> Result<()> {
    let mut progress = Progress::on_stderr();
    let emit = async |step, done| {
        show(&mut progress, done, diff.work());
        target.apply(step).await
    };
    let sent = diff.send(place, Position::default(), emit).await;
    progress.clear();
    sent
}
