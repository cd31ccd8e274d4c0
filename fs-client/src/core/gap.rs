//! What a handle may write after buffered writes were refused.
//!
//! The program's offset is then beyond the file's size. A write there would leave zeros in the middle of a file that looks
//! complete, so the next write fails, and further ones while they would leave such a gap.
//!
//! The kernel sends a large call as several requests, and turns the error of a later one into a short write. The program then
//! repeats the rest. So that error counts as told only when the repetition has got it too.

use protocol::Errno;

/// That writes which a handle has seen succeed were refused. It lasts until a sync has said so, or the program goes on at the
/// file's end. `P` says where a write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap<P> {
    Untold(Errno),
    /// A write at this position has failed with the error.
    Told(Errno, P),
    /// Likewise, but the kernel may have kept the error from the program.
    Doubted(Errno, P),
}

impl<P: PartialEq + Copy> Gap<P> {
    /// Judges a write at `position`, which is `offset` in a file of `size`. Returns what is left of the gap too.
    pub(crate) fn judge(self, position: P, offset: u64, size: u64) -> (Result<(), Errno>, Option<Self>) {
        match self {
            Self::Untold(errno) => (Err(errno), Some(Self::Told(errno, position))),
            Self::Doubted(errno, at) if at == position => (Err(errno), Some(Self::Told(errno, at))),
            Self::Told(errno, _) | Self::Doubted(errno, _) if offset > size => (Err(errno), Some(self)),
            Self::Told(..) | Self::Doubted(..) => (Ok(()), (offset < size).then_some(self)),
        }
    }

    /// The request that has failed may have been a later part of its call.
    pub(crate) fn doubted(self) -> Self {
        if let Self::Told(errno, at) = self { Self::Doubted(errno, at) } else { self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Which of these writes to a file of 100 bytes succeed; `None` appends. The first is a later part if `is_split`.
    fn results<const N: usize>(is_split: bool, writes: [Option<u64>; N]) -> [bool; N] {
        let (mut gap, mut is_split) = (Some(Gap::Untold(Errno::ENOSPC)), is_split);
        writes.map(|position| {
            let (result, left) =
                gap.map_or((Ok(()), None), |gap| gap.judge(position, position.unwrap_or(100), 100));
            gap = left.map(|left| if std::mem::take(&mut is_split) { left.doubted() } else { left });
            result.is_ok()
        })
    }

    #[test]
    fn no_write_lands_beyond_the_end_until_the_program_goes_on_there() {
        for is_split in [false, true] {
            let writes = [300, 300, 0, 300, 100, 300].map(Some);
            assert_eq!(results(is_split, writes), [false, false, true, false, true, true]);
            assert_eq!(results(is_split, [300, 100].map(Some)), [false, true]);
        }
    }

    #[test]
    fn the_repetition_after_a_short_write_gets_the_error() {
        for position in [None, Some(50), Some(100)] {
            assert_eq!(results(false, [position; 2]), [false, true]);
            assert_eq!(results(true, [position; 3]), [false, false, true]);
        }
    }
}
