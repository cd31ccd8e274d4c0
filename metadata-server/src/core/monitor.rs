//! The leader keeps the mounts' activity reports, and answers monitoring and maintenance requests.

use super::broadcast::Broadcast;
use super::flow::{Flow, Next, Step};
use super::stale::Mounts;
use super::{ClientId, Core, Now, Turn};
use crate::cluster::machines;
use crate::state::layers::{Disk, View};
use crate::tree::files::ReadError;
use crate::tree::files::read::read;
use protocol::coordination::{Read, Reading};
use protocol::identity::Role;
use protocol::meta::{ClusterStatus, LockResource, MetaError, MetaReply, ReadOp, Space};
use protocol::monitor::{self, Activity, BusyFile, Load, Lock, Overview, Query, Reply, Request};
use protocol::{DataServerId, InodeId, SessionId, call};
use std::collections::BTreeMap;

/// A report counts for this long, in milliseconds. A mount that turns idle says so sooner.
const REPORT_LIFETIME_MS: u64 = 3_000;
/// Most locks of an overview.
const LOCKS_MAX: usize = 100;
/// Most holders of each, and most waiters.
const CONTENDERS_MAX: usize = 16;
/// Longest path of an overview, in bytes.
const PATH_BYTES_MAX: usize = 1024;

/// The last report of each session, and when it came.
#[derive(Debug, Default)]
pub(super) struct Activities(BTreeMap<SessionId, (u64, Activity)>);

impl Activities {
    pub(super) fn forget(&mut self, session: SessionId) {
        self.0.remove(&session);
    }

    fn current(&self, now: u64) -> impl Iterator<Item = (SessionId, &Activity)> {
        let fresh = self.0.iter().filter(move |(_, (at, _))| now.saturating_sub(*at) <= REPORT_LIFETIME_MS);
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
}

fn answer(reply: Reply) -> Flow {
    Ok(Next::Answer(call::Reply::Monitor(reply)))
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// `client` has the rights for `request`, and this server leads.
    pub(super) fn monitor(&mut self, client: ClientId, request: Request) -> Flow {
        let is_admin = self.core.clients.get(&client).is_some_and(|client| client.peer.role == Role::Admin);
        match request {
            Request::Report(activity) if activity.is_valid() => {
                let session = self.session(client)?;
                self.core.leader.activities.0.insert(session, (self.now.ms, activity));
                answer(Reply::Done)
            }
            Request::Report(_) => Err(MetaError::Refused("the activity report exceeds its limits".into())),
            Request::Overview(mut query) => {
                query.files &= is_admin;
                let overview = self.overview(query).map_err(|error| self.refuse_read(error))?;
                answer(Reply::Overview(Box::new(overview)))
            }
            Request::Maintain { host, on } => {
                let done = |()| Step::Answer(call::Reply::Monitor(Reply::Done));
                self.change(|prep| machines::maintain(prep, &host, on), done)
            }
            Request::StaleSessions => answer(Reply::StaleSessions(self.stale_sessions()?)),
            Request::ZooKeeper => answer(Reply::ZooKeeper(self.zookeeper_overview()?)),
            Request::Snapshots => answer(Reply::Snapshots(self.snapshot_overview()?)),
            Request::Versions => self.show_versions(client),
            Request::FinishUpgrade => self.settle(Step::FinishUpgrade),
            _ => Err(MetaError::Refused("this server does not know the request".into())),
        }
    }

    pub(super) fn tell_time(&self) -> Flow {
        answer(Reply::Clock(self.now.wall))
    }

    fn overview(&self, query: Query) -> Result<Overview, ReadError> {
        let (state, map) = (self.core.machine.committed(), self.core.machine.map());
        let activities = &self.core.leader.activities;
        let mut overview = activities.summarize(self.now.ms);
        overview.now = self.now.wall;
        overview.maintenance = machines::hosts(&state)?;
        overview.map = query.map_unless.filter(|known| *known != map.epoch).map(|_| map.clone());
        if query.files {
            let files = overview.files.insert(activities.busiest_files(self.now.ms));
            for file in files {
                file.path = path(&state, file.inode)?;
            }
        }
        if query.locks {
            (overview.locks, overview.has_more_locks) = locks(&state, &self.core.leader.mounts)?;
        }
        Ok(overview)
    }

    /// One warning for each host in maintenance, so that none is forgotten.
    pub(super) fn maintenance_warnings(&self) -> Vec<String> {
        let hosts = machines::hosts(&self.core.machine.committed()).unwrap_or_default();
        hosts.keys().map(|host| monitor::maintenance_warning(host)).collect()
    }
}

impl<D: Disk, T> Core<D, T> {
    /// The status that a client would get.
    pub(crate) fn cluster_status(&mut self, quorum: &mut dyn Broadcast, now: Now) -> ClusterStatus {
        self.turn(quorum, now).status()
    }

    /// How many sessions are stale, and how many mounts are stopped.
    pub(crate) fn mount_counts(&self) -> (usize, usize) {
        self.leader.mounts.counts()
    }

    /// Read leases of all sessions.
    pub(crate) fn read_leases(&self) -> usize {
        self.leader.clocks.keys().map(|session| self.leader.leases.count(*session)).sum()
    }

    /// Requests that their certificates did not allow, since the start.
    pub(crate) fn refused_requests(&self) -> u64 {
        self.refused.get()
    }

    /// The data servers whose hosts are in maintenance, or are about to be.
    pub(crate) fn servers_in_maintenance(&mut self) -> Vec<DataServerId> {
        let hosts = machines::hosts(&self.machine.proposed());
        let hosts = self.stored(hosts).unwrap_or_default();
        let servers = self.machine.map().data_servers.iter();
        servers.filter(|(_, info)| hosts.contains_key(&info.host)).map(|(id, _)| *id).collect()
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

/// Of the first page of locks, those with the longest queues; and whether there are more.
fn locks(state: &dyn View, mounts: &Mounts) -> Result<(Vec<Lock>, bool), ReadError> {
    let ask = |read| crate::tree::coordination::read::read(state, 0, SessionId(0), &read);
    let Reading::Locks(resources) = ask(Read::Locks(None))? else { return Ok(Default::default()) };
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
    locks.sort_by_key(|lock| (std::cmp::Reverse(lock.totals.1), lock.report.delegate.is_some()));
    let has_more = locks.len() > LOCKS_MAX;
    locks.truncate(LOCKS_MAX);
    for lock in &mut locks {
        if let LockResource::Flock(inode) | LockResource::Posix(inode) = lock.resource {
            lock.path = path(state, inode)?;
        }
    }
    Ok((locks, has_more))
}
