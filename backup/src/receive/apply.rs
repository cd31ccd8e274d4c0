//! Single steps on a local tree. Each can be repeated while the next phase has not begun.

use super::disk::Disk;
use crate::local::{Handle, INCOMPLETE, Tree, device, is_local_xattr};
use crate::step::{Attributes, Node, Step, TreePath};
use anyhow::{Context as _, Result, bail, ensure};
use protocol::Timestamp;
use rustix::fs::{
    self, AtFlags, FallocateFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

/// Some file systems keep times in units of so many seconds.
const TIME_UNIT: u64 = 2;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// What a target could not be given, because of its file system or because the receiver is not root.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Files that belong to the receiver instead. They are not setuid or setgid.
    pub owners: u64,
    /// Extended attributes, which include ACLs.
    pub xattrs: u64,
    /// Devices, in whose place there is an empty file.
    pub devices: u64,
}

pub(crate) struct Applier {
    pub(crate) tree: Tree,
    pub(crate) disk: Disk,
    pub(super) losses: Losses,
    /// That of the current item.
    file: Option<File>,
}

fn is_missing(error: &anyhow::Error) -> bool {
    error.downcast_ref() == Some(&Errno::NOENT)
}

impl Applier {
    pub(super) fn new(tree: Tree) -> Result<Self> {
        Ok(Self { disk: Disk::new(tree.top.clone())?, tree, losses: Losses::default(), file: None })
    }

    /// Whether the current item's file has only a part of its contents.
    pub(super) fn is_writing(&self) -> bool {
        self.file.is_some()
    }

    /// The next steps are about another path.
    pub(crate) fn close(&mut self) {
        self.file = None;
    }

    pub(crate) fn apply(&mut self, path: &TreePath, step: Step) -> Result<()> {
        if !self.is_writing() {
            self.disk.trim()?;
        }
        match step {
            Step::Expect { size, mtime, links } => {
                let found = self.tree.get(path)?.stat()?;
                ensure!(found.st_size as u64 == size, "it has {} bytes instead of {size}", found.st_size);
                // File systems clamp what they cannot keep.
                let is_common = (0..=i32::MAX.into()).contains(&mtime.seconds);
                ensure!(
                    !is_common || mtime.seconds.abs_diff(found.st_mtime) < TIME_UNIT,
                    "it has another modification time"
                );
                ensure!(found.st_nlink <= links.into(), "it has hard links that the snapshot lacks");
            }
            Step::Keep(number) => {
                let ((parent, name), staging) = (self.tree.parent(path)?, self.tree.top.child(INCOMPLETE)?);
                link((&parent, name), (&staging, number.to_string().as_bytes()))?;
            }
            Step::Stage(number) => {
                let staging = self.tree.top.child(INCOMPLETE)?;
                if staging.find(number.to_string().as_bytes())?.is_none() {
                    let (parent, name) = self.parent(path)?;
                    parent.child(name)?.unlock()?;
                    fs::renameat(&parent.unlock()?.0, name, &staging.0, number.to_string())?;
                }
            }
            Step::Remove => match self.parent(path) {
                Err(error) if is_missing(&error) => {}
                found => found.and_then(|(parent, name)| parent.remove(name))?,
            },
            Step::Make(node) => self.make(path, node)?,
            Step::Unstage(number) => {
                let ((parent, name), staging) = (self.place(path)?, self.tree.top.child(INCOMPLETE)?);
                if staging.find(number.to_string().as_bytes())?.is_some() || parent.find(name)?.is_none() {
                    fs::renameat(&staging.0, number.to_string(), &parent.unlock()?.0, name)?;
                }
            }
            Step::LinkKept(number) => {
                let ((parent, name), staging) = (self.place(path)?, self.tree.top.child(INCOMPLETE)?);
                link((&staging, number.to_string().as_bytes()), (&parent, name))?;
            }
            Step::Link(first) => {
                let (from, to) = (self.tree.parent(&first)?, self.place(path)?);
                link((&from.0, from.1), (&to.0, to.1))?;
            }
            Step::Resize(_) | Step::Write { .. } | Step::Hole { .. } => {
                let file = match self.file.take() {
                    Some(file) => file,
                    None => self.tree.get(path).and_then(|file| self.open(&file))?,
                };
                let written = self.write(&file, &step);
                self.file = Some(file);
                written?;
            }
            Step::Attributes(attributes) => {
                self.close();
                let file = self.tree.get(path)?;
                self.set_attributes(&file, path, attributes)?;
            }
            Step::Item(..) => bail!("it is no operation"),
        }
        Ok(())
    }

    /// The directory in which a name changes.
    fn parent<'a>(&mut self, path: &'a TreePath) -> Result<(Arc<Handle>, &'a [u8])> {
        let (parent, name) = self.tree.parent(path)?;
        self.disk.touch(&parent).map(|()| (parent, name))
    }

    /// The directory for a new name. Fails if the file system ignores case, and has another spelling of that name.
    pub(crate) fn place<'a>(&mut self, path: &'a TreePath) -> Result<(Arc<Handle>, &'a [u8])> {
        let (parent, name) = self.parent(path)?;
        if parent.find(name)?.is_some() && self.tree.top.find(&INCOMPLETE.to_ascii_uppercase())?.is_some() {
            ensure!(
                parent.names()?.iter().any(|listed| listed == name),
                "the target ignores case, and has another file of that name"
            );
        }
        Ok((parent, name))
    }

    /// Opens a regular file for [`Self::write`].
    pub(crate) fn open(&mut self, file: &Handle) -> Result<File> {
        self.disk.touch(file.unlock()?)?;
        file.open(OFlags::WRONLY)
    }

    /// Applies a step that changes contents.
    pub(crate) fn write(&mut self, file: &File, step: &Step) -> Result<()> {
        #[cfg(test)]
        self.disk.faults.write(file, step)?;
        match step {
            Step::Resize(size) => Ok(file.set_len(*size)?),
            Step::Write { offset, bytes } => Ok(file.write_all_at(bytes, *offset)?),
            Step::Hole { offset, length } => punch(file, *offset, *length),
            _ => bail!("it is no change of contents"),
        }
    }

    /// Replaces what has the name, unless both are directories.
    fn make(&mut self, path: &TreePath, node: Node) -> Result<()> {
        let (parent, name) = self.place(path)?;
        self.close();
        self.file = self.make_in(&parent, name, &node)?;
        Ok(())
    }

    /// Creates or replaces an entry of any directory. Returns a regular file open for writing.
    pub(crate) fn make_in(&mut self, parent: &Handle, name: &[u8], node: &Node) -> Result<Option<File>> {
        if let Some(found) = parent.find(name)? {
            if *node == Node::Directory && found.kind()? == FileType::Directory {
                return Ok(None);
            }
            parent.remove(name)?;
        }
        let (directory, private) = (&parent.unlock()?.0, Mode::RUSR | Mode::WUSR);
        match node {
            Node::File => {
                let file = parent.create(name)?;
                return self.disk.touch(&parent.child(name)?).map(|()| Some(file));
            }
            Node::Directory => fs::mkdirat(directory, name, Mode::RWXU)?,
            Node::Symlink(target) => fs::symlinkat(&target[..], directory, name)?,
            Node::Special { format, device: number } => {
                match fs::mknodat(directory, name, FileType::from_raw_mode(*format), private, device(*number))
                {
                    Err(Errno::PERM) => self.losses.devices += parent.create(name).map(|_| 1)?,
                    made => made?,
                }
            }
        }
        Ok(None)
    }

    /// No older value stays. Lost properties leave a mark where there is room, so that the file can be named later.
    fn lose_xattr(&mut self, file: &Handle, name: &[u8]) {
        self.losses.xattrs += 1;
        _ = fs::removexattr(file.path(), name);
        if name == protocol::snapshot::PROPERTIES_XATTR {
            _ = fs::setxattr(file.path(), name, crate::properties::LOST, XattrFlags::empty());
        }
    }

    /// In this order, since a change of the owner drops capabilities and setuid, and an ACL changes the mode.
    pub(crate) fn set_attributes(
        &mut self,
        file: &Handle,
        path: &TreePath,
        mut wanted: Attributes,
    ) -> Result<()> {
        let (found, kind) = (file.unlock()?.stat()?, file.kind()?);
        self.disk.touch(file)?;
        ensure!(wanted.uid != u32::MAX && wanted.gid != u32::MAX, "its owner is -1");
        if (found.st_uid, found.st_gid) != (wanted.uid, wanted.gid) {
            let (uid, gid) = (Uid::from_raw(wanted.uid), Gid::from_raw(wanted.gid));
            match fs::chownat(&file.0, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH) {
                Err(Errno::PERM | Errno::INVAL) => {
                    (self.losses.owners, wanted.mode) = (self.losses.owners + 1, wanted.mode & !0o6000)
                }
                changed => changed.context("cannot set its owner")?,
            }
        }
        for name in file.xattr_names()?.iter().filter(|name| !is_local_xattr(name, path)) {
            if wanted.xattrs.iter().all(|(wanted, _)| wanted != name) {
                fs::removexattr(file.path(), &name[..]).context("cannot remove an extended attribute")?;
            }
        }
        for (name, value) in
            wanted.xattrs.iter().filter(|(name, _)| !path.0.is_empty() || name != crate::local::MARK_XATTR)
        {
            match fs::setxattr(file.path(), &name[..], value, XattrFlags::empty()) {
                Err(
                    Errno::NOTSUP | Errno::PERM | Errno::ACCESS | Errno::TOOBIG | Errno::RANGE | Errno::INVAL,
                ) => self.lose_xattr(file, name),
                // ext4 says so when a file's attributes exceed one block.
                Err(Errno::NOSPC) if fs::fstatvfs(&self.tree.top.0)?.f_bavail > 1024 => {
                    self.lose_xattr(file, name)
                }
                set => set.context("cannot set an extended attribute")?,
            }
        }
        // A receiver other than root has to get through its directories again.
        let open =
            if kind == FileType::Directory && !rustix::process::geteuid().is_root() { 0o500 } else { 0 };
        if kind != FileType::Symlink {
            fs::chmod(file.path(), Mode::from_raw_mode(wanted.mode | open)).context("cannot set its mode")?;
        }
        let time = |time: Timestamp| Timespec {
            tv_sec: time.seconds,
            tv_nsec: time.nanoseconds.min(999_999_999).into(),
        };
        let times = Timestamps { last_access: time(wanted.atime), last_modification: time(wanted.mtime) };
        fs::utimensat(fs::CWD, file.path(), &times, AtFlags::empty()).context("cannot set its times")
    }
}

/// Replaces what has the new name.
pub(crate) fn link((from, old): (&Handle, &[u8]), (to, new): (&Handle, &[u8])) -> Result<()> {
    to.remove(new)?;
    Ok(fs::linkat(&from.0, old, &to.unlock()?.0, new, AtFlags::empty())?)
}

fn punch(file: &File, offset: u64, length: u64) -> Result<()> {
    match fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
        Err(Errno::NOTSUP) => {}
        punched => return Ok(punched?),
    }
    let end = offset.saturating_add(length).min(file.metadata()?.len());
    let zero = |at: u64| file.write_all_at(&ZEROS[..(end - at).min(ZEROS.len() as u64) as usize], at);
    Ok((offset..end).step_by(ZEROS.len()).try_for_each(zero)?)
}
