//! The files that wait in a mixed target's private directory, each under a number.
//!
//! A file that moves is *kept* under its inode number until it has its new name. New copies have higher numbers.

use crate::local::{Handle, INCOMPLETE};
use crate::receive::apply::{Applier, link};
use crate::receive::staging::{self, FIRST_NEW};
use crate::step::TreePath;
use anyhow::Result;
use protocol::InodeId;
use rustix::fs;
use std::collections::BTreeSet;

pub(super) struct Scratch {
    pub(super) directory: Handle,
    kept: BTreeSet<InodeId>,
    last_copy: u64,
}

pub(super) fn name(number: u64) -> Vec<u8> {
    number.to_string().into_bytes()
}

impl Scratch {
    /// Removes the copies and logs of earlier runs.
    pub(super) fn open(top: &Handle) -> Result<Self> {
        Ok(Self { directory: top.child(INCOMPLETE)?, kept: staging::discard(top)?, last_copy: FIRST_NEW })
    }

    /// A number for a new copy.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_copy += 1;
        self.last_copy
    }

    /// Gives the target's file a further name here.
    pub(super) fn link(&self, applier: &mut Applier, path: &TreePath, number: u64) -> Result<()> {
        let (parent, old) = applier.tree.parent(path)?;
        applier.disk.touch(&self.directory)?;
        link((&parent, old), (&self.directory, &name(number)))
    }

    /// Keeps the copy of an inode that moves. Without hard links that works only if it `may_leave` its old name at once.
    pub(super) fn keep(
        &mut self,
        applier: &mut Applier,
        path: &TreePath,
        inode: InodeId,
        may_leave: bool,
    ) -> Result<()> {
        if !self.kept.contains(&inode) && self.link(applier, path, inode.0).is_err() {
            if !may_leave {
                return Ok(());
            }
            let (parent, old) = applier.place(path)?;
            fs::renameat(&parent.unlock()?.0, old, &self.directory.0, name(inode.0))?;
        }
        self.kept.insert(inode);
        Ok(())
    }

    pub(super) fn kept(&self) -> Vec<InodeId> {
        self.kept.iter().copied().collect()
    }

    pub(super) fn find(&self, inode: InodeId) -> Result<Option<Handle>> {
        Ok(if self.kept.contains(&inode) { self.directory.find(&name(inode.0))? } else { None })
    }

    /// Removes the kept copy of an inode, if there is one.
    pub(super) fn release(&mut self, inode: InodeId) -> Result<()> {
        if self.kept.remove(&inode) { self.directory.remove(&name(inode.0)) } else { Ok(()) }
    }
}
