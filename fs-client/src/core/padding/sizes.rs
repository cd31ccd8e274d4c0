//! The sizes that the kernel has or may yet take, by its node. A file in a view has a node of its own.

use super::{Answers, Creations};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// What is known of one node's size.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bounds {
    /// The kernel has no larger size for it, and no larger one is on its way there.
    pub(crate) size_max: u64,
    /// Likewise no smaller one.
    pub(crate) size_min: u64,
    /// The kernel raises the size to this when the writers have taken their replies.
    pub(crate) written_end: u64,
    /// That is the end of an extension, which hides it from `stat` until then.
    pub(crate) is_extended: bool,
    /// It has had a size that no write through this kernel gave it.
    pub(crate) was_resized: bool,
    /// A thread that the mount cannot see may put a size in place at any time.
    pub(crate) has_unseen_user: bool,
    /// One may take an old size at any time, and the mount cannot find out when it has.
    pub(crate) has_loose_size: bool,
}

impl Bounds {
    /// The sizes that the kernel may have when no call has the file's lock.
    pub(crate) fn sizes(&self) -> RangeInclusive<u64> {
        self.size_min.max(self.written_end)..=self.size_max
    }
}

/// Those of one mount, for as long as the kernel has the nodes.
#[derive(Debug, Default)]
pub(crate) struct Sizes {
    bounds: BTreeMap<u64, Bounds>,
    pub(crate) answers: Answers,
    pub(crate) creations: Creations,
}

impl Sizes {
    pub(crate) fn of(&self, node: u64) -> Option<Bounds> {
        self.bounds.get(&node).copied()
    }

    pub(crate) fn nodes_from(&self, first: u64) -> impl Iterator<Item = u64> {
        self.bounds.range(first..).map(|(node, _)| *node)
    }

    pub(crate) fn amend(&mut self, node: u64, change: impl FnOnce(&mut Bounds)) {
        self.bounds.get_mut(&node).map(change);
    }

    /// The kernel is sent an entry of a file.
    pub(crate) fn note_entry(&mut self, node: u64, size: u64) {
        self.bounds.entry(node).or_insert(Bounds { size_min: size, size_max: size, ..Bounds::default() });
        self.note_size(node, size);
    }

    /// The kernel may take this for the node's size.
    pub(crate) fn note_size(&mut self, node: u64, size: u64) {
        self.amend(node, |bounds| {
            bounds.was_resized |= !(bounds.size_min..=bounds.size_max).contains(&size);
            bounds.size_max = bounds.size_max.max(size);
        });
        self.note_cut(node, size);
    }

    /// The kernel may lower the size to this.
    pub(crate) fn note_cut(&mut self, node: u64, size: u64) {
        self.amend(node, |bounds| {
            (bounds.size_min, bounds.written_end) = (bounds.size_min.min(size), bounds.written_end.min(size))
        });
    }

    /// A write or an extension that ends there is answered.
    pub(crate) fn note_end(&mut self, node: u64, end: u64, is_extended: bool) {
        self.amend(node, |bounds| {
            (bounds.written_end, bounds.is_extended) = (bounds.written_end.max(end), is_extended)
        });
    }

    /// The kernel has at least the size up to which it has written, if all writers have woken.
    pub(crate) fn note_writes_taken(&mut self, node: u64) {
        if !self.answers.of(node).any(|answer| answer.is_forced()) {
            self.amend(node, |bounds| bounds.size_min = bounds.size_min.max(bounds.written_end));
        }
    }

    /// Whether the kernel may have a smaller size during an extension that runs now or later.
    pub(crate) fn falls_short(&self, node: u64, size: u64) -> bool {
        self.of(node).is_some_and(|bounds| {
            bounds.size_min < size
                && (bounds.written_end < size || bounds.is_extended && self.answers.forced_size(node) > 0)
        })
    }

    pub(crate) fn may_exceed(&self, node: u64, size: u64) -> bool {
        self.of(node).is_some_and(|bounds| bounds.size_max > size)
    }

    /// Whether the kernel can have no other size.
    pub(crate) fn is_exact(&self, node: u64, size: u64) -> bool {
        self.of(node).is_none_or(|bounds| [bounds.size_min, bounds.size_max] == [size; 2])
            && self.creations.awaited_directory(node).is_none()
    }

    /// The kernel has dropped this inode, so no caller is left with it.
    pub(crate) fn forget(&mut self, node: u64) {
        self.bounds.remove(&node);
        self.answers.forget(node);
        self.creations.forget(node);
    }

    /// An estimate of what that can free.
    pub(crate) fn bytes(&self) -> usize {
        2 * self.bounds.len() * size_of::<(u64, Bounds)>()
            + self.answers.parked_bytes()
            + self.creations.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Sizing;
    use super::*;

    #[test]
    fn a_written_size_is_exact_once_its_writer_has_woken_and_only_for_its_node() {
        let mut sizes = Sizes::default();
        [5, 6].into_iter().for_each(|node| sizes.note_entry(node, 10));
        [5, 6].into_iter().for_each(|node| sizes.note_size(node, 20));
        sizes.answers.note(std::time::Duration::ZERO, 7, (5, 20), Sizing::Raises);
        sizes.note_end(5, 20, false);
        sizes.note_writes_taken(5);
        assert_eq!(
            (sizes.is_exact(5, 20), [5, 6].map(|node| sizes.falls_short(node, 20))),
            (false, [false, true])
        );
        sizes.answers.note_call(7);
        sizes.note_writes_taken(5);
        assert_eq!([5, 6].map(|node| sizes.is_exact(node, 20)), [true, false]);
    }
}
