//! What may be found in each block.
//!
//! A block has one writer, which writes rising numbers, one at a time. Such a register is linearizable exactly if no read finds
//! less than was acknowledged or found before it began, nor more than was sent (Lamport, "On interprocess communication",
//! part II). A write that is executed twice, or by a session that was fenced, shows as a number that goes back.

use std::collections::BTreeMap;

use bytes::Bytes;
use protocol::{InodeId, ObjectId, PoolId};

/// Clients: each writes one block of every object.
pub(super) const WRITERS: u32 = 3;
pub(super) const OBJECTS: u32 = 12;
/// Offset and length of the blocks of an object: within one block of the store, across two, and past its journal.
const PLACES: [(u32, u32); WRITERS as usize] = [(16, 8), (24, 5_000), (8_000, 20_000)];
/// Beyond all that the namespace will have.
const FIRST_INODE: u64 = 1 << 40;

/// A range of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Block {
    pub(crate) object: u32,
    pub(super) writer: u32,
}

impl Block {
    pub(super) fn all() -> impl Iterator<Item = Block> {
        (0..OBJECTS).flat_map(|object| (0..WRITERS).map(move |writer| Block { object, writer }))
    }

    pub(super) fn object_id(self) -> ObjectId {
        ObjectId { pool: PoolId(1), inode: InodeId(FIRST_INODE + u64::from(self.object)), chunk: 0 }
    }

    /// Offset and length.
    pub(crate) fn place(self) -> (u32, u32) {
        PLACES[self.writer as usize]
    }

    pub(crate) fn filled_with(self, number: u64) -> Bytes {
        number.to_le_bytes().repeat(self.place().1 as usize / 8).into()
    }

    /// What it is filled with, if a read brought these bytes; none where the object ends before them.
    pub(crate) fn number_in(self, bytes: &[u8]) -> Result<u64, String> {
        let number = bytes.first_chunk().map_or(0, |first| u64::from_le_bytes(*first));
        if !bytes.is_empty() && bytes != self.filled_with(number) {
            return Err(format!("{self:?} holds parts of several writes, the first of them {number}"));
        }
        Ok(number)
    }
}

/// The highest numbers of a block.
#[derive(Clone, Copy, Debug, Default)]
struct Numbers {
    sent: u64,
    /// Acknowledged or found.
    known: u64,
    synced: u64,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Ledger {
    blocks: BTreeMap<Block, Numbers>,
    /// Several data servers may have lost their power.
    pub(crate) trusts_only_syncs: bool,
    /// Reads, writes and syncs that were answered.
    pub(crate) calls: u64,
    /// Reads among them that others than primaries answered.
    pub(crate) member_reads: u64,
}

impl Ledger {
    pub(super) fn next_number(&mut self, block: Block) -> u64 {
        let numbers = self.blocks.entry(block).or_default();
        numbers.sent += 1;
        numbers.sent
    }

    pub(super) fn written(&mut self, block: Block, number: u64) {
        let numbers = self.blocks.entry(block).or_default();
        numbers.known = numbers.known.max(number);
        self.calls += 1;
    }

    pub(super) fn synced(&mut self, block: Block, number: u64) {
        self.blocks.entry(block).or_default().synced = number;
        self.calls += 1;
    }

    /// What a read that begins now has to find at least.
    pub(super) fn least(&self, block: Block) -> u64 {
        let numbers = self.blocks.get(&block).copied().unwrap_or_default();
        if self.trusts_only_syncs { numbers.synced } else { numbers.known }
    }

    /// A read brought these bytes.
    pub(super) fn found(&mut self, block: Block, least: u64, bytes: &[u8]) -> Result<(), String> {
        let number = block.number_in(bytes)?;
        let numbers = self.blocks.get(&block).copied().unwrap_or_default();
        if !(least..=numbers.sent).contains(&number) {
            return Err(format!("{block:?} holds {number}, and held {least} before: {numbers:?}"));
        }
        self.written(block, number);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_old_torn_or_was_never_written_is_noticed() {
        let (mut ledger, block) = (Ledger::default(), Block { object: 0, writer: 1 });
        let finds =
            |ledger: &mut Ledger, bytes: &[u8]| ledger.found(block, ledger.least(block), bytes).is_ok();
        let [one, two] = [(); 2].map(|()| block.filled_with(ledger.next_number(block)));
        ledger.synced(block, 1);
        assert!(finds(&mut ledger, &one) && finds(&mut ledger, &two));
        assert!(!finds(&mut ledger, &one), "the second was seen");
        assert!(!finds(&mut ledger, &block.filled_with(3)));
        assert!(!finds(&mut ledger, &[&two[..8], &one[8..]].concat()));
        ledger.trusts_only_syncs = true;
        assert!(finds(&mut ledger, &one) && !finds(&mut ledger, &[]));
    }
}
