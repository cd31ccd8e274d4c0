//! Servers that are about to stop: one row of the system table. While it exists, no mount may defer work.

use crate::cluster::Transaction;
use crate::state::key::{self, Key};
use crate::state::{Counters, Result, StoreError, View, encode, load};
use protocol::SessionId;
use protocol::map::ClusterMap;
use serde::{Deserialize, Serialize};

/// A machine that says so has stopped within so many seconds.
pub(super) const MACHINE_S: i64 = 10;
/// The time that an administrator has to stop the cluster, in seconds.
pub(super) const CLUSTER_S: i64 = 3600;

/// Times are seconds since 1970.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Shutdown {
    /// When a machine has last said that it stops.
    pub(crate) asked_at: i64,
    /// When an administrator prepared a stop of the cluster, and the next session's number then.
    pub(crate) planned: Option<(i64, SessionId)>,
}

impl Shutdown {
    fn key() -> Key {
        key::system("shutdown")
    }

    pub(crate) fn load(state: &dyn View) -> std::result::Result<Option<Self>, StoreError> {
        load(state, &Self::key())
    }

    /// Whether an administrator's stop is still to come, or data servers are not back from it.
    pub(crate) fn is_planned(&self, now: i64, map: &ClusterMap) -> bool {
        self.planned.is_some_and(|(at, first_session)| {
            let mut servers = map.data_servers.values().filter(|info| info.reweight > 0);
            (now - at).abs() < CLUSTER_S && servers.any(|info| !info.up || info.session < first_session)
        })
    }

    /// Whether no further server is expected to stop.
    pub(crate) fn has_lapsed(&self, now: i64, map: &ClusterMap) -> bool {
        (now - self.asked_at).abs() > MACHINE_S && !self.is_planned(now, map)
    }
}

pub(super) fn begin_shutdown(txn: &mut dyn Transaction, now: i64, is_planned: bool) -> Result<()> {
    let counters: Counters = txn.load(&key::system("counters"))?.unwrap_or_default();
    let planned = is_planned.then_some((now, SessionId(counters.next_session)));
    let planned = planned.or(Shutdown::load(txn.draft())?.and_then(|earlier| earlier.planned));
    txn.put(Shutdown::key(), encode(&Shutdown { asked_at: now, planned }));
    Ok(())
}

pub(crate) fn end_shutdown(txn: &mut dyn Transaction) {
    txn.delete(Shutdown::key());
}
