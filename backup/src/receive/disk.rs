//! A target's file system: its free space, and making changes durable.

use crate::local::Handle;
use anyhow::{Result, ensure};
use rustix::fs::{self, FileType};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::ErrorKind;
use std::sync::Arc;

/// The magic numbers of the file systems on which `syncfs` is enough. Most FUSE file systems never see that call.
const SYNCFS_WORKS: [u32; 7] = [
    0xef53,      // ext4
    0x5846_5342, // XFS
    0x9123_683e, // btrfs
    0xf2f5_2010, // F2FS
    0x2fc1_2fc1, // ZFS
    0x6969,      // NFS
    0x0102_1994, // tmpfs
];
/// Most files that stay open until their `fsync`.
const UNSYNCED_MAX: usize = 256;

pub(crate) struct Disk {
    top: Arc<Handle>,
    /// The changed files by inode number. `None` where `syncfs` is enough.
    unsynced: Option<BTreeMap<u64, File>>,
    /// The kernel reports lost writes only once, so later syncs have to fail here.
    pub(super) has_failed: bool,
    #[cfg(test)]
    pub(crate) faults: crate::mirror::tests::Faults,
}

impl Disk {
    pub(super) fn new(top: Arc<Handle>) -> Result<Self> {
        let unsynced = (!SYNCFS_WORKS.contains(&(fs::fstatfs(&top.0)?.f_type as u32))).then(BTreeMap::new);
        Ok(Self {
            top,
            unsynced,
            has_failed: false,
            #[cfg(test)]
            faults: Default::default(),
        })
    }

    /// Includes a file or directory in the next [`Self::sync`]. Call it before each change.
    pub(crate) fn touch(&mut self, file: &Handle) -> Result<()> {
        #[cfg(test)]
        self.faults.step();
        let Some(unsynced) = &mut self.unsynced else { return Ok(()) };
        let found = file.stat()?;
        if let FileType::RegularFile | FileType::Directory = FileType::from_raw_mode(found.st_mode)
            && let Entry::Vacant(entry) = unsynced.entry(found.st_ino)
        {
            match File::open(file.path()) {
                // Only its attributes can change.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                opened => _ = entry.insert(opened?),
            }
        }
        Ok(())
    }

    /// Limits the number of open files. Call it between changes.
    pub(crate) fn trim(&mut self) -> Result<()> {
        if self.unsynced.as_ref().is_some_and(|files| files.len() >= UNSYNCED_MAX) {
            self.sync()
        } else {
            Ok(())
        }
    }

    /// Closes a file that is about to be removed. An open one would keep its space, and on some file systems a hidden name.
    pub(crate) fn forget(&mut self, directory: &Handle, name: &[u8]) {
        if let (Some(unsynced), Ok(found)) =
            (&mut self.unsynced, directory.child(name).and_then(|file| file.stat()))
        {
            unsynced.remove(&found.st_ino);
        }
    }

    /// Makes all changes so far durable.
    pub(crate) fn sync(&mut self) -> Result<()> {
        #[cfg(test)]
        self.faults.step();
        let unsynced = self.unsynced.as_mut().map(std::mem::take).unwrap_or_default();
        ensure!(!std::mem::replace(&mut self.has_failed, true), "the target has lost writes");
        fs::syncfs(&self.top.0)?;
        unsynced.values().try_for_each(File::sync_all)?;
        self.has_failed = false;
        Ok(())
    }

    /// The free bytes. A file system that reports no size counts as unlimited.
    pub(crate) fn free_bytes(&self) -> Result<u64> {
        #[cfg(test)]
        if let Some(free) = self.faults.free_bytes() {
            return Ok(free);
        }
        let found = fs::fstatvfs(&self.top.0)?;
        Ok(if found.f_blocks == 0 { u64::MAX } else { found.f_bavail.saturating_mul(found.f_frsize) })
    }
}
