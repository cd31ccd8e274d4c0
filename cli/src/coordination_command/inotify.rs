//! `zabfs inotify`: replays other mounts' changes as system calls, which the mount answers without changing anything and
//! the kernel reports to inotify. `fs-client/src/special/replay.rs` describes the protocol.

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use protocol::text::{escape, escape_path};
use rustix::fd::OwnedFd;
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, fstat,
    futimens, mkdirat, mknodat, openat, openat2, statat, unlinkat,
};
use rustix::io::{Errno, Result};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Debug, Args)]
pub(crate) struct InotifyCommand {
    /// A directory on a mount
    directory: PathBuf,
}

struct Replayer {
    root: OwnedFd,
    watch: File,
}

impl InotifyCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let shown = escape_path(&self.directory);
        let directory = self.directory.canonicalize().with_context(|| format!("cannot find {shown}"))?;
        ensure!(directory.is_dir(), "{shown} is not a directory");
        let device = directory.metadata()?.dev();
        let on_device =
            directory.ancestors().take_while(|path| path.metadata().is_ok_and(|found| found.dev() == device));
        let mountpoint = on_device.last().unwrap_or(&directory);
        let root = OwnedFd::from(File::open(mountpoint)?);
        let stream = Path::new(".zabfs/watch").join(directory.strip_prefix(mountpoint)?).join("@");
        let watch =
            match openat(&root, &stream, OFlags::RDWR | OFlags::NOATIME | OFlags::CLOEXEC, Mode::empty()) {
                Ok(watch) => File::from(watch),
                Err(Errno::NOENT) => bail!("{shown} is not on a zabfs mount"),
                Err(Errno::ACCESS | Errno::PERM) => {
                    bail!("this command needs root, in the pid namespace of the mount")
                }
                Err(Errno::ROFS) => {
                    bail!("the mount is read-only, so the kernel refuses the calls that cause events")
                }
                Err(error) => bail!("cannot watch {shown}: {error}"),
            };
        eprintln!("Passing changes below {shown} on to inotify.");
        let replayer = Replayer { root, watch };
        for record in BufReader::new(&replayer.watch).split(0) {
            match record.context("cannot read the changes")?.split_first() {
                Some((sign, [b'/', path @ ..])) => {
                    // The directory or the file may be gone again, which a later change reports.
                    if let Err(error) = replayer.replay(*sign, path) {
                        tracing::debug!(%error, "the change of {} caused no event", escape(path));
                    }
                }
                _ => eprintln!("zabfs: warning: changes were missed"),
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Replayer {
    fn replay(&self, sign: u8, path: &[u8]) -> Result<()> {
        let (parent, name) = match path.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => (&path[..slash], &path[slash + 1..]),
            None => (&b"."[..], if path.is_empty() { b"." } else { path }),
        };
        let parent = open_below(&self.root, parent, OFlags::PATH | OFlags::DIRECTORY)?;
        let kind = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)
            .map(|found| FileType::from_raw_mode(found.st_mode));
        match (sign, kind) {
            (b'-', Err(Errno::NOENT)) => {
                self.announced(sign, &parent, name, || unlinkat(&parent, name, AtFlags::empty()))
            }
            // The kernel would take the new file for deleted.
            (b'-', _) => Ok(()),
            (b'+', Ok(FileType::Directory)) => {
                self.announced(sign, &parent, name, || mkdirat(&parent, name, Mode::empty()))
            }
            (b'+', _) => {
                self.announced(sign, &parent, name, || {
                    mknodat(&parent, name, FileType::RegularFile, Mode::empty(), 0)
                })?;
                self.touch(&parent, name, kind?)
            }
            (_, kind) => self.touch(&parent, name, kind?),
        }
    }

    /// Causes IN_MODIFY and IN_CLOSE_WRITE for a file, and IN_ATTRIB for a directory.
    fn touch(&self, parent: &OwnedFd, name: &[u8], kind: FileType) -> Result<()> {
        let (flags, access) = match kind {
            FileType::RegularFile => (OFlags::WRONLY | OFlags::NONBLOCK, UTIME_OMIT),
            FileType::Directory => (OFlags::DIRECTORY, UTIME_NOW),
            _ => return Ok(()),
        };
        let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
        let times = Timestamps { last_access: time(access), last_modification: time(UTIME_NOW) };
        self.announced(b'=', parent, name, || futimens(open_below(parent, name, flags)?, &times))
    }

    /// Makes the call only if the mount has confirmed that it will not execute it.
    fn announced(
        &self,
        sign: u8,
        parent: &OwnedFd,
        name: &[u8],
        call: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let directory = format!("{}/", fstat(parent)?.st_ino);
        rustix::io::write(&self.watch, &[&[sign], directory.as_bytes(), name].concat())?;
        let result = call();
        rustix::io::write(&self.watch, b".")?;
        result
    }
}

/// Never leaves the mount, where the calls would be real.
fn open_below(directory: &OwnedFd, path: &[u8], flags: OFlags) -> Result<OwnedFd> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    openat2(directory, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve)
}
