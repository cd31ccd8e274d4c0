//! A local directory and what is below it. No path leaves it: every name is opened by itself, and no symbolic link is followed.

use crate::step::{Node, TreePath};
use anyhow::{Context as _, Result, ensure};
use protocol::EntryName;
use protocol::text::escape_path;
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use std::fs::File;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::sync::Arc;

/// Marks a target that a transfer has begun to change, and holds its journal and what is staged.
pub(crate) const INCOMPLETE: &[u8] = b".zabfs-incomplete";
/// Collects a transfer while the target is still whole. It is renamed to [`INCOMPLETE`] before the first change.
pub(crate) const STAGING: &[u8] = b".zabfs-staging";
/// Says which snapshot a target holds: an extended attribute, or else a file.
pub(crate) const MARK_XATTR: &[u8] = fs_client::snapshot::portable::MIRROR_XATTR;
pub(crate) const MARK_FILE: &[u8] = b".zabfs-received";
/// Names at the top that no stream may have.
pub(crate) const RESERVED: [&[u8]; 3] = [INCOMPLETE, STAGING, MARK_FILE];
/// The top of a disk has it although it is empty.
pub(crate) const LOST_AND_FOUND: &[u8] = b"lost+found";
/// Linux has no longer value, or list of names.
const XATTR_BYTES_MAX: usize = 65_536;

/// A file of any kind, whatever happens to its name.
pub(crate) struct Handle(pub(crate) OwnedFd);

impl Handle {
    pub(crate) fn child(&self, name: &[u8]) -> Result<Self, Errno> {
        fs::openat(&self.0, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty()).map(Self)
    }

    /// `None` if there is no such name.
    pub(crate) fn find(&self, name: &[u8]) -> Result<Option<Self>, Errno> {
        match self.child(name) {
            Err(Errno::NOENT) => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) fn stat(&self) -> Result<Stat, Errno> {
        fs::fstat(&self.0)
    }

    pub(crate) fn kind(&self) -> Result<FileType, Errno> {
        Ok(FileType::from_raw_mode(self.stat()?.st_mode))
    }

    /// Whether the file has the kind of `node`, and its link target or device number.
    pub(crate) fn is(&self, node: &Node) -> Result<bool, Errno> {
        Ok(match (node, self.kind()?) {
            (Node::File, FileType::RegularFile) | (Node::Directory, FileType::Directory) => true,
            (Node::Symlink(target), FileType::Symlink) => {
                fs::readlinkat(&self.0, "", Vec::new())?.as_bytes() == target
            }
            (Node::Special { format, device: number }, kind) => {
                kind.as_raw_mode() == *format && self.stat()?.st_rdev == device(*number)
            }
            _ => false,
        })
    }

    /// Opens a private subdirectory, and creates it if it is missing.
    pub(crate) fn subdirectory(&self, name: &[u8]) -> Result<Self, Errno> {
        match fs::mkdirat(&self.unlock()?.0, name, Mode::RWXU) {
            Ok(()) | Err(Errno::EXIST) => self.child(name),
            Err(error) => Err(error),
        }
    }

    /// Creates a private file under a name that is free.
    pub(crate) fn create(&self, name: &[u8]) -> Result<File, Errno> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        fs::openat(&self.unlock()?.0, name, flags, Mode::RUSR | Mode::WUSR).map(File::from)
    }

    /// Makes the entries of a directory durable.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(File::open(self.path())?.sync_all()?)
    }

    /// For calls that take no descriptor of this sort. It leads to a symbolic link itself.
    pub(crate) fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.0.as_raw_fd())
    }

    /// Opens a regular file, and never a device.
    pub(crate) fn open(&self, access: OFlags) -> Result<File> {
        ensure!(self.kind()? == FileType::RegularFile, "it is not a regular file");
        Ok(fs::open(self.path(), access | OFlags::CLOEXEC, Mode::empty())?.into())
    }

    pub(crate) fn names(&self) -> Result<Vec<Vec<u8>>> {
        std::fs::read_dir(self.path())?.map(|entry| Ok(entry?.file_name().into_vec())).collect()
    }

    pub(crate) fn xattr_names(&self) -> Result<Vec<Vec<u8>>, Errno> {
        let mut list = Vec::with_capacity(XATTR_BYTES_MAX);
        match fs::listxattr(self.path(), rustix::buffer::spare_capacity(&mut list)) {
            Ok(_) | Err(Errno::NOTSUP) => Ok(list
                .split(|byte| *byte == 0)
                .filter(|name| !name.is_empty())
                .map(<[u8]>::to_vec)
                .collect()),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn xattr(&self, name: &[u8]) -> Result<Option<Vec<u8>>, Errno> {
        let mut value = Vec::with_capacity(XATTR_BYTES_MAX);
        match fs::getxattr(self.path(), name, rustix::buffer::spare_capacity(&mut value)) {
            Ok(_) => Ok(Some(value)),
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Gives an owner other than root the right to change it. Whatever is changed gets its attributes afterwards.
    pub(crate) fn unlock(&self) -> Result<&Self, Errno> {
        if !rustix::process::geteuid().is_root() {
            let mode = self.stat()?.st_mode;
            let needed = if FileType::from_raw_mode(mode) == FileType::Directory { 0o700 } else { 0o600 };
            if mode & needed != needed {
                fs::chmod(self.path(), Mode::from_raw_mode(mode | needed))?;
            }
        }
        Ok(self)
    }

    /// Removes an entry, if it exists, with everything below it.
    pub(crate) fn remove(&self, name: &[u8]) -> Result<()> {
        let Some(child) = self.find(name)? else { return Ok(()) };
        if child.kind()? != FileType::Directory {
            return Ok(fs::unlinkat(&self.unlock()?.0, name, AtFlags::empty())?);
        }
        ensure!(child.stat()?.st_dev == self.stat()?.st_dev, "another file system is mounted there");
        child.unlock()?.names()?.iter().try_for_each(|name| child.remove(name))?;
        Ok(fs::unlinkat(&self.unlock()?.0, name, AtFlags::REMOVEDIR)?)
    }
}

/// Whether a target's file may have this extended attribute although the stream does not say so.
pub(crate) fn is_local_xattr(name: &[u8], path: &TreePath) -> bool {
    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));
    // Other namespaces belong to the file system, like `btrfs.`. XFS shows root each ACL under a second name.
    !has_prefix(&["user.", "trusted.", "security.", "system.posix_acl_"])
        || has_prefix(&[
            "security.selinux",
            "security.SMACK64",
            "security.ima",
            "security.evm",
            "trusted.SGI_ACL_",
        ])
        || (name == MARK_XATTR && path.0.is_empty())
}

/// Unpacks the kernel's encoding of a device number.
pub(crate) fn device(number: u32) -> u64 {
    fs::makedev((number >> 8) & 0xfff, (number & 0xff) | ((number >> 12) & 0xfff00))
}

/// The error number of a failed system call.
pub(crate) fn errno(error: &anyhow::Error) -> Option<Errno> {
    error.downcast_ref().copied().or_else(|| error.downcast_ref().and_then(Errno::from_io_error))
}

/// Whether a call failed because the disk or a quota is full.
pub(crate) fn is_full(error: &anyhow::Error) -> bool {
    matches!(errno(error), Some(Errno::NOSPC | Errno::DQUOT))
}

/// See the module.
pub(crate) struct Tree {
    pub(crate) top: Arc<Handle>,
    /// The directory that was asked for last.
    last: Option<(Vec<EntryName>, Arc<Handle>)>,
}

impl Tree {
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let top = fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        let top = top.with_context(|| format!("cannot open the directory {}", escape_path(path)))?;
        Ok(Self { top: Arc::new(Handle(top)), last: None })
    }

    /// The directory that a path is in, and the name there.
    pub(crate) fn parent<'a>(&mut self, path: &'a TreePath) -> Result<(Arc<Handle>, &'a [u8])> {
        let (name, above) = path.0.split_last().context("it is the top directory")?;
        ensure!(!RESERVED.contains(&path.0[0].as_bytes()), "the name is reserved");
        if let Some((_, directory)) = self.last.as_ref().filter(|(last, _)| last == above) {
            return Ok((directory.clone(), name.as_bytes()));
        }
        let mut directory = self.top.clone();
        for name in above {
            directory = Arc::new(directory.child(name.as_bytes())?);
        }
        // Only entries of the directory that was asked for last are changed, so it stays where it is.
        self.last = Some((above.to_vec(), directory.clone()));
        Ok((directory, name.as_bytes()))
    }

    pub(crate) fn get(&mut self, path: &TreePath) -> Result<Arc<Handle>> {
        if path.0.is_empty() {
            return Ok(self.top.clone());
        }
        let (parent, name) = self.parent(path)?;
        Ok(Arc::new(parent.child(name)?))
    }
}
