//! Inode numbers for what lies below a `.snap`. Pure.
//!
//! An *alias* differs from every live number, so `cp` and `diff` take the two for different files. Hard links share theirs. It
//! is a slot and the low bits of the real number. Slots are never used again, so an alias that was forgotten is stale and never
//! wrong.

use protocol::InodeId;
use std::collections::{BTreeMap, VecDeque};

const BASE: u64 = InodeId::LOCAL_BASE + (1 << 61);
const LOW_BITS: u32 = 24;
const SLOTS: u64 = 1 << (61 - LOW_BITS);
/// Most slots that are remembered. A visit to one snapshot through one `.snap` takes one or a few.
const KNOWN_MAX: usize = 65_536;

/// What an alias stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    /// The snapshot, and the directory whose `.snap` leads there. `None` for the `.snap` of `inode`.
    pub(super) within: Option<(u64, InodeId)>,
    pub(super) inode: InodeId,
}

/// Whether a number is an alias.
pub(crate) fn is_alias(inode: InodeId) -> bool {
    inode.0 >= BASE
}

/// Places without the low bits of their numbers.
#[derive(Default)]
pub(super) struct Aliases {
    slots: BTreeMap<Place, u64>,
    /// Oldest first, from the slot `first` on.
    places: VecDeque<Place>,
    first: u64,
}

impl Aliases {
    /// `seed` says where the slots begin, so that a file handle from another process is stale.
    pub(super) fn alias(&mut self, place: Place, seed: u64) -> InodeId {
        let (high, low) =
            (Place { inode: InodeId(place.inode.0 >> LOW_BITS), ..place }, place.inode.0 % (1 << LOW_BITS));
        if !self.slots.contains_key(&high) {
            if self.places.is_empty() {
                self.first = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) % SLOTS;
            } else if self.places.len() == KNOWN_MAX {
                self.places.pop_front().map(|oldest| self.slots.remove(&oldest));
                self.first = (self.first + 1) % SLOTS;
            }
            self.slots.insert(high, (self.first + self.places.len() as u64) % SLOTS);
            self.places.push_back(high);
        }
        InodeId(BASE + (self.slots[&high] << LOW_BITS) + low)
    }

    pub(super) fn place(&self, alias: InodeId) -> Option<Place> {
        let number = alias.0.checked_sub(BASE)?;
        let high =
            self.places.get(usize::try_from(((number >> LOW_BITS) + SLOTS - self.first) % SLOTS).ok()?)?;
        Some(Place { inode: InodeId((high.inode.0 << LOW_BITS) | (number % (1 << LOW_BITS))), ..*high })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_is_stable_until_it_is_stale() {
        let (mut aliases, place) = (Aliases::default(), |snapshot| Place {
            within: Some((snapshot, InodeId(2))),
            inode: InodeId((1 << 50) + 7),
        });
        let first = aliases.alias(place(0), 9);
        assert!(is_alias(first) && first.0 < 1 << 63 && aliases.alias(place(0), 10) == first);
        for snapshot in 1..=KNOWN_MAX as u64 {
            assert_eq!(aliases.place(first), Some(place(0)));
            let alias = aliases.alias(place(snapshot), 9);
            assert_eq!(aliases.place(alias), Some(place(snapshot)));
        }
        assert_eq!(aliases.place(first), None);
    }
}
