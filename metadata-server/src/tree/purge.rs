//! What data servers are to be asked next: to cut objects of truncated and deleted files, and how long the objects are of
//! files that a session appended to which is gone.
//!
//! The queues are replicated. A pass goes through them once, lengths first, as somebody may wait for them, in order of
//! inodes, [`UNDER_WAY_MAX`] items at a time; what fails stays in its queue for the next pass, and so does what nobody can be
//! asked about.

use crate::replica::{Requests, TrimFailed, refined};
use crate::state::history::Reprieve;
use crate::state::{Inode, PrepError, Purge, View, key, load};
use crate::tree::files::chunk_size;
use crate::tree::snapshot::Coverage;
use crate::tree::stuck::StuckSweeps;
use crate::tree::{Context, Prep, Step};
use protocol::data::{DataReply, DataRequest, ObjectContext};
use protocol::data_call::Versioning;
use protocol::map::ClusterMap;
use protocol::split::Extent;
use protocol::ticket::Ticket;
use protocol::{DataServerId, InodeId, MapEpoch, ObjectId, PgId, PoolId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

/// Items that data servers are asked about at once: many files are deleted together, and each takes a round trip and a
/// transaction.
pub(crate) const UNDER_WAY_MAX: usize = 16;
/// Items read from the queue at a time.
const BATCH: usize = 16;
/// Between two passes through the queue, if nothing comes into it, in milliseconds.
const INTERVAL_MS: u64 = 1_000;
/// Items that nobody can be asked about now and that are passed by in one turn: there may be millions while a group has no
/// primary, and heartbeats wait for the turn to end.
const PASSED_MAX: usize = 64;
/// Before a pass goes on that met so many.
const PAUSE_MS: u64 = 5;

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
pub(crate) struct Purger {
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
    pub(crate) stuck: StuckSweeps,
}

impl Purger {
    /// Something came into the queue.
    pub(crate) fn wake(&mut self) {
        self.is_woken = true;
        // Not again through all that was left just now.
        if !self.leaves_something {
            self.at = 0;
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<u64> {
        (!self.is_busy).then_some(self.at)
    }

    /// Begins a pass, or goes on with one.
    pub(crate) fn begin_purge(&mut self, cx: &mut Context<'_>) {
        self.is_busy = true;
        if std::mem::take(&mut self.is_paused) {
            return self.purge_next(cx);
        }
        (self.is_woken, self.leaves_something) = (false, false);
        self.silent.clear();
        self.measured.clear();
        self.items.clear();
        self.from = vec![key::MEASURE];
        let found = Reprieve::load(&cx.replica.machine.committed());
        self.reprieve = cx.replica.stored(found).unwrap_or(self.reprieve);
        self.purge_next(cx);
    }

    /// Whether the calls of this number are the purger's.
    pub(super) fn awaits(&self, number: u64) -> bool {
        self.under_way.contains_key(&number)
    }

    /// Proposes the end of some items, and goes on once that is applied or refused.
    fn take_off_queue(
        &mut self,
        cx: &mut Context<'_>,
        change: impl FnOnce(&mut Prep<'_>) -> Result<(), PrepError>,
    ) {
        self.ending += 1;
        _ = cx.replica.check_current().and_then(|()| cx.propose(change));
        match cx.replica.awaited_proposal() {
            Some(zxid) => cx.waits.push((zxid, Step::of_job(Self::purge_ended))),
            None => self.purge_ended(cx),
        }
    }

    /// An item has left the queue, or stays there.
    fn purge_ended(&mut self, cx: &mut Context<'_>) {
        self.ending = self.ending.saturating_sub(1);
        self.finish_deleted(cx);
        if self.is_busy {
            self.purge_next(cx);
        }
    }

    fn finish_deleted(&mut self, cx: &mut Context<'_>) {
        let deleted = std::mem::take(&mut self.deleted);
        if !deleted.is_empty() && cx.replica.is_leader() {
            let change = |prep: &mut Prep<'_>| {
                deleted.iter().try_for_each(|(inode, purge)| prep.finish_purge(*inode, purge))
            };
            self.take_off_queue(cx, change);
        }
    }

    /// Goes on with the next items that can be worked on, or ends the pass.
    fn purge_next(&mut self, cx: &mut Context<'_>) {
        let mut passed = 0;
        while cx.replica.is_leader()
            && passed < PASSED_MAX
            && self.under_way.len() + self.deleted.len() + self.ending < UNDER_WAY_MAX
            && let Some(item) = self.next_item(cx)
        {
            let requests = match &item {
                Item::Cut(inode, purge) => self.trim_requests(cx, *inode, purge),
                Item::Measure(inode) => self.measure_requests(cx, *inode),
            };
            match requests.and_then(|requests| Ok((requests, stamp_of(cx, &item)?))) {
                Ok((requests, Some(stamp))) => {
                    let number =
                        cx.replica.ask_data_servers(refined(requests, Some(&Versioning::Stamp(stamp))));
                    self.under_way.insert(number, item);
                }
                Ok((requests, None)) => {
                    self.under_way.insert(cx.replica.ask_data_servers(refined(requests, None)), item);
                }
                Err(why) => {
                    tracing::debug!("objects of inode {} come later: {why}", item.inode());
                    passed += 1;
                    self.leaves_something = true;
                }
            }
        }
        let goes_on = !self.under_way.is_empty() || self.ending > 0;
        if cx.replica.is_leader() && goes_on {
            return;
        }
        self.is_busy = false;
        self.is_paused = passed == PASSED_MAX;
        self.at = match (self.is_paused, self.is_woken && !self.leaves_something) {
            (true, _) => cx.now.ms + PAUSE_MS,
            (false, true) => 0,
            (false, false) => cx.now.ms + INTERVAL_MS,
        };
    }

    fn next_item(&mut self, cx: &mut Context<'_>) -> Option<Item> {
        while self.items.is_empty() {
            let from = self.from.clone();
            let table = *from.first()?;
            let rows = cx.replica.machine.committed().scan(&from, &[table + 1], BATCH);
            let rows = cx.replica.stored(rows).ok()?;
            self.from = match rows.last() {
                Some((last, _)) => {
                    let next = key::number_at(last, 1)?.checked_add(1)?;
                    [&[table], next.to_be_bytes().as_slice()].concat()
                }
                None if table == key::MEASURE => vec![key::PURGE],
                None => return None,
            };
            // Somebody may wait for a length that is needed since the pass began.
            let lengths = cx.replica.machine.committed().scan(&[key::MEASURE], &[key::MEASURE + 1], BATCH);
            let lengths = cx.replica.stored(lengths).ok()?.into_iter().filter(|(row, _)| {
                table != key::MEASURE
                    && key::number_at(row, 1).is_some_and(|id| !self.measured.contains(&InodeId(id)))
            });
            let rows: Vec<_> = lengths.chain(rows).collect();
            self.items = rows.iter().filter_map(|(key, value)| Item::parse(key, value)).collect();
        }
        let item = self.items.pop_front();
        if let Some(Item::Measure(inode)) = &item {
            self.measured.insert(*inode);
        }
        item
    }

    fn address(&self, cx: &Context<'_>, pg: PgId) -> Result<(DataServerId, SocketAddr), String> {
        let found = cx.replica.machine.map().primary_address(pg);
        let (server, address) = found.ok_or_else(|| format!("group {pg} has no primary"))?;
        if self.silent.contains(&server) {
            return Err(format!("data server {server} did not answer before"));
        }
        Ok((server, address))
    }

    fn trim_requests(&self, cx: &Context<'_>, inode: InodeId, purge: &Purge) -> Result<Requests, String> {
        if self.reprieve.is_some_and(|reprieve| reprieve.spares(purge)) {
            return Err("a newer backup may need them".into());
        }
        let map = cx.replica.machine.map();
        let pool = map.pools.get(&purge.pool).ok_or("its pool is gone")?;
        let floor = purge.truncations.last().map_or(0, |t| t.seq);
        let request = |Extent { pg, pg_num }: Extent| {
            let (server, address) = self.address(cx, pg)?;
            let (truncations, chunk_size) = (purge.truncations.clone(), pool.chunk_size_of(purge.chunk_size));
            Ok((
                server,
                address,
                DataRequest::TrimInode { pg, pg_num, inode, chunk_size, truncations, floor },
            ))
        };
        groups(map, inode, (purge.pool, purge.chunks_high, purge.strays))
            .into_iter()
            .filter(|extent| !cx.servers.is_lost(cx.replica, cx.now.ms, extent.pg))
            .map(request)
            .collect()
    }

    /// One request per chunk that a session which is gone may have appended to. None for a file that is gone too.
    pub(super) fn measure_requests(&self, cx: &Context<'_>, id: InodeId) -> Result<Requests, String> {
        let state = cx.replica.machine.committed();
        let inode = load::<Inode>(&state, &key::inode(id)).map_err(|error| error.to_string())?;
        let Some(inode) = inode.filter(|inode| inode.open_end().is_some()) else { return Ok(Vec::new()) };
        let fence: Option<MapEpoch> =
            load(&state, &key::system("fence")).map_err(|error| error.to_string())?;
        let map = cx.replica.machine.map();
        let chunk_size = chunk_size(&state, &inode).map_err(|error| error.to_string())?;
        let request = |chunk| {
            let object = ObjectId { pool: inode.pool, inode: id, chunk };
            let (pg, config) = map.locate(object).ok_or("its pool has no groups")?;
            let (server, address) = self.address(cx, pg)?;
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
            found.is_none_or(|(pg, _)| !cx.servers.is_lost(cx.replica, cx.now.ms, pg))
        };
        (chunk(inode.attr.size)..=chunk(inode.reach - 1)).take_while(is_there).map(request).collect()
    }

    pub(super) fn trimmed(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        result: Result<Vec<DataReply>, TrimFailed>,
    ) {
        let item = self.under_way.remove(&number).expect("the purger awaits these calls");
        if let Item::Cut(inode, purge) = &item {
            self.stuck.note(*inode, purge, result.as_ref().err());
        }
        let result = result.and_then(|replies| match &item {
            Item::Cut(..) => Ok(0),
            Item::Measure(inode) => end_in(cx, *inode, &replies),
        });
        match result {
            Ok(_)
                if let Item::Cut(inode, purge) = &item
                    && purge.deleted
                    && self.ending > 0 =>
            {
                self.deleted.push((*inode, purge.clone()))
            }
            // If this fails the item stays in the queue.
            Ok(end) => {
                let change = |prep: &mut Prep<'_>| match &item {
                    Item::Cut(inode, purge) => prep.finish_purge(*inode, purge),
                    Item::Measure(inode) => prep.finish_measure(*inode, end),
                };
                self.take_off_queue(cx, change);
            }
            Err(error) => {
                tracing::debug!("objects of inode {} come later: {error}", item.inode());
                if let TrimFailed::Silent(server, _) = error {
                    self.silent.insert(server);
                }
                self.purge_next(cx);
            }
        }
    }
}

/// The newest snapshot that shows bytes which are to be cut.
fn stamp_of(cx: &Context<'_>, item: &Item) -> Result<Option<u64>, String> {
    let Item::Cut(inode, purge) = item else { return Ok(None) };
    let (state, newest) = (cx.replica.machine.committed(), purge.truncations.last().map_or(0, |t| t.seq));
    let covering = Coverage::new(&state)
        .and_then(|coverage| coverage.snapshots(*inode))
        .map_err(|error| error.to_string())?;
    Ok(covering.range(..newest).next_back().map(|(snapshot, _)| *snapshot))
}

/// Where the bytes of a file end that was measured from the chunk of its committed size on.
pub(super) fn end_in(cx: &Context<'_>, id: InodeId, replies: &[DataReply]) -> Result<u64, TrimFailed> {
    let failed = TrimFailed::Unexpected;
    let state = cx.replica.machine.committed();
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
