//! Data operations: routed by the cluster map, retried until they succeed or cannot.
//!
//! Every operation goes to the primary of its object's placement group, but reads may be answered by other in-sync
//! members, too ([`reading`]). When the primary changes, is gone, or
//! does not serve, the operation waits and is sent again under the same [`RequestId`], so that it takes effect
//! once. An operation belongs to the session (*generation*) that it began in and ends with it.
//!
//! Bounds: [`IN_FLIGHT_BYTES_MAX`] bytes of payload asked for, and as many sent, of operations that are not older than
//! [`ROOM_PATIENCE`]; in each group sequence numbers spanning [`SPAN_MAX`](protocol::data::SPAN_MAX); one connection per data server. Beyond them
//! operations wait.

mod ahead;
mod attempt;
pub mod bench;
mod error;
mod near;
pub mod plan;
pub mod policy;
mod ranges;
mod reading;
mod referral;
mod servers;
mod snapshot;
mod transfer;
mod window;
mod write_data;

pub use error::DataFailure;
pub use plan::{ChunkedFile, Piece, Shape};
pub use reading::{ReadBytes, ReadCounts, Source, Stamp};
pub(crate) use write_data::{CopySource, WriteData};

use crate::core::blocks::Blocks;
use crate::map_holder::MapHolder;
use crate::meta::MetaClient;
use crate::net::Network;
use crate::os;
use ahead::ReadAhead;
use bytes::Bytes;
use near::NearReads;
use policy::ReadPolicy;
use protocol::crc32c::crc32c;
use protocol::data::{DataReply, DataRequest, ObjectContext};
use protocol::data_call::Versioning;
use protocol::ends::GroupEnds;
use protocol::map::ClusterMap;
use protocol::replication::Position;
use protocol::split::Extent;
use protocol::ticket::Ticket;
use protocol::transport::Endpoint;
use protocol::{DataServerId, FileView, InodeId, MapEpoch, ObjectId, PoolId, RequestId, Truncation};
use servers::Servers;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::Instant;
use window::Window;
use write_data::Payload;

/// Payload bytes in flight in one direction; further operations wait. Writes that wait for a server keep no reads waiting.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 32 << 20;
/// The bytes of an operation that takes longer are not counted any more.
const ROOM_PATIENCE: Duration = Duration::from_secs(1);
/// Configurations of a group that writes without a sync are remembered of: the loss of older ones is not noticed.
const CONFIGURATIONS_MAX: usize = 32;

/// The client of all data servers.
pub struct DataClient {
    meta: Rc<MetaClient>,
    map: Rc<MapHolder>,
    servers: Servers,
    window: RefCell<SessionWindow>,
    progress: Notify,
    reading_kib: Semaphore,
    writing_kib: Semaphore,
    /// Groups that this mount wrote to since they were last synced.
    unsynced: RefCell<BTreeMap<Extent, Unsynced>>,
    noted: Cell<u64>,
    /// Files whose next write also syncs.
    syncing: RefCell<BTreeSet<InodeId>>,
    /// How often data servers said that writes were lost.
    losses: Cell<u64>,
    /// When this client last emptied a file.
    pub(crate) emptied_at: Cell<Option<Instant>>,
    /// How far the groups' orders go, as members that are not primary have to know before they answer.
    ends: RefCell<GroupEnds>,
    policy: RefCell<ReadPolicy>,
    read_counts: Cell<ReadCounts>,
    ahead: RefCell<ReadAhead>,
    blocks: RefCell<Blocks>,
    /// How often all data servers together have started, as of a map.
    starts: Cell<(MapEpoch, u64)>,
    near: NearReads,
    referrals: referral::Referrals,
    stamps: RefCell<snapshot::Stamps>,
    /// The newest map epoch that the metadata leader spoke of.
    heard: Cell<MapEpoch>,
    /// Name of this machine.
    host: String,
    started: Instant,
}

/// The last writes to a group.
#[derive(Clone, Debug, Default)]
struct Unsynced {
    /// What was noted after a sync began is not covered by it.
    noted: u64,
    /// Their places in the group's order: of each configuration the last, as a later one may have begun without it. At most
    /// [`CONFIGURATIONS_MAX`].
    written: Vec<Position>,
}

impl Unsynced {
    fn note(&mut self, written: Position) {
        match self.written.iter_mut().find(|last| last.version == written.version) {
            Some(last) => *last = written.max(*last),
            None if written == Position::default() => {}
            None => {
                if self.written.len() >= CONFIGURATIONS_MAX {
                    self.written.remove(0);
                }
                self.written.push(written);
            }
        }
    }
}

struct SessionWindow {
    generation: u64,
    numbers: Window,
}

/// What a data operation is based on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Basis {
    /// The session's generation when the operation began.
    pub generation: u64,
    /// The file's truncations, of the view at hand.
    pub truncations: Vec<Truncation>,
    /// Of the same view.
    pub chunk_size: u32,
    /// Of the same view.
    pub ticket: Ticket,
}

impl Basis {
    /// Of what is done under `view`.
    pub fn new(generation: u64, view: &FileView) -> Self {
        Self {
            generation,
            truncations: view.truncations.clone(),
            chunk_size: view.chunk_size,
            ticket: view.ticket,
        }
    }
}

impl DataClient {
    /// A client that routes by `map` and acts for `meta`'s session.
    pub fn new(endpoint: Endpoint, meta: Rc<MetaClient>, map: Rc<MapHolder>) -> Rc<Self> {
        Self::new_on(Network::Quic(endpoint), meta, map)
    }

    pub(crate) fn new_on(network: Network, meta: Rc<MetaClient>, map: Rc<MapHolder>) -> Rc<Self> {
        Rc::new(Self {
            window: RefCell::new(SessionWindow { generation: meta.generation(), numbers: Window::default() }),
            meta,
            map,
            servers: Servers::new(network),
            progress: Notify::new(),
            reading_kib: Semaphore::new(IN_FLIGHT_BYTES_MAX >> 10),
            writing_kib: Semaphore::new(IN_FLIGHT_BYTES_MAX >> 10),
            unsynced: RefCell::default(),
            noted: Cell::default(),
            syncing: RefCell::default(),
            losses: Cell::default(),
            emptied_at: Cell::default(),
            ends: RefCell::default(),
            policy: RefCell::default(),
            read_counts: Cell::default(),
            ahead: RefCell::default(),
            blocks: RefCell::default(),
            starts: Cell::default(),
            near: NearReads::default(),
            referrals: referral::Referrals::default(),
            stamps: RefCell::default(),
            heard: Cell::default(),
            host: os::host_name(),
            started: Instant::now(),
        })
    }

    pub(crate) fn meta(&self) -> &Rc<MetaClient> {
        &self.meta
    }

    /// The map now.
    pub fn map(&self) -> Rc<ClusterMap> {
        self.map.current()
    }

    /// Longest file of a pool that stays in its znode, in bytes; waits for a map that has it.
    pub async fn inline_limit(&self, pool: PoolId) -> u32 {
        let known = || self.map.current().pools.get(&pool).map(|pool| pool.inline_limit);
        if let Some(limit) = known() {
            return limit;
        }
        let mut changes = self.map.watch_epoch();
        loop {
            changes.mark_unchanged();
            if let Some(limit) = known() {
                return limit;
            }
            // The sender lives in `self.map`.
            let _ = changes.changed().await;
        }
    }

    /// Of a file, once the map has its pool.
    pub async fn shape(&self, view: &FileView) -> Shape {
        Shape { inline_limit: self.inline_limit(view.pool).await, chunk_size: view.chunk_size.max(1) }
    }

    /// Where the chunks of a file are, once the map has its pool.
    pub async fn chunked(&self, view: &FileView) -> ChunkedFile {
        ChunkedFile { pool: view.pool, inode: view.attr.inode, chunk_size: self.shape(view).await.chunk_size }
    }

    /// Writes one piece. Returns the change of allocated bytes.
    pub async fn write(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        data: Bytes,
    ) -> Result<i64, DataFailure> {
        self.write_data(basis, piece, data.into()).await
    }

    /// As [`write`](Self::write), perhaps of only some bytes of the piece.
    pub(crate) async fn write_data(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        data: WriteData,
    ) -> Result<i64, DataFailure> {
        let room = room(&self.writing_kib, piece.length).await;
        if let Some(source) = data.source() {
            return within(room, self.copy(basis, piece, source)).await;
        }
        let data = Payload::from(data);
        let crc = crc32c(&data.bytes);
        let writing = self.change(basis, piece, data, |request, context| DataRequest::Write {
            request,
            context,
            offset: piece.offset,
            crc,
        });
        within(room, writing).await
    }

    /// Makes one piece zero. Returns the change of allocated bytes.
    pub async fn zero(self: &Rc<Self>, basis: &Basis, piece: Piece) -> Result<i64, DataFailure> {
        self.change(basis, piece, Bytes::new().into(), |request, context| DataRequest::Zero {
            request,
            context,
            offset: piece.offset,
            length: piece.length,
        })
        .await
    }

    /// Returns when everything that was acknowledged in these groups is on stable storage of all in-sync replicas.
    pub async fn sync(self: &Rc<Self>, generation: u64, groups: BTreeSet<Extent>) -> Result<(), DataFailure> {
        let mut waiting = groups;
        // A group whose primary changes meanwhile is asked for again, alone, and one that is split meanwhile with what
        // was split off: rounds end when none is left.
        while !waiting.is_empty() {
            waiting = self.successors(&waiting);
            self.follow_splits();
            let mut syncing = JoinSet::new();
            for pgs in self.by_primary(&waiting).into_values() {
                let client = self.clone();
                syncing.spawn_local(async move { client.sync_some(generation, pgs).await });
            }
            while let Some(ended) = syncing.join_next().await {
                let synced = ended.map_err(|error| DataFailure::Rejected(error.to_string()))??;
                waiting.retain(|pg| !synced.contains(pg));
            }
        }
        Ok(())
    }

    /// Has the first write to `file` during `flushing` made durable by its own request. Its group then needs no sync for it.
    pub(crate) async fn with_synced_write(&self, file: InodeId, flushing: impl Future) {
        self.syncing.borrow_mut().insert(file);
        flushing.await;
        self.syncing.borrow_mut().remove(&file);
    }

    /// Syncs every group that this mount wrote to since it was last synced.
    pub async fn sync_all(self: &Rc<Self>, generation: u64) -> Result<(), DataFailure> {
        let groups = self.unsynced.borrow().keys().copied().collect();
        self.sync(generation, groups).await
    }

    /// Groups that this mount wrote to since they were last synced.
    pub(crate) fn unsynced_groups(&self) -> usize {
        self.unsynced.borrow().len()
    }

    /// Those of `groups` that this mount wrote to since they were last synced.
    pub(crate) fn unsynced_among(&self, groups: &BTreeSet<Extent>) -> BTreeSet<Extent> {
        self.follow_splits();
        let wanted: BTreeSet<_> = groups.iter().map(|extent| extent.pg).collect();
        self.unsynced.borrow().keys().filter(|extent| wanted.contains(&extent.pg)).copied().collect()
    }

    /// The groups that these bytes of a file can have chunks in.
    pub fn groups_of(&self, file: &ChunkedFile, bytes: Range<u64>) -> BTreeSet<Extent> {
        let map = self.map.current();
        let Some(pg_num) = map.pools.get(&file.pool).map(|pool| pool.pg_num) else {
            return BTreeSet::new();
        };
        let chunks = file.chunks(bytes.start + 1) - 1..file.chunks(bytes.end);
        if chunks.end.saturating_sub(chunks.start) >= u64::from(pg_num) * 8 {
            // Practically all of them, without hashing every chunk of a huge sparse file.
            return map.extents(file.pool).collect();
        }
        chunks.filter_map(|index| extent_of(&map, file.object(index))).collect()
    }

    /// Where the objects of these groups are now.
    fn successors(&self, extents: &BTreeSet<Extent>) -> BTreeSet<Extent> {
        let map = self.map.current();
        extents.iter().flat_map(|extent| map.successors(*extent)).collect()
    }

    async fn change(
        self: &Rc<Self>,
        basis: &Basis,
        piece: Piece,
        data: Payload,
        request: impl FnOnce(RequestId, ObjectContext) -> DataRequest,
    ) -> Result<i64, DataFailure> {
        let (mut transfer, is_worth_caching) = self.begin_change(basis, piece);
        let is_plain = data.channel == protocol::channel_kind::DATA && data.versioning.is_none();
        let cached = (is_plain && is_worth_caching && data.bytes.len() == piece.length as usize)
            .then(|| data.bytes.clone());
        let number = self.begin(basis.generation, piece.object).await?;
        let request = request(number.request, self.context(basis, piece.object));
        let target = attempt::Target::Object(piece.object);
        let is_synced =
            is_plain && !data.bytes.is_empty() && self.syncing.borrow_mut().remove(&piece.object.inode);
        let versioning = match data.versioning.or_else(|| self.stamp_of(basis.generation, piece.object.inode))
        {
            None if is_synced => Some(Versioning::Synced(None)),
            Some(Versioning::Stamp(stamp)) if is_synced => Some(Versioning::Synced(Some(stamp))),
            other => other,
        };
        let data = Payload { versioning, ..data };
        let answer = self.execute(basis.generation, target, &request, data).await;
        let written = match &answer {
            Ok((DataReply::Written { written, .. }, _)) => *written,
            _ => Position::default(),
        };
        // Only now: a sync that began before the acknowledgement need not cover it.
        let is_durable = is_synced && answer.is_ok() && written == Position::default();
        if !is_durable {
            self.note_unsynced(piece.object, written);
        }
        match answer? {
            (DataReply::Written { allocated, .. }, _) => {
                transfer.carried.extend(cached);
                Ok(allocated)
            }
            _ => Err(DataFailure::Rejected("a write was answered by something else".to_owned())),
        }
    }

    /// Syncs groups that had one primary when this was decided. Returns those that are synced: without those that were
    /// split meanwhile.
    async fn sync_some(
        self: Rc<Self>,
        generation: u64,
        pgs: Vec<Extent>,
    ) -> Result<Vec<Extent>, DataFailure> {
        // What is written from here on is noted later. Until the answer the rest stays noted, too: whoever asks for
        // everything meanwhile has to wait for it.
        let covered = self.noted.get();
        let target = match pgs.as_slice() {
            [] => return Ok(pgs),
            [pg] => attempt::Target::Group(*pg),
            _ => attempt::Target::GroupsOnce(pgs.clone()),
        };
        let request = DataRequest::Sync { written: self.written(&pgs), pgs: pgs.clone() };
        let mut result = self.execute(generation, target, &request, Bytes::new()).await.map(|_| pgs.clone());
        if matches!(result, Err(DataFailure::Scattered | DataFailure::GroupLost(_))) {
            result = self.sync_each(generation, &pgs).await;
        }
        if result == Err(DataFailure::LostWrites) {
            self.losses.set(self.losses.get() + 1);
            // Said once, for all groups: nobody who wrote nothing is to hear of the next. What is written from here on can be synced.
            self.unsynced.borrow_mut().values_mut().for_each(|last| last.written.clear());
        }
        let synced = result.as_deref().unwrap_or_default();
        self.unsynced.borrow_mut().retain(|pg, last| last.noted > covered || !synced.contains(pg));
        result
    }

    async fn sync_each(&self, generation: u64, pgs: &[Extent]) -> Result<Vec<Extent>, DataFailure> {
        let (mut synced, mut lost) = (Vec::new(), None);
        for pg in pgs {
            let request = DataRequest::Sync { pgs: vec![*pg], written: self.written(&[*pg]) };
            let target = attempt::Target::Group(*pg);
            match self.execute(generation, target, &request, Bytes::new()).await {
                Ok(_) => synced.push(*pg),
                Err(DataFailure::Scattered) => {}
                Err(failure @ DataFailure::GroupLost(_)) => {
                    // Said once, or no later sync of everything could succeed.
                    let had_writes = self.unsynced.borrow_mut().remove(pg).is_some();
                    self.losses.update(|losses| losses + u64::from(had_writes));
                    lost = Some(failure);
                }
                Err(failure) => return Err(failure),
            }
        }
        lost.map_or(Ok(synced), Err)
    }

    fn by_primary(&self, groups: &BTreeSet<Extent>) -> BTreeMap<Option<DataServerId>, Vec<Extent>> {
        let map = self.map.current();
        let mut by_primary: BTreeMap<_, Vec<Extent>> = BTreeMap::new();
        for extent in groups {
            let primary = map.pgs.get(&extent.pg).and_then(|config| config.primary);
            by_primary.entry(primary).or_default().push(*extent);
        }
        by_primary
    }

    fn note_unsynced(&self, object: ObjectId, written: Position) {
        self.noted.set(self.noted.get() + 1);
        if let Some(extent) = extent_of(&self.map.current(), object) {
            let mut unsynced = self.unsynced.borrow_mut();
            let last = unsynced.entry(extent).or_default();
            last.noted = self.noted.get();
            last.note(written);
        }
    }

    /// The last writes to each of these groups that were not synced.
    fn written(&self, pgs: &[Extent]) -> Vec<Vec<Position>> {
        let unsynced = self.unsynced.borrow();
        pgs.iter().map(|pg| unsynced.get(pg).map_or(Vec::new(), |last| last.written.clone())).collect()
    }

    /// How often data servers said that they had lost writes which were not synced. Whoever had written something before this
    /// rose has to be told.
    pub fn losses(&self) -> u64 {
        self.losses.get()
    }

    /// What was written to a group before it was split may be in any of its parts.
    fn follow_splits(&self) {
        let map = self.map.current();
        let mut followed = BTreeMap::new();
        for (extent, last) in self.unsynced.take() {
            for part in map.successors(extent) {
                let newest: &mut Unsynced = followed.entry(part).or_default();
                newest.noted = newest.noted.max(last.noted);
                last.written.iter().for_each(|written| newest.note(*written));
            }
        }
        self.unsynced.replace(followed);
    }

    fn context(&self, basis: &Basis, object: ObjectId) -> ObjectContext {
        let pg_num = extent_of(&self.map.current(), object).map_or(0, |extent| extent.pg_num);
        ObjectContext {
            object,
            pg_num,
            chunk_size: basis.chunk_size,
            truncations: basis.truncations.clone(),
            fence: self.meta.fence(),
            ticket: basis.ticket,
        }
    }

    /// Takes the next sequence number of the session.
    async fn begin(self: &Rc<Self>, generation: u64, object: ObjectId) -> Result<Numbered, DataFailure> {
        loop {
            let progress = self.progress.notified();
            tokio::pin!(progress);
            progress.as_mut().enable();
            if self.meta.generation() != generation {
                return Err(DataFailure::SessionLost);
            }
            let Some(session) = self.meta.session() else { return Err(DataFailure::SessionLost) };
            {
                let mut window = self.window.borrow_mut();
                if window.generation != generation {
                    *window = SessionWindow { generation, numbers: Window::default() };
                }
                let group = extent_of(&self.map.current(), object);
                if let Some((sequence, low_water)) = window.numbers.begin(object, group) {
                    let request = RequestId { session: session.id, sequence, low_water };
                    return Ok(Numbered { client: self.clone(), generation, request });
                }
            }
            let mut generations = self.meta.watch_generation();
            tokio::select! {
                biased;
                () = progress => {}
                _ = generations.changed() => {}
            }
        }
    }
}

async fn room(semaphore: &Semaphore, bytes: u32) -> SemaphorePermit<'_> {
    semaphore.acquire_many(bytes.div_ceil(1024)).await.expect("this semaphore is never closed")
}

/// Gives the room to others if the work takes long: a group that does not serve must not keep all others waiting. Its bytes are
/// those of callers, who have bounds of their own.
async fn within<T>(room: SemaphorePermit<'_>, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    if let Ok(done) = tokio::time::timeout(ROOM_PATIENCE, &mut work).await {
        return done;
    }
    drop(room);
    work.await
}

/// The group that holds an object.
fn extent_of(map: &ClusterMap, object: ObjectId) -> Option<Extent> {
    map.locate(object).map(|(pg, config)| Extent { pg, pg_num: config.pg_num })
}

/// A sequence number in use; finished when dropped, with whatever outcome: an operation is dropped only when it
/// will not be sent again.
struct Numbered {
    client: Rc<DataClient>,
    generation: u64,
    request: RequestId,
}

impl Drop for Numbered {
    fn drop(&mut self) {
        let mut window = self.client.window.borrow_mut();
        if window.generation == self.generation {
            window.numbers.finish(self.request.sequence);
        }
        drop(window);
        self.client.progress.notify_waiters();
    }
}

#[cfg(test)]
pub(crate) mod tests;
