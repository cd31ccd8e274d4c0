//! What a copy records about its [lost blocks](crate::pg::lost).

use std::collections::BTreeSet;

use protocol::PgId;
use protocol::replication::{GroupObject, Position};

use super::{LocalCopy, decode, encode, group_key};
use crate::pg::lost::LostWrites;
use crate::pg::types::{Context, PgStore};
use crate::store::{LostBlock, Op, StoreError};

/// Most objects that are remembered to have lost blocks. A backfill or a deep scrub finds the others.
const LOST_OBJECTS_MAX: usize = 1024;
const OBJECTS_RECORD: u8 = b'd';
const WRITES_RECORD: u8 = b'w';

#[derive(Debug, Default)]
pub(in crate::pg) struct Losses {
    /// Those that were sent or received with lost blocks, and not whole since.
    pub(in crate::pg) objects: BTreeSet<GroupObject>,
    writes: LostWrites,
}

impl Losses {
    pub(super) fn load(pg: PgId, store: &mut dyn PgStore) -> Result<Self, StoreError> {
        let mut losses = Self::default();
        if let Some(value) = store.get_meta(&group_key(pg, OBJECTS_RECORD))? {
            losses.objects = decode(pg, "list of objects with lost blocks", &value)?;
        }
        if let Some(value) = store.get_meta(&group_key(pg, WRITES_RECORD))? {
            losses.writes = decode(pg, "list of lost writes", &value)?;
        }
        Ok(losses)
    }

    /// For the group that is split off with the objects that `moves` selects.
    pub(super) fn records_of_child(&self, child: PgId, moves: impl Fn(GroupObject) -> bool) -> Vec<Op> {
        let objects: BTreeSet<GroupObject> =
            self.objects.iter().copied().filter(|object| moves(*object)).collect();
        if objects.is_empty() {
            return Vec::new();
        }
        vec![
            Op::PutMeta { key: group_key(child, OBJECTS_RECORD), value: encode(&objects) },
            Op::PutMeta { key: group_key(child, WRITES_RECORD), value: encode(&self.writes) },
        ]
    }

    pub(in crate::pg) fn may_include(&self, object: GroupObject) -> bool {
        may_include(&self.objects, object)
    }
}

fn may_include(objects: &BTreeSet<GroupObject>, object: GroupObject) -> bool {
    objects.contains(&object) || objects.len() >= LOST_OBJECTS_MAX
}

impl LocalCopy {
    /// Records whether an object has lost blocks. Returns whether that is news.
    pub(in crate::pg) fn keep_lost(
        &mut self,
        cx: &mut Context<'_>,
        object: GroupObject,
        has_lost: bool,
    ) -> Result<bool, StoreError> {
        let changes =
            if has_lost { !self.lost.may_include(object) } else { self.lost.objects.contains(&object) };
        if changes {
            let objects = &self.lost.objects ^ &BTreeSet::from([object]);
            let record = Op::PutMeta { key: group_key(self.pg, OBJECTS_RECORD), value: encode(&objects) };
            self.submit(cx, vec![record], true)?;
            self.lost.objects = objects;
        }
        Ok(changes)
    }

    /// Records the unsynced writes to these blocks. No acknowledged one has the sequence `end` or a later one.
    pub(in crate::pg) fn keep_lost_writes(
        &mut self,
        cx: &mut Context<'_>,
        object: GroupObject,
        lost: &[LostBlock],
        end: u64,
    ) -> Result<(), StoreError> {
        if lost.is_empty() {
            return Ok(());
        }
        let blocks: Vec<u32> = lost.iter().map(|lost| lost.block).collect();
        if let Some(writes) = self.lost.writes.with(&self.log, self.synced + 1..end, object, &blocks) {
            let record = Op::PutMeta { key: group_key(self.pg, WRITES_RECORD), value: encode(&writes) };
            self.submit(cx, vec![record], true)?;
            self.lost.writes = writes;
        }
        Ok(())
    }

    /// See [`LostWrites::report`].
    pub(in crate::pg) fn report_lost_writes(&mut self, last: Position) -> bool {
        let Losses { objects, writes } = &mut self.lost;
        writes.report(&self.log, last, |object| may_include(objects, object))
    }
}
