//! Saving what a change overwrites or cuts off.

use std::ops::Range;

use protocol::data::IO_MAX;
use protocol::replication::GroupObject;
use protocol::{InodeId, Truncation};

use super::{LISTINGS_MAX, Space, Stored, objects_from};
use crate::pg::group::Group;
use crate::pg::primary::order::{Judged, Trim, Verdict};
use crate::pg::primary::{Primary, cold};
use crate::pg::truncation;
use crate::pg::types::Context;
use crate::pg::versions::{Record, saved_object, units_around};
use crate::store::ObjectInfo;

/// A change of one chunk.
pub(in crate::pg::primary) struct Change {
    pub(in crate::pg::primary) chunk: GroupObject,
    pub(in crate::pg::primary) chunk_size: u32,
    /// The object as it is.
    pub(in crate::pg::primary) info: ObjectInfo,
    /// The object is cut to this size, and then `bytes` change.
    pub(in crate::pg::primary) cut: Option<u32>,
    pub(in crate::pg::primary) bytes: Range<u32>,
}

impl Primary {
    /// Succeeds when no snapshot up to `stamp` reads from the live object what the change alters.
    pub(in crate::pg::primary) fn save(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        stamp: u64,
        change: &Change,
        space: Space,
    ) -> Judged<()> {
        let (size, truncate_seq) = (change.info.size as u32, change.info.truncate_seq);
        let mut stored = self.load_manifest(g, cx, change.chunk)?;
        if stored.manifest.first_from(stamp).is_none() {
            self.prepare_record(g, cx, &mut stored, (0, 0), space)?;
            let name = g.copy.head().sequence + 1;
            self.append_record(
                g,
                cx,
                &mut stored,
                Record::Version { stamp, size, truncate_seq, name },
                space,
            )?;
        }
        for altered in [change.bytes.clone(), change.cut.unwrap_or(size)..size] {
            let units = units_around(altered, change.chunk_size);
            while let Some(bytes) = stored.manifest.unsaved(stamp, units.clone()) {
                self.save_first(g, cx, &mut stored, (stamp, change), bytes, space)?;
            }
        }
        Ok(())
    }

    /// Saves as much of the beginning of `bytes` as fits into a quarter of the window. Holes stay holes.
    fn save_first(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        stored: &mut Stored,
        (stamp, change): (u64, &Change),
        mut bytes: Range<u32>,
        space: Space,
    ) -> Judged<()> {
        let most = (g.settings.window_bytes / 4).clamp(1, IO_MAX as usize) as u32;
        bytes.end = bytes.end.min(bytes.start + most);
        let present = bytes.start..bytes.end.min(change.info.size as u32);
        // Cutting coded bytes frees nothing in this group.
        let is_coded = cold::is_coded(self, g, cx, change.chunk, &present)?;
        if is_coded && space == Space::Reserve {
            cold::pace_trim(self, g, cx, stored.changed)?;
        }
        let space = if is_coded { Space::Ordinary } else { space };
        let mut spans = cold::data_in(self, g, cx, change.chunk, present)?;
        let left = spans.split_off(spans.len().min(g.settings.window_ops.div_ceil(4)));
        bytes.end = left.first().map_or(bytes.end, |left| left.start);
        self.prepare_record(g, cx, stored, (spans.len(), bytes.len()), space)?;
        let (stamp, version) = stored.manifest.first_from(stamp).expect("the version is added first");
        let target = saved_object(change.chunk, version.name);
        // Any of them may have to be fetched, so none is written before all are read.
        let pieces = spans.iter().map(|span| self.read_part(g, cx, change.chunk, span.clone()));
        for (piece, span) in pieces.collect::<Judged<Vec<_>>>()?.into_iter().zip(spans) {
            let piece = piece.expect("it has these bytes");
            self.write_own(g, cx, target, (None, span.start), piece.data, space)?;
        }
        self.append_record(g, cx, stored, Record::Saved { stamp, bytes }, space)
    }

    /// Saves and frees what a trim would cut off, one chunk after the other from `next_chunk` on.
    pub(in crate::pg::primary) fn save_trimmed(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (stamp, next_chunk): (u64, &mut u64),
        &Trim { inode, chunk_size, truncations, .. }: &Trim<'_>,
    ) -> Judged<()> {
        for _ in 0..LISTINGS_MAX {
            let objects = objects_from(g, cx, inode, *next_chunk)?;
            if objects.is_empty() {
                return Ok(());
            }
            for (chunk, info) in objects {
                let cut = truncation::cut(truncations, info.truncate_seq, chunk.chunk, chunk_size);
                if let Some(size) = cut.filter(|size| u64::from(*size) < info.size) {
                    super::check_warm(g, cx, chunk, units_around(size..info.size as u32, chunk_size))?;
                    self.refuse_older(g, cx, inode, truncations)?;
                    self.save(
                        g,
                        cx,
                        stamp,
                        &Change { chunk, chunk_size, info, cut, bytes: 0..0 },
                        Space::Reserve,
                    )?;
                    self.cut_own(g, cx, chunk, size)?;
                    self.cold.note_cut(g, chunk);
                }
                *next_chunk = u64::from(chunk.chunk) + 1;
            }
        }
        Err(Verdict::Wait)
    }

    /// From now on requests that do not know these truncations are refused. They would take freed bytes for a hole.
    fn refuse_older(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        inode: InodeId,
        truncations: &[Truncation],
    ) -> Judged<()> {
        let floor = truncation::newest(truncations);
        if g.copy.table.floor(inode) >= floor {
            return Ok(());
        }
        self.trim(g, cx, None, &Trim { inode, chunk_size: 1, truncations: &[], floor })
    }
}
