//! What data servers are to be asked next: to cut objects of truncated and deleted files, and how long the objects are of
//! files that a session appended to which is gone.
//!
//! The queues are replicated. A pass goes through them once, lengths first, as somebody may wait for them, in order of
//! inodes, [`UNDER_WAY_MAX`] items at a time; what fails stays in its queue for the next pass, and so does what nobody can be
//! asked about.

use super::flow::Asker;
use super::placement::START_SMALL_AFTER_MS;
use super::{Action, Output, Turn, dispatch};
use crate::state::history::Reprieve;
use crate::state::key;
use crate::state::layers::{Disk, View};
use crate::state::prep::load;
use crate::state::record::{Inode, Purge};
use crate::tree::files::{Prep, chunk_size};
use crate::tree::snapshot::Coverage;
use protocol::data::{DataReply, DataRequest, ObjectContext};
use protocol::data_call::{DataCall, Versioning};
use protocol::map::{ClusterMap, Member};
use protocol::split::Extent;
use protocol::ticket::Ticket;
use protocol::{DataServerId, InodeId, MapEpoch, ObjectId, PgId, PoolId, channel_kind};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Items that data servers are asked about at once: many files are deleted together, and each takes a round trip and a
/// transaction.
pub const UNDER_WAY_MAX: usize = 16;
/// Items read from the queue at a time.
const BATCH: usize = 16;
/// Between two passes through the queue, if nothing comes into it, in milliseconds.
const INTERVAL_MS: u64 = 1_000;
/// Items that nobody can be asked about now and that are passed by in one turn: there may be millions while a group has no
/// primary, and heartbeats wait for the turn to end.
const PASSED_MAX: usize = 64;
/// Before a pass goes on that met so many.
const PAUSE_MS: u64 = 5;

/// Whom to ask what.
type Requests = Vec<(DataServerId, SocketAddr, DataRequest)>;

/// Requests to data servers about one inode's objects. All of them have to succeed.
#[derive(Clone, Debug, PartialEq)]
pub struct Trim {
    /// To be handed back.
    pub number: u64,
    /// Whom to ask what. The answers are handed back in the same order.
    pub requests: Requests,
}

/// As [`Requests`], of the extensible protocol.
pub(super) type Calls = Vec<(DataServerId, SocketAddr, DataCall)>;

/// As a [`Trim`], of the extensible protocol.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct DataCalls {
    /// To be handed back.
    pub number: u64,
    /// Whom to ask what. The answers are handed back in the same order.
    pub calls: Vec<(DataServerId, SocketAddr, DataCall)>,
}

impl From<Trim> for DataCalls {
    fn from(Trim { number, requests }: Trim) -> Self {
        Self { number, calls: refined(requests, None) }
    }
}

pub(super) fn refined(requests: Requests, versioning: Option<&Versioning>) -> Calls {
    let call = |request| DataCall::new(request, channel_kind::DATA, versioning.cloned());
    requests.into_iter().map(|(server, address, request)| (server, address, call(request))).collect()
}

/// A data server did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct TrimFailed {
    /// The data server that did not answer at all, if that is why: nothing else waits for it in this pass.
    pub silent: Option<DataServerId>,
    /// For people.
    pub why: String,
}

/// An item of one of the queues.
enum Item {
    /// Objects to be cut.
    Cut(InodeId, Purge),
    /// A file whose end is to be found.
    Measure(InodeId),
}

impl Item {
    fn parse(key: &[u8], value: &[u8]) -> Option<Self> {
        let inode = InodeId(key::number_at(key, 1)?);
        match key.first() {
            Some(&key::MEASURE) => Some(Self::Measure(inode)),
            _ => Some(Self::Cut(inode, postcard::from_bytes(value).ok()?)),
        }
    }

    fn inode(&self) -> InodeId {
        match self {
            Self::Cut(inode, _) | Self::Measure(inode) => *inode,
        }
    }
}

/// Where the pass is.
#[derive(Default)]
pub(super) struct Purger {
    /// The next pass, while none is under way.
    at: u64,
    /// Something came into the queue since this pass began.
    is_woken: bool,
    is_busy: bool,
    /// The pass goes on at `at`.
    is_paused: bool,
    /// This pass left something, or the last one if none is under way.
    leaves_something: bool,
    /// What data servers are being asked about.
    under_way: BTreeMap<u64, Item>,
    /// Transactions that take items out of the queue, and are not committed.
    ending: usize,
    /// Deleted files that are done meanwhile. They leave the queue in one transaction.
    deleted: Vec<(InodeId, Purge)>,
    next_number: u64,
    /// Read from the queues, not yet worked on.
    items: VecDeque<Item>,
    /// Where to read on.
    from: Vec<u8>,
    /// Files whose end was asked for in this pass.
    measured: BTreeSet<InodeId>,
    /// Data servers that did not answer in this pass.
    silent: BTreeSet<DataServerId>,
    /// As at the beginning of this pass.
    reprieve: Option<Reprieve>,
}

impl Purger {
    /// A new leadership begins with a pass.
    pub(super) fn begin(&mut self) {
        *self = Self { next_number: self.next_number, ..Self::default() };
    }

    /// Something came into the queue.
    pub(super) fn wake(&mut self) {
        self.is_woken = true;
        // Not again through all that was left just now.
        if !self.leaves_something {
            self.at = 0;
        }
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        (!self.is_busy).then_some(self.at)
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Begins a pass, or goes on with one.
    pub(super) fn begin_purge(&mut self) {
        let purger = &mut self.core.purger;
        purger.is_busy = true;
        if std::mem::take(&mut purger.is_paused) {
            return self.purge_next();
        }
        (purger.is_woken, purger.leaves_something) = (false, false);
        purger.silent.clear();
        purger.measured.clear();
        purger.items.clear();
        purger.from = vec![key::MEASURE];
        let found = Reprieve::load(&self.core.machine.committed());
        self.core.purger.reprieve = self.core.stored(found).unwrap_or(self.core.purger.reprieve);
        self.purge_next();
    }

    /// An item has left the queue, or stays there.
    pub(super) fn purge_ended(&mut self) {
        self.core.purger.ending = self.core.purger.ending.saturating_sub(1);
        self.finish_deleted();
        if self.core.purger.is_busy {
            self.purge_next();
        }
    }

    fn finish_deleted(&mut self) {
        let deleted = std::mem::take(&mut self.core.purger.deleted);
        if !deleted.is_empty() && self.core.is_leader() {
            let change = |prep: &mut Prep<'_>| {
                deleted.iter().try_for_each(|(inode, purge)| prep.finish_purge(*inode, purge))
            };
            self.core.purger.ending += 1;
            let next = self.change(change, dispatch::done);
            self.go_on(Asker::Purger, next);
        }
    }

    /// Goes on with the next items that can be worked on, or ends the pass.
    fn purge_next(&mut self) {
        let mut passed = 0;
        while self.core.is_leader()
            && passed < PASSED_MAX
            && self.core.purger.under_way.len() + self.core.purger.deleted.len() + self.core.purger.ending
                < UNDER_WAY_MAX
            && let Some(item) = self.next_item()
        {
            let requests = match &item {
                Item::Cut(inode, purge) => self.trim_requests(*inode, purge),
                Item::Measure(inode) => self.measure_requests(*inode),
            };
            match requests.and_then(|requests| Ok((requests, self.stamp_of(&item)?))) {
                Ok((requests, Some(stamp))) => {
                    let number = self.ask_data_servers(refined(requests, Some(&Versioning::Stamp(stamp))));
                    self.core.purger.under_way.insert(number, item);
                }
                Ok((requests, None)) => {
                    let purger = &mut self.core.purger;
                    purger.next_number += 1;
                    let number = purger.next_number;
                    purger.under_way.insert(number, item);
                    self.core.emit(Output::Trim(Trim { number, requests }));
                }
                Err(why) => {
                    tracing::debug!("objects of inode {} come later: {why}", item.inode());
                    passed += 1;
                    self.core.purger.leaves_something = true;
                }
            }
        }
        let goes_on = !self.core.purger.under_way.is_empty() || self.core.purger.ending > 0;
        if self.core.is_leader() && goes_on {
            return;
        }
        let purger = &mut self.core.purger;
        purger.is_busy = false;
        purger.is_paused = passed == PASSED_MAX;
        purger.at = match (purger.is_paused, purger.is_woken && !purger.leaves_something) {
            (true, _) => self.now.ms + PAUSE_MS,
            (false, true) => 0,
            (false, false) => self.now.ms + INTERVAL_MS,
        };
    }

    /// Returns the number that their result will have.
    pub(super) fn ask_data_servers(&mut self, calls: Calls) -> u64 {
        self.core.purger.next_number += 1;
        let number = self.core.purger.next_number;
        self.core.outputs.push_back(Action::AskDataServers(DataCalls { number, calls }));
        number
    }

    /// The newest snapshot that shows bytes which are to be cut.
    fn stamp_of(&self, item: &Item) -> Result<Option<u64>, String> {
        let Item::Cut(inode, purge) = item else { return Ok(None) };
        let (state, newest) = (self.core.machine.committed(), purge.truncations.last().map_or(0, |t| t.seq));
        let covering = Coverage::new(&state)
            .and_then(|coverage| coverage.snapshots(*inode))
            .map_err(|error| error.to_string())?;
        Ok(covering
            .range(..newest)
            .next_back()
            .map(|(snapshot, _)| *snapshot)
            .filter(|_| !zab::mutant!("trims-have-no-stamp")))
    }

    fn next_item(&mut self) -> Option<Item> {
        while self.core.purger.items.is_empty() {
            let from = self.core.purger.from.clone();
            let table = *from.first()?;
            let rows = self.core.machine.committed().scan(&from, &[table + 1], BATCH);
            let rows = self.core.stored(rows).ok()?;
            self.core.purger.from = match rows.last() {
                Some((last, _)) => {
                    let next = key::number_at(last, 1)?.checked_add(1)?;
                    [&[table], next.to_be_bytes().as_slice()].concat()
                }
                None if table == key::MEASURE => vec![key::PURGE],
                None => return None,
            };
            // Somebody may wait for a length that is needed since the pass began.
            let lengths = self.core.machine.committed().scan(&[key::MEASURE], &[key::MEASURE + 1], BATCH);
            let lengths = self.core.stored(lengths).ok()?.into_iter().filter(|(row, _)| {
                table != key::MEASURE
                    && key::number_at(row, 1)
                        .is_some_and(|id| !self.core.purger.measured.contains(&InodeId(id)))
            });
            let rows: Vec<_> = lengths.chain(rows).collect();
            self.core.purger.items = rows.iter().filter_map(|(key, value)| Item::parse(key, value)).collect();
        }
        let item = self.core.purger.items.pop_front();
        if let Some(Item::Measure(inode)) = &item {
            self.core.purger.measured.insert(*inode);
        }
        item
    }

    fn address(&self, pg: PgId) -> Result<(DataServerId, SocketAddr), String> {
        let found = self.core.machine.map().primary_address(pg);
        let (server, address) = found.ok_or_else(|| format!("group {pg} has no primary"))?;
        if self.core.purger.silent.contains(&server) {
            return Err(format!("data server {server} did not answer before"));
        }
        Ok((server, address))
    }

    fn trim_requests(&self, inode: InodeId, purge: &Purge) -> Result<Requests, String> {
        if self.core.purger.reprieve.is_some_and(|reprieve| reprieve.spares(purge)) {
            return Err("a newer backup may need them".into());
        }
        let map = self.core.machine.map();
        let pool = map.pools.get(&purge.pool).ok_or("its pool is gone")?;
        let floor = purge.truncations.last().map_or(0, |t| t.seq);
        let request = |Extent { pg, pg_num }: Extent| {
            let (server, address) = self.address(pg)?;
            let (truncations, chunk_size) = (purge.truncations.clone(), pool.chunk_size_of(purge.chunk_size));
            Ok((
                server,
                address,
                DataRequest::TrimInode { pg, pg_num, inode, chunk_size, truncations, floor },
            ))
        };
        groups(map, inode, (purge.pool, purge.chunks_high, purge.strays))
            .into_iter()
            .filter(|extent| !self.is_lost(extent.pg))
            .map(request)
            .collect()
    }

    /// Whether the group is lost for good, and all that it held: nobody will ever answer for it.
    pub(super) fn is_lost(&self, pg: PgId) -> bool {
        let (state, map) = (self.core.machine.committed(), self.core.machine.map());
        let is_given_up =
            |m: &Member| state.get(&key::map_removed(m.server, m.store)).is_ok_and(|row| row.is_some());
        map.pgs.get(&pg).is_some_and(|config| config.in_sync.iter().all(is_given_up)) && !self.may_turn_up(pg)
    }

    /// After a restore others may hold a group than its members of then. They say so when they are back.
    fn may_turn_up(&self, pg: PgId) -> bool {
        let (map, leader) = (self.core.machine.map(), &self.core.leader);
        if map.generation.number == 0 {
            return false;
        }
        let is_up = |server| map.data_servers.get(server).is_some_and(|info| info.up);
        self.now.ms.saturating_sub(leader.since) <= START_SMALL_AFTER_MS
            || map.data_servers.values().any(|info| !info.up && info.reweight > 0)
            || leader
                .positions
                .iter()
                .any(|((server, of), held)| *of == pg && held.at.version > 0 && is_up(server))
    }

    /// One request per chunk that a session which is gone may have appended to. None for a file that is gone too.
    pub(super) fn measure_requests(&self, id: InodeId) -> Result<Requests, String> {
        let state = self.core.machine.committed();
        let inode = load::<Inode>(&state, &key::inode(id)).map_err(|error| error.to_string())?;
        let Some(inode) = inode.filter(|inode| inode.open_end().is_some()) else { return Ok(Vec::new()) };
        let fence: Option<MapEpoch> =
            load(&state, &key::system("fence")).map_err(|error| error.to_string())?;
        let map = self.core.machine.map();
        let chunk_size = chunk_size(&state, &inode).map_err(|error| error.to_string())?;
        let request = |chunk| {
            let object = ObjectId { pool: inode.pool, inode: id, chunk };
            let (pg, config) = map.locate(object).ok_or("its pool has no groups")?;
            let (server, address) = self.address(pg)?;
            let context = ObjectContext {
                ticket: Ticket::default(),
                object,
                pg_num: config.pg_num,
                chunk_size,
                truncations: inode.truncations.clone(),
                fence: fence.unwrap_or_default(),
            };
            Ok((server, address, DataRequest::Measure { context }))
        };
        let chunk = |byte: u64| u32::try_from(byte / u64::from(chunk_size)).unwrap_or(u32::MAX);
        // Behind a chunk that is lost the file has no end that anybody knows.
        let is_there = |chunk: &u32| {
            let found = map.locate(ObjectId { pool: inode.pool, inode: id, chunk: *chunk });
            found.is_none_or(|(pg, _)| !self.is_lost(pg))
        };
        (chunk(inode.attr.size)..=chunk(inode.reach - 1)).take_while(is_there).map(request).collect()
    }

    pub(super) fn trimmed(&mut self, number: u64, result: Result<Vec<DataReply>, TrimFailed>) {
        // The answer to what an earlier leadership asked is of no use.
        if !self.core.is_leader() {
            return;
        }
        let Some(item) = self.core.purger.under_way.remove(&number) else {
            return self.snapshot_calls_ended(number, result);
        };
        let result = result.and_then(|replies| match &item {
            Item::Cut(..) => Ok(0),
            Item::Measure(inode) => self.end_in(*inode, &replies),
        });
        match result {
            Ok(_)
                if let Item::Cut(inode, purge) = &item
                    && purge.deleted
                    && self.core.purger.ending > 0 =>
            {
                self.core.purger.deleted.push((*inode, purge.clone()))
            }
            // If this fails the item stays in the queue.
            Ok(end) => {
                let change = |prep: &mut Prep<'_>| match &item {
                    Item::Cut(inode, purge) => prep.finish_purge(*inode, purge),
                    Item::Measure(inode) => prep.finish_measure(*inode, end),
                };
                self.core.purger.ending += 1;
                let next = self.change(change, dispatch::done);
                self.go_on(Asker::Purger, next);
            }
            Err(error) => {
                tracing::debug!("objects of inode {} come later: {error}", item.inode());
                self.core.purger.silent.extend(error.silent);
                self.purge_next();
            }
        }
    }

    /// Where the bytes of a file end that was measured from the chunk of its committed size on.
    pub(super) fn end_in(&self, id: InodeId, replies: &[DataReply]) -> Result<u64, TrimFailed> {
        let failed = |why: String| TrimFailed { silent: None, why };
        let state = self.core.machine.committed();
        let inode = load::<Inode>(&state, &key::inode(id));
        let Some(inode) = inode.map_err(|error| failed(error.to_string()))? else { return Ok(0) };
        let chunk_size = u64::from(chunk_size(&state, &inode).map_err(|error| failed(error.to_string()))?);
        let mut end = 0;
        for (chunk, reply) in (inode.attr.size / chunk_size..).zip(replies) {
            match reply {
                DataReply::Measured { length: 0 } => {}
                DataReply::Measured { length } => end = chunk * chunk_size + u64::from(*length),
                other => return Err(failed(format!("a question for a length was answered by {other:?}"))),
            }
        }
        Ok(end)
    }
}

/// The groups that may hold objects of the inode. One that was split when it is asked refuses, so that a sweep counts
/// only for what was there when it began: a split keeps what was cut, and hands the floor on.
pub(super) fn groups(
    map: &ClusterMap,
    inode: InodeId,
    (id, chunks_high, strays): (PoolId, u32, bool),
) -> BTreeSet<Extent> {
    let Some(pool) = map.pools.get(&id) else { return BTreeSet::new() };
    if strays || chunks_high >= pool.pg_num.saturating_mul(8) {
        return map.extents(id).collect();
    }
    let object = |chunk| ObjectId { pool: id, inode, chunk };
    let held = (0..chunks_high).filter_map(|chunk| map.locate(object(chunk)));
    held.map(|(pg, config)| Extent { pg, pg_num: config.pg_num }).collect()
}
