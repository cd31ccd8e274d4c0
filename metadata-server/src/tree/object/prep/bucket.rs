//! Making and removing buckets.

use super::{Changer, REMOVALS_MAX, Result};
use crate::tree::object::Record;
use protocol::object::key::{KEY_BYTES_MAX, UPLOADS_NAME, is_bucket_name};
use protocol::object::{Outcome, Refusal};
use protocol::{EntryName, Errno, FileKind, InodeId};

/// A deeper directory has no key, and keeps its bucket from being removed.
const DEPTH_MAX: usize = KEY_BYTES_MAX / 2;

/// How far a removal of everything in a directory has come.
pub(super) struct Clearing {
    /// Removals that the transaction still has room for.
    pub(super) left: usize,
    /// Files are removed too. Otherwise they are a reason to refuse.
    pub(super) takes_files: bool,
}

impl Changer<'_, '_> {
    pub(super) fn create_bucket(&mut self) -> Result<InodeId> {
        let root = self.tree().root(self.context)?;
        let name = EntryName::new(self.context.bucket.as_str())
            .ok()
            .filter(|_| is_bucket_name(&self.context.bucket));
        let name = name.ok_or(Errno::EINVAL)?;
        if self.prep.dentry(root, &name)?.is_some() {
            return Err(Refusal::BucketExists.into());
        }
        self.create((root, &name), FileKind::Directory, 0o777, b"")
    }

    pub(super) fn delete_bucket(&mut self, bucket: InodeId) -> Result<Outcome> {
        let mut clearing = Clearing { left: REMOVALS_MAX, takes_files: false };
        let uploads = self.tree().subdirectory(bucket, UPLOADS_NAME.as_bytes())?;
        if !self.clear(bucket, uploads, 0, &mut clearing)? {
            return Ok(Outcome::Unfinished);
        }
        clearing.takes_files = true;
        if let Some(uploads) = uploads
            && !self.for_good(|this| {
                this.remove_tree((bucket, UPLOADS_NAME.as_bytes()), uploads, 0, &mut clearing)
            })?
        {
            return Ok(Outcome::Unfinished);
        }
        self.remove(self.context.root, self.context.bucket.as_bytes(), FileKind::Directory)
            .map(|()| Outcome::Done)
    }

    /// Removes the entries of a directory other than `spared`. `false` if some are left for the next transaction.
    fn clear(
        &mut self,
        directory: InodeId,
        spared: Option<InodeId>,
        depth: usize,
        clearing: &mut Clearing,
    ) -> Result<bool> {
        let mut from = Vec::new();
        while let Some((name, entry)) = self.tree().entries(directory, &from, 1)?.pop() {
            from = [&name[..], &[0]].concat();
            let is_removed = match entry.kind {
                FileKind::Directory if Some(entry.inode) == spared => true,
                FileKind::Directory => {
                    self.remove_tree((directory, &name), entry.inode, depth + 1, clearing)?
                }
                kind if clearing.takes_files => self.remove_within((directory, &name), kind, clearing)?,
                _ => return Err(Refusal::BucketNotEmpty.into()),
            };
            if !is_removed {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Likewise, and then the directory itself.
    pub(super) fn remove_tree(
        &mut self,
        place: (InodeId, &[u8]),
        directory: InodeId,
        depth: usize,
        clearing: &mut Clearing,
    ) -> Result<bool> {
        if depth > DEPTH_MAX
            || matches!(self.tree().record(directory)?, Some(Record::Marker { .. }))
            || self.tree().settings(directory)? != Default::default()
        {
            return Err(Refusal::BucketNotEmpty.into());
        }
        Ok(self.clear(directory, None, depth, clearing)?
            && self.remove_within(place, FileKind::Directory, clearing)?)
    }

    fn remove_within(
        &mut self,
        (parent, name): (InodeId, &[u8]),
        kind: FileKind,
        clearing: &mut Clearing,
    ) -> Result<bool> {
        let Some(left) = clearing.left.checked_sub(1) else { return Ok(false) };
        clearing.left = left;
        self.remove(parent, name, kind).map(|()| true)
    }
}
