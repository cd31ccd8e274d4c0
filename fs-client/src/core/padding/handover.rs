//! Sizes of files that the mount cannot reach, for callers that it cannot see.
//!
//! Only the caller can put such a size in place, and nothing tells when it has. Until then it may drop any page above it. So a
//! file either follows other mounts' sizes or takes stores through mappings.

use std::ops::RangeInclusive;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// The kernel keeps its size, which hides none of the file's bytes.
    Discard,
    /// The caller takes the size, and the file is no longer opened for mappings with stores.
    Leave,
    /// The call fails.
    Refuse,
}

impl Handover {
    /// `kernel`: the sizes that the kernel may have. `is_mappable`: the file is open for reading and writing.
    pub(crate) fn of(size: u64, kernel: RangeInclusive<u64>, is_mappable: bool) -> Self {
        match (*kernel.start() < size, is_mappable) {
            (true, true) => Self::Refuse,
            (false, true) => Self::Discard,
            (false, false) if *kernel.end() <= size => Self::Discard,
            (_, false) => Self::Leave,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Handover::{self, Discard, Leave, Refuse};

    #[test]
    fn no_size_is_left_to_a_caller_beside_stores() {
        let choices = |is_mappable| [9, 10, 11].map(|size| Handover::of(size, 10..=10, is_mappable));
        assert_eq!(choices(true), [Discard, Discard, Refuse]);
        assert_eq!(choices(false), [Leave, Discard, Leave]);
    }
}
