//! The leader keeps the mounts' activity reports, and sums them up for monitoring.

use crate::cluster::interface::hosts;
use crate::replica::ClientId;
use crate::state::{Patience, StoreError, View, key};
use crate::tree::Context;
use crate::tree::files::read::read;
use crate::tree::files::{self, ReadError};
use crate::tree::sessions::Mounts;
use protocol::coordination::{Read, Reading};
use protocol::identity::Role;
use protocol::locks::LockTable;
use protocol::meta::{LockResource, MetaError, MetaReply, ReadOp, Space};
use protocol::monitor::{self, Activity, BusyFile, Load, Lock, Overview, Query, Reply};
use protocol::{InodeId, SessionId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A report counts for this long, in milliseconds. A mount that turns idle says so sooner.
const REPORT_LIFETIME_MS: u64 = 3_000;
/// Most locks of an overview.
const LOCKS_MAX: usize = 100;
/// An overview searches so many batches of locks for waiters, beyond the first page.
const SEARCH_BATCHES: usize = 8;
/// The locks of one batch.
const SEARCH_BATCH_ROWS: usize = 512;
/// Most holders of each, and most waiters.
const CONTENDERS_MAX: usize = 16;
/// Longest path of an overview, in bytes.
const PATH_BYTES_MAX: usize = 1024;

/// What mounts have told the leader.
#[derive(Debug, Default)]
pub(crate) struct Activities {
    /// The last report of each session, and when it came.
    reports: BTreeMap<SessionId, (u64, Activity)>,
    /// When each last suggested `write_through=always`.
    suggestions: BTreeMap<SessionId, u64>,
    waiters: WaiterSearch,
}

impl Activities {
    pub(super) fn forget(&mut self, session: SessionId) {
        self.reports.remove(&session);
        self.suggestions.remove(&session);
    }

    fn current(&self, now: u64) -> impl Iterator<Item = (SessionId, &Activity)> {
        let fresh =
            self.reports.iter().filter(move |(_, (at, _))| now.saturating_sub(*at) <= REPORT_LIFETIME_MS);
        fresh.map(|(session, (_, activity))| (*session, activity))
    }

    /// An overview of operations and clients.
    fn summarize(&self, now: u64) -> Overview {
        let mut overview = Overview::default();
        for (session, Activity { operations, .. }) in self.current(now) {
            let load = Load::of(operations);
            if load.requests > 0 {
                overview.clients.insert(session, (load, operations.sum(|name| name != monitor::LOCK_WAIT)));
            }
            overview.operations.merge(operations);
        }
        overview.operations.truncate(monitor::OPERATIONS_MAX);
        overview
    }

    /// Without their paths.
    fn busiest_files(&self, now: u64) -> Vec<BusyFile> {
        let mut files = BTreeMap::<InodeId, BusyFile>::new();
        for (inode, load) in self.current(now).flat_map(|(_, activity)| &activity.files) {
            let file = files.entry(*inode).or_default();
            (file.inode, file.clients) = (*inode, file.clients + 1);
            file.load.merge(*load);
        }
        let busiest = monitor::busiest(files.values().map(|file| (file.inode, file.load)));
        busiest.iter().filter_map(|(inode, _)| files.remove(inode)).collect()
    }

    pub(crate) fn take_activity(
        &mut self,
        cx: &Context<'_>,
        client: ClientId,
        activity: Activity,
    ) -> Result<Reply, MetaError> {
        if !activity.is_valid() {
            return Err(MetaError::Refused("the activity report exceeds its limits".into()));
        }
        self.reports.insert(cx.replica.session(client)?, (cx.now.ms, activity));
        Ok(Reply::Done)
    }

    pub(crate) fn take_suggestion(&mut self, cx: &Context<'_>, client: ClientId) -> Result<Reply, MetaError> {
        self.suggestions.insert(cx.replica.session(client)?, cx.now.ms);
        Ok(Reply::Done)
    }

    pub(crate) fn show_suggestions(&self, cx: &Context<'_>) -> Reply {
        let now = cx.now.ms;
        let fresh = self.suggestions.iter().filter(|(_, at)| now.saturating_sub(**at) <= REPORT_LIFETIME_MS);
        Reply::WriteThroughSuggestions(fresh.map(|(session, _)| *session).collect())
    }

    pub(crate) fn show_overview(
        &mut self,
        cx: &mut Context<'_>,
        client: ClientId,
        mut query: Query,
    ) -> Result<Reply, MetaError> {
        query.files &= cx.replica.clients.get(&client).is_some_and(|client| client.peer.role == Role::Admin);
        let overview = self.overview(cx, query).map_err(|error| files::refuse_read(cx, error))?;
        Ok(Reply::Overview(Box::new(overview)))
    }

    fn overview(&mut self, cx: &Context<'_>, query: Query) -> Result<Overview, ReadError> {
        let (state, map) = (cx.replica.machine.committed(), cx.replica.machine.map());
        let mut overview = self.summarize(cx.now.ms);
        overview.now = cx.now.wall;
        overview.maintenance = hosts(&state)?;
        overview.map = query.map_unless.filter(|known| *known != map.epoch).map(|_| map.clone());
        if query.files {
            let files = overview.files.insert(self.busiest_files(cx.now.ms));
            for file in files {
                file.path = path(&state, file.inode)?;
            }
        }
        if query.locks {
            (overview.locks, overview.has_more_locks) = locks(&state, cx.mounts, &mut self.waiters)?;
        }
        Ok(overview)
    }
}

/// The committed path, which recalls no lease.
fn path(state: &dyn View, inode: InodeId) -> Result<Option<Vec<u8>>, ReadError> {
    match read(state, SessionId(0), &ReadOp::Path(inode), Space::default()) {
        Ok(MetaReply::Bytes(path)) if path.len() > PATH_BYTES_MAX => {
            Ok(Some([b"...", &path[path.len() - PATH_BYTES_MAX..]].concat()))
        }
        Ok(MetaReply::Bytes(path)) => Ok(Some(path)),
        Err(ReadError::Store(error)) => Err(error.into()),
        _ => Ok(None),
    }
}

/// The search for locks with waiters. No table lists those, so each overview reads a part of all locks, in rotation.
#[derive(Debug, Default)]
struct WaiterSearch {
    /// The last lock that was read, unless the search has reached the end.
    position: Option<LockResource>,
    /// The locks that had waiters in the last overview; at most [`LOCKS_MAX`].
    contended: Vec<LockResource>,
}

impl WaiterSearch {
    /// Reads the next part of the locks behind `first_page_end`, and returns those with the longest queues.
    fn advance(
        &mut self,
        state: &dyn View,
        mounts: &Mounts,
        first_page_end: &LockResource,
    ) -> Result<Vec<LockResource>, StoreError> {
        let (mut found, patience) = (Vec::new(), Patience::begin(state));
        for _ in 0..SEARCH_BATCHES {
            let after = [key::lock(self.position.as_ref().unwrap_or(first_page_end)), vec![0]].concat();
            let rows = state.scan(&after, &[key::LOCK + 1], SEARCH_BATCH_ROWS)?;
            for (row, value) in &rows {
                let table: LockTable = postcard::from_bytes(value).map_err(|error| {
                    StoreError(format!("the lock under key {row:02x?} does not decode: {error}"))
                })?;
                let queue = table.waiters.iter().filter(|waiter| !mounts.is_stale(waiter.session)).count();
                if queue > 0 {
                    found.extend(key::parse_lock(&row[1..]).map(|resource| (Reverse(queue), resource)));
                }
            }
            self.position = rows.get(SEARCH_BATCH_ROWS - 1).and_then(|(row, _)| key::parse_lock(&row[1..]));
            if self.position.is_none() || patience.is_over(state) {
                break;
            }
        }
        found.sort();
        Ok(found.into_iter().take(LOCKS_MAX).map(|(_, resource)| resource).collect())
    }
}

/// The locks with the longest queues, filled up from the first page of locks; and whether there are more.
fn locks(
    state: &dyn View,
    mounts: &Mounts,
    search: &mut WaiterSearch,
) -> Result<(Vec<Lock>, bool), ReadError> {
    let ask = |read| crate::tree::coordination::read::read(state, 0, SessionId(0), &read);
    let Reading::Locks(first_page) = ask(Read::Locks(None))? else { return Ok(Default::default()) };
    let mut resources = BTreeSet::new();
    // With fewer locks, the overview lists all of them.
    if let Some(last) = first_page.last().filter(|_| first_page.len() > LOCKS_MAX) {
        resources.extend(search.advance(state, mounts, last)?);
        resources.extend(search.contended.iter().cloned());
    }
    resources.extend(first_page);
    let mut locks = Vec::new();
    for resource in resources {
        if let Reading::Lock(mut report) = ask(Read::Lock(resource.clone()))? {
            mounts.hide_stale(&mut report);
            if report == Default::default() {
                continue;
            }
            let mut lock = Lock::new(resource, report);
            lock.report.holders.truncate(CONTENDERS_MAX);
            lock.report.waiters.truncate(CONTENDERS_MAX);
            locks.push(lock);
        }
    }
    locks.sort_by_key(|lock| (Reverse(lock.totals.1), lock.report.delegate.is_some()));
    let has_more = locks.len() > LOCKS_MAX;
    locks.truncate(LOCKS_MAX);
    search.contended =
        locks.iter().filter(|lock| lock.totals.1 > 0).map(|lock| lock.resource.clone()).collect();
    for lock in &mut locks {
        if let LockResource::Flock(inode) | LockResource::Posix(inode) = lock.resource {
            lock.path = path(state, inode)?;
        }
    }
    Ok((locks, has_more))
}
