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

impl WriteMask {
    /// Selects the bytes in which `after` differs from `before`.
    ///
    /// # Panics
    /// If their lengths differ.
    pub fn of_changes(before: &[u8], after: &[u8]) -> Self {
        assert_eq!(before.len(), after.len(), "a mask compares two versions of one range");
        let bits = |(before, after): (&[u8], &[u8])| {
            before.iter().zip(after).rev().fold(0, |bits, (old, new)| bits << 1 | u8::from(old != new))
        };
        Self(before.chunks(8).zip(after.chunks(8)).map(bits).collect())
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
        let mut merged = current.to_vec();
        merged.resize(data.len(), 0);
        for ((merged, data), bits) in merged.chunks_mut(8).zip(data.chunks(8)).zip(self.0.iter()) {
            for (bit, (byte, new)) in merged.iter_mut().zip(data).enumerate() {
                if bits >> bit & 1 == 1 {
                    *byte = *new;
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
