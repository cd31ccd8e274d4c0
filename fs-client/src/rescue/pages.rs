//! The pages of mappings that the kernel has written back, and no server has taken yet.

use crate::core::behind::{Dropped, Place, Unsent};
use bytes::Bytes;
use protocol::{Attr, FileKind, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

#[derive(Default)]
pub(crate) struct UnsentPages {
    /// Offsets and bytes, by file and in the order of their arrival.
    runs: RefCell<BTreeMap<(InodeId, u64), (u64, Bytes)>>,
    count: Cell<u64>,
}

/// One run, until this is dropped.
pub(crate) struct UnsentRun(Option<Rc<UnsentPages>>, (InodeId, u64));

impl UnsentRun {
    /// No server will take it, so it stays until the mount has ended.
    pub(crate) fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for UnsentRun {
    fn drop(&mut self) {
        self.0.iter().for_each(|all| _ = all.runs.borrow_mut().remove(&self.1));
    }
}

impl UnsentPages {
    pub(crate) fn add(self: &Rc<Self>, inode: InodeId, offset: u64, bytes: Bytes) -> UnsentRun {
        let key = (inode, self.count.replace(self.count.get() + 1));
        self.runs.borrow_mut().insert(key, (offset, bytes));
        UnsentRun(Some(self.clone()), key)
    }

    pub(crate) fn of(&self, inode: InodeId) -> Vec<(u64, Bytes)> {
        self.runs.borrow().range((inode, 0)..=(inode, u64::MAX)).map(|(_, run)| run.clone()).collect()
    }

    /// Adds their files to the deferred work. `known` gives a file's last known attributes.
    pub(crate) fn join(&self, mut dropped: Dropped, known: impl Fn(InodeId) -> Option<Attr>) -> Dropped {
        let mut ends = BTreeMap::new();
        for ((inode, _), (offset, bytes)) in self.runs.borrow().iter() {
            let end = ends.entry(*inode).or_insert(0);
            *end = (offset + bytes.len() as u64).max(*end);
        }
        dropped
            .inodes
            .iter_mut()
            .for_each(|unsent| unsent.lacks_bytes |= ends.remove(&unsent.inode).is_some());
        for (inode, end) in ends {
            let attr = known(inode).unwrap_or_else(|| unknown(inode, end));
            let (place, (names, settings, creation)) =
                (Place { anchor: inode, names: Vec::new() }, Default::default());
            dropped.inodes.push(Unsent {
                inode,
                place,
                attr,
                names,
                settings,
                creation,
                lacks_bytes: true,
                file: Some((attr.size, None)),
            });
        }
        dropped
    }
}

/// With these, the pages pass for no whole file, and a restore overwrites nothing.
fn unknown(inode: InodeId, end: u64) -> Attr {
    let (mode, uid, gid, rdev, blocks, atime, mtime, ctime, btime) = Default::default();
    Attr {
        inode,
        kind: FileKind::File,
        nlink: 1,
        size: end + 1,
        mode,
        uid,
        gid,
        rdev,
        blocks,
        atime,
        mtime,
        ctime,
        btime,
    }
}
