//! Keys and values of coordination (`docs/internals/FORMATS.md`).

use crate::state::key::{self, Key};
use protocol::coordination::{Instance, Kind, Subject};
use protocol::{EntryName, SessionId, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// A claim's session and number.
pub(crate) type ClaimId = (SessionId, u64);

pub(super) const KINDS: [Kind; 4] = [Kind::Lock, Kind::Queue, Kind::Barrier, Kind::Service];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Claim {
    /// `record` is `None` while it waits.
    Consumer {
        queue: EntryName,
        record: Option<u64>,
    },
    Party {
        barrier: EntryName,
        has_passed: bool,
    },
    Instance {
        service: EntryName,
        id: EntryName,
    },
    Token {
        lock: EntryName,
        is_revoked: bool,
    },
}

impl Claim {
    /// Whether its session waits to hear of this state.
    pub(crate) fn is_news(&self) -> bool {
        matches!(
            self,
            Self::Consumer { record: Some(_), .. }
                | Self::Party { has_passed: true, .. }
                | Self::Token { is_revoked: true, .. }
        )
    }
}

/// A queue. Without records and waiters it has no row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Queue {
    /// Records from this id on were never handed out.
    pub(crate) head: u64,
    /// The next record's id.
    pub(crate) tail: u64,
    /// Older records that consumers gave back.
    pub(crate) returned: BTreeSet<u64>,
    /// The number of records that consumers have.
    pub(crate) taken: u64,
    /// What its records count in [`Usage::record_bytes`].
    pub(crate) bytes: u64,
    pub(crate) waiters: VecDeque<ClaimId>,
}

impl Queue {
    pub(crate) fn records(&self) -> u64 {
        self.tail - self.head + self.returned.len() as u64 + self.taken
    }

    /// Hands out the oldest record.
    pub(crate) fn take(&mut self) -> Option<u64> {
        let id = self.returned.pop_first().or_else(|| (self.head < self.tail).then_some(self.head))?;
        self.head = self.head.max(id + 1);
        self.taken += 1;
        Some(id)
    }
}

/// An instance, and when its value was set.
pub(crate) type InstanceRow = (Instance, Timestamp);

/// What counts against the cluster's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) claims: u64,
    pub(crate) record_bytes: u64,
    pub(crate) permissions: u64,
}

pub(super) fn usage() -> Key {
    key::system("coordination")
}

/// The key of a name in the table of named locks, queues or barriers.
pub(super) fn named(table: u8, name: &EntryName) -> Key {
    [&[table], name.as_bytes()].concat()
}

pub(super) fn claim((session, number): ClaimId) -> Key {
    [key::prefix1(key::CLAIM, session.0), number.to_be_bytes().to_vec()].concat()
}

pub(super) fn record(queue: &EntryName, id: u64) -> Key {
    [&[key::RECORD], queue.as_bytes(), &[0], &id.to_be_bytes()].concat()
}

/// The prefix of a service's instances.
pub(super) fn service(service: &EntryName) -> Key {
    [&[key::INSTANCE], service.as_bytes(), &[0]].concat()
}

pub(super) fn instance(name: &EntryName, id: &EntryName) -> Key {
    [&service(name), id.as_bytes()].concat()
}

/// `None` for a kind that this version does not know.
pub(crate) fn permissions((kind, name): &Subject) -> Option<Key> {
    let kind = KINDS.iter().position(|known| known == kind)? as u8;
    Some([&[key::PERMISSION, kind][..], name.as_ref().map_or(&[][..], EntryName::as_bytes)].concat())
}

pub(super) fn parse_permissions(row: &[u8]) -> Option<Subject> {
    Some((*KINDS.get(usize::from(*row.get(1)?))?, EntryName::new(&row[2..]).ok()))
}
