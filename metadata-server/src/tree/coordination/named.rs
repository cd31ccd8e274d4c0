//! What a named lock has beyond its lock table: users, values, and the order that ZooKeeper's clients see.
//!
//! The table decides who holds the lock. Each of its owners has a [`Place`] in the lock's [`Roster`], which
//! [follows](Roster::follow) the table. A table from before format 7 has no roster, and gets one the same way.

use super::rows::{self, ClaimId};
use crate::state::{StoreError, View, key, load};
use bytes::Bytes;
use protocol::locks::{LockTable, Owner, owner_of};
use protocol::meta::{LockEntry, LockResource};
use protocol::{EntryName, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// One holder or waiter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    pub(crate) owner: Owner,
    /// Rises in order of arrival.
    pub(crate) sequence: u32,
    pub(crate) is_exclusive: bool,
    pub(crate) is_granted: bool,
    pub(crate) uid: Option<u32>,
    /// What a ZooKeeper client has put before the sequence number of its znode.
    pub(crate) prefix: Option<String>,
    pub(crate) value: Bytes,
    /// Claims on its token.
    pub(crate) users: Vec<ClaimId>,
    /// When it left the table. It stays here, and blocks the lock, until its users have gone.
    pub(crate) left_at: Option<Timestamp>,
}

impl Place {
    /// The name of its znode. kazoo reads the number at the end, and Curator the one after its own marker.
    pub(crate) fn znode_name(&self) -> String {
        let number = format!("{:010}", self.sequence);
        match &self.prefix {
            Some(prefix) => format!("{prefix}{number}"),
            None if self.is_exclusive => format!("zabfs-lock-{number}__WRIT__{number}__lock__{number}"),
            None => format!("zabfs-lock-{number}__READ__{number}__rlock__{number}"),
        }
    }
}

/// The places of one lock, in order of arrival. Without any it has no row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Roster {
    pub(crate) places: Vec<Place>,
    pub(crate) next_sequence: u32,
    /// The largest token so far.
    pub(crate) last_token: u64,
    /// Revision of the last change of its znodes.
    pub(crate) revision: u64,
}

/// What following a table did to a roster.
#[derive(Debug, Default)]
pub(crate) struct Turnover {
    pub(crate) gone: Vec<Place>,
    /// Indices of new places.
    pub(crate) new: Vec<usize>,
    /// Claims on tokens that have ended.
    pub(crate) revoked: Vec<ClaimId>,
}

impl Roster {
    /// Gives every owner in `table` a place, and removes the other places.
    pub(crate) fn follow(&mut self, table: &LockTable, now: Timestamp) -> Turnover {
        let holders: BTreeSet<Owner> = table.holders.iter().map(owner_of).collect();
        let mut unplaced: BTreeSet<Owner> =
            table.holders.iter().chain(&table.waiters).map(owner_of).collect();
        let mut turnover = Turnover::default();
        for mut place in std::mem::take(&mut self.places) {
            let is_holder = holders.contains(&place.owner);
            // A holder that is a waiter now has given the lock up and asked again.
            let stays =
                place.left_at.is_none() && (is_holder || !place.is_granted) && unplaced.remove(&place.owner);
            if place.left_at.is_none() && (!stays || table.kept_by.is_some()) {
                turnover.revoked.extend(&place.users);
            }
            if stays {
                place.is_granted = is_holder;
            } else if place.users.is_empty() {
                turnover.gone.push(place);
                continue;
            } else {
                place.left_at.get_or_insert(now);
                // Its client must not find the znode that it has deleted.
                if place.prefix.is_some() {
                    turnover.gone.push(place.clone());
                    turnover.new.push(self.places.len());
                    place.prefix = None;
                }
            }
            self.places.push(place);
        }
        for entry in table.holders.iter().chain(&table.waiters) {
            if unplaced.remove(&owner_of(entry)) {
                turnover.new.push(self.places.len());
                self.add(entry, holders.contains(&owner_of(entry)));
            }
        }
        self.last_token = table.holders.iter().map(|held| held.token).fold(self.last_token, u64::max);
        turnover
    }

    fn add(&mut self, entry: &LockEntry, is_granted: bool) {
        self.places.push(Place {
            owner: owner_of(entry),
            sequence: self.next_sequence,
            is_exclusive: entry.request.exclusive,
            is_granted,
            uid: None,
            prefix: None,
            value: Bytes::new(),
            users: Vec::new(),
            left_at: None,
        });
        self.next_sequence = self.next_sequence.saturating_add(1);
    }

    /// Since when users of an ended token keep the lock from being granted.
    pub(crate) fn draining_since(&self) -> Option<Timestamp> {
        self.places.iter().find_map(|place| place.left_at)
    }

    pub(crate) fn place_mut(&mut self, owner: Owner) -> Option<&mut Place> {
        self.places.iter_mut().find(|place| place.owner == owner && place.left_at.is_none())
    }
}

/// A named lock as it is stored.
#[derive(Clone, Debug, Default)]
pub(crate) struct NamedLock {
    pub(crate) table: LockTable,
    pub(crate) roster: Roster,
}

impl NamedLock {
    pub(crate) fn load(state: &dyn View, name: &EntryName) -> Result<Self, StoreError> {
        let table = load(state, &key::lock(&LockResource::Named(name.clone())))?.unwrap_or_default();
        Ok(Self { table, roster: roster(state, name)? })
    }

    /// A broken lock has none.
    pub(crate) fn holders(&self) -> &[LockEntry] {
        if self.table.kept_by.is_some() { &[] } else { &self.table.holders }
    }

    /// The holder with this token.
    pub(crate) fn holder(&self, token: u64) -> Option<Owner> {
        self.holders().iter().find(|held| held.token == token).map(owner_of)
    }

    pub(crate) fn places(&self) -> BTreeMap<Owner, &Place> {
        let present = self.roster.places.iter().filter(|place| place.left_at.is_none());
        present.map(|place| (place.owner, place)).collect()
    }
}

/// The roster that goes with the stored table.
pub(super) fn roster(state: &dyn View, name: &EntryName) -> Result<Roster, StoreError> {
    if let Some(roster) = load(state, &rows::named(key::NAMED, name))? {
        return Ok(roster);
    }
    let mut roster = Roster::default();
    if let Some(table) = load(state, &key::lock(&LockResource::Named(name.clone())))? {
        roster.follow(&table, Timestamp::default());
    }
    Ok(roster)
}
