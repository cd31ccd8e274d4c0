//! Joins a connection's transmits into sends of up to 64 KiB.
//!
//! quinn hands the kernel at most ten segments at once, 14 KiB at an MTU of 1500. Each send passes through the network stack
//! and wakes the receiver, which costs more than copying it. So full transmits wait here while their connection's task runs.

use std::net::{IpAddr, SocketAddr};

use quinn::udp::{EcnCodepoint, Transmit};

/// The largest UDP payload, which also bounds a segmented send.
const BYTES_MAX: usize = 65_507;
/// Segments of one send that every supported kernel takes.
const SEGMENTS_MAX: usize = 64;

/// What the segments of one send have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Header {
    destination: SocketAddr,
    ecn: Option<EcnCodepoint>,
    segment_size: usize,
    src_ip: Option<IpAddr>,
}

/// Segments that wait to be sent together. Pure.
#[derive(Debug, Default)]
pub(super) struct Batch {
    /// `None` while it is empty.
    header: Option<Header>,
    contents: Vec<u8>,
}

impl Batch {
    /// Whether segments wait.
    pub(super) fn is_empty(&self) -> bool {
        self.header.is_none()
    }

    /// Appends a transmit if it fits. Only a segmented one starts a batch, so small messages are never copied.
    pub(super) fn push(&mut self, transmit: &Transmit<'_>) -> bool {
        let Transmit { destination, ecn, contents, segment_size, src_ip } = *transmit;
        // A single datagram may be the last segment.
        let known = self.header.map(|header| header.segment_size).filter(|size| contents.len() <= *size);
        let Some(segment_size) = segment_size.or(known) else { return false };
        let header = Header { destination, ecn, segment_size, src_ip };
        let fits = self.header.is_none_or(|own| own == header)
            && self.contents.len().is_multiple_of(segment_size)
            && self.contents.len() + contents.len() <= BYTES_MAX.min(SEGMENTS_MAX * segment_size);
        if fits {
            self.header = Some(header);
            self.contents.extend_from_slice(contents);
        }
        fits
    }

    /// Everything as one transmit.
    pub(super) fn transmit(&self) -> Option<Transmit<'_>> {
        let Header { destination, ecn, segment_size, src_ip } = self.header?;
        Some(Transmit {
            destination,
            ecn,
            contents: &self.contents,
            segment_size: Some(segment_size),
            src_ip,
        })
    }

    pub(super) fn clear(&mut self) {
        self.header = None;
        self.contents.clear();
    }
}

/// A transmit as sends that the kernel takes: ten jumbo frames are too much for one.
pub(super) fn sends<'a>(transmit: &Transmit<'a>) -> impl Iterator<Item = Transmit<'a>> + use<'a> {
    let Transmit { destination, ecn, contents, segment_size, src_ip } = *transmit;
    let most = segment_size.map_or(BYTES_MAX, |size| BYTES_MAX / size * size);
    contents.chunks(most).map(move |contents| Transmit { destination, ecn, contents, segment_size, src_ip })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn transmit(port: u16, contents: &[u8], segment_size: Option<usize>) -> Transmit<'_> {
        Transmit {
            destination: ([127, 0, 0, 1], port).into(),
            ecn: None,
            contents,
            segment_size,
            src_ip: None,
        }
    }

    #[test]
    fn full_transmits_are_joined_up_to_the_limits_of_one_send() {
        for (segment, transmits) in [(1452, 4), (1200, 5), (100, 6), (6500, 1)] {
            let (mut batch, ten) = (Batch::default(), vec![7; 10 * segment]);
            let taken = (0..100).take_while(|_| batch.push(&transmit(1, &ten, Some(segment)))).count();
            assert_eq!(taken, transmits);
            assert_eq!(batch.transmit().unwrap().contents.len(), transmits * ten.len());
        }
    }

    #[test]
    fn jumbo_frames_are_divided_between_datagrams() {
        let lengths = |bytes, segment| -> Vec<_> {
            sends(&transmit(1, &vec![7; bytes], segment)).map(|send| send.contents.len()).collect()
        };
        assert_eq!(lengths(89_000, Some(8952)), [7 * 8952, 89_000 - 7 * 8952]);
        assert_eq!(lengths(14_520, Some(1452)), [14_520]);
        assert_eq!(lengths(65_000, None), [65_000]);
    }

    #[test]
    fn datagrams_keep_their_boundaries_and_destinations() {
        let mut batch = Batch::default();
        assert!(
            !batch.push(&transmit(1, &[1; 50], None)) && batch.is_empty(),
            "a small message goes at once"
        );
        assert!(batch.push(&transmit(1, &[1; 200], Some(100))));
        assert!(!batch.push(&transmit(2, &[2; 200], Some(100))), "another destination");
        assert!(!batch.push(&transmit(1, &[2; 100], Some(50))), "another segment size");
        assert!(!batch.push(&transmit(1, &[2; 101], None)), "longer than a segment");
        assert!(batch.push(&transmit(1, &[2; 30], None)));
        assert!(!batch.push(&transmit(1, &[3; 30], None)), "only the last segment may be short");
        assert_eq!(batch.transmit().unwrap().contents, [[1; 200].as_slice(), &[2; 30]].concat());
        batch.clear();
        assert!(batch.transmit().is_none());
    }
}
