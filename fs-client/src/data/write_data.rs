//! The bytes of a write, and which of them count. Pure.

use bytes::Bytes;
use protocol::mask::WriteMask;
use std::ops::Range;

/// What is written to a range of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteData {
    pub(crate) bytes: Bytes,
    /// What the writer saw in this range before. Bytes that equal it are not written. `None`: all are.
    baseline: Option<Bytes>,
}

impl From<Bytes> for WriteData {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, baseline: None }
    }
}

impl WriteData {
    /// Writes only the bytes that differ from `baseline`.
    pub(crate) fn difference(bytes: Bytes, baseline: Bytes) -> Self {
        assert_eq!(bytes.len(), baseline.len(), "a difference compares two versions of one range");
        let has_unchanged = bytes.iter().zip(&baseline).any(|(new, old)| new == old);
        Self { bytes, baseline: has_unchanged.then_some(baseline) }
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        let baseline = self.baseline.as_ref().map(|baseline| baseline.slice(range.clone()));
        Self { bytes: self.bytes.slice(range), baseline }
    }

    /// `None` if every byte is written.
    pub(crate) fn mask(&self) -> Option<WriteMask> {
        self.baseline.as_ref().map(|baseline| WriteMask::of_changes(baseline, &self.bytes))
    }
}

/// What travels beside a request to a data server.
#[derive(Clone, Debug)]
pub(super) struct Payload {
    pub(super) bytes: Bytes,
    /// The request is a [masked write](protocol::mask).
    pub(super) is_masked: bool,
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, is_masked: false }
    }
}

impl From<WriteData> for Payload {
    fn from(data: WriteData) -> Self {
        match data.mask() {
            Some(mask) => Self { bytes: mask.encode(&data.bytes), is_masked: true },
            None => data.bytes.into(),
        }
    }
}
