//! A transaction that is too large for one entry of the log takes several in a row.
//!
//! A part begins with a zero, which no transaction does: its first field is its revision. The state does not move until the
//! last part, so no checkpoint ends among them. Parts without their last one are those of a deposed leader or a
//! [`herald`], and count for nothing.

use bytes::{BufMut, Bytes};

/// The mark, the part's index, and the number of parts.
const HEADER_BYTES: usize = 5;
/// The largest transaction. All of it is in flight at once.
pub(crate) const WHOLE_BYTES_MAX: usize = 44 << 20;

/// The entries for a transaction, with at most `part_bytes` of it in each.
pub(crate) fn split(wire: &[u8], part_bytes: usize) -> Vec<Bytes> {
    let chunks = wire.chunks(part_bytes.max(wire.len().div_ceil(u16::MAX.into())));
    let count = chunks.len() as u16;
    let part = |(index, chunk): (u16, &[u8])| {
        let mut entry = Vec::with_capacity(HEADER_BYTES + chunk.len());
        entry.put_u8(0);
        entry.put_u16(index);
        entry.put_u16(count);
        entry.put_slice(chunk);
        entry.into()
    };
    (0..count).zip(chunks).map(part).collect()
}

/// A first part of so many bytes that no last one follows.
pub(crate) fn herald(bytes: usize) -> Bytes {
    let mut entry = vec![0; HEADER_BYTES + bytes];
    entry[HEADER_BYTES - 1] = 2;
    entry.into()
}

/// What an entry of the log turned out to be.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Plain,
    Incomplete,
    Last(Vec<u8>),
    /// A part that does not follow the one before it.
    Stray,
}

/// The parts so far.
#[derive(Debug, Default)]
pub(crate) struct Parts {
    bytes: Vec<u8>,
    count: u16,
    /// Heralds and first parts since the last plain transaction.
    pub(crate) firsts: u64,
}

impl Parts {
    pub(crate) fn take(&mut self, entry: &[u8]) -> Entry {
        let before = std::mem::take(self);
        let Some((&[0, a, b, c, d], chunk)) = entry.split_first_chunk::<HEADER_BYTES>() else {
            return Entry::Plain;
        };
        let (index, count) = (u16::from_be_bytes([a, b]), u16::from_be_bytes([c, d]));
        let mut bytes = match index {
            _ if index >= count => return Entry::Stray,
            0 => Vec::new(),
            _ if index == before.count => before.bytes,
            _ => return Entry::Stray,
        };
        self.firsts = before.firsts + u64::from(index == 0);
        bytes.extend_from_slice(chunk);
        if index + 1 == count {
            return Entry::Last(bytes);
        }
        (self.bytes, self.count) = (bytes, index + 1);
        Entry::Incomplete
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_joined_and_those_of_a_deposed_leader_dropped() {
        let (old, new, mut parts) = (split(b"abcdefg", 3), split(b"12345", 3), Parts::default());
        let entries = [&old[0], &old[1], &new[0], &new[1]].map(|entry| parts.take(entry));
        assert_eq!(entries[..3], [Entry::Incomplete, Entry::Incomplete, Entry::Incomplete]);
        assert_eq!(entries[3], Entry::Last(b"12345".into()));
        let entries = [&old[0][..], b"\x07whole", &old[1]].map(|entry| parts.take(entry));
        assert_eq!(entries, [Entry::Incomplete, Entry::Plain, Entry::Stray]);
    }
}
