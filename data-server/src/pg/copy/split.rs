//! A split in this store. One transaction logs it and begins the child; the objects may follow in steps.
//!
//! Until the last one has moved, the parent has a [`Moving`] record. Neither group does anything else meanwhile, and a restart
//! goes on with the record. So a split counts as executed from its first transaction on.

use protocol::replication::{Fill, GroupObject, Position, ScrubRecord, Unit};
use protocol::{InodeId, PgId, split};
use serde::{Deserialize, Serialize};

use super::{
    LocalCopy, decode, encode, fill_key, group_key, keep_extent, keep_presence, scrub_key, table_key,
};
use crate::pg::types::{Context, PgStore};
use crate::pg::versions;
use crate::store::{Op, StoreError, Transaction};

/// Objects that one step looks at. Each may cost a read of the index.
const STEP_OBJECTS: usize = if cfg!(test) { 2 } else { 128 };

/// What is left of a split.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(in crate::pg) struct Moving {
    parent: PgId,
    child: PgId,
    pg_num: u32,
    /// Otherwise the store has a newer copy of the child, and the objects are deleted.
    pub(super) begins_child: bool,
    /// The last object that was looked at.
    after: Option<(u64, u32)>,
}

impl Moving {
    fn of_parent(parent: PgId, store: &mut dyn PgStore) -> Result<Option<Self>, StoreError> {
        store.get_meta(&moving_key(parent))?.map(|value| decode(parent, "split record", &value)).transpose()
    }

    /// The split that the group takes part in, as parent or as child.
    pub(super) fn load(pg: PgId, store: &mut dyn PgStore) -> Result<Option<Self>, StoreError> {
        let parent = split::parent(pg.seed).map(|seed| PgId { seed, ..pg });
        let of_parent = parent.map(|parent| Self::of_parent(parent, store)).transpose()?.flatten();
        let as_child = of_parent.filter(|moving| moving.child == pg && moving.begins_child);
        Ok(as_child.or(Self::of_parent(pg, store)?))
    }

    pub(super) fn child(self) -> PgId {
        self.child
    }

    fn moves(self, object: GroupObject) -> bool {
        versions::group_of(self.child.pool, object, self.pg_num) == self.child
    }

    /// Adds the next step to `ops`, and returns what is left after it.
    pub(super) fn step(self, cx: &mut Context<'_>, ops: &mut Vec<Op>) -> Result<Option<Self>, StoreError> {
        let batch = cx.store.list(self.parent.to_u64(), self.after, STEP_OBJECTS)?;
        for &(key, _) in &batch {
            if self.moves(GroupObject { inode: InodeId(key.inode), chunk: key.chunk }) {
                ops.push(if self.begins_child {
                    Op::Move { key, pg: self.child.to_u64() }
                } else {
                    Op::Delete { key }
                });
            }
        }
        Ok(batch
            .get(STEP_OBJECTS - 1)
            .map(|(last, _)| Self { after: Some((last.inode, last.chunk)), ..self }))
    }

    pub(super) fn keep(self) -> Op {
        Op::PutMeta { key: moving_key(self.parent), value: encode(&self) }
    }
}

fn moving_key(parent: PgId) -> Vec<u8> {
    group_key(parent, b'm')
}

impl LocalCopy {
    /// Begins the child with this group's table and fill marker and an empty log. What the store holds of the child from a split
    /// that was undone gives way; what is newer than this split stays. Returns `None` if this group gets no child.
    pub(super) fn split_ops(
        &self,
        cx: &mut Context<'_>,
        position: Position,
        pg_num: u32,
        fill: Option<&Fill>,
        ops: &mut Vec<Op>,
    ) -> Result<Option<Moving>, StoreError> {
        ops.push(keep_extent(self.pg, pg_num, position));
        let Some(seed) = split::child(self.pg.seed, self.pg_num, pg_num) else { return Ok(None) };
        let child = PgId { pool: self.pg.pool, seed };
        let known = LocalCopy::load(child, cx.store)?;
        if known.is_moving() {
            return Err(StoreError::Busy);
        }
        let begins_child = !known.exists || known.head() < position;
        let moving = Moving { parent: self.pg, child, pg_num, begins_child, after: None };
        if begins_child {
            ops.push(Op::DeleteRange { pg: child.to_u64(), from: (0, 0), to: None });
            ops.push(Op::DeleteMetaRange { from: group_key(child, b'a'), to: group_key(child, b'z') });
            ops.push(keep_presence(child));
            ops.push(keep_extent(child, pg_num, Position::default()));
            ops.push(Op::PutMeta { key: table_key(child), value: encode(&self.table.image(position)) });
            let scrub = ScrubRecord { run: None, found: 0, repaired: 0, undecided: 0, ..self.scrub };
            ops.push(Op::PutMeta { key: scrub_key(child), value: encode(&scrub) });
            ops.extend(self.lost.records_of_child(child, |object| moving.moves(object)));
            if let Some(fill) = fill.or(self.fill.as_ref()) {
                let concerns = |unit: &Unit| match unit {
                    Unit::Object(object) => moving.moves(*object),
                    Unit::Inode(_) | Unit::Group => true,
                };
                let missing = fill.missing.iter().copied().filter(concerns).collect();
                let fill = Fill { missing, ..fill.clone() };
                ops.push(Op::PutMeta { key: fill_key(child), value: encode(&fill) });
            }
        }
        Ok(Some(moving))
    }

    /// Adds the first step to `ops`, or all of them if an older release may open the store. Returns what is left.
    pub(super) fn first_moves(
        &self,
        cx: &mut Context<'_>,
        all: Moving,
        ops: &mut Vec<Op>,
    ) -> Result<Option<Moving>, StoreError> {
        let left = all.step(cx, ops)?;
        ops.extend(left.map(Moving::keep));
        Ok(left)
    }

    /// Whether objects of a split are still to leave this group, or to arrive in it.
    pub(in crate::pg) fn is_moving(&self) -> bool {
        self.moving.is_some()
    }

    /// The parent takes a step, and the child looks whether that was the last.
    pub(in crate::pg) fn move_objects(&mut self, cx: &mut Context<'_>) -> Result<(), StoreError> {
        match self.moving {
            Some(moving) if moving.parent == self.pg => {
                let mut ops = Vec::new();
                let left = moving.step(cx, &mut ops)?;
                ops.push(left.map_or(Op::DeleteMeta { key: moving_key(self.pg) }, Moving::keep));
                self.last_ticket = cx.store.submit(Transaction { ops, use_reserve: true })?.ticket;
                self.moving = left;
            }
            _ => self.moving = Moving::load(self.pg, cx.store)?,
        }
        if self.is_moving() { Ok(()) } else { self.load_cold(cx.store) }
    }
}
