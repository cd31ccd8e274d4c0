//! The end of a log with its bytes, for a member that lacks it.

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::replication::{LogEntry, LogOp, Position};

use super::{How, LocalCopy, OpBytes};
use crate::pg::types::Context;
use crate::store::StoreError;

/// The end of a log with its bytes.
#[derive(Debug)]
pub(in crate::pg) struct Tail {
    /// Operations, each with the crc32c of its bytes.
    pub(in crate::pg) entries: Vec<(LogEntry, u32)>,
    pub(in crate::pg) payload: Bytes,
    /// What it ends before.
    pub(in crate::pg) damage: Option<StoreError>,
}

impl LocalCopy {
    /// Operations behind a sequence with their bytes as they are now, to be executed elsewhere as one
    /// transaction. (Later operations may show in the bytes of earlier ones; together they are exact.) Stops
    /// before `bytes_max` unless the first one alone is larger, and before bytes that are damaged here.
    pub(in crate::pg) fn tail(
        &self,
        cx: &mut Context<'_>,
        after: u64,
        bytes_max: usize,
    ) -> Result<Tail, StoreError> {
        if self.log.after(after).skip(1).any(|entry| matches!(entry.op, LogOp::Split { .. })) {
            let why = "operations before a split cannot be read any more: their objects moved".to_owned();
            return Err(StoreError::Invalid(why));
        }
        let mut tail = Tail { entries: Vec::new(), payload: Bytes::new(), damage: None };
        let mut payload = Vec::new();
        for entry in self.log.after(after) {
            if !tail.entries.is_empty() && payload.len() + entry.op.payload_len() > bytes_max {
                break;
            }
            let mut crc = 0;
            if let LogOp::Write { object, offset, length, .. } = &entry.op {
                let mut bytes = match cx.store.read(self.key(*object), u64::from(*offset), *length as usize) {
                    Ok(piece) => piece.map_or(Vec::new(), |piece| piece.data.to_vec()),
                    Err(error @ StoreError::Corrupt { .. }) => {
                        tail.damage = Some(error);
                        break;
                    }
                    Err(error) => return Err(error),
                };
                bytes.resize(*length as usize, 0);
                crc = crc32c(&bytes);
                payload.append(&mut bytes);
            }
            tail.entries.push((entry.clone(), crc));
        }
        tail.payload = Bytes::from(payload);
        Ok(tail)
    }

    /// Executes operations that another member had, those already executed excepted. All of them become one
    /// transaction, as their bytes are exact only together; a trim or a split needs to see what came before it and begins
    /// another one.
    pub(in crate::pg) fn execute_tail(
        &mut self,
        cx: &mut Context<'_>,
        entries: Vec<(LogEntry, Option<OpBytes>)>,
        how: &How<'_>,
    ) -> Result<(), StoreError> {
        let head = self.head().sequence;
        let mut batch = Vec::new();
        for (entry, bytes) in entries.into_iter().filter(|(entry, _)| entry.position.sequence > head) {
            if matches!(entry.op, LogOp::Trim { .. } | LogOp::Split { .. }) && !batch.is_empty() {
                self.execute(cx, std::mem::take(&mut batch), how)?;
            }
            batch.push((entry, bytes));
        }
        if !batch.is_empty() {
            self.execute(cx, batch, how)?;
        }
        Ok(())
    }
}

/// Cuts the payload of a tail that follows `after` into the bytes of its entries.
///
/// # Errors
/// An entry is missing, or the payload has another length than the entries say.
pub(in crate::pg) fn split_tail(
    after: Position,
    entries: Vec<(LogEntry, u32)>,
    mut payload: Bytes,
) -> Result<Vec<(LogEntry, Option<OpBytes>)>, &'static str> {
    let mut split = Vec::with_capacity(entries.len());
    for ((entry, crc), sequence) in entries.into_iter().zip(after.sequence + 1..) {
        if entry.position.sequence != sequence {
            return Err("its operations do not follow each other");
        }
        let length = entry.op.payload_len();
        if payload.len() < length {
            return Err("its payload is too short");
        }
        let bytes = payload.split_to(length);
        split.push((entry, Some(OpBytes { bytes, crc })));
    }
    if payload.is_empty() { Ok(split) } else { Err("its payload is too long") }
}
