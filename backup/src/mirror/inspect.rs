//! Finding damage in a target before a transfer: in everything that the transfer changes or removes, and in a sample of the rest.

use super::survey::is_ignored;
use super::verdict::resembles;
use crate::Diff;
use crate::local::{STAGING, Tree};
use crate::plan::{NEW, OLD};
use crate::receive::apply::link;
use crate::source::{Source, Walk};
use crate::step::TreePath;
use anyhow::{Context as _, Result, bail, ensure};
use protocol::crc32c::crc32c_append;
use protocol::{Attr, EntryName, FileKind};
use std::cmp::Ordering;
use std::collections::BTreeSet;

/// The entries of a sample. A smaller tree is checked whole.
const SAMPLE_ENTRIES: usize = 4096;

/// Fails with the first difference between the target and the diff's old snapshot.
pub(super) async fn run(diff: &Diff, tree: &mut Tree) -> Result<()> {
    let (names, snapshot) =
        (&diff.names, diff.old.expect("a target that holds a snapshot gets the changes since it"));
    let mut inspection = Inspection { source: &diff.source, snapshot, tree, random: diff.new as u32 };
    inspection.below(TreePath::default(), names.get(OLD, names.top)?.attr, SAMPLE_ENTRIES).await?;
    for inode in names.updated() {
        let (path, attr) = (names.path(OLD, inode)?, &names.get(OLD, inode)?.attr);
        inspection.entry(&path, attr)?;
        inspection.links(&path, attr)?;
    }
    let mut freed = BTreeSet::new();
    for (path, inode) in names.paths_only(OLD)? {
        let attr = names.get(OLD, inode)?.attr;
        inspection.entry(&path, &attr)?;
        if attr.kind == FileKind::Directory && !names.is_kept(inode) {
            inspection.below(path.clone(), attr, usize::MAX).await?;
        }
        freed.insert(path);
    }
    for added in &names.only[NEW] {
        let path = names.path(OLD, added.parent)?.join(&added.name);
        ensure!(
            freed.contains(&path) || inspection.tree.get(&path).is_err(),
            "the target has {path} already"
        );
    }
    Ok(())
}

struct Inspection<'a> {
    source: &'a Source,
    snapshot: u64,
    tree: &'a mut Tree,
    random: u32,
}

impl Inspection<'_> {
    fn entry(&mut self, path: &TreePath, attr: &Attr) -> Result<()> {
        let found = self.tree.get(path).with_context(|| format!("the target lacks {path}"))?.stat()?;
        ensure!(resembles(&found, attr), "{path} was changed in the target");
        Ok(())
    }

    /// Checks that a change of this file reaches all of its names, and no others.
    fn links(&mut self, path: &TreePath, attr: &Attr) -> Result<()> {
        match self.tree.get(path)?.stat()?.st_nlink.cmp(&attr.nlink.into()) {
            _ if attr.kind == FileKind::Directory => Ok(()),
            Ordering::Equal => Ok(()),
            Ordering::Greater => bail!("{path} has hard links that the snapshot lacks"),
            // The other names are outside the tree, or else they are copies.
            Ordering::Less => {
                let staging = self.tree.top.subdirectory(STAGING)?;
                staging.remove(b"probe")?;
                staging.create(b"probe")?;
                link((&staging, b"probe"), (&staging, b"probe-link")).context("the target has no hard links")
            }
        }
    }

    /// Checks about `budget` entries of a tree, in directories that differ from run to run.
    async fn below(&mut self, top: TreePath, attr: Attr, mut budget: usize) -> Result<()> {
        let (mut walk, mut counted) = (Walk::new(), BTreeSet::new());
        walk.enter(attr.inode, (top, attr));
        while budget > 0
            && let Some(((parent, directory), entries, _)) = walk.next(self.source, self.snapshot).await?
        {
            for entry in &entries {
                let path = parent.join(&entry.name);
                self.entry(&path, &entry.attr)?;
                if entry.attr.kind == FileKind::Directory {
                    walk.enter(entry.attr.inode, (path, entry.attr));
                }
            }
            if counted.insert(directory.inode) {
                self.count(&parent, directory.size)?;
            }
            budget = budget.saturating_sub(entries.len() + 1);
            self.random = crc32c_append(self.random, b"next");
            walk.choose(self.random as usize);
        }
        Ok(())
    }

    /// Checks the number of a directory's entries.
    fn count(&mut self, path: &TreePath, entries: u64) -> Result<()> {
        let directory = self.tree.get(path)?;
        let (names, mut ignored) = (directory.names()?, 0);
        if names.len() as u64 != entries {
            for name in &names {
                let found = directory.child(name)?.stat()?;
                ignored += u64::from(is_ignored(
                    &path.join(&EntryName::new(&name[..])?),
                    &found,
                    &directory.stat()?,
                ));
            }
        }
        ensure!(
            (entries..=entries + ignored).contains(&(names.len() as u64)),
            "entries of {path} were added or removed in the target"
        );
        Ok(())
    }
}
