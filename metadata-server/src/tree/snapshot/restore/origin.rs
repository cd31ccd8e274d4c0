//! Telling whether a live file has the bytes of one in a snapshot, without reading chunks.

use super::Result;
use super::plan::Planner;
use crate::state::key::{self, Key};
use crate::state::{Inode, StoreError, View, row};
use crate::tree::leases::writers;
use crate::tree::snapshot::coverage::Coverage;
use protocol::snapshot::restore::Fill;
use protocol::{FileKind, InodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// The hidden extended attribute that holds an [`Origin`].
pub(crate) const ORIGIN_XATTR: &[u8] = b"system.zabfs.origin";

/// What a restore has done to an inode's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// It began to write the bytes of `source` at this `data_version`. The end of its lease counts as one more.
    Filling { source: InodeId, data_version: u64 },
    /// At its own `modified`, the inode equals `source` at `source_modified`.
    Filled { source: InodeId, source_modified: u64, modified: u64 },
    /// The directory is the top of an unfinished copy of `source` in this snapshot.
    Copying { source: InodeId, snapshot: u64 },
    /// It took the file's last name at this `ctime`, having found no writer.
    Removed { ctime: Timestamp },
}

impl Origin {
    pub(crate) fn key(id: InodeId) -> Key {
        key::xattr(id, ORIGIN_XATTR)
    }

    pub(crate) fn load(state: &dyn View, id: InodeId) -> Result<Option<Self>> {
        Ok(row(state, &Self::key(id))?)
    }

    /// Whether a writer that has looked the name up before a restore removed it comes too late. Nothing would keep its bytes.
    pub(crate) fn bars_writers(state: &dyn View, file: &Inode) -> std::result::Result<bool, StoreError> {
        Ok(file.attr.nlink == 0
            && row(state, &Self::key(file.attr.inode))? == Some(Self::Removed { ctime: file.attr.ctime }))
    }

    pub(crate) fn filled(source: &Inode, target: &Inode) -> Self {
        Self::Filled {
            source: source.attr.inode,
            source_modified: source.modified,
            modified: target.modified,
        }
    }

    /// The file that a restore wrote into this one, unless somebody else has written since.
    pub(crate) fn source_of(state: &dyn View, file: &Inode) -> Result<Option<InodeId>> {
        Ok(match Self::load(state, file.attr.inode)? {
            Some(Self::Filling { source, data_version }) if file.data_version <= data_version + 1 => {
                Some(source)
            }
            Some(Self::Filled { source, modified, .. }) if modified == file.modified => Some(source),
            _ => None,
        })
    }
}

impl Planner<'_> {
    /// Whether `target`, which is `source` or a copy of it, has the snapshot's contents.
    pub(crate) fn has_contents(&self, source: &Inode, target: &Inode) -> Result<bool> {
        let (from, to) = (source.attr.inode, target.attr.inode);
        if source.attr.kind != FileKind::File {
            return Ok(true);
        }
        if (source.attr.size, source.chunked) != (target.attr.size, target.chunked)
            || !writers(self.live, target)?.is_empty()
        {
            return Ok(false);
        }
        let is_unwritten = from == to && source.modified == target.modified;
        if source.chunked {
            // The end of an abandoned lease is recorded as a truncation. Its holder may have written without a commit.
            let is_unwritten = is_unwritten && source.truncate_seq() == target.truncate_seq();
            let is_filled = Origin::load(self.live, to)? == Some(Origin::filled(source, target));
            return Ok(is_unwritten || (is_filled && target.truncate_seq() <= target.modified));
        }
        Ok((is_unwritten && source.data_revision == target.data_revision)
            || self.scope.at.get(&key::inline(from))?.unwrap_or_default()
                == self.live.get(&key::inline(to))?.unwrap_or_default())
    }

    /// Whether a snapshot has the present contents, or the job does without one.
    pub(crate) fn is_saved(&self, inode: &Inode) -> Result<bool> {
        let Planner { scope, live, .. } = *self;
        if scope.job.safety.is_none() || inode.is_directory() || self.is_restored(inode)? {
            return Ok(true);
        }
        for at in scope.safety.iter().chain([&scope.at]) {
            if row::<Inode>(at, &key::inode(inode.attr.inode))?
                .is_some_and(|saved| saved.modified == inode.modified)
            {
                return Ok(writers(live, inode)?.iter().all(|writer| *writer == scope.session));
            }
        }
        Ok(false)
    }

    /// Whether a file's contents are an unfinished fill, or a copy of what this job's snapshot has.
    fn is_restored(&self, file: &Inode) -> Result<bool> {
        let Some(source) = Origin::source_of(self.live, file)? else { return Ok(false) };
        let Some(Origin::Filled { source_modified, .. }) = Origin::load(self.live, file.attr.inode)? else {
            return Ok(true);
        };
        Ok(row::<Inode>(&self.scope.at, &key::inode(source))?
            .is_some_and(|saved| saved.modified == source_modified))
    }

    /// What the caller needs to know to write the snapshot's bytes.
    pub(crate) fn fill(&self, source: &Inode, target: Option<&Inode>) -> Result<Fill> {
        let mut fill =
            Fill::new(source.attr.inode, source.pool, if source.chunked { source.allocated } else { 0 });
        fill.target = target.map(|target| target.attr.inode);
        if let Some(own) = target.filter(|target| target.attr.inode == fill.source && target.chunked) {
            // Data servers may not have seen a truncation yet.
            let cuts = own.truncations.iter().filter(|cut| cut.seq > self.scope.at.id).map(|cut| cut.size);
            fill.common = cuts.fold(source.attr.size.min(own.attr.size), u64::min);
            (fill.stamp, fill.is_named) = (Coverage::new(self.live)?.stamp(fill.source)?, own.attr.nlink > 0);
        }
        Ok(fill)
    }
}
