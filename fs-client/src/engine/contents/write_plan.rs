//! How a write goes. Pure.

use crate::data::Shape;
use protocol::{FileView, Layout};

/// The way of a write under a given view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// Into the znode.
    Inline,
    /// Over chunk bytes below the size: nobody is in the way of anybody.
    Overwrite,
    /// Beyond the size, at the end, or out of the znode: under the hold.
    Hold,
    /// Over what others can read, and in several objects or beyond the end as well: under the hold, while nobody reads.
    Whole,
}

/// A write as asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range {
    pub(crate) offset: u64,
    pub(crate) length: u64,
    /// At the end, wherever that is.
    pub(crate) append: bool,
}

impl Range {
    /// Where it begins under this view.
    pub(crate) fn start(&self, view: &FileView) -> u64 {
        if self.append { view.attr.size } else { self.offset }
    }

    /// Where it ends in a file of this size.
    pub(crate) fn end(&self, size: u64) -> u64 {
        (if self.append { size } else { self.offset }).saturating_add(self.length)
    }
}

/// Decides the way of a write that is not empty.
pub(crate) fn way(view: &FileView, range: Range, shape: Shape) -> Way {
    let (start, end) = (range.start(view), range.end(view.attr.size));
    match view.layout {
        Layout::Inline(_) if end <= u64::from(shape.inline_limit) => Way::Inline,
        Layout::Inline(_) => Way::Hold,
        Layout::Chunks if start >= view.attr.size => Way::Hold,
        Layout::Chunks if shows_several(view, start, range.length, shape) => Way::Whole,
        Layout::Chunks => Way::Overwrite,
    }
}

/// Whether a range has bytes that are not all of one object at one moment: in several chunks, or up to an end that moves.
pub(crate) fn shows_several(view: &FileView, start: u64, length: u64, shape: Shape) -> bool {
    let chunk = |byte: u64| byte / u64::from(shape.chunk_size);
    let (size, end) = (view.attr.size, start.saturating_add(length));
    view.layout == Layout::Chunks
        && start < size
        && (end > size || chunk(start) != chunk(end.saturating_sub(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::{chunk_view, inline_view};

    const SHAPE: Shape = Shape { inline_limit: 16, chunk_size: 50 };

    const fn range(offset: u64, length: u64) -> Range {
        Range { offset, length, append: false }
    }

    #[test]
    fn small_files_stay_in_their_znode() {
        let view = inline_view(1, b"abc", 1);
        assert_eq!(way(&view, range(0, 16), SHAPE), Way::Inline);
        assert_eq!(way(&view, range(0, 17), SHAPE), Way::Hold);
        assert_eq!(way(&view, Range { append: true, ..range(99, 13) }, SHAPE), Way::Inline);
        assert_eq!(way(&view, Range { append: true, ..range(0, 14) }, SHAPE), Way::Hold);
        assert_eq!(way(&view, range(u64::MAX, 5), SHAPE), Way::Hold);
    }

    #[test]
    fn only_what_changes_the_size_of_a_chunk_file_needs_the_hold() {
        let view = chunk_view(1, 100, 1);
        assert_eq!(way(&view, range(0, 50), SHAPE), Way::Overwrite);
        assert_eq!(way(&view, range(50, 50), SHAPE), Way::Overwrite);
        assert_eq!(way(&view, Range { append: true, ..range(0, 1) }, SHAPE), Way::Hold);
        assert_eq!(way(&view, range(100, 51), SHAPE), Way::Hold);
    }

    #[test]
    fn what_changes_several_things_that_others_see_is_written_as_a_whole() {
        let view = chunk_view(1, 100, 1);
        assert_eq!(way(&view, range(49, 2), SHAPE), Way::Whole, "two chunks");
        assert_eq!(way(&view, range(99, 2), SHAPE), Way::Whole, "a byte and the size");
        assert_eq!(way(&view, range(0, u64::MAX), SHAPE), Way::Whole);
        assert!(!shows_several(&view, 100, 9, SHAPE), "there is nothing to see");
    }
}
