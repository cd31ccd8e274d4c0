//! System calls on mounts. They can wait as long as the servers are gone, so each runs on a thread, and its caller gives up.

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use rustix::fs::StatVfs;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

pub(super) const REMOVED: &str = "the directory that was mounted has been removed";

/// How a mount is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Running,
    /// It has lost deferred work or its exclusive lock, and refuses changes.
    Stopped(String),
    /// Its process is gone.
    Dead,
    /// Its directory or snapshot was deleted.
    Removed,
    /// It gave no answer in time, or another error.
    Unknown(String),
}

pub(super) struct Link {
    /// The mount answers, and is attached to a leader.
    pub(super) is_connected: bool,
    /// For how long it has waited for data servers.
    pub(super) stall: Duration,
}

type Outcome<T> = Result<T, Arc<io::Error>>;

/// At most one call per path. A later caller shares the result of one that still waits.
struct Calls<T>(Mutex<BTreeMap<PathBuf, Shared<BoxFuture<'static, Outcome<T>>>>>);

impl<T> Default for Calls<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone + Send + Sync + 'static> Calls<T> {
    async fn run(&self, path: PathBuf, limit: Duration, call: fn(&Path) -> io::Result<T>) -> Outcome<T> {
        let running = {
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, earlier| earlier.clone().now_or_never().is_none());
            all.entry(path.clone()).or_insert_with(|| start(path, call).shared()).clone()
        };
        let silence = || {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the mount has not answered for {} s", limit.as_secs()),
            )
        };
        tokio::time::timeout(limit, running).await.unwrap_or_else(|_| Err(Arc::new(silence())))
    }
}

/// Not in the runtime's pool of threads, which calls that wait could use up.
fn start<T: Send + 'static>(
    path: PathBuf,
    call: fn(&Path) -> io::Result<T>,
) -> BoxFuture<'static, Outcome<T>> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread =
        std::thread::Builder::new().name("probe".into()).spawn(move || drop(sender.send(call(&path))));
    async move {
        thread?;
        Ok(receiver.await.map_err(io::Error::other)??)
    }
    .boxed()
}

#[derive(Default)]
pub(super) struct Probes {
    reads: Calls<String>,
    spaces: Calls<Arc<StatVfs>>,
    inodes: Calls<u64>,
    commits: Calls<()>,
}

impl Probes {
    pub(super) async fn health(&self, mount: &Path, limit: Duration) -> Health {
        match self.reads.run(mount.join(".zabfs/errors"), limit, |path| std::fs::read_to_string(path)).await {
            Ok(text) if text.is_empty() => Health::Running,
            Ok(text) => Health::Stopped(text.trim_end().to_owned()),
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => {
                Health::Dead
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {
                Health::Removed
            }
            Err(error) => Health::Unknown(error.to_string()),
        }
    }

    /// How the mount reaches its cluster.
    pub(super) async fn link(&self, mount: &Path, limit: Duration) -> Link {
        let metrics =
            self.reads.run(mount.join(".zabfs/metrics"), limit, |path| std::fs::read_to_string(path));
        let metrics = metrics.await.unwrap_or_default();
        let value = |name: &str| {
            let line = metrics.lines().find(|line| line.split('{').next() == Some(name))?;
            line.rsplit(' ').next()?.parse::<u64>().ok()
        };
        Link {
            is_connected: value("zabfs_mount_connected") == Some(1),
            stall: Duration::from_secs(value("zabfs_mount_stalled_seconds").unwrap_or(0)),
        }
    }

    /// Makes everything durable that was written through the mount.
    pub(super) async fn sync(&self, mount: &Path, limit: Duration) -> Outcome<()> {
        // The first may be an earlier caller's, which does not cover what was written since.
        for _ in 0..2 {
            self.reads.run(mount.join(".zabfs/sync"), limit, |path| std::fs::read_to_string(path)).await?;
        }
        Ok(())
    }

    /// Commits the mount's deferred changes. Unlike [`Self::sync`], it takes no other program's late error away.
    pub(super) async fn commit(&self, mount: &Path, limit: Duration) -> Outcome<()> {
        for _ in 0..2 {
            self.commits.run(mount.to_owned(), limit, |path| std::fs::File::open(path)?.sync_all()).await?;
        }
        Ok(())
    }

    /// The inode number that the mount's root has in the cluster.
    pub(super) async fn root(&self, mount: &Path, limit: Duration) -> Outcome<u64> {
        self.inodes.run(mount.to_owned(), limit, |path| Ok(rustix::fs::stat(path)?.st_ino)).await
    }

    pub(super) async fn space(&self, mount: &Path, limit: Duration) -> Outcome<Arc<StatVfs>> {
        self.spaces.run(mount.to_owned(), limit, |path| Ok(Arc::new(rustix::fs::statvfs(path)?))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, Mode, mkfifoat};

    #[tokio::test]
    async fn a_sync_that_began_earlier_does_not_count() -> io::Result<()> {
        let (mount, probes) = (tempfile::tempdir()?, Probes::default());
        let file = mount.path().join(".zabfs/sync");
        std::fs::create_dir(mount.path().join(".zabfs"))?;
        mkfifoat(CWD, &file, Mode::RWXU)?;
        assert!(probes.sync(mount.path(), Duration::ZERO).await.is_err());
        // The first call ends well when this is closed, and any later one fails.
        let writer = std::fs::File::options().write(true).open(&file)?;
        std::fs::remove_file(&file)?;
        let mut second = Box::pin(probes.sync(mount.path(), Duration::from_secs(60)));
        assert!((&mut second).now_or_never().is_none());
        drop(writer);
        assert!(second.await.is_err_and(|error| error.kind() == io::ErrorKind::NotFound));
        Ok(())
    }
}
