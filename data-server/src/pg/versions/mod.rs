//! What chunks held at earlier revisions, for snapshots.
//!
//! Live bytes stay where they are. A change carries a *stamp*, the revision of the newest snapshot of its file, and first copies
//! what it overwrites into the chunk's *version* of that stamp. A read at a snapshot takes each byte from the first version at or
//! after the snapshot that has it, and otherwise from the live object.
//!
//! Versions and the *manifest* that lists them are ordinary objects of the chunk's group, so they are replicated, backfilled
//! and scrubbed like any other. `primary/versions` changes them.

mod manifest;
mod names;

pub(super) use manifest::{Manifest, Record};
pub(crate) use names::{group_of, is_hidden};
pub(super) use names::{manifest_of, manifests_of, saved_object, tail_overtakes};

pub(crate) use protocol::data_call::{Pruning, Versioning};
use std::ops::Range;

/// Bytes are saved in units of this size. A smaller chunk has eight units.
const UNIT_BYTES: u32 = 64 << 10;

/// The units that some bytes of a chunk lie in.
pub(super) fn units_around(bytes: Range<u32>, chunk_size: u32) -> Range<u32> {
    let unit = if chunk_size < UNIT_BYTES { chunk_size.div_ceil(8) } else { UNIT_BYTES };
    if bytes.is_empty() { 0..0 } else { bytes.start / unit * unit..bytes.end.next_multiple_of(unit) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_units_are_saved() {
        assert_eq!(units_around(65_535..65_537, 4 << 20), 0..128 << 10);
        assert_eq!(units_around(65_536..131_072, 4 << 20), 65_536..131_072);
        assert_eq!(units_around(9..10, 64), 8..16);
        assert!(units_around(9..9, 64).is_empty());
    }
}
