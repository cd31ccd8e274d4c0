//! Masked writes: a write that changes only some bytes of its range.
//!
//! The kernel writes a mapped page back whole, although the program may have changed one byte in eight. One write per changed
//! run would take thousands of operations per megabyte, and a read-modify-write by the client would undo concurrent writes.
//! So the client sends the range with a bitmap, and the primary merges it with the object when it orders the write.
//!
//! A masked write is a [`DataRequest::Write`](crate::data::DataRequest::Write) on a channel of kind
//! [`MASKED_DATA`](crate::channel_kind::MASKED_DATA). Its checksum covers the whole payload:
//!
//! | bytes | content |
//! |---|---|
//! | n | the data |
//! | ⌈n / 8⌉ | the mask: bit `i % 8` of byte `i / 8` is set if data byte `i` is written |

use bytes::Bytes;

/// The bytes of a write that take effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteMask(Bytes);

fn padded(tail: &[u8]) -> [u8; 8] {
    std::array::from_fn(|index| tail.get(index).copied().unwrap_or(0))
}

/// One bit for each byte that differs.
fn changed_bits(old: [u8; 8], new: [u8; 8]) -> u8 {
    const LOW: u64 = 0x7f7f_7f7f_7f7f_7f7f;
    let difference = u64::from_le_bytes(old) ^ u64::from_le_bytes(new);
    // The sum carries into the top bit of each byte that is not zero, and the product gathers those in the top byte.
    let tops = (((difference & LOW) + LOW) | difference) & !LOW;
    ((tops >> 7).wrapping_mul(0x0102_0408_1020_4080) >> 56) as u8
}

impl WriteMask {
    /// Selects the bytes in which `after` differs from `before`.
    ///
    /// # Panics
    /// If their lengths differ.
    pub fn of_changes(before: &[u8], after: &[u8]) -> Self {
        assert_eq!(before.len(), after.len(), "a mask compares two versions of one range");
        let ((old, old_tail), (new, new_tail)) = (before.as_chunks(), after.as_chunks());
        let mut bits: Vec<u8> = old.iter().zip(new).map(|(old, new)| changed_bits(*old, *new)).collect();
        bits.extend((!new_tail.is_empty()).then(|| changed_bits(padded(old_tail), padded(new_tail))));
        Self(bits.into())
    }

    /// The payload that carries `data` with this mask.
    pub fn encode(&self, data: &[u8]) -> Bytes {
        [data, &self.0].concat().into()
    }

    /// Splits a payload into data and mask. `None` if no data has a payload of this length.
    pub fn decode(mut payload: Bytes) -> Option<(Bytes, Self)> {
        let mask = payload.split_off(payload.len() - payload.len().div_ceil(9));
        (payload.len().div_ceil(8) == mask.len()).then_some((payload, Self(mask)))
    }

    /// The range after `data` is written over `current`, which reads as zeros beyond its end.
    pub fn merge(&self, current: &[u8], data: &[u8]) -> Bytes {
        let mut merged = data.to_vec();
        let bits = self.0.iter().copied().chain(std::iter::repeat(0));
        for ((start, word), bits) in (0..).step_by(8).zip(merged.chunks_mut(8)).zip(bits) {
            if bits != u8::MAX {
                for (bit, byte) in word.iter_mut().enumerate().filter(|(bit, _)| bits >> bit & 1 == 0) {
                    *byte = current.get(start + bit).copied().unwrap_or(0);
                }
            }
        }
        merged.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_bytes_replace_what_is_there() {
        let mask = WriteMask::of_changes(b"..........", b"a.......b.");
        assert_eq!(mask.encode(b"a.......b."), &b"a.......b.\x01\x01"[..]);
        assert_eq!(mask.merge(b"0123456789", b"a.......b."), &b"a1234567b9"[..]);
        assert_eq!(mask.merge(b"012", b"a.......b."), &b"a12\0\0\0\0\0b\0"[..], "the object is shorter");
    }

    #[test]
    fn any_difference_sets_its_own_bit_and_no_other() {
        for [bits, difference] in (0..=u16::MAX).map(u16::to_le_bytes) {
            let new = std::array::from_fn(|index| 0xa5 ^ ((bits >> index & 1_u8) * difference));
            assert_eq!(changed_bits([0xa5; 8], new), if difference == 0 { 0 } else { bits });
        }
    }

    #[test]
    fn every_length_survives_the_wire_and_no_other_payload_decodes() {
        let mut valid = Vec::new();
        for length in 0..100_u8 {
            let data: Bytes = (0..length).map(|byte| byte % 3).collect();
            let mask = WriteMask::of_changes(&vec![0; length.into()], &data);
            let payload = mask.encode(&data);
            valid.push(payload.len());
            assert_eq!(WriteMask::decode(payload), Some((data, mask)));
        }
        for length in (0..100).filter(|length| !valid.contains(length)) {
            assert_eq!(WriteMask::decode(vec![0; length].into()), None, "{length} bytes");
        }
    }
}
