//! A primary's answer that sends a reader to the holders of fragments.
//!
//! Fragments are immutable, and their ids are never reused. So the bytes are those that the chunk had when the primary
//! answered, however late they are fetched. A reader that cannot get them asks the primary again, without a referral.

use super::fragment::FragmentId;
use crate::DataServerId;
use crate::crc32c::crc32c;
use crate::data::{IO_MAX, Placement};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Where a run of uncompressed units is. It travels as the payload of a reply whose [`Placement`] has no parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Referral {
    /// The ranges to fetch: a holder, its fragment, and the bytes of that.
    pub sources: Vec<(DataServerId, FragmentId, Range<u32>)>,
    /// Each unit's crc32c and cells. A cell takes the next so many bytes of the source with this index.
    pub units: Vec<(u32, Vec<(usize, u32)>)>,
}

impl Referral {
    /// The reply for `length` bytes that begin `skip` bytes into the first unit.
    pub fn encode(&self, skip: u32, length: u32) -> (Placement, Bytes) {
        let payload = postcard::to_vec(self).expect("encoding into memory does not fail");
        (Placement { parts: Vec::new(), skip, length }, payload.into())
    }

    /// The referral in a reply, if it is one.
    pub fn decode(placement: &Placement, payload: &[u8]) -> Option<Self> {
        let referral: Self = postcard::from_bytes(payload).ok().filter(|_| placement.parts.is_empty())?;
        let total: u64 = referral.sources.iter().map(|(_, _, bytes)| bytes.len() as u64).sum();
        (total <= 2 * u64::from(IO_MAX)).then_some(referral)
    }

    /// The bytes that were asked for, from those of each source. `None` unless every unit matches its checksum.
    pub fn assemble(&self, placement: &Placement, mut sources: Vec<Bytes>) -> Option<Bytes> {
        let mut bytes = Vec::with_capacity(sources.iter().map(Bytes::len).sum());
        for (crc, cells) in &self.units {
            let start = bytes.len();
            for &(index, length) in cells {
                let source = sources.get_mut(index).filter(|source| source.len() >= length as usize)?;
                bytes.extend_from_slice(&source.split_to(length as usize));
            }
            (crc32c(&bytes[start..]) == *crc).then_some(())?;
        }
        let wanted = placement.skip as usize..placement.skip as usize + placement.length as usize;
        (wanted.end <= bytes.len()).then(|| Bytes::from(bytes).slice(wanted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three bytes from the middle of "abcd" and "ef", which lie in "abef" and "cd".
    fn assembled(sources: [&'static str; 2], length: u32) -> Option<Bytes> {
        let units = vec![(crc32c(b"abcd"), vec![(0, 2), (1, 2)]), (crc32c(b"ef"), vec![(0, 2)])];
        let (placement, payload) = Referral { sources: Vec::new(), units }.encode(2, length);
        Referral::decode(&placement, &payload)?.assemble(&placement, sources.map(Bytes::from).to_vec())
    }

    #[test]
    fn cells_are_joined_and_cut_to_the_read() {
        assert_eq!(assembled(["abef", "cd"], 3), Some(Bytes::from("cde")));
    }

    #[test]
    fn wrong_or_missing_bytes_give_nothing() {
        assert_eq!(assembled(["Xbef", "cd"], 3), None, "even outside the read");
        assert_eq!(assembled(["abe", "cd"], 3), None);
        assert_eq!(assembled(["abef", "cd"], 5), None);
    }
}
