//! Operations on byte ranges whose data does not pass through the client: finding holes, and copying.
//!
//! They are [`DataRequest`](crate::data::DataRequest)s on a channel of kind [`RANGES`](crate::channel_kind::RANGES), so that
//! they are routed and retried like all others. Payloads are in postcard:
//!
//! | request | payload | reply |
//! |---|---|---|
//! | `List`, of which only the group counts | a [`FileRange`] | `Objects`, with a [`Stored`] |
//! | `Write` | the [`FileRange`] to copy, which the checksum covers | `Written` |
//! | `Read`, by a data server that copies | none | `Data` |

use crate::attr::{FILE_SIZE_MAX, FileView, TRUNCATIONS_MAX, Truncation};
use crate::data::{DataError, ObjectContext};
use crate::id::{InodeId, MapEpoch, ObjectId, PoolId};
use crate::map::CHUNK_SIZE_MAX;
use crate::ticket::Ticket;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Bytes of a chunked file, with what is needed to read them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRange {
    /// The file's pool.
    pub pool: PoolId,
    /// The file.
    pub inode: InodeId,
    /// As in [`ObjectContext`], like the next three.
    pub chunk_size: u32,
    /// The file's truncations.
    pub truncations: Vec<Truncation>,
    /// The newest fence that the client knows.
    pub fence: MapEpoch,
    /// Admits reads.
    pub ticket: Ticket,
    /// Offsets in the file.
    pub bytes: Range<u64>,
}

impl FileRange {
    /// These bytes under a view.
    pub fn new(view: &FileView, bytes: Range<u64>, fence: MapEpoch) -> Self {
        let FileView { pool, chunk_size, ticket, .. } = *view;
        let (inode, truncations) = (view.attr.inode, view.truncations.clone());
        Self { pool, inode, chunk_size, truncations, fence, ticket, bytes }
    }

    /// The payload that carries it.
    pub fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("encoding into memory does not fail").into()
    }

    /// Reads a payload.
    ///
    /// # Errors
    /// It does not decode, or its range is empty or cannot be in a file.
    pub fn decode(payload: &[u8]) -> Result<Self, DataError> {
        let range: Self = postcard::from_bytes(payload)
            .map_err(|error| DataError::Malformed(format!("a range does not decode: {error}")))?;
        range.check().map(|()| range)
    }

    /// Refuses a range that is empty or cannot be in a file.
    ///
    /// # Errors
    /// It is such a range.
    pub fn check(&self) -> Result<(), DataError> {
        let is_valid = (1..=CHUNK_SIZE_MAX).contains(&self.chunk_size)
            && self.truncations.len() <= 4 * TRUNCATIONS_MAX
            && !self.bytes.is_empty()
            && self.bytes.end <= FILE_SIZE_MAX.min(u64::from(self.chunk_size) << 32);
        if is_valid {
            return Ok(());
        }
        Err(DataError::Malformed(format!(
            "the range {:?} with chunks of {} bytes and {} truncations is not in any file",
            self.bytes,
            self.chunk_size,
            self.truncations.len()
        )))
    }

    /// The indexes of the chunks with its first and its last byte.
    pub fn chunks(&self) -> std::ops::RangeInclusive<u32> {
        let chunk = |byte: u64| (byte / u64::from(self.chunk_size)) as u32;
        chunk(self.bytes.start)..=chunk(self.bytes.end - 1)
    }

    /// The file offset of a chunk.
    pub fn start_of(&self, chunk: u32) -> u64 {
        u64::from(chunk) * u64::from(self.chunk_size)
    }

    /// Its part in a chunk, as offsets in the object.
    pub fn within(&self, chunk: u32) -> Range<u32> {
        let inside = |byte: u64| byte.saturating_sub(self.start_of(chunk)).min(self.chunk_size.into()) as u32;
        inside(self.bytes.start)..inside(self.bytes.end)
    }

    /// The context of a read of one chunk, before its group is known.
    pub fn context(&self, chunk: u32) -> ObjectContext {
        ObjectContext {
            object: ObjectId { pool: self.pool, inode: self.inode, chunk },
            pg_num: 0,
            chunk_size: self.chunk_size,
            truncations: self.truncations.clone(),
            fence: self.fence,
            ticket: self.ticket,
        }
    }
}

/// Where a range of a file has data: in one placement group, or in all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// File offsets, in order. What lies between them is a hole.
    pub spans: Vec<Range<u64>>,
    /// The spans are complete up to here, which is behind the start of the range.
    pub until: u64,
}

impl Stored {
    /// Combines the results of several groups for a range that ends at `end`. Adjacent spans become one.
    pub fn merge(groups: Vec<Self>, end: u64) -> Self {
        let until = groups.iter().map(|group| group.until).fold(end, u64::min);
        let spans = groups.into_iter().flat_map(|group| group.spans);
        let mut spans: Vec<_> =
            spans.map(|span| span.start..span.end.min(until)).filter(|span| !span.is_empty()).collect();
        spans.sort_unstable_by_key(|span| span.start);
        Self { spans, until }.bridged(0)
    }

    /// Ends it after `bytes` of data, which is not 0.
    #[must_use]
    pub fn limited(mut self, mut bytes: u64) -> Self {
        for span in &self.spans {
            if span.end - span.start >= bytes {
                self.until = span.start + bytes;
                break;
            }
            bytes -= span.end - span.start;
        }
        let end = self.until;
        Self::merge(vec![self], end)
    }

    /// Counts holes of up to `gap` bytes between two spans as data.
    #[must_use]
    pub fn bridged(mut self, gap: u64) -> Self {
        self.spans.dedup_by(|next, previous| {
            let is_near = next.start <= previous.end.saturating_add(gap);
            if is_near {
                previous.end = previous.end.max(next.end);
            }
            is_near
        });
        self
    }
}
