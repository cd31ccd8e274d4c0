//! The calls as system calls, by a thread that has its own root directory and changes its user.

use std::os::fd::OwnedFd;
use std::path::Path;

use fs_client::client::{Rename, SetXattr};
use rustix::fs::{
    self as sys, AtFlags, CWD, FallocateFlags, FileType, Gid, Mode, OFlags, RenameFlags, Stat, Timespec,
    Timestamps, Uid, XattrFlags,
};
use rustix::io::{self, Errno, IoSlice, ReadWriteFlags};
use rustix::{process, thread};

use super::Outcome;
use super::calls::{Call, SLOTS, Step, User, described, digest};

pub(super) struct Kernel {
    files: [Option<(OwnedFd, User)>; SLOTS],
    directories: [Option<OwnedFd>; SLOTS],
}

fn act_as(user: User) -> io::Result<()> {
    thread::set_thread_res_uid(None, Uid::ROOT, None)?;
    thread::set_thread_groups(&user.groups.iter().map(|gid| Gid::from_raw(*gid)).collect::<Vec<_>>())?;
    thread::set_thread_res_gid(None, Gid::from_raw(user.gid), None)?;
    process::umask(Mode::from_raw_mode(user.umask));
    thread::set_thread_res_uid(None, Uid::from_raw(user.uid), None)
}

fn shown(stat: &Stat) -> String {
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => 'd',
        FileType::Symlink => 'l',
        _ => '-',
    };
    #[allow(clippy::useless_conversion, reason = "the type of a link count differs between architectures")]
    let counts = (stat.st_nlink.into(), stat.st_size as u64);
    described(kind, stat.st_mode & 0o7777, (stat.st_uid, stat.st_gid), counts, stat.st_mtime as u64)
}

impl Kernel {
    /// Makes `root` the root directory of this thread alone.
    pub(super) fn enter(root: &Path) -> anyhow::Result<Self> {
        #[allow(unsafe_code, reason = "unshare(2) has no safe wrapper")]
        // SAFETY: the thread stops sharing its directories and its umask, and keeps sharing its descriptors.
        unsafe { thread::unshare_unsafe(thread::UnshareFlags::FS) }?;
        process::chroot(root)?;
        Ok(Self { files: Default::default(), directories: Default::default() })
    }

    /// Leaves out a directory that is not open, or is removed: the cluster keeps only regular files for those who have them open.
    pub(super) fn adjust(&self, step: &mut Step) {
        let exists = |directory: &OwnedFd| sys::fstat(directory).is_ok_and(|stat| stat.st_nlink > 0);
        step.base = step.base.filter(|slot| self.directories[*slot].as_ref().is_some_and(exists));
    }

    pub(super) fn call(&mut self, step: &Step) -> Outcome {
        let prepare = || {
            thread::set_thread_res_uid(None, Uid::ROOT, None)?;
            step.base
                .and_then(|slot| self.directories[slot].as_ref())
                .map_or_else(|| process::chdir("/"), process::fchdir)?;
            act_as(step.user)
        };
        prepare().expect("root can become any user");
        self.run(step).map_err(Errno::raw_os_error)
    }

    fn file(&self, slot: usize) -> io::Result<&OwnedFd> {
        let (file, user) = self.files[slot].as_ref().ok_or(Errno::BADF)?;
        act_as(*user).map(|()| file)
    }

    fn run(&mut self, Step { user, call, .. }: &Step) -> io::Result<String> {
        let at = |follows: &bool| if *follows { AtFlags::empty() } else { AtFlags::SYMLINK_NOFOLLOW };
        let (mode_of, mut buffer) = (|mode: &u32| Mode::from_raw_mode(*mode), vec![0; 1 << 16]);
        match call {
            Call::Open { slot, path, flags, mode } => {
                let opened = sys::open(path, OFlags::from_bits_retain(*flags as u32), mode_of(mode));
                // The library opens directories with another call.
                if *flags & libc::O_NOFOLLOW == 0
                    || sys::lstat(path).is_ok_and(|stat| shown(&stat).starts_with('d'))
                {
                    let is_directory = sys::stat(path).is_ok_and(|stat| shown(&stat).starts_with('d'));
                    if is_directory && *flags & (libc::O_ACCMODE | libc::O_CREAT) == libc::O_RDONLY {
                        return Err(Errno::ISDIR);
                    }
                }
                self.files[*slot] = Some((opened?, *user));
            }
            Call::OpenUnnamed { slot, path, mode } => {
                self.files[*slot] =
                    Some((sys::open(path, OFlags::TMPFILE | OFlags::RDWR, mode_of(mode))?, *user));
            }
            Call::OpenDirectory { slot, path } => {
                self.directories[*slot] =
                    Some(sys::open(path, OFlags::PATH | OFlags::DIRECTORY, Mode::empty())?);
            }
            Call::Mkdir(path, mode) => sys::mkdir(path, mode_of(mode))?,
            Call::Symlink { target, path } => sys::symlink(target, path)?,
            Call::ReadLink(path) => {
                return Ok(sys::readlink(path, Vec::new())?.to_string_lossy().into_owned());
            }
            Call::Link(from, to) => sys::link(from, to)?,
            Call::Rename(from, to, mode) => {
                let flags = match mode {
                    Rename::NoReplace => RenameFlags::NOREPLACE,
                    Rename::Exchange => RenameFlags::EXCHANGE,
                    _ => RenameFlags::empty(),
                };
                sys::renameat_with(CWD, from, CWD, to, flags)?;
            }
            Call::Unlink(path) => sys::unlink(path)?,
            Call::Rmdir(path) => sys::rmdir(path)?,
            Call::List(path) => {
                let listing = sys::Dir::new(sys::open(path, OFlags::DIRECTORY, Mode::empty())?)?;
                let mut names = listing
                    .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                    .collect::<io::Result<Vec<_>>>()?;
                names.retain(|name| !name.starts_with('.'));
                names.sort();
                return Ok(names.join(" "));
            }
            Call::Stat { path, follows } => return Ok(shown(&sys::statat(CWD, path, at(follows))?)),
            Call::Chmod(path, mode) => sys::chmod(path, mode_of(mode))?,
            Call::Chown { path, uid, gid, follows } => {
                sys::chownat(CWD, path, uid.map(Uid::from_raw), gid.map(Gid::from_raw), at(follows))?
            }
            Call::SetTimes(path, second) => {
                let time = second.map_or(Timespec { tv_sec: 0, tv_nsec: sys::UTIME_NOW }, |second| {
                    Timespec { tv_sec: second as i64, tv_nsec: 0 }
                });
                sys::utimensat(
                    CWD,
                    path,
                    &Timestamps { last_access: time, last_modification: time },
                    AtFlags::empty(),
                )?;
            }
            Call::GetXattr(path, name) => {
                return sys::getxattr(path, *name, &mut buffer)
                    .map(|length| format!("{:?}", &buffer[..length]));
            }
            Call::SetXattr(path, name, value, mode) => {
                let flags = match mode {
                    SetXattr::Create => XattrFlags::CREATE,
                    SetXattr::Replace => XattrFlags::REPLACE,
                    _ => XattrFlags::empty(),
                };
                sys::setxattr(path, *name, value, flags)?;
            }
            Call::RemoveXattr(path, name) => sys::removexattr(path, *name)?,
            Call::ListXattrs(path) => {
                let length = sys::listxattr(path, &mut buffer)?;
                let text = String::from_utf8_lossy(&buffer[..length]);
                let mut names: Vec<_> = text.split_terminator('\0').collect();
                names.sort_unstable();
                return Ok(names.join(" "));
            }
            Call::Read { slot, offset, length } => {
                return io::pread(self.file(*slot)?, &mut buffer[..*length], *offset)
                    .map(|length| digest(&buffer[..length]));
            }
            Call::Write { slot, offset, length, byte } => {
                let flags = if offset.is_some() { ReadWriteFlags::empty() } else { ReadWriteFlags::APPEND };
                io::pwritev2(
                    self.file(*slot)?,
                    &[IoSlice::new(&vec![*byte; *length])],
                    offset.unwrap_or(0),
                    flags,
                )?;
            }
            // The library says EBADF for every change through a handle that may not write.
            Call::Truncate { slot, size } => {
                sys::ftruncate(self.file(*slot)?, *size)
                    .map_err(|errno| if errno == Errno::INVAL { Errno::BADF } else { errno })?;
            }
            Call::Punch { slot, offset, length } => {
                sys::fallocate(
                    self.file(*slot)?,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    *offset,
                    *length,
                )?;
            }
            Call::Copy { slot, offset, from, length } => {
                let (source, target) = (self.file(*from)?, self.file(*slot)?);
                return sys::copy_file_range(
                    source,
                    Some(&mut 0),
                    target,
                    Some(&mut { *offset }),
                    *length as usize,
                )
                .map(|copied| copied.to_string());
            }
            Call::Fstat { slot } => return Ok(shown(&sys::fstat(self.file(*slot)?)?)),
            Call::LinkOpen { slot, path } => {
                sys::linkat(
                    &self.files[*slot].as_ref().ok_or(Errno::BADF)?.0,
                    "",
                    CWD,
                    path,
                    AtFlags::EMPTY_PATH,
                )?;
            }
        }
        Ok(String::new())
    }
}
