//! Requests about [ranges of files](protocol::ranges): surveys of holes, and copies between files.
//!
//! The primary of a copy's target reads the source from its primaries, and then executes an ordinary write under the
//! client's request id. So a copy is fenced, deduplicated and replicated as any write is.

use super::Driver;
use super::requests::Refinements;
use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataReply, DataRequest, DataResponse, IO_MAX};
use protocol::data_call::Versioning;
use protocol::identity::{PeerIdentity, Role};
use protocol::ranges::FileRange;
use protocol::split::Extent;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::timeout;

/// Copies that read their sources at once, up to 1 MiB each. Further ones wait.
pub(super) const COPIES_MAX: usize = 64;
/// Most chunks in the source of one copy.
const CHUNKS_MAX: usize = 257;
/// After this the client is told to repeat a copy whose source has not answered.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(3);

type Answer = (DataResponse, Bytes);

/// The read of a range's part in one chunk.
fn read_of(range: &FileRange, chunk: u32, pg_num: u32) -> DataRequest {
    let (mut context, bytes) = (range.context(chunk), range.within(chunk));
    context.pg_num = pg_num;
    let (offset, length) = (bytes.start, bytes.end - bytes.start);
    DataRequest::Read { context, offset, length, floor: None, near: false, lease: false }
}

impl Driver {
    /// Answers one request on a channel for ranges.
    pub(super) async fn answer_ranges(
        self: Rc<Self>,
        peer: &PeerIdentity,
        (request, versioning): (DataRequest, Option<Versioning>),
        payload: Bytes,
    ) -> Answer {
        let answer = match request {
            DataRequest::Write { .. } => self.copy(peer, (request, versioning), &payload).await,
            _ if versioning.is_some() => {
                Err(self.malformed(peer, "of these requests only a copy has a stamp"))
            }
            // That server has checked its client's ticket.
            DataRequest::Read { .. } if peer.role == Role::Data => {
                Ok(self.serve(request, payload, Refinements::default()).await)
            }
            DataRequest::List { pg, pg_num, .. } => self.survey(peer, Extent { pg, pg_num }, &payload).await,
            _ => Err(self.malformed(peer, "this request is not about a range of a file")),
        };
        answer.unwrap_or_else(|error| (Err(error), Bytes::new()))
    }

    fn malformed(&self, peer: &PeerIdentity, cause: &str) -> DataError {
        let error = DataError::Malformed(cause.to_owned());
        self.admission.note(peer, &error);
        error
    }

    /// The range in a payload, if the peer may read its file.
    fn admit_range(&self, peer: &PeerIdentity, payload: &[u8]) -> Result<FileRange, DataError> {
        let range = FileRange::decode(payload).inspect_err(|error| self.admission.note(peer, error))?;
        self.admission.admit(peer, &read_of(&range, 0, 0))?;
        if self.map_epoch() < range.fence {
            self.map_needed.notify_one();
        }
        Ok(range)
    }

    async fn survey(
        self: &Rc<Self>,
        peer: &PeerIdentity,
        group: Extent,
        payload: &[u8],
    ) -> Result<Answer, DataError> {
        let range = self.admit_range(peer, payload)?;
        let first = protocol::replication::GroupObject { inode: range.inode, chunk: *range.chunks().start() };
        super::stripes::warm_records(self, group.pg, Some(first), crate::pg::SURVEYED_MAX).await;
        let mut stored = Err(self.not_primary(group.pg));
        self.step(group.pg, |replica, cx| stored = replica.survey(cx, group.pg_num, &range));
        let encoded = Bytes::from(postcard::to_vec(&stored?).expect("encoding into memory does not fail"));
        Ok((Ok(DataReply::Objects { crc: crc32c(&encoded), end: true }), encoded))
    }

    async fn copy(
        self: &Rc<Self>,
        peer: &PeerIdentity,
        (mut write, versioning): (DataRequest, Option<Versioning>),
        payload: &[u8],
    ) -> Result<Answer, DataError> {
        self.admission.admit_versioned(peer, &write, versioning.as_ref())?;
        let source = self.admit_range(peer, payload)?;
        let DataRequest::Write { crc, .. } = &mut write else { unreachable!("only writes copy") };
        if *crc != crc32c(payload) {
            return Err(self.malformed(peer, "the source of a copy does not match its checksum"));
        }
        if source.bytes.end - source.bytes.start > u64::from(IO_MAX) || source.chunks().count() > CHUNKS_MAX {
            return Err(self.malformed(peer, "the source of a copy is too long"));
        }
        let silent = |_| DataError::Unavailable("the source of a copy does not answer".to_owned());
        let data = timeout(SOURCE_TIMEOUT, self.read_source(&source)).await.map_err(silent)??;
        *crc = crc32c(&data);
        Ok(self.serve(write, data, Refinements { mask: None, versioning }).await)
    }

    /// All bytes of the range, with zeros for holes.
    async fn read_source(self: &Rc<Self>, source: &FileRange) -> Result<Bytes, DataError> {
        let _room = self.copies.acquire().await.expect("this semaphore is never closed");
        let mut data = Vec::with_capacity((source.bytes.end - source.bytes.start) as usize);
        for chunk in source.chunks() {
            let end = data.len() + source.within(chunk).len();
            let bytes = self.read_chunk(source, chunk).await?;
            if bytes.len() as u64 == source.bytes.end - source.bytes.start {
                return Ok(bytes);
            }
            data.extend_from_slice(&bytes);
            data.resize(end, 0);
        }
        Ok(data.into())
    }

    async fn read_chunk(self: &Rc<Self>, source: &FileRange, chunk: u32) -> Result<Bytes, DataError> {
        let unavailable = |cause: String| DataError::Unavailable(format!("the source of a copy: {cause}"));
        let located = self.map.borrow().as_ref().and_then(|map| {
            let (_, config) = map.locate(source.context(chunk).object)?;
            Some((config.primary?, config.pg_num))
        });
        let (primary, pg_num) = located.ok_or_else(|| unavailable("its group has no primary".to_owned()))?;
        let read = read_of(source, chunk, pg_num);
        let answer = match primary == self.me.server {
            true => self.serve(read, Bytes::new(), Refinements::default()).await,
            false => self.peers.call(primary, &read).await.map_err(unavailable)?,
        };
        match answer {
            (Ok(DataReply::Data { crc, .. }), bytes) if crc == crc32c(&bytes) => Ok(bytes),
            (Ok(_), _) => Err(unavailable("its data does not match the checksum".to_owned())),
            // The client would take this for a statement about the target's group.
            (Err(error @ DataError::NotPrimary { .. }), _) => {
                self.map_needed.notify_one();
                Err(unavailable(error.to_string()))
            }
            (Err(error), _) => Err(error),
        }
    }
}
