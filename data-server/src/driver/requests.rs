//! Requests of clients and of the metadata leader: what they presuppose, and to which group they go.

use super::{Driver, stripes};
use crate::pg::Footprint;
use crate::store::{ObjectInfo, ObjectKey};
use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{
    DataError, DataReply, DataRequest, DataResponse, IO_MAX, LIST_MAX, ListedObject, ObjectContext, SPAN_MAX,
};
use protocol::data_call::{DataCall, Versioning};
use protocol::identity::PeerIdentity;
use protocol::map::CHUNK_SIZE_MAX;
use protocol::mask::WriteMask;
use protocol::replication::{GroupObject, Position};
use protocol::split::Extent;
use protocol::{InodeId, PgId, channel_kind};
use std::rc::Rc;
use std::time::Duration;

/// How long a request waits for the map that it presupposes; then the client asks again.
const MAP_PATIENCE: Duration = Duration::from_secs(2);
/// How often the map is asked for meanwhile.
const MAP_AGAIN: Duration = Duration::from_millis(250);

/// What comes with a request.
#[derive(Default)]
pub(super) struct Refinements {
    pub(super) mask: Option<WriteMask>,
    pub(super) versioning: Option<Versioning>,
}

impl Driver {
    /// Answers one request of any channel.
    pub(crate) async fn answer_call(
        self: Rc<Self>,
        peer: &PeerIdentity,
        DataCall { request, form, versioning, .. }: DataCall,
        payload: Bytes,
    ) -> (DataResponse, Bytes) {
        let parts = match form {
            channel_kind::DATA => Ok((payload, None)),
            channel_kind::MASKED_DATA => unmask(&request, payload).map(|(data, mask)| (data, Some(mask))),
            channel_kind::RANGES => return self.answer_ranges(peer, (request, versioning), payload).await,
            _ => Err(DataError::Malformed(format!("a call of the form {form}"))),
        };
        match parts {
            Ok((data, mask)) => {
                self.admit_and_serve(peer, request, data, Refinements { mask, versioning }).await
            }
            Err(error) => {
                self.admission.note(peer, &error);
                (Err(error), Bytes::new())
            }
        }
    }

    async fn admit_and_serve(
        self: Rc<Self>,
        peer: &PeerIdentity,
        request: DataRequest,
        payload: Bytes,
        refinements: Refinements,
    ) -> (DataResponse, Bytes) {
        if let Err(error) = self.admission.admit_versioned(peer, &request, refinements.versioning.as_ref()) {
            return (Err(error), Bytes::new());
        }
        // Who asks another member than the primary knows that.
        let is_for_primary = !matches!(request, DataRequest::Read { floor: Some(_), .. });
        let (response, bytes) = self.serve(request, payload, refinements).await;
        if is_for_primary && matches!(response, Err(DataError::NotPrimary { .. })) {
            self.outdated.set(self.outdated.get() + 1);
        }
        (response.inspect_err(|error| self.admission.note(peer, error)), bytes)
    }

    pub(super) async fn serve(
        self: &Rc<Self>,
        request: DataRequest,
        payload: Bytes,
        refinements: Refinements,
    ) -> (DataResponse, Bytes) {
        if let Err(error) = check(&request, &payload) {
            return (Err(error), Bytes::new());
        }
        if let DataRequest::Sync { pgs, written } = request {
            return (self.sync(pgs, &written, refinements.versioning).await, Bytes::new());
        }
        if let (DataRequest::Read { context, offset, length, .. }, Some(Versioning::Fragment(id))) =
            (&request, &refinements.versioning)
        {
            return stripes::read_fragment(self, context.object, *id, *offset..offset + length).await;
        }
        if let DataRequest::Scrub { pgs, deep } = request {
            return (self.start_scrubs(&pgs, deep), Bytes::new());
        }
        if let (&DataRequest::List { pg, pg_num, after, limit }, None) = (&request, &refinements.versioning) {
            let (inode, chunk) = after.map_or((0, 0), |(inode, chunk)| (inode.0, chunk));
            self.warm_index(ObjectKey { pg: pg.to_u64(), inode, chunk }, limit.min(LIST_MAX) as usize).await;
            let last = after.map(|(inode, chunk)| GroupObject { inode, chunk });
            let limit = stripes::warm_records(self, pg, last, limit as usize).await as u32;
            return match self.list(Extent { pg, pg_num }, after, limit) {
                Ok((reply, objects)) => (Ok(reply), objects),
                Err(error) => (Err(error), Bytes::new()),
            };
        }
        if let Err(error) = self.catch_up(&request).await {
            return (Err(error), Bytes::new());
        }
        let pg = match self.group_of(&request) {
            Ok(pg) => pg,
            Err(error) => return (Err(error), Bytes::new()),
        };
        let began = std::time::Instant::now();
        let read = if let DataRequest::Read { length, .. } = request { length as usize } else { 0 };
        let written = (payload.len() as u32, refinements.mask.is_some());
        self.warm_up(pg, Footprint::of_request(&request, written, refinements.versioning.as_ref())).await;
        let bytes = payload.len();
        if !self.write_room.take(pg, bytes) {
            return (Err(DataError::Overloaded), Bytes::new());
        }
        let answer = self.submit_refined(pg, request, payload, refinements).await;
        self.write_room.give_back(pg, bytes);
        self.pace.borrow_mut().note_request(super::now().0, bytes + read, began.elapsed());
        answer.unwrap_or_else(|_| (Err(self.not_primary(pg)), Bytes::new()))
    }

    /// The client knows of a fenced session: so must this server. It waits here and not in the group's queue, where
    /// one client that names an epoch which never comes would keep all others waiting.
    async fn catch_up(&self, request: &DataRequest) -> Result<(), DataError> {
        let fence = match request {
            // A member that is not primary does not wait: the client asks the primary.
            DataRequest::Read { context, floor: Some(_), .. } if self.map_epoch() < context.fence => {
                self.map_needed.notify_one();
                return Err(DataError::NotPrimary { version: 0 });
            }
            DataRequest::Read { context, .. }
            | DataRequest::Measure { context }
            | DataRequest::Write { context, .. }
            | DataRequest::Zero { context, .. } => context.fence,
            DataRequest::Sync { .. }
            | DataRequest::TrimInode { .. }
            | DataRequest::Scrub { .. }
            | DataRequest::List { .. } => {
                return Ok(());
            }
        };
        let newer = async {
            while self.map_epoch() < fence {
                self.map_needed.notify_one();
                let mut epoch = self.epoch.subscribe();
                // Asked for again after a while: the question may have been lost with a leader.
                let _ = tokio::time::timeout(MAP_AGAIN, epoch.wait_for(|epoch| *epoch >= fence)).await;
            }
        };
        tokio::time::timeout(MAP_PATIENCE, newer).await.map_err(|_| {
            DataError::Unavailable(format!(
                "the cluster map {fence} that the request presupposes did not come from the metadata cluster"
            ))
        })
    }

    async fn sync(
        self: &Rc<Self>,
        pgs: Vec<Extent>,
        written: &[Vec<Position>],
        versioning: Option<Versioning>,
    ) -> DataResponse {
        // All of them are asked before the first is waited for: one sync of the journal covers all.
        let asked: Vec<_> = pgs
            .into_iter()
            .enumerate()
            .map(|(index, extent)| {
                let written = written.get(index).cloned().into_iter().collect();
                let sync = DataRequest::Sync { pgs: vec![extent], written };
                let refinements = Refinements { mask: None, versioning: versioning.clone() };
                (extent.pg, self.submit_refined(extent.pg, sync, Bytes::new(), refinements))
            })
            .collect();
        for (pg, answered) in asked {
            match answered.await {
                Ok((response, _)) => {
                    response?;
                }
                Err(_) => return Err(self.not_primary(pg)),
            }
        }
        Ok(DataReply::Synced)
    }

    /// Objects of a group that this server serves.
    fn list(
        self: &Rc<Self>,
        Extent { pg, pg_num }: Extent,
        after: Option<(InodeId, u32)>,
        limit: u32,
    ) -> Result<(DataReply, Bytes), DataError> {
        if !self.groups.borrow().get(&pg).is_some_and(|r| r.is_active() && r.holds_under(pg_num)) {
            return Err(self.not_primary(pg));
        }
        let limit = limit.clamp(1, LIST_MAX) as usize;
        let after = after.map(|(inode, chunk)| (inode.0, chunk));
        let rows = self.store.list(pg.to_u64(), after, limit);
        let mut rows = rows.map_err(|error| DataError::Unavailable(error.to_string()))?;
        // They come last. `fsck` would take them for chunks without a file.
        rows.retain(|(key, _)| !crate::pg::is_hidden(key.inode));
        stripes::add_coded_bytes(self, pg, &mut rows)?;
        let end = rows.len() < limit;
        let shown = |(key, info): (ObjectKey, ObjectInfo)| ListedObject {
            inode: InodeId(key.inode),
            chunk: key.chunk,
            size: info.size,
            allocated: info.allocated_bytes,
            truncate_seq: info.truncate_seq,
        };
        let objects: Vec<ListedObject> = rows.into_iter().map(shown).collect();
        let encoded = postcard::to_vec(&objects);
        let encoded = Bytes::from(encoded.map_err(|error| DataError::Unavailable(error.to_string()))?);
        Ok((DataReply::Objects { crc: crc32c(&encoded), end }, encoded))
    }

    pub(super) fn not_primary(&self, pg: PgId) -> DataError {
        let map = self.map.borrow();
        let config = map.as_ref().and_then(|map| map.pgs.get(&pg));
        DataError::NotPrimary { version: config.map_or(0, |config| config.version) }
    }

    fn group_of(&self, request: &DataRequest) -> Result<PgId, DataError> {
        let map = self.map.borrow();
        let Some(map) = map.as_ref() else {
            return Err(DataError::Unavailable("this data server has no cluster map yet".into()));
        };
        match request {
            DataRequest::Read { context, .. }
            | DataRequest::Zero { context, .. }
            | DataRequest::Write { context, .. }
            | DataRequest::Measure { context } => match context.object.pool {
                pool if map.pools.contains_key(&pool) => Ok(context.object.pg(context.pg_num)),
                pool => Err(DataError::Malformed(format!("there is no pool {pool}"))),
            },
            DataRequest::TrimInode { pg, .. } => Ok(*pg),
            DataRequest::List { pg, .. } => Ok(*pg),
            DataRequest::Sync { .. } | DataRequest::Scrub { .. } => {
                Err(DataError::Malformed("a request for several groups has no one group".into()))
            }
        }
    }
}

/// Checks a masked write's payload, which the store never sees, and splits it into data and mask.
fn unmask(request: &DataRequest, payload: Bytes) -> Result<(Bytes, WriteMask), DataError> {
    let malformed = |cause: &str| DataError::Malformed(cause.to_owned());
    match request {
        DataRequest::Write { crc, .. } if *crc == crc32c(&payload) => {
            WriteMask::decode(payload).ok_or_else(|| malformed("the mask of a write has the wrong length"))
        }
        DataRequest::Write { .. } => Err(malformed("a masked write does not match its checksum")),
        _ => Err(malformed("only writes can have a mask")),
    }
}

/// What can be refused without knowing the map. The store compares the checksum of a write.
fn check(request: &DataRequest, payload: &Bytes) -> Result<(), DataError> {
    let malformed = |what: String| Err(DataError::Malformed(what));
    let (context, offset, length) = match request {
        DataRequest::Read { length, .. } if *length > IO_MAX => {
            return malformed(format!("a read of {length} bytes, more than {IO_MAX}"));
        }
        DataRequest::Write { .. } if payload.is_empty() || payload.len() > IO_MAX as usize => {
            return malformed(format!("a write of {} bytes", payload.len()));
        }
        // A group remembers all of these, in one record.
        DataRequest::Write { request, .. } | DataRequest::Zero { request, .. }
            if request.sequence.saturating_sub(request.low_water) >= SPAN_MAX =>
        {
            return malformed(format!(
                "a request that is {SPAN_MAX} or more ahead of the oldest unfinished one"
            ));
        }
        DataRequest::Read { context, offset, length, .. }
        | DataRequest::Zero { context, offset, length, .. } => (context, *offset, *length),
        DataRequest::Write { context, offset, .. } => (context, *offset, payload.len() as u32),
        DataRequest::Measure { context } => (context, 0, 0),
        _ => return Ok(()),
    };
    let ObjectContext { chunk_size, truncations, .. } = context;
    if !(1..=CHUNK_SIZE_MAX).contains(chunk_size) {
        return malformed(format!("chunks of {chunk_size} bytes; 1 to {CHUNK_SIZE_MAX} are possible"));
    }
    if truncations.len() > 4 * protocol::attr::TRUNCATIONS_MAX {
        return malformed(format!("{} truncations", truncations.len()));
    }
    match offset.checked_add(length) {
        Some(end) if end <= *chunk_size => Ok(()),
        _ => malformed(format!("{length} bytes at {offset} reach beyond a chunk")),
    }
}
