//! Which owners of one session have fcntl locks on a file, and where. Pure.

use super::ranges::Ranges;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Owners that asked for fcntl locks and have not closed a descriptor of the file since, with what they hold.
#[derive(Default)]
pub(super) struct PosixOwners(RefCell<BTreeMap<u64, Ranges>>);

impl PosixOwners {
    /// The owner asks for a lock: its next close has to release it.
    pub(super) fn add(&self, owner: u64) {
        self.0.borrow_mut().entry(owner).or_default();
    }

    pub(super) fn contains(&self, owner: u64) -> bool {
        self.0.borrow().contains_key(&owner)
    }

    /// Whether it was there.
    pub(super) fn remove(&self, owner: u64) -> bool {
        self.0.borrow_mut().remove(&owner).is_some()
    }

    pub(super) fn clear(&self) {
        self.0.borrow_mut().clear();
    }

    pub(super) fn note_locked(&self, owner: u64, start: u64, end: u64) {
        self.0.borrow_mut().entry(owner).or_default().add(start, end);
    }

    pub(super) fn note_unlocked(&self, owner: u64, start: u64, end: u64) {
        if let Some(ranges) = self.0.borrow_mut().get_mut(&owner) {
            ranges.remove(start, end);
        }
    }

    pub(super) fn holds(&self, owner: u64) -> bool {
        self.0.borrow().get(&owner).is_some_and(|ranges| !ranges.is_empty())
    }

    pub(super) fn hold_any(&self) -> bool {
        self.0.borrow().values().any(|ranges| !ranges.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_owners_unlock_leaves_anothers_lock_on_the_same_bytes() {
        let owners = PosixOwners::default();
        owners.note_locked(1, 128, 128);
        owners.note_locked(2, 128, 128);
        owners.note_unlocked(1, 0, u64::MAX);
        assert!(owners.contains(1) && !owners.holds(1) && owners.holds(2) && owners.hold_any());
        assert!(owners.remove(2) && !owners.hold_any());
    }
}
