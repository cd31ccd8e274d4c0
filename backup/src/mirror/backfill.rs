//! Giving their properties to the unchanged files of a target that an older release or a stream has written. It takes one walk.

use super::Run;
use super::verdict::resembles;
use crate::source::Walk;
use crate::step::{Step, TreePath};
use anyhow::{Context as _, Result};
use protocol::FileKind;

/// The target holds the goal's snapshot.
pub(super) async fn run(Run { receiver, source, goal, .. }: &mut Run<'_>) -> Result<()> {
    let (snapshot, mut walk) = (&goal.snapshot, Walk::new());
    walk.enter(snapshot.directory, TreePath::default());
    while let Some((parent, entries, _)) = walk.next(source, snapshot.id).await? {
        let inodes: Vec<_> = entries.iter().map(|entry| entry.attr.inode).collect();
        for (entry, inode) in entries.iter().zip(source.describe(snapshot.id, &inodes).await?) {
            let (path, applier) = (parent.join(&entry.name), &mut receiver.applier);
            if inode.has_xattrs
                && applier
                    .tree
                    .get(&path)
                    .is_ok_and(|file| file.stat().is_ok_and(|found| resembles(&found, &inode.attr)))
            {
                let step = Step::Attributes(source.attributes(snapshot.id, &inode).await?);
                applier.apply(&path, step).with_context(|| format!("cannot receive {path}"))?;
            }
            if inode.attr.kind == FileKind::Directory {
                walk.enter(inode.attr.inode, path);
            }
        }
    }
    let top = source
        .describe(snapshot.id, &[snapshot.directory])
        .await?
        .pop()
        .context("the snapshot lacks its directory")?;
    receiver.fidelity.has_properties = true;
    receiver.seal(snapshot.clone(), source.attributes(snapshot.id, &top).await?)
}
