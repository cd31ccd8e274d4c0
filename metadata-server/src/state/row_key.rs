//! A key as the layers in memory keep it. Most keys need no allocation, and are compared without following a pointer.

use super::key::Key;

const HEAD_BYTES: usize = 23;

/// Ordered like its bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RowKey {
    /// The first [`HEAD_BYTES`], padded with zeros, and then how many they are.
    head: [u64; 3],
    tail: Box<[u8]>,
}

impl RowKey {
    pub(crate) fn new(key: &[u8]) -> Self {
        let (first, tail) = key.split_at(key.len().min(HEAD_BYTES));
        let mut head = [[0; 8]; 3];
        let bytes = head.as_flattened_mut();
        bytes[..first.len()].copy_from_slice(first);
        bytes[HEAD_BYTES] = first.len() as u8;
        Self { head: head.map(u64::from_be_bytes), tail: tail.into() }
    }

    pub(crate) fn to_key(&self) -> Key {
        let head = self.head.map(u64::to_be_bytes);
        let bytes = head.as_flattened();
        [&bytes[..usize::from(bytes[HEAD_BYTES])], &self.tail].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_keep_their_bytes_and_order(
            shared in prop::collection::vec(0u8..2, 0..26),
            ends in prop::array::uniform2(prop::collection::vec(0u8..2, 0..6)),
        ) {
            let [a, b] = ends.map(|end| [shared.clone(), end].concat());
            prop_assert_eq!(RowKey::new(&a).cmp(&RowKey::new(&b)), a.cmp(&b));
            prop_assert_eq!(RowKey::new(&a).to_key(), a);
        }
    }
}
