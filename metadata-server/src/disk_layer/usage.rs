//! How much of the state's file is in use, and what follows from that for its disk. Pure.

use crate::state::key::Key;
use protocol::monitor::StateSize;
use serde::{Deserialize, Serialize};

/// A file is compacted when it takes this many times its rows' bytes, and [`SLACK_BYTES`] more. redb keeps a leaf a third full.
const WASTE_FACTOR: u64 = 3;
/// What checkpoints need for the pages that they replace.
const SLACK_BYTES: u64 = 32 << 20;

/// The account of one file's pages, which every commit stores. It is no part of the replicated state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Usage {
    /// Bytes that the counted rows take of their pages.
    pub(super) rows: u64,
    /// Bytes that rows have given back, and that no newer rows have taken.
    pub(super) spare: u64,
    /// The rows from this key on are not counted or split yet.
    pub(super) uncounted: Option<Key>,
}

impl Default for Usage {
    fn default() -> Self {
        Self { rows: 0, spare: 0, uncounted: Some(Key::new()) }
    }
}

impl Usage {
    pub(super) fn counts(&self, key: &[u8]) -> bool {
        self.uncounted.as_deref().is_none_or(|first| key < first)
    }

    /// Records a commit by which all rows grew by `total` bytes, and the counted ones by `counted`.
    pub(super) fn grow(&mut self, total: i64, counted: i64) {
        self.spare = self.spare.saturating_sub_signed(total);
        debug_assert!(
            self.rows.checked_add_signed(counted).is_some(),
            "rows give back no more than they took"
        );
        self.rows = self.rows.saturating_add_signed(counted);
    }

    /// Bytes of all rows, once they are counted.
    pub(super) fn total(&self) -> Option<u64> {
        self.uncounted.is_none().then_some(self.rows)
    }
}

/// The state's file and its disk, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StateSpace {
    /// The file's length, holes included.
    pub(crate) length: u64,
    /// What it takes of the disk.
    pub(crate) allocated: u64,
    /// What its rows take of that, once they are counted.
    pub(crate) rows: Option<u64>,
    /// What removed rows have left for new ones.
    pub(crate) spare: u64,
    /// Free space on the disk.
    pub(crate) free: u64,
    /// The server's `--space-reserve`.
    pub(crate) reserve: u64,
}

impl StateSpace {
    /// Free space above the lower half of the reserve, which is left to the log and to checkpoints.
    pub(super) fn working_space(self) -> u64 {
        self.free.saturating_sub(self.reserve / 2)
    }

    /// Free space on the disk and in the file. Spare bytes may lie in pages that new rows cannot use, so they count only while
    /// the disk can make up for that.
    pub(crate) fn usable(self) -> u64 {
        self.free + if self.working_space() > 0 { self.spare } else { 0 }
    }

    /// The figures for operators.
    pub(crate) fn size(self) -> StateSize {
        StateSize {
            bytes: self.allocated,
            used_bytes: self.rows,
            room_bytes: self.usable().saturating_sub(self.reserve),
        }
    }

    /// Bytes that a checkpoint writes beside its rows: redb's allocator, which takes a byte for each page.
    pub(crate) fn checkpoint_overhead(self) -> u64 {
        self.length / 4096
    }

    /// Whether the file is mostly empty, and a copy of its rows fits beside it.
    pub(super) fn calls_for_compaction(self) -> bool {
        self.rows.is_some_and(|rows| {
            self.allocated > WASTE_FACTOR * rows + SLACK_BYTES && self.working_space() > rows + rows / 4
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn removed_rows_leave_room_until_it_is_taken_again() {
        let mut usage = Usage { rows: 900, ..Usage::default() };
        usage.grow(-500, -400);
        usage.grow(200, 0);
        assert_eq!((usage.rows, usage.spare, usage.total()), (500, 300, None));
        usage.grow(1_000, 1_000);
        assert_eq!(usage.spare, 0);
    }

    #[test]
    fn spare_bytes_never_let_the_state_take_the_lower_half_of_the_reserve() {
        let space = |free| StateSpace { free, spare: 1_000, reserve: 256, ..StateSpace::default() };
        assert_eq!([300, 200, 128].map(|free| space(free).size().room_bytes), [1_044, 944, 0]);
    }

    #[test]
    fn only_a_mostly_empty_file_is_compacted_and_only_if_the_copy_fits() {
        let is_due = |rows: Option<u64>, free| {
            let rows = rows.map(|rows| rows * MIB);
            StateSpace {
                allocated: 1_000 * MIB,
                rows,
                free: free * MIB,
                reserve: 256 * MIB,
                ..StateSpace::default()
            }
            .calls_for_compaction()
        };
        assert!(is_due(Some(300), 600) && is_due(Some(10), 200));
        assert!(!is_due(Some(400), 10_000) && !is_due(Some(300), 400) && !is_due(None, 10_000));
    }
}
