//! A job's mount. A thread of this process serves it, so after a kill the command meets errors, and never an empty directory.

use crate::client_arguments::ClientOf;
use crate::runtime;
use anyhow::{Context as _, Result, bail, ensure};
use fs_client::fuse::MountError;
use fs_client::fuse::mount::detach_dead;
use fs_client::fuse::mountinfo::{MountInfo, top_at};
use fs_client::mount::run;
use fs_client::mount_options::{CacheMode, MountConfig};
use fs_client::snapshot::JobSnapshot;
use protocol::text::escape_path;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::oneshot;

/// How often a mount is looked for while the command runs. `umount -l` tells its process nothing.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// Removes the mount of a killed run. Fails if a run is using the path.
pub(super) fn clear(path: &Path) -> Result<()> {
    // Resolving the last name would touch a dead mount.
    let parent = path.parent().and_then(|parent| parent.canonicalize().ok());
    let resolved = parent.zip(path.file_name()).map(|(parent, name)| parent.join(name));
    match resolved.map_or(Ok(()), |resolved| detach_dead(&resolved)) {
        Err(MountError::AlreadyMounted { .. } | MountError::Unresponsive { .. }) => {
            bail!("{} is in use by another run or mount", escape_path(path))
        }
        cleared => Ok(cleared?),
    }
}

/// An empty directory, by its resolved path.
pub(super) struct Mountpoint {
    pub(super) path: PathBuf,
    /// It is removed after the run, so that no program can back up an empty directory.
    is_temporary: bool,
}

impl Mountpoint {
    /// A directory that is made here is temporary too.
    pub(super) fn prepare(path: &Path, is_temporary: bool) -> Result<Self> {
        let prepare = || {
            clear(path)?;
            let is_temporary = is_temporary || !path.exists();
            ensure!(path.is_dir() || !path.exists(), "it is not a directory");
            std::fs::create_dir_all(path)?;
            ensure!(path.read_dir()?.next().is_none(), "it is not empty");
            Ok(Self { path: path.canonicalize()?, is_temporary })
        };
        prepare()
            .with_context(|| format!("cannot mount on {} (--at names another directory)", escape_path(path)))
    }
}

impl Drop for Mountpoint {
    fn drop(&mut self) {
        if self.is_temporary {
            _ = std::fs::remove_dir(&self.path);
        }
    }
}

pub(super) struct Mount {
    path: PathBuf,
    /// Known once the mount is ready.
    info: Option<MountInfo>,
    ready: oneshot::Receiver<()>,
    stop: oneshot::Sender<()>,
    ended: oneshot::Receiver<Result<()>>,
}

impl Mount {
    pub(super) fn start(
        client: ClientOf,
        snapshot: JobSnapshot,
        source: String,
        path: &Path,
    ) -> Result<Self> {
        let mut config = MountConfig::new(client.metadata, client.identity, path.to_owned());
        let kernel = &mut config.options;
        (kernel.source, kernel.read_only, kernel.no_suid, kernel.no_dev) = (source, true, true, true);
        // The directories above the snapshot's may have kept other users out.
        kernel.allow_other = false;
        (config.resolver, config.job, config.fuseblk) = (client.resolver, Some(snapshot), Some(false));
        // For the kernel's read-ahead.
        config.cache.mode = Some(CacheMode::Full);
        let ((is_ready, ready), (stop, stopped), (end, ended)) =
            (oneshot::channel(), oneshot::channel(), oneshot::channel());
        let serve = async move || Ok(run(config, is_ready, async { _ = stopped.await }).await?);
        std::thread::Builder::new()
            .name("mount".into())
            .spawn(move || _ = end.send(runtime::block_on_local(serve())))?;
        Ok(Self { path: path.to_owned(), info: None, ready, stop, ended })
    }

    /// False if it has failed: [`Self::end`] then says why.
    pub(super) async fn ready(&mut self) -> bool {
        if (&mut self.ready).await.is_ok() {
            self.info = top_at(&self.path).ok().flatten().filter(MountInfo::is_zabfs);
        }
        self.info.is_some()
    }

    /// Whether the path still leads to this mount, and that is served.
    pub(super) fn is_present(&self) -> bool {
        !self.stop.is_closed() && self.info.is_some() && top_at(&self.path).is_ok_and(|top| top == self.info)
    }

    pub(super) async fn lost(&self) {
        while self.is_present() {
            tokio::time::sleep(CHECK_EVERY).await;
        }
    }

    pub(super) async fn end(self) -> Result<()> {
        drop(self.stop);
        self.ended.await.context("its thread has failed")?
    }
}
