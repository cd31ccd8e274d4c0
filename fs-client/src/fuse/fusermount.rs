//! Mounts and unmounts for a user who may not call mount(2), through libfuse's setuid helper.

use super::abi::IO_SIZE_MAX;
use super::mount::{FUSERMOUNT, MountOptions, Unmount};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use std::fs::File;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

/// Mounts, and returns the device that the helper opened. `flags` are further generic options, such as `noatime`.
pub(super) fn mount(mountpoint: &Path, options: &MountOptions, flags: &[&str]) -> io::Result<File> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut command = Command::new(FUSERMOUNT);
    // The helper sends the device over the socket that this variable names.
    command.env("_FUSE_COMMFD", "0").stdin(OwnedFd::from(theirs));
    command.args(["-o", &option_text(options, flags), "--"]).arg(mountpoint);
    run(command)?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(&ours, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let device = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    device.map(File::from).ok_or_else(|| io::Error::other(format!("{FUSERMOUNT} sent no descriptor")))
}

pub(super) fn unmount(mountpoint: &Path, how: Unmount) -> io::Result<()> {
    let mut command = Command::new(FUSERMOUNT);
    command.arg("-u").args((how == Unmount::Detach).then_some("-z")).arg("--").arg(mountpoint);
    run(command)
}

/// The error has what the helper said.
fn run(mut command: Command) -> io::Result<()> {
    let output = command.env("LC_ALL", "C").output().map_err(|error| {
        io::Error::other(format!("cannot run {FUSERMOUNT} ({error}); install the package fuse3, or use root"))
    })?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    let kind = if said.ends_with("busy") { io::ErrorKind::ResourceBusy } else { io::ErrorKind::Other };
    Err(io::Error::new(kind, said))
}

/// The helper adds `nosuid` and `nodev` by itself.
fn option_text(options: &MountOptions, flags: &[&str]) -> String {
    let source = options.source.replace('\\', r"\\").replace(',', r"\,");
    let switches = [
        (options.read_only, "ro"),
        (options.no_exec, "noexec"),
        (options.default_permissions, "default_permissions"),
        (options.allow_other, "allow_other"),
    ];
    let switches = switches.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name);
    let fixed = format!("subtype=zabfs,fsname={source},max_read={IO_SIZE_MAX}");
    switches.chain(flags.iter().copied()).fold(fixed, |text, option| text + "," + option)
}
