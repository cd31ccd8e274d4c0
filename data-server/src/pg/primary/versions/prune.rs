//! Freeing what only deleted snapshots would read.
//!
//! Bytes are freed before their manifest forgets them, so a repetition finds what is left. Until then only a read of a deleted
//! snapshot meets them.

use std::ops::Range;

use protocol::replication::{GroupObject, LogOp, Unit};
use protocol::{InodeId, Truncation};

use super::{LISTINGS_MAX, Space, objects_from};
use crate::pg::copy::OpBytes;
use crate::pg::group::Group;
use crate::pg::primary::Primary;
use crate::pg::primary::order::{Judged, Trim, Verdict, trouble};
use crate::pg::types::Context;
use crate::pg::versions::{Pruning, manifests_of, saved_object};
use crate::store::BLOCK_BYTES;

impl Primary {
    /// Prunes a file's chunks from `next_chunk` on. Its manifests go when all are empty.
    pub(in crate::pg::primary) fn prune(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        pruning: &Pruning,
        next_chunk: &mut u64,
    ) -> Judged<()> {
        let manifests = manifests_of(pruning.inode);
        for listing in 0.. {
            let listed = objects_from(g, cx, manifests, *next_chunk)?;
            if listed.is_empty() {
                break;
            }
            if listing == LISTINGS_MAX {
                return Err(Verdict::Wait);
            }
            for (GroupObject { chunk, .. }, _) in listed {
                self.prune_chunk(g, cx, GroupObject { inode: pruning.inode, chunk }, pruning)?;
                *next_chunk = u64::from(chunk) + 1;
            }
        }
        let all = g.copy.objects_of(cx, manifests.0);
        let all =
            all.map_err(|error| trouble(g, GroupObject { inode: manifests, chunk: 0 }, (0, 0), error))?;
        if !all.is_empty() && all.iter().all(|(_, info)| info.size == 0) {
            self.delete_own(g, cx, manifests)?;
        }
        Ok(())
    }

    fn prune_chunk(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        chunk: GroupObject,
        pruning: &Pruning,
    ) -> Judged<()> {
        super::check_warm(g, cx, chunk, 0..0)?;
        let mut stored = self.load_manifest(g, cx, chunk)?;
        let kept = stored.manifest.pruned(pruning);
        if kept == stored.manifest {
            return Ok(());
        }
        for (stamp, version) in stored.manifest.versions() {
            let object = saved_object(chunk, version.name);
            let Some(info) = self.info_of(g, cx, object)? else { continue };
            let Some(left) = kept.get(stamp) else {
                self.delete_own(g, cx, object.inode)?;
                continue;
            };
            for bytes in version.saved.iter().flat_map(|saved| left.saved.gaps(saved)) {
                let bytes = bytes.start..bytes.end.min(info.size as u32);
                if !bytes.is_empty() {
                    self.punch_own(g, cx, object, bytes)?;
                }
            }
        }
        stored.manifest = kept;
        self.replace_manifest(g, cx, &mut stored, Space::Reserve)
    }

    /// Makes zeros of some bytes, unless they are: a part of a block stays allocated, and a repetition must get further.
    fn punch_own(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        object: GroupObject,
        bytes: Range<u32>,
    ) -> Judged<()> {
        let spans = cx.store.stored(g.copy.key(object), bytes.clone());
        let is_done = match &spans.map_err(|error| trouble(g, object, (0, 0), error))?[..] {
            spans if spans.iter().map(|span| span.len()).sum::<usize>() > 2 * BLOCK_BYTES => false,
            spans => spans.iter().try_fold(true, |is_done, span| -> Judged<bool> {
                let piece = self.read_part(g, cx, object, span.clone())?;
                Ok(is_done && piece.is_none_or(|piece| piece.data.iter().all(|byte| *byte == 0)))
            })?,
        };
        if is_done {
            return Ok(());
        }
        let op = LogOp::Zero {
            object,
            cut: None,
            truncate_seq: 0,
            offset: bytes.start,
            length: bytes.end - bytes.start,
        };
        self.order_own(g, cx, op, OpBytes::default(), Space::Reserve)
    }

    /// Deletes the manifests or the saved object with this inode number.
    pub(in crate::pg::primary) fn delete_own(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        inode: InodeId,
    ) -> Judged<()> {
        if self.is_pulling(Unit::Inode(inode)) {
            return Err(Verdict::Wait);
        }
        let truncations = &[Truncation { seq: 1, size: 0 }];
        self.trim(g, cx, None, &Trim { inode, chunk_size: 1, truncations, floor: 0 })
    }
}
