//! The leader serves the calls about [snapshots](crate::tree::snapshot), and does their background work.
//!
//! | module | job |
//! |---|---|
//! | `take` | getting a tree to stand still |
//! | `barriers` | the syncs that make a snapshot ready |
//! | `ends` | the sizes of files with silent writers |
//! | `restore` | the recalls around each step of a restore |
//! | `mirrors` | mirrors that are late |
//! | `schedule` | snapshots that are due, and those that were missed |
//! | `reclaim` | giving back the space of deleted snapshots |
//! | `read` | answers, within the client's scope |

mod barriers;
mod ends;
mod mirrors;
mod read;
mod reclaim;
mod restore;
mod schedule;
mod take;

use super::flow::{Flow, Next, Step};
use super::purge::{Calls, TrimFailed};
use super::{ClientId, Core, Turn};
use crate::state::layers::Disk;
use crate::tree::description;
use crate::tree::leases::holder;
use crate::tree::sessions::grace;
use crate::tree::snapshot::{self, Ledger, Wanted};
use ends::Ends;
use mirrors::LateMirrors;
use protocol::data::{DataReply, DataRequest};
use protocol::data_call::{DataCall, Versioning};
use protocol::meta::MetaError;
use protocol::snapshot::{Reply, Request};
use protocol::split::Extent;
use protocol::{call, channel_kind, version};
use reclaim::Reclaim;
use schedule::Schedules;
use std::collections::BTreeMap;
use take::Taking;

/// Leader memory about snapshots. A new leader finds its work in the state.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    taking: Taking,
    ends: Ends,
    schedules: Schedules,
    reclaim: Reclaim,
    mirrors: LateMirrors,
}

fn answer(reply: Reply) -> Step {
    Step::Answer(call::Reply::Snapshot(reply))
}

impl<D: Disk, T> Core<D, T> {
    /// Whether a connection's client stamps its writes.
    pub(super) fn knows_stamps(&self, client: ClientId) -> bool {
        let announced = self.clients.get(&client).and_then(|client| client.version.as_ref());
        announced.is_none_or(|announced| announced.newest >= version::SNAPSHOTS)
    }

    /// The counts of snapshots, of the schedules that have missed one, and of late mirrors.
    pub(crate) fn snapshot_counts(&self) -> (Ledger, usize, usize) {
        (
            Ledger::load(&self.machine.committed()).unwrap_or_default(),
            self.leader.snapshots.schedules.missed.len(),
            self.leader.snapshots.mirrors.count(),
        )
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn snapshot(&mut self, client: ClientId, request: Request) -> Flow {
        let session = self.session(client)?;
        let done = |()| answer(Reply::Done);
        match request {
            Request::Create { directory, name, nonce, is_held } => {
                self.create_snapshot(&Wanted { root: directory, name, nonce, period: None, is_held })
            }
            Request::Delete { snapshot, force } => {
                self.change(|prep| snapshot::delete_snapshot(prep, snapshot, force), done)
            }
            Request::Hold { snapshot, is_held } => {
                self.change(|prep| snapshot::hold_snapshot(prep, snapshot, is_held), done)
            }
            Request::Schedule { directory, keep } => {
                self.change(|prep| snapshot::schedule_snapshots(prep, directory, &keep), done)
            }
            Request::HoldFor { .. } | Request::ChangeMirror { .. }
                if self.core.machine.cluster_version() < version::SAFE_BACKUPS =>
            {
                self.say(Reply::NeedsUpgrade)
            }
            Request::HoldFor { snapshot, holder, is_held } => self
                .change(|prep| snapshot::hold_snapshot_for(prep, snapshot, (holder, session), is_held), done),
            Request::ChangeMirror { place, change } => {
                self.change(|prep| snapshot::change_mirror(prep, &place, &change), done)
            }
            Request::Restore(step) => self.restore_step(session, &step.0, &step.1),
            Request::SetProperties { inode, properties } => {
                self.change(|prep| description::set_properties(prep, inode, properties), done)
            }
            Request::Locate { parent, .. } => {
                let found = holder(&self.core.machine.committed(), parent);
                if let Some(deferring) = self.core.stored(found)? {
                    let found = grace(&self.core.machine.proposed(), deferring);
                    if self.core.stored(found)?.flatten().is_none() {
                        self.demand_write_behind(deferring, Some(parent));
                        return Err(MetaError::Busy);
                    }
                }
                self.confirm_read(client, Step::ReadSnapshot(request))
            }
            read => self.confirm_read(client, Step::ReadSnapshot(read)),
        }
    }

    /// What fails is tried at the next tick.
    pub(super) fn tend_snapshots(&mut self) {
        let ledger = Ledger::load(&self.core.machine.committed());
        let Ok(ledger) = self.core.stored(ledger) else { return };
        if self.core.leader.snapshots.taking.forget_old(self.now.ms) {
            self.core.leader.snapshots.ends = Default::default();
        }
        let seconds = self.core.machine.time(self.now.wall).seconds;
        let refreshed =
            self.core.leader.snapshots.mirrors.refresh(&self.core.machine.committed(), self.now.ms, seconds);
        _ = self.core.stored(refreshed);
        _ = self.advance_barriers();
        _ = self.tend_schedules(ledger);
        if ledger.deleting > 0 {
            _ = self.reclaim();
        }
    }

    /// Data servers have answered calls, which may be a measurement, a barrier or a pruning.
    pub(super) fn snapshot_calls_ended(&mut self, number: u64, result: Result<Vec<DataReply>, TrimFailed>) {
        self.measuring_ended(number, &result);
        let result = result.map(drop);
        self.barrier_ended(number, &result);
        self.pruning_ended(number, &result);
    }

    /// One sync for each primary of these groups. Groups that are lost for good are left out.
    fn syncs(
        &self,
        groups: impl IntoIterator<Item = Extent>,
        versioning: &Versioning,
    ) -> Result<Calls, String> {
        let mut by_primary = BTreeMap::<_, Vec<Extent>>::new();
        for extent in groups.into_iter().filter(|extent| !self.is_lost(extent.pg)) {
            let primary = self.core.machine.map().primary_address(extent.pg);
            by_primary
                .entry(primary.ok_or_else(|| format!("placement group {} has no primary", extent.pg))?)
                .or_default()
                .push(extent);
        }
        let call = |((server, address), pgs): (_, Vec<Extent>)| {
            let sync = DataRequest::Sync { written: vec![Vec::new(); pgs.len()], pgs };
            (server, address, DataCall::new(sync, channel_kind::DATA, Some(versioning.clone())))
        };
        Ok(by_primary.into_iter().map(call).collect())
    }

    fn say(&self, reply: Reply) -> Flow {
        Ok(Next::Answer(call::Reply::Snapshot(reply)))
    }
}
