//! The bytes of a write, and which of them count. Pure.

use bytes::Bytes;
use protocol::data_call::Versioning;
use protocol::mask::WriteMask;
use protocol::{FileView, channel_kind};
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;

/// What is written to a range of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WriteData {
    pub(crate) bytes: Bytes,
    /// What the writer saw in this range before. Bytes that equal it are not written. `None`: all are.
    baseline: Option<Bytes>,
    /// Where data servers take the bytes from. `bytes` is empty then.
    source: Option<CopySource>,
}

/// Bytes of a chunked file that are copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CopySource {
    pub(crate) view: Rc<FileView>,
    pub(crate) bytes: Range<u64>,
    /// Set when the write fails because one of the two files was truncated. It has to begin again with new views.
    pub(crate) is_outdated: Rc<Cell<bool>>,
}

impl From<CopySource> for WriteData {
    fn from(source: CopySource) -> Self {
        Self { source: Some(source), ..Self::default() }
    }
}

impl From<Bytes> for WriteData {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, ..Self::default() }
    }
}

impl WriteData {
    /// Writes only the bytes that differ from `baseline`.
    pub(crate) fn difference(bytes: Bytes, baseline: Bytes) -> Self {
        assert_eq!(bytes.len(), baseline.len(), "a difference compares two versions of one range");
        // Without an early exit, the inner loop becomes vector code.
        let has_unchanged = bytes
            .chunks(256)
            .zip(baseline.chunks(256))
            .any(|(new, old)| new.iter().zip(old).fold(false, |any, (new, old)| any | (new == old)));
        Self { bytes, baseline: has_unchanged.then_some(baseline), source: None }
    }

    pub(crate) fn len(&self) -> usize {
        self.source
            .as_ref()
            .map_or(self.bytes.len(), |source| (source.bytes.end - source.bytes.start) as usize)
    }

    pub(crate) fn source(&self) -> Option<&CopySource> {
        self.source.as_ref()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn slice(&self, range: Range<usize>) -> Self {
        if let Some(source) = &self.source {
            let bytes = source.bytes.start + range.start as u64..source.bytes.start + range.end as u64;
            return CopySource { bytes, ..source.clone() }.into();
        }
        let baseline = self.baseline.as_ref().map(|baseline| baseline.slice(range.clone()));
        Self { bytes: self.bytes.slice(range), baseline, source: None }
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
    /// The [kind of channel](channel_kind), which says what the bytes mean.
    pub(super) channel: u8,
    pub(super) versioning: Option<Versioning>,
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Self { bytes, channel: channel_kind::DATA, versioning: None }
    }
}

impl From<WriteData> for Payload {
    fn from(data: WriteData) -> Self {
        match data.mask() {
            Some(mask) => {
                Self { bytes: mask.encode(&data.bytes), channel: channel_kind::MASKED_DATA, versioning: None }
            }
            None => data.bytes.into(),
        }
    }
}
