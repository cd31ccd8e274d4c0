//! The bytes of one file that a transfer has to write or to punch out.

use crate::source::Source;
use crate::step::Step;
use anyhow::Result;
use protocol::data_call::Question;
use protocol::{FileView, InodeId, Layout};
use rangemap::RangeSet;
use std::ops::Range;
use std::rc::Rc;

/// No write is longer, or crosses a multiple of this.
pub(crate) const PIECE_BYTES: u64 = 1 << 20;

pub(crate) struct Contents {
    snapshot: u64,
    view: Rc<FileView>,
    /// From here on nothing of the old file stays. `None` for a new file.
    cut: Option<u64>,
    holes: Vec<Range<u64>>,
    data: RangeSet<u64>,
}

impl Contents {
    /// What differs from the `old` snapshot, which has the file, or else all of it.
    pub(crate) async fn survey(
        source: &Source,
        old: Option<u64>,
        snapshot: u64,
        inode: InodeId,
    ) -> Result<Self> {
        let (view, mut changed, mut cut) = (source.view(snapshot, inode).await?, RangeSet::new(), None);
        let size = view.attr.size;
        if let Some(old) = old {
            let before = source.view(old, inode).await?;
            let kept = if old < snapshot {
                common_bytes(old, &before, &view)
            } else {
                common_bytes(snapshot, &view, &before)
            };
            changed = source.survey(snapshot, &view, 0..kept, Question::Differences(old)).await?;
            cut = Some(kept);
        }
        let tail = cut.unwrap_or(0)..size;
        let is_dense =
            view.layout == Layout::Chunks && view.attr.blocks.saturating_mul(512) >= size && old.is_none();
        let asked = changed.first().map_or(tail.start, |first| first.start)
            ..changed.last().filter(|_| tail.is_empty()).map_or(size, |last| last.end);
        let stored = match is_dense && size <= PIECE_BYTES && !asked.is_empty() {
            true => [asked].into_iter().collect(),
            false => source.survey(snapshot, &view, asked, Question::Data).await?,
        };
        let holes = changed.iter().flat_map(|bytes| stored.gaps(bytes)).collect();
        changed.extend(Some(tail).filter(|tail| !tail.is_empty()));
        Ok(Self { snapshot, view, cut, holes, data: &changed & &stored })
    }

    /// The steps before the first write.
    pub(crate) fn shaping(&self) -> impl Iterator<Item = Step> {
        let size = self.view.attr.size;
        let holes =
            self.holes.iter().map(|hole| Step::Hole { offset: hole.start, length: hole.end - hole.start });
        self.cut.filter(|cut| *cut < size).into_iter().chain([size]).map(Step::Resize).chain(holes)
    }

    pub(crate) fn skip_to(&mut self, offset: u64) {
        self.data.remove(0..offset);
    }

    pub(crate) fn pieces(&self) -> impl Iterator<Item = Range<u64>> {
        pieces(&self.data)
    }

    pub(crate) async fn read(&self, source: &Source, piece: Range<u64>) -> Result<Step> {
        Ok(Step::Write { offset: piece.start, bytes: source.read(self.snapshot, &self.view, piece).await? })
    }
}

/// Cuts ranges at the multiples of [`PIECE_BYTES`].
pub(crate) fn pieces(ranges: &RangeSet<u64>) -> impl Iterator<Item = Range<u64>> {
    ranges.iter().flat_map(|span| {
        let piece = |index: u64| {
            span.start.max(index * PIECE_BYTES)..span.end.min((index + 1).saturating_mul(PIECE_BYTES))
        };
        (span.start / PIECE_BYTES..span.end.div_ceil(PIECE_BYTES)).map(piece)
    })
}

/// The length of the beginning in which only writes and punches have changed a file since the snapshot `id`, which has it as
/// `earlier`. Data servers know those; they may not have seen a truncation yet.
fn common_bytes(id: u64, earlier: &FileView, later: &FileView) -> u64 {
    let cuts = later.truncations.iter().filter(|cut| cut.seq > id);
    match (&earlier.layout, &later.layout) {
        (Layout::Chunks, Layout::Chunks) => {
            cuts.map(|cut| cut.size).fold(earlier.attr.size.min(later.attr.size), u64::min)
        }
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::Truncation;

    #[test]
    fn nothing_behind_a_newer_truncation_is_common() {
        let zeros: FileView = postcard::from_bytes(&[0; 100]).unwrap();
        let view = |size, cuts: &[(u64, u64)]| {
            let truncations = cuts.iter().map(|&(seq, size)| Truncation { seq, size }).collect();
            FileView {
                attr: protocol::Attr { size, ..zeros.attr },
                layout: Layout::Chunks,
                truncations,
                ..zeros.clone()
            }
        };
        let earlier = view(900, &[(4, 0)]);
        assert_eq!(common_bytes(5, &earlier, &view(1000, &[(4, 0)])), 900);
        assert_eq!(common_bytes(5, &earlier, &view(1000, &[(4, 0), (6, 300), (7, 500)])), 300);
        assert_eq!(
            common_bytes(5, &earlier, &FileView { layout: Layout::Inline(Vec::new()), ..view(900, &[]) }),
            0
        );
    }
}
