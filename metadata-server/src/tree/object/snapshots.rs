//! Keys of the form `DIRECTORY/.snap/NAME/PATH`. A real entry named `.snap` wins, as on a mount.

use super::{Fault, Tree};
use crate::state::StoreError;
use crate::tree::files::ReadError;
use crate::tree::snapshot::{At, Shown};
use protocol::object::key::{KEY_BYTES_MAX, Path, UPLOADS_NAME};
use protocol::object::{Reading, Refusal};
use protocol::snapshot::DIRECTORY_NAME;
use protocol::{EntryName, InodeId};

/// A key or prefix that leads into the `.snap` of a live directory.
pub(crate) struct Entrance<'k> {
    bucket: InodeId,
    pub(super) directory: InodeId,
    /// Up to the slash behind `.snap`, and what follows.
    pub(super) base: &'k str,
    rest: &'k str,
}

/// A snapshot that has just been deleted is none.
fn unless_gone<T>(result: Result<T, ReadError>) -> Result<Option<T>, StoreError> {
    match result {
        Err(ReadError::Store(error)) => Err(error),
        result => Ok(result.ok()),
    }
}

impl<'k> Entrance<'k> {
    pub(crate) fn find(tree: Tree<'_>, bucket: InodeId, key: &'k str) -> Result<Option<Self>, StoreError> {
        let is_snap = |name: &str| name.as_bytes() == DIRECTORY_NAME;
        if !key.split('/').any(is_snap) || key.split('/').next() == Some(UPLOADS_NAME) {
            return Ok(None);
        }
        let (mut directory, mut rest) = (bucket, key);
        while let Some((name, below)) = rest.split_once('/') {
            rest = below;
            match tree.entry(directory, name.as_bytes())? {
                Some(entry) => directory = entry.inode,
                None => {
                    return Ok(is_snap(name).then(|| Self {
                        bucket,
                        directory,
                        base: &key[..key.len() - rest.len()],
                        rest,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// The snapshots that it can lead to, each with its name and a slash, in the order of those.
    pub(crate) fn snapshots<'a>(&self, tree: Tree<'a>) -> Result<Vec<(Vec<u8>, At<'a>)>, StoreError> {
        let Some(shown) = unless_gone(Shown::new(tree.0, self.directory))? else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        if let Some((name, _)) = self.rest.split_once('/') {
            if let Ok(name) = EntryName::new(name)
                && let Some(id) = unless_gone(shown.find(&name))?.flatten()
            {
                found.extend(At::new(tree.0, id)?.map(|at| (name, at)));
            }
        } else {
            for id in shown.snapshots.keys() {
                let Some(at) = At::new(tree.0, *id)? else { continue };
                found.extend(unless_gone(shown.name_of(&at))?.map(|name| (name, at)));
            }
        }
        let mut inside = Vec::new();
        for (name, at) in found {
            if self.was_in_bucket(tree, &at)? {
                inside.push(([name.as_bytes(), b"/"].concat(), at));
            }
        }
        inside.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(inside)
    }

    /// A directory that was moved in must not show what it held in another bucket.
    fn was_in_bucket(&self, live: Tree<'_>, at: &At<'_>) -> Result<bool, StoreError> {
        let mut directory = self.directory;
        for _ in 0..KEY_BYTES_MAX / 2 {
            if directory == self.bucket {
                return Ok(true);
            }
            // A snapshot does not have the directories above its own.
            match Tree(at).inode(directory)?.or(live.inode(directory)?) {
                Some(inode) if directory != InodeId::ROOT => directory = inode.parent,
                _ => break,
            }
        }
        Ok(false)
    }
}

pub(super) fn object<E: From<StoreError>>(
    tree: Tree<'_>,
    bucket: InodeId,
    key: &str,
) -> Result<Reading, Fault<E>> {
    let entrance = Entrance::find(tree, bucket, key)?.ok_or(Refusal::NoSuchKey)?;
    let path = entrance
        .rest
        .split_once('/')
        .and_then(|(_, path)| Path::parse(path).ok())
        .ok_or(Refusal::NoSuchKey)?;
    let (_, at) = entrance.snapshots(tree)?.pop().ok_or(Refusal::NoSuchKey)?;
    let (_, inode) = Tree(&at).find(entrance.directory, &path)?.last.ok_or(Refusal::NoSuchKey)?;
    let object = Tree(&at).object(&inode)?.ok_or(Refusal::NoSuchKey)?;
    Ok(Reading::InSnapshot(Box::new(object), (at.id, entrance.directory)))
}
