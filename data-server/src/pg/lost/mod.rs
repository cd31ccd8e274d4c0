//! Blocks that no reachable replica can read: reading around them, and their form in a backfill.
//!
//! A replica that gets such a block stores zeros under the original checksum. So the block reads as corrupt there too, and
//! any server that still has the bytes can repair it.

mod replay;
mod writes;

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use protocol::crc32c::crc32c;
use protocol::replication::{LogOp, Push};

use super::types::Context;
use crate::store::{BLOCK_BYTES, LostBlock, ObjectKey, StoreError};

pub(super) use replay::Payloads;
pub(super) use writes::LostWrites;

const BLOCK: u32 = BLOCK_BYTES as u32;

/// Whether the operation may have changed this block of its object.
pub(super) fn may_change(op: &LogOp, block: u32) -> bool {
    let [start, end] = [block, block + 1].map(|block| block * BLOCK);
    match *op {
        LogOp::Write { cut, offset, length, .. } | LogOp::Zero { cut, offset, length, .. } => {
            (offset < end && start < offset.saturating_add(length)) || cut.is_some_and(|cut| cut < end)
        }
        LogOp::Trim { .. } => true,
        LogOp::Split { .. } => false,
    }
}

/// Reads a range that begins with a block. Returns its bytes, with zeros for the corrupt blocks, and the numbers of those.
pub(super) fn read_around(
    cx: &mut Context<'_>,
    key: ObjectKey,
    range: Range<u32>,
) -> Result<(Bytes, Vec<u32>), StoreError> {
    let end = cx.store.info(key)?.map_or(0, |info| range.end.min(info.size as u32));
    let (mut bytes, mut corrupt) = (Vec::new(), Vec::new());
    for start in (range.start..end).step_by(BLOCK_BYTES) {
        let length = BLOCK.min(end - start) as usize;
        match cx.store.read(key, start.into(), length) {
            Ok(piece) => bytes.put(piece.map(|piece| piece.data).unwrap_or_default()),
            Err(StoreError::Corrupt { block, .. }) => {
                bytes.put_bytes(0, length);
                corrupt.push(block);
            }
            Err(error) => return Err(error),
        }
    }
    Ok((bytes.into(), corrupt))
}

/// The payload of a [`Push`]. Its checksum covers only the `segments`, so a server that knows no lost blocks refuses them.
pub(super) fn encode(segments: Bytes, lost: &[LostBlock]) -> Bytes {
    if lost.is_empty() {
        return segments;
    }
    let list: Vec<u8> =
        lost.iter().flat_map(|lost| [lost.block, lost.crc]).flat_map(u32::to_le_bytes).collect();
    [&segments[..], &crc32c(&list).to_le_bytes(), &list].concat().into()
}

/// Splits the payload of a [`Push`] into the bytes of its segments and its lost blocks, and verifies both.
pub(super) fn decode(
    key: ObjectKey,
    push: &Push,
    mut payload: Bytes,
) -> Result<(Bytes, Vec<LostBlock>), &'static str> {
    let length: usize = push.segments.iter().map(|(_, length)| *length as usize).sum();
    if payload.len() < length {
        return Err("a piece that is shorter than it says");
    }
    let (mut list, mut lost) = (payload.split_off(length), Vec::new());
    if crc32c(&payload) != push.crc {
        return Err("a piece whose bytes do not match their checksum");
    }
    if !list.is_empty() && (list.len() % 8 != 4 || list.get_u32_le() != crc32c(&list)) {
        return Err("a piece whose list of lost blocks does not match its checksum");
    }
    while !list.is_empty() {
        lost.push(LostBlock { key, block: list.get_u32_le(), crc: list.get_u32_le() });
    }
    Ok((payload, lost))
}

/// An answer to a repair that has zeros for corrupt blocks. Its message has no checksum, so one follows the bytes.
pub(super) fn seal_answer(bytes: &[u8]) -> Bytes {
    [bytes, &crc32c(bytes).to_le_bytes()].concat().into()
}

/// The bytes of an answer to a repair, without a checksum that follows them.
pub(super) fn open_answer(crc: Option<u32>, payload: &Bytes) -> Bytes {
    payload.slice(..payload.len().saturating_sub(if crc.is_some() { 0 } else { size_of::<u32>() }))
}

/// Whether an answer to a repair has arrived as it was sent. `crc` is that of its message.
pub(super) fn is_intact_answer(crc: Option<u32>, payload: &[u8]) -> bool {
    match (crc, payload.split_last_chunk()) {
        (Some(crc), _) => crc32c(payload) == crc,
        (None, Some((bytes, crc))) => crc32c(bytes) == u32::from_le_bytes(*crc),
        (None, None) => payload.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::InodeId;
    use protocol::replication::GroupObject;

    #[test]
    fn lost_blocks_survive_their_encoding_and_a_flipped_bit_does_not() {
        let (key, bytes) = (ObjectKey { pg: 1, inode: 2, chunk: 0 }, Bytes::from_static(b"piece"));
        let push = Push {
            object: GroupObject { inode: InodeId(2), chunk: 0 },
            clear_after: None,
            first: true,
            segments: vec![(0, 5)],
            crc: crc32c(&bytes),
            truncate_seq: 0,
            changed: 1,
            last: None,
            advances_cursor: false,
        };
        assert_eq!(encode(bytes.clone(), &[]), bytes, "the released form");
        let lost = vec![LostBlock { key, block: 3, crc: 7 }];
        let payload = encode(bytes.clone(), &lost);
        assert_eq!(payload[9..], [3, 0, 0, 0, 7, 0, 0, 0]);
        assert_ne!(crc32c(&payload), push.crc, "a released server refuses it");
        assert_eq!(decode(key, &push, payload.clone()), Ok((bytes, lost)));
        for index in 0..payload.len() {
            let mut flipped = payload.to_vec();
            flipped[index] ^= 1;
            assert!(decode(key, &push, flipped.into()).is_err(), "byte {index}");
        }
    }
}
