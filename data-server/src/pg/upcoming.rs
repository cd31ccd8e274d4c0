//! What a backfill or a scrub reads with its next credit, so that the driver can read it ahead.

use super::{Replica, Role};
use protocol::replication::{Cursor, GroupObject};
use std::collections::BTreeMap;

pub(crate) struct Upcoming {
    /// These come first, from `offset` in the first one.
    pub(crate) objects: Vec<GroupObject>,
    pub(crate) offset: u32,
    /// Then the group's objects after this one.
    pub(crate) after: Cursor,
    /// Otherwise only the index is read.
    pub(crate) needs_blocks: bool,
    /// The versions of those later objects which are not read if they still have them. `None`: none of them is read.
    pub(crate) held: Option<BTreeMap<GroupObject, u64>>,
}

impl Upcoming {
    /// More objects do not fit into a piece.
    pub(crate) const OBJECTS_MAX: usize = 256;

    pub(super) fn after(after: Cursor, needs_blocks: bool) -> Self {
        Self { objects: Vec::new(), offset: 0, after, needs_blocks, held: Some(BTreeMap::new()) }
    }
}

impl Replica {
    pub(crate) fn upcoming_fills(&self) -> Vec<Upcoming> {
        if let Role::Primary(primary) = &self.role { primary.upcoming_fills() } else { Vec::new() }
    }

    pub(crate) fn upcoming_scrub(&self) -> Vec<Upcoming> {
        Vec::from_iter(match &self.role {
            Role::Primary(primary) => primary.upcoming_scrub(&self.group),
            Role::Member(member) => member.upcoming_scrub(),
            Role::Outside => None,
        })
    }

    /// The most that a member which is being filled has not acknowledged.
    pub(crate) fn fill_bytes_in_flight(&self) -> usize {
        if let Role::Primary(primary) = &self.role { primary.fill_bytes_in_flight() } else { 0 }
    }
}
