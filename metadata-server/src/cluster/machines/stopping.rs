//! Servers that are about to stop. Mounts commit their deferred work first, and defer none until the cluster can commit again.
//!
//! No machine knows whether the others stop too, so each one asks.

use super::reply;
use super::shutdown::{self, CLUSTER_S, Shutdown, begin_shutdown};
use crate::cluster::{Context, Flow, Step};
use crate::replica::settle;
use protocol::fleet::{self, Reply};
use protocol::identity::Role;
use protocol::map::ClusterMap;
use protocol::meta::MetaError;

/// The time between two looks at all groups, in milliseconds.
const LOOK_EVERY_MS: u64 = 1_000;

fn takes_writes(map: &ClusterMap) -> bool {
    map.pgs.iter().all(|(pg, config)| {
        let up = config
            .certain()
            .filter(|member| map.data_servers.get(&member.server).is_some_and(|info| info.up));
        map.pools.get(&pg.pool).is_none_or(|pool| up.count() >= pool.min_size as usize)
    })
}

/// When a shutdown is next checked.
#[derive(Default)]
pub(crate) struct Stopping {
    check_at: u64,
}

impl Stopping {
    pub(crate) fn tend_shutdown(&mut self, cx: &mut Context<'_>) {
        if cx.now.ms < self.check_at {
            return;
        }
        self.check_at = cx.now.ms + LOOK_EVERY_MS;
        let found = Shutdown::load(&cx.replica.machine.proposed());
        let Ok(Some(shutdown)) = cx.replica.stored(found) else { return };
        let map = cx.replica.machine.map();
        cx.replica.charge(map.pgs.len() / 8);
        // A failure is tried again.
        let now = cx.now.wall.seconds;
        if shutdown.has_lapsed(now, map) && (takes_writes(map) || now - shutdown.asked_at > CLUSTER_S) {
            _ = end_shutdown(cx);
        } else {
            _ = cx.ask(|namespace, visit| namespace.recall_deferred_work(visit));
        }
    }
}

pub(crate) fn is_stop_planned(cx: &Context<'_>, now: i64) -> bool {
    let found = Shutdown::load(&cx.replica.machine.committed()).ok().flatten();
    found.is_some_and(|shutdown| shutdown.is_planned(now, cx.replica.machine.map()))
}

pub(super) fn prepare_shutdown(cx: &mut Context<'_>, asker: Role, what: fleet::Shutdown) -> Flow {
    let now = cx.now.wall.seconds;
    let refuse = |why: &str| Err(MetaError::Refused(why.to_owned()));
    cx.replica.check_current()?;
    match what {
        fleet::Shutdown::Machine if asker == Role::Client => {
            return refuse("only servers announce their stop");
        }
        fleet::Shutdown::Machine => cx.propose(|txn| begin_shutdown(txn, now, false))?,
        _ if asker != Role::Admin => return refuse("only administrators stop the cluster"),
        fleet::Shutdown::Cluster => cx.propose(|txn| begin_shutdown(txn, now, true))?,
        _ => {
            return end_shutdown(cx).and_then(|()| settle(Step::Answer(reply(Reply::Done))));
        }
    }
    let mounts = cx.ask(|namespace, visit| namespace.recall_deferred_work(visit))?;
    settle(Step::Answer(reply(Reply::Deferring(mounts))))
}

fn end_shutdown(cx: &mut Context<'_>) -> Result<(), MetaError> {
    cx.propose(|txn| {
        shutdown::end_shutdown(txn);
        Ok(())
    })
}

pub(crate) fn shutdown_warnings(cx: &Context<'_>) -> Vec<String> {
    let warning = "a stop of the cluster is prepared, so mounts defer no work until all data servers have restarted: 'zabfs cluster stop --cancel' ends that";
    Vec::from_iter(is_stop_planned(cx, cx.now.wall.seconds).then(|| warning.to_owned()))
}
