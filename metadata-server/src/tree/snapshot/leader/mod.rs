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
pub(crate) mod read;
mod reclaim;
mod restore;
mod schedule;
mod take;

use super::prep::{
    Wanted, change_mirror, delete_snapshot, hold_snapshot, hold_snapshot_for, schedule_snapshots,
};
use super::rows::{Ledger, Record};
use crate::replica::{Calls, ClientId, Next, TrimFailed};
use crate::state::View;
use crate::tree::guard::{self, Basis, Guard, Verdict};
use crate::tree::leases::{self, holder};
use crate::tree::pipeline::{self, Growth};
use crate::tree::purge::Purger;
use crate::tree::sessions::grace;
use crate::tree::{Context, Flow, Step, description};
use ends::Ends;
use mirrors::LateMirrors;
use protocol::data::{DataReply, DataRequest};
use protocol::data_call::{DataCall, Versioning};
use protocol::meta::MetaError;
use protocol::snapshot::{Reply, Request};
use protocol::split::Extent;
use protocol::{call, channel_kind};
use reclaim::Reclaim;
use restore::restore_step;
use schedule::Schedules;
use std::collections::BTreeMap;
use take::Taking;

/// Leader memory about snapshots. A new leader finds its work in the state.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    taking: Taking,
    ends: Ends,
    schedules: Schedules,
    reclaim: Reclaim,
    mirrors: LateMirrors,
}

fn answer(reply: Reply) -> Step {
    Step::Answer(call::Reply::Snapshot(reply))
}

fn say(reply: Reply) -> Flow {
    Ok(Next::Answer(call::Reply::Snapshot(reply)))
}

/// Checks the changes that a client with a scope can have the right to. Reads have their own guard.
fn check_change(guard: &Guard<'_>, request: &Request) -> Verdict {
    match request {
        Request::Create { directory, .. } | Request::Schedule { directory, .. } => guard.manage(*directory),
        Request::Delete { snapshot, .. } => {
            Record::load(guard.state(), *snapshot)?.map_or(Ok(()), |record| guard.manage(record.root))
        }
        _ => Ok(()),
    }
}

impl Snapshots {
    /// The counts of snapshots, of the schedules that have missed one, and of late mirrors.
    pub(crate) fn snapshot_counts(&self, state: &dyn View) -> (Ledger, usize, usize) {
        (Ledger::load(state).unwrap_or_default(), self.schedules.missed.len(), self.mirrors.count())
    }

    pub(crate) fn serve(
        &mut self,
        cx: &mut Context<'_>,
        purger: &Purger,
        client: ClientId,
        request: Request,
    ) -> Flow {
        let session = cx.replica.session(client)?;
        guard::enforce(cx, client, Basis::Proposed, |guard| check_change(guard, &request))?;
        let done = |()| answer(Reply::Done);
        match request {
            Request::Create { directory, name, nonce, is_held } => self.create_snapshot(
                cx,
                purger,
                &Wanted { root: directory, name, nonce, period: None, is_held },
            ),
            Request::Delete { snapshot, force } => {
                pipeline::change(cx, Growth::Exempt, |prep| delete_snapshot(prep, snapshot, force), done)
            }
            Request::Hold { snapshot, is_held } => {
                pipeline::change(cx, Growth::Exempt, |prep| hold_snapshot(prep, snapshot, is_held), done)
            }
            Request::Schedule { directory, keep } => {
                pipeline::change(cx, Growth::Exempt, |prep| schedule_snapshots(prep, directory, &keep), done)
            }
            Request::HoldFor { snapshot, holder, is_held } => pipeline::change(
                cx,
                Growth::Exempt,
                |prep| hold_snapshot_for(prep, snapshot, (holder, session), is_held),
                done,
            ),
            Request::ChangeMirror { place, change } => {
                pipeline::change(cx, Growth::Exempt, |prep| change_mirror(prep, &place, &change), done)
            }
            Request::Restore(step) => restore_step(cx, client, &step.0, &step.1),
            Request::SetProperties { inode, properties } => pipeline::change(
                cx,
                Growth::Exempt,
                |prep| description::set_properties(prep, inode, properties),
                done,
            ),
            Request::Locate { parent, .. } => {
                let found = holder(&cx.replica.machine.committed(), parent);
                if let Some(deferring) = cx.replica.stored(found)? {
                    let found = grace(&cx.replica.machine.proposed(), deferring);
                    if cx.replica.stored(found)?.flatten().is_none() {
                        leases::demand_write_behind(cx, deferring, Some(parent));
                        return Err(MetaError::Busy);
                    }
                }
                pipeline::read(cx, client, request)
            }
            read => pipeline::read(cx, client, read),
        }
    }

    /// What fails is tried at the next tick.
    pub(crate) fn tend_snapshots(&mut self, cx: &mut Context<'_>, purger: &Purger) {
        let ledger = Ledger::load(&cx.replica.machine.committed());
        let Ok(ledger) = cx.replica.stored(ledger) else { return };
        if self.taking.forget_old(cx.now.ms) {
            self.ends = Default::default();
        }
        let seconds = cx.replica.machine.time(cx.now.wall).seconds;
        let refreshed = self.mirrors.refresh(&cx.replica.machine.committed(), cx.now.ms, seconds);
        _ = cx.replica.stored(refreshed);
        _ = self.advance_barriers(cx);
        _ = self.tend_schedules(cx, purger, ledger);
    }

    /// Takes steps of giving back the space of deleted snapshots, if there are any.
    pub(crate) fn reclaim_deleted(&mut self, cx: &mut Context<'_>) {
        let ledger = Ledger::load(&cx.replica.machine.committed());
        if cx.replica.stored(ledger).is_ok_and(|ledger| ledger.deleting > 0) {
            _ = self.reclaim(cx);
        }
    }

    /// Data servers have answered calls, which may be a measurement, a barrier or a pruning.
    pub(crate) fn snapshot_calls_ended(
        &mut self,
        cx: &mut Context<'_>,
        number: u64,
        result: Result<Vec<DataReply>, TrimFailed>,
    ) {
        self.measuring_ended(cx, number, &result);
        let result = result.map(drop);
        self.barrier_ended(cx, number, &result);
        self.pruning_ended(cx, number, &result);
    }
}

/// One sync for each primary of these groups. Groups that are lost for good are left out.
fn syncs(
    cx: &Context<'_>,
    groups: impl IntoIterator<Item = Extent>,
    versioning: &Versioning,
) -> Result<Calls, String> {
    let mut by_primary = BTreeMap::<_, Vec<Extent>>::new();
    for extent in groups.into_iter().filter(|extent| !cx.servers.is_lost(cx.replica, cx.now.ms, extent.pg)) {
        let primary = cx.replica.machine.map().primary_address(extent.pg);
        by_primary
            .entry(primary.ok_or_else(|| format!("placement group {} has no primary", extent.pg))?)
            .or_default()
            .push(extent);
    }
    let call = |((server, address), pgs): (_, Vec<Extent>)| {
        let sync = DataRequest::Sync { written: vec![Vec::new(); pgs.len()], pgs };
        (
            server,
            address,
            DataCall { request: sync, form: channel_kind::DATA, versioning: Some(versioning.clone()) },
        )
    };
    Ok(by_primary.into_iter().map(call).collect())
}
