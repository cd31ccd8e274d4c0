//! CRC-32C (Castagnoli), the checksum of everything that is stored or sent.

use std::sync::LazyLock;

use crc_fast::{CrcAlgorithm, Digest, checksum};

/// Stored contents have a checksum for each so many bytes.
pub const BLOCK_BYTES: usize = 4096;

/// Of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// Of the bytes that have the checksum `crc`, followed by `bytes`.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

/// Of each [`BLOCK_BYTES`] of `bytes`, a whole number of blocks, and of what has the checksum `crc` followed by all of them.
/// The bytes are read once.
pub fn crc32c_of_blocks(crc: u32, bytes: &[u8]) -> (Vec<u32>, u32) {
    debug_assert!(bytes.len().is_multiple_of(BLOCK_BYTES));
    let blocks: Vec<u32> = bytes.as_chunks::<BLOCK_BYTES>().0.iter().map(|block| crc32c(block)).collect();
    let whole = crc32c_append_blocks(crc, blocks.iter().copied());
    (blocks, whole)
}

/// Of the bytes that have the checksum `crc`, followed by blocks of [`BLOCK_BYTES`] that have these checksums.
pub fn crc32c_append_blocks(crc: u32, blocks: impl IntoIterator<Item = u32>) -> u32 {
    blocks.into_iter().fold(crc, |before, block| followed_by_a_block(before) ^ block)
}

/// What bytes with this checksum add to the one that they have with a block behind them. That is linear, so it is the sum
/// of what the checksum's four bytes add.
fn followed_by_a_block(crc: u32) -> u32 {
    static BY_BYTE: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
        let zeros = [0; BLOCK_BYTES];
        let added = |crc: usize| crc32c_append(crc as u32, &zeros) ^ crc32c(&zeros);
        std::array::from_fn(|place| std::array::from_fn(|byte| added(byte << (8 * place))))
    });
    BY_BYTE.iter().zip(crc.to_le_bytes()).fold(0, |sum, (table, byte)| sum ^ table[usize::from(byte)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_value_of_the_catalogue() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c(b""), 0);
    }

    #[test]
    fn blocks_have_their_own_checksums_and_that_of_the_whole() {
        let bytes: Vec<u8> = (0..100 + 256 * BLOCK_BYTES as u32).map(|i| (i * 7 + i / 255) as u8).collect();
        for (before, count) in [(0, 0), (100, 0), (0, 1), (100, 1), (0, 2), (100, 256)] {
            let all = &bytes[..before + count * BLOCK_BYTES];
            let (first, blocks) = all.split_at(before);
            let each = blocks.chunks(BLOCK_BYTES).map(crc32c).collect();
            assert_eq!(crc32c_of_blocks(crc32c(first), blocks), (each, crc32c(all)));
        }
    }

    #[test]
    fn pieces_have_the_checksum_of_the_whole() {
        let bytes: Vec<u8> = (0..5_000_u32).map(|i| (i * 7 + i / 255) as u8).collect();
        for at in [0, 1, 15, 16, 17, 255, 256, 4_096, 4_999, 5_000] {
            let (first, second) = bytes.split_at(at);
            assert_eq!(crc32c_append(crc32c(first), second), crc32c(&bytes), "cut at {at}");
        }
    }
}
