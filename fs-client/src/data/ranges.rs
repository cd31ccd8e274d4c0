//! [Operations on ranges](protocol::ranges) that data servers carry out: finding holes, and copying.

use super::attempt::Target;
use super::write_data::{CopySource, Payload};
use super::{Basis, DataClient, DataFailure, Piece};
use protocol::crc32c::crc32c;
use protocol::data::{DataReply, DataRequest};
use protocol::ranges::{FileRange, Stored};
use protocol::split::Extent;
use protocol::{FileView, channel_kind};
use std::ops::Range;
use std::rc::Rc;
use tokio::task::JoinSet;

impl DataClient {
    fn range_payload(&self, view: &FileView, bytes: Range<u64>) -> Payload {
        Payload {
            bytes: FileRange::new(view, bytes, self.meta.fence()).encode(),
            channel: channel_kind::RANGES,
            versioning: None,
        }
    }

    /// Where a chunked file has data in `bytes`, which is not empty, or in a first part of that.
    pub(crate) async fn survey(
        self: &Rc<Self>,
        generation: u64,
        view: &FileView,
        bytes: Range<u64>,
    ) -> Result<Stored, DataFailure> {
        let file = self.chunked(view).await;
        // A file can be extended beyond its last possible chunk.
        if bytes.start >= file.size_max() {
            return Ok(Stored { spans: Vec::new(), until: bytes.end });
        }
        let bytes = bytes.start..bytes.end.min(file.size_max());
        loop {
            let (mut asking, payload) = (JoinSet::new(), self.range_payload(view, bytes.clone()));
            for group in self.groups_of(&file, bytes.clone()) {
                asking.spawn_local(self.clone().survey_group(generation, group, payload.clone()));
            }
            match asking.join_all().await.into_iter().collect::<Result<Vec<_>, _>>() {
                Ok(groups) if groups.is_empty() => {
                    return Err(DataFailure::Rejected(format!("pool {} has no groups", file.pool)));
                }
                Ok(groups) => return Ok(Stored::merge(groups, bytes.end)),
                // A group was split.
                Err(DataFailure::Scattered) => {}
                Err(failure) => return Err(failure),
            }
        }
    }

    async fn survey_group(
        self: Rc<Self>,
        generation: u64,
        group: Extent,
        range: Payload,
    ) -> Result<Stored, DataFailure> {
        let request = DataRequest::List { pg: group.pg, pg_num: group.pg_num, after: None, limit: 0 };
        let stored = match self.execute(generation, Target::Group(group), &request, range).await? {
            (DataReply::Objects { crc, .. }, bytes) if crc == crc32c(&bytes) => {
                postcard::from_bytes(&bytes).ok()
            }
            _ => None,
        };
        stored.ok_or_else(|| DataFailure::Rejected("a survey was answered by something else".to_owned()))
    }

    /// Has the piece's primary write it with the bytes of `source`. Returns the change of allocated bytes.
    pub(super) async fn copy(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        source: &CopySource,
    ) -> Result<i64, DataFailure> {
        let payload = self.range_payload(&source.view, source.bytes.clone());
        let (offset, crc) = (piece.offset, crc32c(&payload.bytes));
        let write = |request, context| DataRequest::Write { request, context, offset, crc };
        self.change(basis, piece, payload, write).await.map_err(|failure| source.fail(failure))
    }
}

impl CopySource {
    /// The failure with which a write from this source ends. The write path would repeat a stale write with the same
    /// source, so it gets one that it does not repeat.
    pub(crate) fn fail(&self, failure: DataFailure) -> DataFailure {
        if failure != DataFailure::Stale {
            return failure;
        }
        self.is_outdated.set(true);
        DataFailure::Scattered
    }
}
