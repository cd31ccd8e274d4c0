//! Mounts of this machine, as other processes than theirs deal with them.
//!
//! | module | job |
//! |---|---|
//! | `umount` | `zabfs umount`, and the helper of umount(8) |
//! | `resume`, `rescue` | `zabfs resume`, `zabfs rescue` |
//! | `shutdown` | what makes systemd unmount them in time |

pub(crate) mod hosts;
mod rescue;
mod resume;
pub(crate) mod shutdown;
pub(crate) mod umount;

pub(crate) use rescue::RescueCommand;
pub(crate) use resume::ResumeCommand;
pub(crate) use umount::UmountCommand;

use anyhow::{Context as _, ensure};
use fs_client::fuse::mountinfo::{is_part_at, owner_at, top_at};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// A zabfs mount, which may be dead or hang.
pub(crate) struct Mounted {
    pub(crate) path: PathBuf,
    owner: Option<(u32, u32)>,
    /// It is a bind mount of a file or subdirectory, and so has no `.zabfs`.
    is_part: bool,
}

impl Mounted {
    pub(crate) fn at(mountpoint: &Path) -> anyhow::Result<Self> {
        let path = resolve(mountpoint)?;
        let top = top_at(&path).context("cannot read /proc/self/mountinfo")?;
        ensure!(
            top.is_some_and(|top| top.is_zabfs()),
            "{} is not the mountpoint of a zabfs mount",
            path.display()
        );
        let is_part = is_part_at(&path).context("cannot read /proc/self/mountinfo")?;
        Ok(Self { owner: owner_at(&path).context("cannot read /proc/self/mountinfo")?, is_part, path })
    }

    /// Reads a file of `.zabfs`.
    pub(crate) fn read(&self, name: &str, patience: Duration) -> io::Result<String> {
        let path = self.path.join(".zabfs").join(name);
        self.ask(patience, move || std::fs::read(path))
            .map(|text| String::from_utf8_lossy(&text).into_owned())
    }

    /// Makes calls on the mount, as its owner if this is root: FUSE keeps root out of other users' mounts.
    fn ask<T: Send + 'static>(
        &self,
        patience: Duration,
        call: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (owner, (sender, receiver)) =
            (self.owner.filter(|_| rustix::process::geteuid().is_root()), mpsc::channel());
        std::thread::Builder::new().spawn(move || {
            if let Some((user, group)) = owner.filter(|(user, _)| *user != 0) {
                #[allow(unsafe_code, reason = "the C library's wrappers would change every thread")]
                // SAFETY: both calls take plain integers. If they fail, `call` does.
                unsafe {
                    libc::syscall(libc::SYS_setresgid, group, group, group);
                    libc::syscall(libc::SYS_setresuid, user, user, user);
                }
            }
            // Nobody listens after the timeout.
            let _ = sender.send(call());
        })?;
        let late = |_| {
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} s", patience.as_secs())))
        };
        receiver.recv_timeout(patience).unwrap_or_else(late)
    }
}

/// Absolute, with symbolic links above the last component resolved: the mount itself may be dead.
fn resolve(mountpoint: &Path) -> anyhow::Result<PathBuf> {
    let absolute = std::path::absolute(mountpoint)
        .with_context(|| format!("cannot resolve {}", mountpoint.display()))?;
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => {
            let parent =
                parent.canonicalize().with_context(|| format!("cannot find {}", parent.display()))?;
            Ok(parent.join(name))
        }
        _ => Ok(absolute),
    }
}
