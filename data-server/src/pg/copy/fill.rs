//! The beginning, marker and end of a copy's backfill.

use protocol::replication::{Cursor, Fill, GroupObject, LogEntry, Position, TableImage};

use super::{LocalCopy, LogRecord, encode, fill_key, keep_extent, log_key, table_key};
use crate::pg::log::OpLog;
use crate::pg::table::Table;
use crate::pg::types::Context;
use crate::store::{Op, StoreError};

impl LocalCopy {
    /// Starts anew from a primary's log and table, incomplete until [`Self::end_fill`].
    pub(in crate::pg) fn start_fill(
        &mut self,
        cx: &mut Context<'_>,
        floor: Position,
        log: Vec<LogEntry>,
        table: &TableImage,
        fill: Fill,
        pg_num: u32,
    ) -> Result<(), StoreError> {
        let from_start = fill.cursor == Cursor::Start;
        let split_at = if from_start { Position::default() } else { self.split_at };
        let mut ops = vec![
            keep_extent(self.pg, pg_num, split_at),
            Op::DeleteMetaRange { from: log_key(self.pg, 0), to: log_key(self.pg, u64::MAX) },
            Op::PutMeta { key: table_key(self.pg), value: encode(table) },
            Op::PutMeta { key: fill_key(self.pg), value: encode(&fill) },
        ];
        let mut previous_allocated = 0;
        for entry in &log {
            let record = LogRecord { entry: entry.clone(), previous_allocated };
            ops.push(Op::PutMeta { key: log_key(self.pg, entry.position.sequence), value: encode(&record) });
            previous_allocated = entry.allocated;
        }
        self.submit(cx, ops, true)?;
        (self.pg_num, self.split_at) = (pg_num, split_at);
        self.table = Table::from_image(table);
        self.log = OpLog::new(floor);
        log.into_iter().for_each(|entry| self.log.append(entry));
        self.fill = Some(fill);
        self.reached.written = 0;
        self.reached.durable = 0;
        self.whole_at = None;
        // Sequences of the log that was given up mean nothing any more.
        (self.committed, self.synced) = (0, 0);
        self.marks.clear();
        self.syncs.clear();
        Ok(())
    }

    /// The change that keeps the fill marker durably.
    pub(in crate::pg) fn keep_fill(&self, fill: &Fill) -> Op {
        Op::PutMeta { key: fill_key(self.pg), value: encode(fill) }
    }

    /// Deletes all objects between two places of a backfill, both excluded.
    pub(in crate::pg) fn clear_between(
        &self,
        cx: &mut Context<'_>,
        after: Cursor,
        before: Option<GroupObject>,
        ops: &mut Vec<Op>,
    ) -> Result<(), StoreError> {
        let after = match after {
            Cursor::Start => None,
            Cursor::At(object) => Some((object.inode.0, object.chunk)),
            Cursor::End => return Ok(()),
        };
        let to = before.map(|object| (object.inode.0, object.chunk));
        let first = cx.store.list(self.pg.to_u64(), after, 1)?.first().map(|(key, _)| (key.inode, key.chunk));
        if let Some(from) = first.filter(|first| to.is_none_or(|to| *first < to)) {
            ops.push(Op::DeleteRange { pg: self.pg.to_u64(), from, to });
        }
        Ok(())
    }

    /// The copy holds everything that its log says.
    pub(in crate::pg) fn end_fill(&mut self, cx: &mut Context<'_>) -> Result<(), StoreError> {
        let Some(fill) = &self.fill else { return Ok(()) };
        let base = fill.base.sequence;
        let submitted = self.submit(cx, vec![Op::DeleteMeta { key: fill_key(self.pg) }], true)?;
        self.fill = None;
        let base = self.whole_at.map_or(base, |(_, earlier)| base.min(earlier));
        self.whole_at = Some((submitted.ticket, base));
        // What was copied is younger than the operations before it: only a later sync covers it.
        self.reached.durable = self.reached.durable.min(base);
        self.syncs.clear();
        Ok(())
    }
}
