//! A volume as a directory with a quota. Every call can be repeated after a crash.
//!
//! ```text
//! ROOT/NAME                  a volume; its mark says that the driver has made it
//! ROOT/.new/NAME             one that is being prepared
//! ROOT/.deleted/NAME.INODE   one that is being removed
//! ```

use anyhow::{Context as _, bail, ensure};
use fs_client::client::{self, Client, Rename, SetXattr};
use protocol::quota::LimitsChange;
use protocol::snapshot::{Retention, State};
use protocol::text::escape;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const NEW: &str = ".new";
const DELETED: &str = ".deleted";
/// Each has a quota, so a cluster cannot have more.
const RETIRED_MAX: usize = protocol::quota::QUOTAS_MAX as usize;
/// Has the volume's name. Only a privileged pod can change a `trusted.` attribute.
const MARK: &str = "trusted.zabfs.volume";
/// Has `NAMESPACE/NAME` of the claim that it was made for, in case Kubernetes' objects are lost.
const CLAIM: &str = "trusted.zabfs.claim";
const POOL: &str = "zabfs.pool";
/// Any pod can write. A pod's `fsGroup` or a `chmod` narrows that.
const MODE: u32 = 0o777;

/// What a new volume gets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Properties {
    pub(crate) bytes: u64,
    pub(crate) inodes: Option<u64>,
    pub(crate) pool: Option<String>,
    pub(crate) snapshots: Retention,
    pub(crate) claim: String,
}

/// The volumes in a client's root.
#[derive(Clone)]
pub(crate) struct Volumes(pub(crate) Client);

fn unless<T>(kind: ErrorKind, result: client::Result<T>) -> client::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == kind => Ok(None),
        result => result.map(Some),
    }
}

impl Volumes {
    /// Makes the volume, unless it is there. It has its name only with all of its properties.
    pub(crate) async fn create(&self, name: &str, properties: &Properties) -> anyhow::Result<()> {
        if self.find(name).await?.is_some() {
            return self.grow(name, properties.bytes).await;
        }
        let (client, new) = (&self.0, Path::new(NEW).join(name));
        // An earlier attempt may have had other properties.
        self.remove(&new).await?;
        unless(ErrorKind::AlreadyExists, client.create_dir_with_mode(NEW, 0o700).await)?;
        client.create_dir_with_mode(&new, MODE).await?;
        client.set_xattr(&new, MARK, name, SetXattr::Either).await?;
        client.set_xattr(&new, CLAIM, properties.claim.as_str(), SetXattr::Either).await?;
        if let Some(pool) = &properties.pool {
            let set = client.set_xattr(&new, POOL, pool.as_str(), SetXattr::Either).await;
            set.with_context(|| {
                format!("cannot use the pool '{}'; 'zabfs pool list' names the pools", escape(pool))
            })?;
        }
        client
            .set_quota(&new, LimitsChange::new(Some(Some(properties.bytes)), Some(properties.inodes)))
            .await?;
        if !properties.snapshots.0.is_empty() {
            client.schedule_snapshots(&new, properties.snapshots.clone()).await?;
        }
        Ok(client.rename_with(&new, client, name, Rename::NoReplace).await?)
    }

    /// Raises the quota to `bytes`. It never lowers it.
    pub(crate) async fn grow(&self, name: &str, bytes: u64) -> anyhow::Result<()> {
        self.find(name)
            .await?
            .with_context(|| format!("the directory of volume {} is gone", escape(name)))?;
        if self.0.quota(name).await?.limits.bytes.is_none_or(|limit| limit < bytes) {
            self.0.set_quota(name, LimitsChange::new(Some(Some(bytes)), None)).await?;
        }
        Ok(())
    }

    /// Undoes a creation that was not completed. Returns false if the volume stays, because it has files.
    pub(crate) async fn abandon(&self, name: &str) -> anyhow::Result<bool> {
        self.remove(&Path::new(NEW).join(name)).await?;
        if self.find(name).await?.is_some() && self.0.read_dir(name).await?.next_entry().await?.is_some() {
            return Ok(false);
        }
        self.retire(name).await.map(|()| true)
    }

    /// Takes the volume's name away. [`Self::purge`] removes its files.
    pub(crate) async fn retire(&self, name: &str) -> anyhow::Result<()> {
        let Some(inode) = self.find(name).await? else { return Ok(()) };
        unless(ErrorKind::AlreadyExists, self.0.create_dir_with_mode(DELETED, 0o700).await)?;
        let retired = Path::new(DELETED).join(format!("{name}.{inode}"));
        Ok(self.0.rename_with(name, &self.0, retired, Rename::NoReplace).await?)
    }

    /// The retired volumes.
    pub(crate) async fn retired(&self) -> anyhow::Result<Vec<PathBuf>> {
        let Some(mut listing) = unless(ErrorKind::NotFound, self.0.read_dir(DELETED).await)? else {
            return Ok(Vec::new());
        };
        let mut retired = Vec::new();
        while retired.len() < RETIRED_MAX
            && let Some(entry) = listing.next_entry().await?
        {
            retired.push(Path::new(DELETED).join(entry.file_name()));
        }
        Ok(retired)
    }

    /// Removes a retired volume with its snapshots.
    pub(crate) async fn purge(&self, retired: &Path) -> anyhow::Result<()> {
        assert!(retired.starts_with(DELETED), "only retired volumes are purged");
        let Some(found) = unless(ErrorKind::NotFound, self.0.symlink_metadata(retired).await)? else {
            return Ok(());
        };
        // What comes back from the trash has a new inode number.
        ensure!(
            retired.extension().is_some_and(|suffix| *suffix == *found.ino().to_string()),
            "the driver has not put it there, and leaves it alone; move it elsewhere, or remove it"
        );
        self.remove(retired).await
    }

    /// The snapshots go first: without their directory, only an administrator could delete them.
    async fn remove(&self, path: &Path) -> anyhow::Result<()> {
        let client = &self.0;
        let Some(found) = unless(ErrorKind::NotFound, client.symlink_metadata(path).await)? else {
            return Ok(());
        };
        ensure!(found.is_dir(), "it is no directory, so the driver has not made it");
        client.schedule_snapshots(path, Retention::default()).await?;
        let mut snapshots = client.snapshots(path).await?;
        snapshots.retain(|snapshot| snapshot.state != State::Deleting);
        if let Some(held) = snapshots.iter().find(|snapshot| snapshot.is_held) {
            bail!(
                "its snapshot '{}' is held; an administrator can release or delete it",
                escape(held.name.as_bytes())
            );
        }
        for snapshot in snapshots {
            client.delete_snapshot(snapshot.id).await?;
        }
        Ok(client.remove_dir_all(path).await?)
    }

    /// The volume's inode number, if it exists. Anything else of that name is an error.
    async fn find(&self, name: &str) -> anyhow::Result<Option<u64>> {
        ensure!(
            !name.is_empty() && !name.starts_with('.') && !name.contains('/'),
            "'{}' cannot name a volume",
            escape(name)
        );
        let Some(found) = unless(ErrorKind::NotFound, self.0.symlink_metadata(name).await)? else {
            let root = self.0.metadata(".").await;
            return root
                .map(|_| None)
                .context("the directory of all volumes was removed; restart the controller");
        };
        let mark = match self.0.xattr(name, MARK).await {
            Err(error) if error.errno() == libc::ENODATA => Vec::new(),
            mark => mark?,
        };
        ensure!(
            found.is_dir() && mark == name.as_bytes(),
            "the driver has not made the directory {}, and leaves it alone: its attribute {MARK} is missing, or has another name",
            escape(name)
        );
        Ok(Some(found.ino()))
    }
}
