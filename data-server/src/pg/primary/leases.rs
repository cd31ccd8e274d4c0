//! Leases on objects: whoever reads one in sequence is promised that it stays as it is for [`LEASE_MS`], and asks nobody
//! again until then. What would change it waits meanwhile, whoever sent it.
//!
//! A file for which somebody had to wait is in use by several: its objects get no lease for a while. A new primary does not know
//! what its predecessor promised, and changes nothing for as long.
//!
//! Bounds: [`OBJECTS_MAX`] leases, and as many files that get none. Beyond them nobody gets one.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use protocol::InodeId;
use protocol::data::LEASE_MS;
use protocol::replication::{GroupObject, Unit};

use crate::pg::types::{Settings, Tick};

const OBJECTS_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Leases {
    until: BTreeMap<GroupObject, Tick>,
    /// Files whose objects get none before this.
    shared_until: BTreeMap<InodeId, Tick>,
    /// A predecessor may have leased anything until then.
    unknown_until: Tick,
    /// As in [`Settings`].
    shared_ms: u64,
}

impl Leases {
    /// For a primary that begins to serve now.
    pub(super) fn after_predecessor(now: Tick, settings: &Settings) -> Self {
        Self { unknown_until: Tick(now.0 + LEASE_MS), shared_ms: settings.shared_ms, ..Self::default() }
    }

    /// Promises that the object stays as it is, if that is worth it.
    pub(super) fn grant(&mut self, now: Tick, object: GroupObject) -> bool {
        if !has_room(&mut self.until, now) || !has_room(&mut self.shared_until, now) {
            return false;
        }
        if self.shared_until.get(&object.inode).is_some_and(|until| now < *until) {
            return false;
        }
        self.until.insert(object, Tick(now.0 + LEASE_MS));
        true
    }

    /// Whether a change has to wait. What is in its way is not leased again soon: to be asked as soon as a change comes, also if
    /// it has to wait for others first.
    pub(super) fn are_in_the_way(&mut self, now: Tick, unit: Unit) -> bool {
        let Self { until, shared_until, unknown_until, shared_ms } = self;
        let mut has_to_wait = now < *unknown_until;
        for (object, _) in until.range(objects_of(unit)).filter(|(_, until)| now < **until) {
            shared_until.insert(object.inode, Tick(now.0 + *shared_ms));
            has_to_wait = true;
        }
        has_to_wait
    }
}

fn has_room<K: Ord>(table: &mut BTreeMap<K, Tick>, now: Tick) -> bool {
    if table.len() >= OBJECTS_MAX {
        table.retain(|_, until| now < *until);
    }
    table.len() < OBJECTS_MAX
}

fn objects_of(unit: Unit) -> RangeInclusive<GroupObject> {
    let chunks =
        |from, to| GroupObject { inode: from, chunk: 0 }..=GroupObject { inode: to, chunk: u32::MAX };
    match unit {
        Unit::Object(object) => object..=object,
        Unit::Inode(inode) => chunks(inode, inode),
        Unit::Group => chunks(InodeId(0), InodeId(u64::MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OBJECT: GroupObject = GroupObject { inode: InodeId(5), chunk: 1 };
    const SHARED_MS: u64 = 1000;

    fn leases() -> Leases {
        Leases::after_predecessor(Tick(0), &Settings { shared_ms: SHARED_MS, ..Settings::default() })
    }

    #[test]
    fn who_changes_a_leased_object_waits_once() {
        let mut leases = leases();
        assert!(leases.grant(Tick(LEASE_MS), OBJECT));
        for (unit, waits) in [
            (Unit::Object(GroupObject { chunk: 2, ..OBJECT }), false),
            (Unit::Inode(InodeId(4)), false),
            (Unit::Inode(InodeId(5)), true),
            (Unit::Object(OBJECT), true),
            (Unit::Group, true),
        ] {
            assert_eq!(leases.are_in_the_way(Tick(2 * LEASE_MS - 1), unit), waits, "{unit:?}");
        }
        assert!(!leases.are_in_the_way(Tick(2 * LEASE_MS), Unit::Object(OBJECT)));
        assert!(!leases.grant(Tick(2 * LEASE_MS), OBJECT), "it would be in the way again soon");
        assert!(leases.grant(Tick(2 * LEASE_MS + SHARED_MS), OBJECT));
    }

    #[test]
    fn a_new_primary_changes_nothing_that_its_predecessor_may_have_leased() {
        let mut leases = leases();
        assert!(leases.are_in_the_way(Tick(LEASE_MS - 1), Unit::Object(OBJECT)));
        assert!(!leases.are_in_the_way(Tick(LEASE_MS), Unit::Object(OBJECT)));
    }

    #[test]
    fn there_are_only_so_many() {
        let mut leases = leases();
        let granted =
            (0..).take_while(|chunk| leases.grant(Tick(1), GroupObject { chunk: *chunk, ..OBJECT }));
        assert_eq!(granted.count(), OBJECTS_MAX);
        assert!(leases.grant(Tick(1 + LEASE_MS), OBJECT), "those have ended");
    }
}
