//! Numbers of operations that take effect exactly once. Pure.
//!
//! A placement group remembers what is done of a session from its low-water mark on. There is a mark for each group: what
//! cannot end, because its group does not serve, keeps nobody waiting but those who want that group, too.

use protocol::data::SPAN_MAX;
use protocol::split::Extent;
use protocol::{ObjectId, PoolId};
use std::collections::BTreeMap;

/// Numbers that were given out and are not finished.
#[derive(Debug)]
pub(super) struct Window {
    next: u64,
    /// With the pool and the hash of the object that each is about.
    outstanding: BTreeMap<u64, (PoolId, u32)>,
}

impl Default for Window {
    fn default() -> Self {
        Self { next: 1, outstanding: BTreeMap::new() }
    }
}

impl Window {
    /// The next number, for an operation on an object in `group`, and the oldest number there that is not finished. `None` if
    /// that is too old. Without a group (no map says where the object is) any group counts as that one.
    ///
    /// Groups are looked up anew each time: after a split those that went to the other half count no more. Seen from an
    /// older map they still do, which does no harm.
    pub(super) fn begin(&mut self, object: ObjectId, group: Option<Extent>) -> Option<(u64, u64)> {
        let is_there = |(pool, hash): (PoolId, u32)| {
            group.is_none_or(|Extent { pg, pg_num }| pool == pg.pool && crush::pg_of(hash, pg_num) == pg.seed)
        };
        let oldest = self.outstanding.iter().find(|(_, place)| is_there(**place)).map(|(number, _)| *number);
        let low_water = oldest.unwrap_or(self.next);
        if self.next - low_water >= SPAN_MAX {
            return None;
        }
        let number = self.next;
        self.next += 1;
        self.outstanding.insert(number, (object.pool, object.hash()));
        Some((number, low_water))
    }

    /// It has its final answer, or will not be sent again.
    pub(super) fn finish(&mut self, number: u64) {
        self.outstanding.remove(&number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::InodeId;

    fn object(chunk: u32) -> ObjectId {
        ObjectId { pool: PoolId(1), inode: InodeId(9), chunk }
    }

    fn group(object: ObjectId, pg_num: u32) -> Option<Extent> {
        Some(Extent { pg: object.pg(pg_num), pg_num })
    }

    /// Another object that is in the same of 4 groups, and in the same of 8 or not.
    fn neighbour(of: ObjectId, stays: bool) -> ObjectId {
        let is_one = |other: &ObjectId| other.pg(4) == of.pg(4) && (other.pg(8) == of.pg(8)) == stays;
        (of.chunk + 1..).map(object).find(is_one).expect("there are plenty")
    }

    #[test]
    fn the_mark_is_the_oldest_unfinished_number_of_the_group() {
        let (mut window, stuck) = (Window::default(), object(0));
        let (near, moved) = (neighbour(stuck, true), neighbour(stuck, false));
        let elsewhere = (1..).map(object).find(|other| other.pg(4) != stuck.pg(4)).expect("there are plenty");
        assert_eq!(window.begin(stuck, group(stuck, 4)), Some((1, 1)));
        assert_eq!(window.begin(elsewhere, group(elsewhere, 4)), Some((2, 2)));
        assert_eq!(window.begin(near, group(near, 4)), Some((3, 1)));
        assert_eq!(window.begin(moved, group(moved, 4)), Some((4, 1)));
        assert_eq!(window.begin(moved, group(moved, 8)), Some((5, 4)), "the group was split");
        assert_eq!(window.begin(near, group(near, 8)), Some((6, 1)));
        assert_eq!(window.begin(elsewhere, None), Some((7, 1)), "it may be anywhere");
        (1..=7).for_each(|number| window.finish(number));
        assert_eq!(window.begin(near, group(near, 8)), Some((8, 8)));
    }

    #[test]
    fn an_operation_that_does_not_end_stops_its_group_only() {
        let (mut window, stuck) = (Window::default(), object(0));
        let elsewhere = (1..).map(object).find(|other| other.pg(4) != stuck.pg(4)).expect("there are plenty");
        window.begin(stuck, group(stuck, 4));
        for _ in 0..2 * SPAN_MAX {
            let (number, _) = window.begin(elsewhere, group(elsewhere, 4)).expect("it goes on");
            window.finish(number);
        }
        assert_eq!(window.begin(stuck, group(stuck, 4)), None);
        window.finish(1);
        assert!(window.begin(stuck, group(stuck, 4)).is_some());
    }
}
