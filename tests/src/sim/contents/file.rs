//! What may be found in a file that one client at a time writes, cuts and makes longer.
//!
//! The file has the same blocks in each of its chunks, and ends where one of them does. A write fills a block with a number that was
//! never used before; what was cut, or never written, holds 0.

use std::collections::BTreeSet;

use protocol::map::CHUNK_SIZE_DEFAULT;

use super::ledger::{Block, WRITERS};

const CHUNKS: u32 = 3;

/// In the order of their places. A block's `object` is its chunk.
pub(crate) fn blocks() -> impl Iterator<Item = Block> {
    (0..CHUNKS).flat_map(|object| (0..WRITERS).map(move |writer| Block { object, writer }))
}

/// The size of a file that ends with this block.
pub(crate) fn end_of(block: Block) -> u64 {
    let (offset, length) = block.place();
    u64::from(block.object * CHUNK_SIZE_DEFAULT + offset + length)
}

/// The numbers that a block may hold.
#[derive(Clone, Debug)]
struct Numbers {
    now: BTreeSet<u64>,
    after_power_loss: BTreeSet<u64>,
}

impl Numbers {
    fn durable(number: u64) -> Self {
        Self { now: [number].into(), after_power_loss: [number].into() }
    }
}

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct File {
    sizes: BTreeSet<u64>,
    blocks: Vec<Numbers>,
}

impl File {
    pub(crate) fn empty() -> Self {
        Self { sizes: [0].into(), blocks: blocks().map(|_| Numbers::durable(0)).collect() }
    }

    fn numbers(&mut self, block: Block) -> &mut Numbers {
        &mut self.blocks[(block.object * WRITERS + block.writer) as usize]
    }

    /// A write is on its way, and takes effect or not.
    pub(crate) fn may_write(&mut self, block: Block, number: u64) {
        let numbers = self.numbers(block);
        numbers.now.insert(number);
        numbers.after_power_loss.insert(number);
    }

    pub(crate) fn written(&mut self, block: Block, number: u64) {
        self.numbers(block).now = [number].into();
    }

    pub(crate) fn synced(&mut self, block: Block, number: u64) {
        *self.numbers(block) = Numbers::durable(number);
    }

    /// Something is on its way that gives the file this size, or not.
    pub(crate) fn may_resize(&mut self, size: u64) {
        self.sizes.insert(size);
        blocks().filter(|block| end_of(*block) > size).for_each(|block| self.may_write(block, 0));
    }

    /// Sizes are durable at once, and so is what they cut.
    pub(crate) fn resized(&mut self, size: u64) {
        self.sizes = [size].into();
        blocks().filter(|block| end_of(*block) > size).for_each(|block| self.synced(block, 0));
    }

    /// A `stat` says that the file has this size.
    pub(crate) fn shown(&mut self, size: u64, has_lost_power: bool) -> Result<(), String> {
        if !self.sizes.contains(&size) {
            return Err(format!("the size is {size}, and none of {:?}", self.sizes));
        }
        self.sizes = [size].into();
        for block in blocks().filter(|block| end_of(*block) > size) {
            self.found(block, 0, has_lost_power).map_err(|what| format!("behind its end {what}"))?;
            self.synced(block, 0);
        }
        Ok(())
    }

    /// A read found this number.
    pub(crate) fn found(&mut self, block: Block, number: u64, has_lost_power: bool) -> Result<(), String> {
        let Numbers { now, after_power_loss } = self.numbers(block);
        let allowed = if has_lost_power { after_power_loss } else { now };
        if !allowed.contains(&number) {
            return Err(format!("{block:?} holds {number}, and none of {allowed:?}"));
        }
        self.written(block, number);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_back_after_a_cut_or_is_cut_unasked_is_noticed() {
        let (mut file, block) = (File::empty(), Block { object: 1, writer: 1 });
        file.may_resize(end_of(block));
        file.may_write(block, 7);
        file.written(block, 7);
        assert!(file.clone().shown(1, true).is_err(), "nobody asked for that size");
        assert!(file.clone().shown(0, false).is_err(), "the write had returned");
        assert!(file.clone().shown(0, true).is_ok(), "it was not synced");
        file.synced(block, 7);
        assert!(file.clone().found(block, 0, true).is_err());
        file.resized(0);
        assert!(file.clone().found(block, 7, true).is_err() && file.found(block, 0, false).is_ok());
    }
}
