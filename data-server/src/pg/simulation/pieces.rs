//! What the pieces of a backfill do to a member's old copy, one rule per test.

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::replication::{LogEntry, LogOp, PeerMessage, Position, Push, StreamBody, Unit};

use super::lost::KEY;
use super::member::{Alone, OBJECT, VERSION, hello};
use crate::pg::{PgStore, lost, piece};
use crate::store::{BLOCK_BYTES, LostBlock, Op, Transaction};

const BLOCK: u32 = BLOCK_BYTES as u32;
const OLD: u8 = 5;
const TRUNCATE_SEQ: u64 = 3;

/// A member with four blocks of an object, which is being replaced by one with three.
struct Filled {
    member: Alone,
    sent: u64,
}

impl Filled {
    fn new(truncate_seq: u64) -> Self {
        let (mut member, data) = (Alone::new(), Bytes::from(vec![OLD; 4 * BLOCK_BYTES]));
        let old = Op::Write { key: KEY, offset: 0, crc: crc32c(&data), data, truncate_seq, version: 1 };
        member.store.submit(Transaction::new(vec![old])).expect("it has room");
        assert!(member.takes(hello(VERSION, 1)));
        let mut filled = Self { member, sent: 0 };
        filled.send(StreamBody::GiveUp(OBJECT), Bytes::new());
        filled
    }

    fn send(&mut self, body: StreamBody, payload: Bytes) {
        self.sent += 1;
        let message = PeerMessage::Stream { version: VERSION, link: 1, index: self.sent, committed: 0, body };
        assert!(self.member.takes_with(message, payload));
    }

    /// A piece of one block, which is a hole without a `byte`.
    fn push(&mut self, block: u32, byte: Option<u8>, lost: &[LostBlock]) {
        let (start, bytes) = (block * BLOCK, Bytes::from(byte.as_slice().repeat(BLOCK_BYTES)));
        let push = Push {
            object: OBJECT,
            clear_after: None,
            first: block == 0,
            segments: piece::bounded(start..start + BLOCK, Vec::from_iter(byte.and(Some((start, BLOCK))))),
            crc: crc32c(&bytes),
            truncate_seq: TRUNCATE_SEQ,
            changed: 1,
            last: (block == 2).then_some(Some(3 * BLOCK)),
            advances_cursor: false,
        };
        self.send(StreamBody::Push(push), lost::encode(bytes, lost));
    }

    /// A client writes the first byte of a block.
    fn write(&mut self, block: u32, byte: u8) {
        let position =
            Position { version: VERSION, sequence: self.member.replica.group.copy.head().sequence + 1 };
        let op = LogOp::Write {
            object: OBJECT,
            cut: None,
            truncate_seq: TRUNCATE_SEQ,
            offset: block * BLOCK,
            length: 1,
        };
        let entry = LogEntry { position, request: None, op, allocated: 0 };
        self.send(StreamBody::Append { entry, apply: true, crc: crc32c(&[byte]) }, vec![byte].into());
    }

    fn first_bytes(&self) -> Vec<u8> {
        self.member.store.objects()[&KEY].data.iter().copied().step_by(BLOCK_BYTES).collect()
    }
}

/// The old copy may have seen a truncation that the group has rolled back.
#[test]
fn a_piece_replaces_its_range_and_no_other() {
    for truncate_seq in [TRUNCATE_SEQ - 1, TRUNCATE_SEQ + 1] {
        let mut filled = Filled::new(truncate_seq);
        filled.push(0, None, &[]);
        assert_eq!(filled.first_bytes(), [0, OLD, OLD, OLD]);
        assert_eq!(filled.member.store.info(KEY).unwrap().unwrap().truncate_seq, TRUNCATE_SEQ);
        filled.write(0, 9);
        filled.push(1, Some(7), &[]);
        filled.push(2, None, &[]);
        assert_eq!(filled.first_bytes(), [9, 7, 0]);
    }
}

#[test]
fn a_corrupt_block_of_the_old_copy_stops_one_write_at_most() {
    let mut filled = Filled::new(TRUNCATE_SEQ);
    filled.member.store.damaged.insert((KEY, 1));
    for _ in 0..2 {
        filled.push(0, Some(7), &[]);
        filled.write(1, 9);
    }
    assert_eq!(filled.first_bytes(), [7, 9, OLD, OLD]);
}

/// The link may break before the primary hears of it.
#[test]
fn an_object_that_has_skipped_a_write_is_missing_after_its_last_piece() {
    let mut filled = Filled::new(TRUNCATE_SEQ);
    filled.push(0, Some(7), &[]);
    filled.member.store.damaged.insert((KEY, 0));
    filled.write(0, 9);
    (1..3).for_each(|block| filled.push(block, Some(7), &[]));
    assert_eq!(filled.member.replica.group.copy.fill.unwrap().missing, [Unit::Object(OBJECT)]);
}

#[test]
fn a_valid_block_is_not_replaced_by_a_lost_one() {
    let mut filled = Filled::new(TRUNCATE_SEQ);
    filled.push(0, Some(0), &[LostBlock { key: KEY, block: 0, crc: crc32c(&[OLD; BLOCK_BYTES]) }]);
    assert_eq!((filled.first_bytes()[0], filled.member.store.damaged.len()), (OLD, 0));
}
