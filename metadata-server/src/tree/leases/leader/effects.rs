//! What a transaction invalidates, derived from its keys: no kind of request can bypass a lease. Pure.

use crate::state::{Found, Inode, StoreError, View, Writes, find, key};
use crate::tree::leases::prep::writers;
use protocol::lease::Parts;
use protocol::{EntryName, InodeId, SessionId};
use std::collections::BTreeMap;

/// What a transaction does to one inode.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Effect {
    /// The parts of read leases that it may invalidate.
    pub(super) parts: Parts,
    /// It changes rows beside the inode's own.
    has_other_rows: bool,
    /// It changes rows of write leases.
    has_lease_rows: bool,
}

/// What a transaction does to inodes and directory entries.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(super) inodes: BTreeMap<InodeId, Effect>,
    pub(super) entries: Vec<(InodeId, EntryName)>,
}

impl Effects {
    pub(super) fn of(writes: &Writes) -> Self {
        let mut effects = Self::default();
        for (row, value) in writes {
            let (Some(&table), Some(inode)) = (row.first(), key::number_at(row, 1).map(InodeId)) else {
                continue;
            };
            let (parts, is_lease_row) = match table {
                key::INODE | key::DENTRY | key::ORDER | key::XATTR | key::INLINE => (Parts::CONTENTS, false),
                key::LINK => (Parts::NAME.only_if(value.is_none()), false),
                key::HOLD | key::WRITER | key::MEASURE => (Parts::CONTENTS.only_if(value.is_some()), true),
                key::WRITE_BEHIND => (Parts::NONE, true),
                _ => continue,
            };
            let effect = effects.inodes.entry(inode).or_default();
            effect.parts = effect.parts | parts;
            effect.has_other_rows |= table != key::INODE;
            effect.has_lease_rows |= is_lease_row;
            if let (key::DENTRY, Ok(name)) = (table, EntryName::new(&row[9..])) {
                effects.entries.push((inode, name));
            }
        }
        effects
    }
}

/// Whether `writes` delete the last pin of an inode.
fn ends_all_pins(base: &dyn View, writes: &Writes, id: InodeId) -> Result<bool, StoreError> {
    let first = key::prefix1(key::PIN, id.0);
    let end = key::prefix_end(&first);
    let pins = base.scan(&first, &end, usize::MAX)?;
    Ok(!pins.is_empty()
        && pins.iter().all(|(row, _)| writes.contains_key(row))
        && writes.range(first..end).all(|(_, value)| value.is_none()))
}

/// One inode before and after a transaction. Decoded only where another session may be concerned.
pub(super) struct Transition {
    effect: Effect,
    before: Found<Inode>,
    /// `None` if its row is not written.
    after: Option<Found<Inode>>,
}

impl Transition {
    pub(super) fn new(
        base: &dyn View,
        writes: &Writes,
        id: InodeId,
        effect: Effect,
    ) -> Result<Self, StoreError> {
        let row = key::inode(id);
        let after: Option<Found<Inode>> = writes.get(&row).map(|value| match value {
            Some(bytes) => postcard::from_bytes(bytes).map_or(Found::Broken, Found::Value),
            None => Found::Absent,
        });
        let after = match after {
            // Only snapshots keep it, and they may cut it. The mount that lets go of it can answer no recall while it attaches.
            Some(Found::Value(kept)) if kept.attr.nlink == 0 && ends_all_pins(base, writes, id)? => {
                Some(Found::Absent)
            }
            after => after,
        };
        Ok(Self { effect, before: find(base, &row)?, after })
    }

    /// The parts of read leases that it does invalidate.
    pub(super) fn invalidates(&self) -> Parts {
        let is_invisible = match (&self.before, &self.after) {
            (Found::Absent, _) => true,
            // Nobody has it open or can name it.
            (Found::Value(before), Some(Found::Absent)) => before.attr.nlink == 0,
            // A view may keep truncations that the garbage collector has finished.
            (Found::Value(before), Some(Found::Value(after))) => {
                !self.effect.has_other_rows
                    && *after == Inode { truncations: after.truncations.clone(), ..before.clone() }
            }
            _ => false,
        };
        self.effect.parts.only_if(!is_invisible)
    }

    /// The parts that a session whose leases are unknown may hold of those. Nobody has contents leased beside another
    /// session's write lease. `asking` is `None` for the leader's own work.
    pub(super) fn invalidates_unknown(
        &self,
        base: &dyn View,
        asking: Option<SessionId>,
    ) -> Result<Parts, StoreError> {
        let is_written = match &self.before {
            Found::Value(before) => {
                writers(base, before)?.into_iter().any(|writer| asking.is_none_or(|asking| asking == writer))
            }
            _ => false,
        };
        Ok(self.invalidates() - Parts::CONTENTS.only_if(is_written))
    }

    pub(super) fn changes_write_lease(&self) -> bool {
        match (&self.before, &self.after) {
            (Found::Value(before), Some(Found::Value(after))) => {
                self.effect.has_lease_rows || before.deferred_by != after.deferred_by
            }
            (_, after) => self.effect.has_lease_rows || after.is_some(),
        }
    }
}
