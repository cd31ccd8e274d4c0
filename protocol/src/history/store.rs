//! What tells a store from an older copy of itself.
//!
//! Each start of a store has a mark. While it runs, it *advances* that mark now and then, and has the leader record it.

use crate::DataServerId;
use crate::map::DataServerInfo;
use serde::{Deserialize, Serialize};

/// The bits below this name the start.
const STEP: u64 = 1 << 40;
/// The most servers in a [`Testimony::Roster`].
pub const ROSTER_MAX: usize = 256;

/// What a data server tells the leader about its store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Testimony {
    /// The mark of this start is durably so far.
    Advanced(u64),
    /// The newest data servers of other hosts that it knew before a restore. They may have newer data.
    Roster(Vec<(DataServerId, DataServerInfo)>),
}

/// The next mark of the same start.
pub fn advance(mark: u64) -> u64 {
    mark.wrapping_add(STEP)
}

/// What all marks of one start have in common.
pub fn start_of(mark: u64) -> u64 {
    mark % STEP
}

/// Whether a store with these marks has once had `mark`.
pub fn has_passed(starts: &[u64], mark: u64) -> bool {
    starts.iter().map(|own| own.wrapping_sub(mark)).any(|ahead| ahead.is_multiple_of(STEP) && ahead < 1 << 63)
}
