//! A user keeps renaming its file in a sticky directory, while root takes the right to that away through another client.

use std::cell::Cell;

use anyhow::ensure;
use fs_client::client::{Client, Credentials, Result, SetAttributes};
use tokio::sync::Notify;

use super::{connect, errno};
use crate::scene::Scene;

const ROUNDS: u32 = 40;

pub(super) fn race(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let ((runtime, root), (_other, user)) = (connect(scene, &cluster, "/")?, connect(scene, &cluster, "/")?);
    let root = root.with_credentials(Credentials::new(0, 0).umask(0));
    let user = user.with_credentials(Credentials::new(7, 7));
    (0..ROUNDS).try_for_each(|number| runtime.block_on(round(&root, &user, number)))
}

async fn round(root: &Client, user: &Client, number: u32) -> anyhow::Result<()> {
    let [directory, own, shared, new] = ["", "own", "shared", "new"].map(|name| format!("{number}/{name}"));
    root.create_dir_with_mode(&directory, 0o1777).await?;
    root.write(&new, "root's").await?;
    user.write(&own, "").await?;
    let (closes, has_begun, is_revoked) = (number.is_multiple_of(2), Notify::new(), Cell::new(false));
    let repeat = async {
        loop {
            let is_last = is_revoked.get();
            has_begun.notify_one();
            user.rename(&own, &shared).await?;
            user.rename(&shared, &own).await?;
            if is_last {
                return Result::Ok(());
            }
        }
    };
    let revoke = async {
        has_begun.notified().await;
        let result = match closes {
            true => root.set_attributes(&directory, SetAttributes::new().permissions(0o755)).await,
            false => root.rename(&new, &shared).await,
        };
        is_revoked.set(true);
        result
    };
    let (repeated, revoked) = tokio::join!(repeat, revoke);
    revoked?;
    let (refusal, last) = (errno(repeated), root.metadata(&directory).await?);
    if closes {
        ensure!(refusal == Some(libc::EACCES), "the last rename gave {refusal:?}");
        ensure!(last.modified() != last.changed(), "a rename has followed the chmod");
    } else {
        ensure!(refusal == Some(libc::EPERM), "the last rename gave {refusal:?}");
        ensure!(root.read(&shared).await? == "root's", "the user has replaced root's file");
    }
    Ok(())
}
