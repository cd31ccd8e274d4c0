//! Under the names in [`NAMES`] this program is the helper that umount(8) runs, also for systemd at a shutdown.

use crate::mounts::UmountCommand;
use clap::Parser;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// One for each type of mount.
pub(crate) const NAMES: [&str; 2] = ["umount.fuse.zabfs", "umount.fuseblk.zabfs"];

/// umount(8)'s exit status for a failed unmount.
const FAILURE: u8 = 32;

/// Unmounts for umount(8), after everything written through the mount is on stable storage
#[derive(Debug, Parser)]
#[command(name = NAMES[0])]
struct Helper {
    mountpoint: PathBuf,
    /// Detach at once, without waiting for programs or servers
    #[arg(short)]
    lazy: bool,
    /// The same
    #[arg(short)]
    force: bool,
    #[arg(short = 'n', hide = true)]
    _no_mtab: bool,
    #[arg(short = 'r', hide = true)]
    _read_only: bool,
    #[arg(short = 'v', hide = true)]
    _verbose: bool,
    #[arg(short = 't', hide = true)]
    _type: Option<String>,
}

pub(crate) fn is_invoked() -> bool {
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    NAMES.iter().any(|name| program.file_name() == Path::new(name).file_name())
}

pub(crate) fn run() -> ExitCode {
    let Helper { mountpoint, lazy, force, .. } = Helper::parse();
    UmountCommand { lazy: lazy || force, mountpoint }.run().unwrap_or_else(|error| {
        _ = crate::exit_code(Err(error));
        ExitCode::from(FAILURE)
    })
}
