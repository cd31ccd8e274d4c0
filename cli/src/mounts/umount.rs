//! `zabfs umount`.

use super::Mounted;
use anyhow::{Context as _, bail};
use clap::Args;
use fs_client::durable::make_durable;
use fs_client::fuse::Unmount;
use fs_client::fuse::mount::{SYNC_PATIENCE, unmount};
use fs_client::fuse::watchdog::abort_if_dead;
use rustix::fs::{Mode, OFlags};
use std::ffi::CString;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

/// For a file of `.zabfs` that needs no server.
const LOCAL_PATIENCE: Duration = Duration::from_secs(5);

/// Take a mount away, after everything written through it is on stable storage
#[derive(Debug, Args)]
pub(crate) struct UmountCommand {
    /// Out of the tree at once, even if programs use it or servers are gone
    #[arg(long, short)]
    pub(crate) lazy: bool,
    /// The mountpoint
    pub(crate) mountpoint: PathBuf,
}

impl UmountCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let mount = Mounted::at(&self.mountpoint)?;
        let shown = mount.path.display();
        let mut has_losses = false;
        let mut report = |losses: Option<String>| {
            for loss in losses.iter().flat_map(|losses| losses.lines()) {
                eprintln!("zabfs: lost: {loss}");
                has_losses = true;
            }
        };
        let is_live = !abort_if_dead(&mount.path) && !self.lazy && sync(&mount, &mut report)?;
        let copy = is_live.then(|| copy_of(&mount.path)).flatten();
        let _keeper = (!is_live).then(|| keep_elsewhere(&mount.path));
        match unmount(&mount.path, if is_live { Unmount::IfIdle } else { Unmount::Detach }) {
            Ok(()) => super::shutdown::unmark(&mount.path),
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                bail!("{shown} is in use; 'fuser -vm {shown}' shows by whom, --lazy unmounts anyway")
            }
            Err(error) => return Err(error).with_context(|| format!("cannot unmount {shown}")),
        }
        if let Some(copy) = copy {
            // Programs may have written between the sync and the unmount.
            let is_part = mount.is_part;
            let sync = move || make_durable(format!("/proc/self/fd/{}", copy.as_raw_fd()).as_ref(), is_part);
            let late = || format!("{shown} is unmounted, but its last writes could not be made durable");
            report(mount.ask(SYNC_PATIENCE, sync).with_context(late)?);
        }
        if has_losses {
            bail!("{shown} is unmounted, but writes were lost, and no program was told");
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// `false` if the mount is dead, or still waits for its cluster. `report` gets the losses of which no program has heard.
fn sync(mount: &Mounted, report: impl FnOnce(Option<String>)) -> anyhow::Result<bool> {
    // So the root of a mount looks that has never reached its cluster.
    let (path, is_placeholder) =
        (mount.path.clone(), |root: std::fs::Metadata| (root.nlink(), root.ctime()) == (1, 0));
    if mount.ask(Duration::from_secs(1), move || path.metadata()).is_ok_and(is_placeholder)
        || abort_if_dead(&mount.path)
    {
        return Ok(false);
    }
    let (path, is_part) = (mount.path.clone(), mount.is_part);
    match mount.ask(SYNC_PATIENCE, move || make_durable(&path, is_part)) {
        Ok(losses) => {
            report(losses);
            Ok(true)
        }
        Err(error)
            if error.raw_os_error() == Some(libc::ESTALE)
                && crate::tree_command::path::is_in_snapshot(&mount.path) =>
        {
            Ok(false)
        }
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED)) => Ok(false),
        Err(error) => {
            let stop = mount.read("errors", LOCAL_PATIENCE).ok().filter(|stop| !stop.is_empty());
            let why = stop.map_or_else(|| error.to_string(), |stop| stop.trim_end().to_owned());
            bail!(
                "what was written to {} could not be made durable: {why}; --lazy unmounts anyway",
                mount.path.display()
            )
        }
    }
}

/// A copy of the mount that is in no tree, and so does not make the mount busy. It takes root.
fn copy_of(mountpoint: &Path) -> Option<OwnedFd> {
    // From `linux/mount.h`.
    const OPEN_TREE_CLONE: libc::c_int = 1;
    let path = CString::new(mountpoint.as_os_str().as_bytes()).ok()?;
    #[allow(unsafe_code, reason = "open_tree(2) has no safe wrapper in our dependencies")]
    // SAFETY: the path lives through the call, and a result that is not negative is a new descriptor.
    unsafe {
        let flags = OPEN_TREE_CLONE | libc::O_CLOEXEC;
        let copy = libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, path.as_ptr(), flags);
        (copy >= 0).then(|| OwnedFd::from_raw_fd(copy as i32))
    }
}

/// Has another process refer to the mount until the result is dropped. The last user of a `fuseblk` mount waits for its sync.
fn keep_elsewhere(mountpoint: &Path) -> io::Result<std::process::Child> {
    let root = rustix::fs::open(mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let mut keeper = Command::new("/bin/sh");
    keeper.args(["-c", "read -r _"]).current_dir("/");
    keeper.stdin(Stdio::piped()).stdout(root).stderr(Stdio::null()).spawn()
}
