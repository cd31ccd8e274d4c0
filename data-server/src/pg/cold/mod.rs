//! Erasure coding and compression of cold chunks.
//!
//! The primary codes each *segment* of a cold chunk into a *stripe* of fragments on other servers, and leaves a hole in the
//! replicas. Stored blocks win: only holes within the stripe's *cover* and the chunk's size are read from it.
//!
//! | module | job |
//! |---|---|
//! | `record` | the stripes of a chunk, as an ordinary object of its group |
//! | `codec` | bytes to fragments, and back |
//! | `layout` | where fragments belong, and how well a stripe is |
//! | `gather` | reads from holders, around those that fail |
//! | `ages` | which chunks are cold |
//! | `holder`, `orphans` | a server's own fragments, and finding those that no record names |
//! | `shared`, `replica` | the interface to the driver |
//!
//! `primary/cold` makes the changes.

mod ages;
pub(super) mod codec;
mod gather;
pub(crate) mod holder;
mod layout;
mod orphans;
mod record;
mod replica;
mod shared;

pub(super) use ages::Ages;
pub(super) use gather::{Failure, Gather, Goal, refer};
pub(crate) use layout::Layout;
pub(super) use layout::{Placer, Presence};
pub(crate) use orphans::OrphanSweep;
pub(super) use record::{Place, Record, Stripe, any_record, chunk_of, tail_overtakes};
pub(crate) use record::{RECORDS, record_of};
pub(crate) use replica::{Lane, Urgency};
pub(crate) use shared::{Answer, Shared, Task};
pub(super) use shared::{Permit, Slot};

use std::ops::Range;

/// Sizes in bytes, which simulations scale down. Each of the first three divides the next.
#[derive(Clone, Copy, Debug)]
pub(super) struct Geometry {
    /// The store's holes are multiples of it.
    pub(super) block: u32,
    /// The most that is compressed and checksummed as one, and the width of a fragment's cells.
    pub(super) unit: u32,
    /// The most of a chunk that one stripe holds.
    pub(super) segment: u32,
    /// A segment with less data stays replicated.
    pub(super) least: u32,
}

impl Default for Geometry {
    fn default() -> Self {
        Self {
            block: crate::store::BLOCK_BYTES as u32,
            unit: 64 << 10,
            segment: protocol::cold::fragment::BYTES_MAX,
            least: protocol::cold::STRIPE_BYTES_MIN,
        }
    }
}

/// Widens a range to multiples of `step`.
pub(super) fn aligned(bytes: &Range<u32>, step: u32) -> Range<u32> {
    if bytes.is_empty() { 0..0 } else { bytes.start / step * step..bytes.end.next_multiple_of(step) }
}

/// The bytes that are in both ranges, if any.
pub(super) fn overlap(one: &Range<u32>, other: &Range<u32>) -> Option<Range<u32>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|both| !both.is_empty())
}

pub(super) fn encloses(outer: &Range<u32>, inner: &Range<u32>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

/// The indices of `bytes` in a buffer that begins at `start`.
pub(super) fn indices(bytes: &Range<u32>, start: u32) -> Range<usize> {
    (bytes.start - start) as usize..(bytes.end - start) as usize
}

pub(super) fn total<'a>(ranges: impl IntoIterator<Item = &'a Range<u32>>) -> u32 {
    ranges.into_iter().map(|range| range.end - range.start).sum()
}
