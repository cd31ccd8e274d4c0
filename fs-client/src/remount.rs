//! Changing the flags of a live mount. These calls block, and must not run on the thread that serves the mount.

use crate::fuse::MountError;
use crate::fuse::mount::{mount_syscall, resolve};
use crate::fuse::mountinfo::{options_at, top_at};
use crate::mount_flags::FlagChanges;
use crate::mount_options::{OptionError, OptionList};
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// An extended attribute that no file has. Removing it changes nothing, and fails with EROFS if the mount refuses changes.
const WRITE_PROBE: &str = "user.zabfs.remount-write-probe";

/// Why a remount failed.
#[derive(Debug, thiserror::Error)]
pub enum RemountError {
    /// The mountpoint cannot be resolved.
    #[error(transparent)]
    Mountpoint(#[from] MountError),
    /// An option is wrong.
    #[error(transparent)]
    Option(#[from] OptionError),
    /// Nothing of zabfs is mounted there.
    #[error("{} is not the mountpoint of a zabfs mount", .0.display())]
    NotMounted(PathBuf),
    /// It cannot become read-only now.
    #[error("{0} has files that are open for writing; 'fuser -vm {0}' shows the processes")]
    Busy(PathBuf),
    /// It cannot become writable.
    #[error(
        "{0} stays read-only because its mount process refuses changes, as it does with a read-only certificate; \
         unmount it and mount it again"
    )]
    ReadOnly(PathBuf),
    /// It is read-only now, but earlier writes may not be durable.
    #[error("{0} is read-only now, but what was written to it could not be made durable: {1}")]
    Sync(PathBuf, io::Error),
    /// It defers work, so it cannot become synchronous.
    #[error(
        "{0} is mounted with cache=full, which cannot honor '{1}'; unmount it and mount it with '-o {1}'"
    )]
    Deferring(PathBuf, String),
    /// A system call failed.
    #[error("cannot remount {0}: {1}")]
    Failed(PathBuf, io::Error),
}

/// Does what `mount -o remount` does: flags that `options` does not name keep their value, and a mount that becomes
/// read-only has all its writes on stable storage. Returns a warning for each option that has no effect.
pub fn remount(mountpoint: &Path, options: &OptionList<'_>) -> Result<Vec<String>, RemountError> {
    let (mountpoint, current) = find(mountpoint)?;
    let remainder = options.for_remount(&current)?;
    if let Some(option) = options.synchronous()
        && !current.iter().any(|other| other == option)
        && is_deferring(&mountpoint)?
    {
        return Err(RemountError::Deferring(mountpoint, option.to_owned()));
    }
    let (before, after) = (FlagChanges::default().applied_to(&current), remainder.flags.applied_to(&current));
    replace_flags(&mountpoint, after)?;
    if after & libc::MS_RDONLY != 0 {
        match crate::durable::make_durable(&mountpoint, false) {
            Ok(None) => {}
            Ok(Some(losses)) => return Err(RemountError::Sync(mountpoint, io::Error::other(losses))),
            Err(error) => return Err(RemountError::Sync(mountpoint, error)),
        }
    } else if before & libc::MS_RDONLY != 0
        && rustix::fs::removexattr(&mountpoint, WRITE_PROBE) == Err(rustix::io::Errno::ROFS)
    {
        replace_flags(&mountpoint, before)?;
        return Err(RemountError::ReadOnly(mountpoint));
    }
    Ok(remainder.warnings)
}

/// Changes flags. The mount gets no request but, if the kernel forwards that, a SYNCFS.
pub fn set_flags(mountpoint: &Path, flags: FlagChanges) -> Result<(), RemountError> {
    let (mountpoint, current) = find(mountpoint)?;
    let wanted = flags.applied_to(&current);
    if wanted == FlagChanges::default().applied_to(&current) {
        Ok(())
    } else {
        replace_flags(&mountpoint, wanted)
    }
}

/// The resolved mountpoint of a zabfs mount, and the options that the kernel lists for it.
fn find(mountpoint: &Path) -> Result<(PathBuf, Vec<String>), RemountError> {
    let mountpoint = resolve(mountpoint)?;
    let failed = |error| RemountError::Failed(mountpoint.clone(), error);
    if top_at(&mountpoint).map_err(failed)?.is_none_or(|top| !top.is_zabfs()) {
        return Err(RemountError::NotMounted(mountpoint));
    }
    let options = options_at(&mountpoint).map_err(failed)?;
    Ok((mountpoint, options))
}

/// Whether the mount runs with `cache=full`, which the kernel does not know.
fn is_deferring(mountpoint: &Path) -> Result<bool, RemountError> {
    let status = std::fs::read(mountpoint.join(".zabfs/status"))
        .map_err(|error| RemountError::Failed(mountpoint.to_owned(), error))?;
    Ok(status.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"  cache=full")))
}

fn replace_flags(mountpoint: &Path, flags: libc::c_ulong) -> Result<(), RemountError> {
    let target = CString::new(mountpoint.as_os_str().as_bytes()).map_err(io::Error::from);
    let changed = target.and_then(|target| mount_syscall(c"", &target, c"", libc::MS_REMOUNT | flags, c""));
    changed.map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => RemountError::Busy(mountpoint.to_owned()),
        _ => RemountError::Failed(mountpoint.to_owned(), error),
    })
}
