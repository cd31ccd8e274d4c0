//! A data server's machine, and its session with the metadata cluster: the counterpart of `data_server::driver::session`.

mod history;

use std::net::SocketAddr;

use bytes::Bytes;
use data_server::driver::Access;
use data_server::driver::session::next_start;
use data_server::driver::starts::Starts;
use data_server::pg::{Tick, holdings};
use data_server::store::{SimDisk, Space, StoreError, Transaction};
use protocol::call::Request;
use protocol::failover::PRIMARY_LEASE_MS;
use protocol::meta::{
    DataServerRegistration, DataServerReport, MetaError, MetaReply, MetaRequest, MetaResponse, Push,
};
use protocol::{DataServerId, MapEpoch, SessionId};

use super::Parcel;
use super::groups::Groups;
use crate::sim::actor::{Link, Stage, Wish};
use crate::sim::world::DATA_SERVERS;
use crate::simulation::rng::Rng;

pub(super) const TIMEOUT_MS: u32 = 5_000;
const FIRST_PORT: u16 = 9000;
const TICK_MS: u64 = 100;
/// From an answer to the next heartbeat. Each one renews the primary lease.
const HEARTBEAT_MS: u64 = 400;
/// Longer than anything is on its way: what was sent to one start does not reach the next.
const AWAY_MS_MIN: u64 = 100;

/// How a start ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It says that it leaves.
    Stopped,
    Killed,
    PowerLost,
    /// The next one has an empty disk.
    DiskReplaced,
    /// It has what the disk held at an earlier end.
    RolledBack,
}

/// See the module.
pub(crate) struct ChunkServer {
    id: DataServerId,
    /// Milliseconds that its clock counts in 1,000.
    rate: u64,
    port: u16,
    history: history::Step,
    pub(super) disk: SimDisk,
    earlier_disk: Option<SimDisk>,
    starts: Starts,
    pub(super) started_at: u64,
    /// The disk was made to fail: that the store says so is no bug.
    pub(super) is_failing: bool,
    pub(super) stalled_until: u64,
    /// Until when its disk is slow, and what a sync then takes.
    pub(super) slow: (u64, u32),
    /// It does not start before then.
    pub(super) away_until: u64,
    /// Until then it counts as full with what it has.
    pub(super) full_until: u64,
    pub(super) groups: Option<Groups>,
    pub(crate) link: Link,
    session: Option<SessionId>,
    /// Writes may be gone, and the metadata cluster does not know.
    has_lost: bool,
    /// What this start says of that.
    is_clean: bool,
    /// The ends of the session and of the primary lease, which count once the map is so new.
    promised: Option<(MapEpoch, Tick, Tick)>,
    heartbeat_at: u64,
    /// Of the next start, while none runs.
    tick_at: u64,
    disk_at: Option<u64>,
    checkpoint_at: u64,
}

impl ChunkServer {
    pub(super) fn new(id: u32, rng: &mut Rng) -> Self {
        Self {
            id: DataServerId(id),
            rate: rng.between(990, 1010),
            port: FIRST_PORT + id as u16,
            history: history::Step::Off,
            disk: SimDisk::new(rng.next()),
            earlier_disk: None,
            starts: Starts::default(),
            started_at: 0,
            is_failing: false,
            stalled_until: 0,
            slow: (0, 0),
            away_until: 0,
            full_until: 0,
            groups: None,
            link: Link::new(1_500),
            session: None,
            has_lost: false,
            is_clean: true,
            promised: None,
            heartbeat_at: 0,
            tick_at: 0,
            disk_at: None,
            checkpoint_at: 0,
        }
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.link.is_up && self.session.is_some()
    }

    pub(crate) fn wakes_at(&self) -> u64 {
        self.disk_at.map_or(self.tick_at, |at| at.min(self.tick_at))
    }

    pub(crate) fn tick(&mut self, stage: &mut Stage<'_>) -> Result<(), String> {
        if self.disk_at.take_if(|at| *at <= stage.time).is_some() {
            self.drive(stage, Groups::turn_disk)?;
        }
        if self.tick_at > stage.time {
            return Ok(());
        }
        self.tick_at = stage.time + TICK_MS;
        if self.away_until > stage.time {
            return Ok(());
        }
        if self.groups.is_none() {
            let opened = Groups::open(self.id, &self.disk);
            let groups =
                opened.map_err(|error| format!("data server {} does not start: {error}", self.id))?;
            self.is_clean = !self.has_lost && !groups.store.had_failed();
            let (record, starts) =
                next_start(&groups.store, stage.time).map_err(|error| error.to_string())?;
            let record = Transaction { ops: vec![record], use_reserve: true };
            groups
                .store
                .submit(&record)
                .and_then(|_| groups.store.checkpoint())
                .map_err(|error| error.to_string())?;
            (self.starts, self.started_at) =
                (Starts::new(starts, history::written(&groups), Tick(stage.time)), stage.time);
            self.groups = Some(groups);
        }
        if self.checkpoint_at.max(self.stalled_until) <= stage.time {
            self.checkpoint_at = stage.time + stage.rng.between(1, 10_000);
            self.drive(stage, Groups::checkpoint)?;
        }
        self.advance_start(stage)?;
        self.drive(stage, Groups::tick)?;
        if let Some(why) = self.groups.as_mut().and_then(Groups::watch_hung_syncs) {
            self.leave_for_disk(why, stage);
        }
        Ok(())
    }

    /// From now on the disk completes writes but no syncs, until the server ends.
    pub(super) fn hang_syncs(&mut self) {
        if let Some(groups) = &mut self.groups {
            groups.hung_syncs.get_or_insert_default();
        }
    }

    fn leave_for_disk(&mut self, why: String, stage: &mut Stage<'_>) {
        if self.is_attached() {
            self.link.send(MetaRequest::LeaveDataServer { why: Some(why) }, stage);
        }
        // A sync that hangs may fail after the process has ended.
        self.has_lost = true;
        self.end(End::Killed, stage);
    }

    pub(super) fn receive(
        &mut self,
        from: u32,
        parcel: Parcel,
        payload: Bytes,
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        self.drive(stage, |groups| groups.receive(from, parcel, payload))
    }

    /// Hands something to the groups, and does what they want done.
    pub(super) fn drive(
        &mut self,
        stage: &mut Stage<'_>,
        event: impl FnOnce(&mut Groups) -> Result<(), StoreError>,
    ) -> Result<(), String> {
        let Some(groups) = &mut self.groups else { return Ok(()) };
        groups.now = Tick(stage.time * self.rate / 1000);
        groups.store.set_full_ratio(if stage.time < self.full_until { 0.0 } else { 0.95 });
        let result = event(groups);
        stage.wishes.append(&mut groups.wishes);
        if let Some((_, until, reads_until)) =
            self.promised.take_if(|(map_epoch, ..)| *map_epoch <= groups.map.epoch)
        {
            groups.primary_lease_until = groups.primary_lease_until.max(reads_until);
            groups.lease_until = groups.lease_until.max(until);
        }
        if self.disk_at.is_none() && (groups.needs_progress || groups.store.is_owed()) {
            let slow_ms =
                if stage.time < self.slow.0 && groups.store.is_owed() { self.slow.1.into() } else { 0 };
            self.disk_at = Some(stage.time.max(self.stalled_until) + slow_ms + stage.rng.between(1, 20));
        }
        match result {
            Ok(()) => self.keep_session(stage),
            Err(StoreError::Failed(_)) if self.is_failing => self.end(End::PowerLost, stage),
            Err(error) => return Err(format!("data server {} stops: {error}", self.id)),
        }
        Ok(())
    }

    /// Ends this start. The next one is soon, or when it was taken out for being away.
    pub(super) fn end(&mut self, how: End, stage: &mut Stage<'_>) {
        if how == End::Stopped && self.is_attached() {
            self.link.send(MetaRequest::LeaveDataServer { why: None }, stage);
        }
        self.link.drop_connection(stage);
        self.session.take().into_iter().for_each(|session| stage.oracle.closing(session));
        self.disk = match how {
            End::Stopped | End::Killed => self.disk.process_killed(),
            End::PowerLost => self.disk.power_failure(stage.rng.next()),
            End::DiskReplaced => SimDisk::new(stage.rng.next()),
            End::RolledBack => self.earlier_disk.take().unwrap_or_else(|| self.disk.process_killed()),
        };
        if how == End::DiskReplaced || (how == End::Stopped && self.earlier_disk.is_none()) {
            self.earlier_disk = (how == End::Stopped).then_some(self.disk.process_killed());
        }
        self.has_lost |= how == End::PowerLost;
        (self.groups, self.promised, self.disk_at, self.is_failing) = (None, None, None, false);
        let longest = stage.rng.pick(&[200, 200, 3_000, 3_000, 10_000, 45_000]);
        self.tick_at = stage.time + stage.rng.between(AWAY_MS_MIN, longest);
    }

    // ---- the session ----------------------------------------------------------------------------------------------

    /// One call at a time.
    fn keep_session(&mut self, stage: &mut Stage<'_>) {
        let Some(groups) = &mut self.groups else { return };
        if self.link.gives_up_at().is_some_and(|at| at <= stage.time) {
            self.link.drop_connection(stage);
        }
        let request = if !self.link.is_up && self.link.retry_at <= stage.time {
            self.link.connect(stage);
            groups.proposals.clear();
            groups.needs_map = true;
            if self.history != history::Step::Off {
                return self.compare(history::Step::Judging, stage);
            }
            registration(groups, self.port, self.is_clean, self.starts.marks())
        } else if !self.link.is_up || !self.link.waiting.is_empty() {
            return;
        } else if self.history == history::Step::Due {
            return self.compare(history::Step::Following, stage);
        } else if self.heartbeat_at <= stage.time {
            if stage.time < self.slow.0 {
                stage
                    .wishes
                    .push(Wish::Call(Request::Report(protocol::health::Report::SlowSyncs(self.slow.1))));
            }
            let wanted = groups.replicas.values().filter_map(|replica| replica.wanted_reinstatement());
            stage.wishes.extend(wanted.map(|asked| Wish::Call(Request::Reinstate(asked))));
            let reports = groups.replicas.iter().filter_map(|(pg, replica)| Some((*pg, replica.report()?)));
            let Space { capacity, used, .. } = groups.store.space();
            MetaRequest::DataHeartbeat(DataServerReport {
                capacity,
                used: if groups.store.has_run_out() { capacity } else { used },
                groups: reports.collect(),
                ..Default::default()
            })
        } else if std::mem::take(&mut groups.needs_map) || self.promised.is_some() {
            MetaRequest::SubscribeMap { known: groups.map.epoch }
        } else if let Some((_, proposal)) = groups.proposals.pop_front() {
            proposal
        } else {
            return;
        };
        self.link.send(request, stage);
    }

    pub(crate) fn answered(
        &mut self,
        call: u64,
        response: MetaResponse,
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        let (Some(sent_at), Some(groups)) = (self.link.waiting.remove(&call), &mut self.groups) else {
            return Ok(());
        };
        match response {
            Ok(MetaReply::DataSession { session, timeout_ms, map_epoch, .. }) => {
                let timeout_ms = u64::from(timeout_ms);
                (self.session, self.has_lost) = (Some(session), false);
                self.heartbeat_at = stage.time + HEARTBEAT_MS;
                self.history.note_session();
                let sent = sent_at * self.rate / 1000;
                self.promised =
                    Some((map_epoch, Tick(sent + timeout_ms * 9 / 10), Tick(sent + PRIMARY_LEASE_MS)));
                stage.oracle.confirmed(session, sent_at + timeout_ms * 1000 / self.rate)?;
                return self.drive(stage, |groups| groups.store.forget_failure());
            }
            Ok(MetaReply::Map(map)) if map.epoch >= groups.map.epoch => {
                groups.map = map;
                return self.drive(stage, Groups::show_map);
            }
            Err(MetaError::NotLeader { leader }) => self.link.not_leader(leader.map(|(id, _)| id.0), stage),
            Err(MetaError::NotAttached | MetaError::SessionExpired) => self.link.drop_connection(stage),
            // Whoever still wants a change asks again.
            Ok(_) | Err(_) => {}
        }
        self.drive(stage, |_| Ok(()))
    }

    pub(crate) fn pushed(&mut self, push: &Push, stage: &mut Stage<'_>) -> Result<(), String> {
        let Push::Map(delta) = push else { return Ok(()) };
        self.drive(stage, |groups| {
            groups.needs_map |= groups.map.apply(delta.clone()).is_err();
            groups.show_map()
        })
    }
}

/// The actor that listens there, if it is a data server.
pub(crate) fn data_server_at(address: SocketAddr) -> Option<u32> {
    address.port().checked_sub(FIRST_PORT).map(|id| DATA_SERVERS + u32::from(id))
}

fn registration(groups: &Groups, port: u16, clean: bool, starts: Vec<u64>) -> MetaRequest {
    let me = groups.me;
    MetaRequest::RegisterDataServer(DataServerRegistration {
        store: me.store,
        incarnation: me.incarnation,
        clean,
        starts,
        address: SocketAddr::from(([127, 0, 0, 1], port)),
        host: format!("host{}", me.server),
        capacity: groups.store.space().capacity,
        timeout_ms: TIMEOUT_MS,
        positions: holdings(groups.replicas.values(), &mut Access::new(&groups.store)).unwrap_or_else(|_| {
            groups.replicas.iter().map(|(pg, replica)| (*pg, replica.holding())).collect()
        }),
    })
}
