//! All that crosses between the cluster and the namespace.
//!
//! The namespace uses only the items of this module. The cluster reaches the namespace only through its traits.

pub(crate) use crate::cluster::access::check_not_revoked;
pub(crate) use crate::cluster::health::REPORT_MS;
pub(crate) use crate::cluster::history::enter_generation;
pub(crate) use crate::cluster::machines::{Shutdown, hosts};
pub(crate) use crate::cluster::map::{
    DataServers, fence_session, finish_map, full_ratios, mark_down, raise_fence,
};
pub(crate) use crate::cluster::pools::{INLINE_LIMIT_MAX, create_default_pool, pool_named};
pub(crate) use crate::cluster::settings::{
    buffer_bytes, configure, finish_format, raise_version, recall_timeout_ms, stale_seconds, trash_limit,
    trash_seconds,
};

use crate::cluster::placement::START_SMALL_AFTER_MS;
use crate::cluster::{failover, map};
use crate::replica::{AnyReplica, Loan};
use crate::state::key::{self, Key};
use crate::state::{Draft, NewSession, PrepError, StoreError, View, load};
use bytes::Bytes;
use protocol::fleet::Usage;
use protocol::map::{ClusterMap, Member};
use protocol::meta::{ClientInfo, FullRatios, MetaError, SessionStatus, Space};
use protocol::{DataServerId, PgId, PoolId, SessionId, Timestamp};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};

/// The transaction that both halves share, as the cluster sees it.
#[allow(missing_docs, reason = "the names say it")]
pub trait Transaction {
    /// The proposed state with this transaction's changes so far.
    fn draft(&self) -> &Draft<'_>;
    fn put(&mut self, key: Key, value: Bytes);
    fn delete(&mut self, key: Key);
    fn revision(&self) -> u64;
    fn time(&self) -> Timestamp;
    /// From this transaction on, only servers that know the format of the cluster's version read the state.
    fn raise_format(&mut self);
    fn open_session(&mut self, new: NewSession) -> Result<SessionId, PrepError>;
    /// Ends a session. A data server's is marked down.
    fn end_session(&mut self, id: SessionId, fenced: bool) -> Result<(), PrepError>;
    /// Refuses the removal of a pool that is in use.
    fn release_pool(&mut self, id: PoolId, name: &str) -> Result<(), PrepError>;
    /// A placement group goes on with data that may be old or missing.
    fn note_salvage(&mut self) -> Result<(), PrepError>;
}

impl dyn Transaction + '_ {
    pub(super) fn load<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, PrepError> {
        Ok(load(self.draft(), key)?)
    }
}

/// What the cluster lends the namespace for one call.
pub(crate) type Visit<'a> = (Loan<'a>, &'a DataServers);

pub(crate) type Decide<'a> = Box<dyn FnOnce(&mut dyn Transaction) -> Result<(), PrepError> + 'a>;

/// The namespace at the leader, as the cluster sees it.
pub(crate) trait Namespace {
    /// Makes and proposes a transaction, with the changes that the namespace derives from it.
    fn propose(&mut self, visit: Visit<'_>, decide: Decide<'_>) -> Result<(), MetaError>;
    /// Ends and fences a client's session. `why` is for the journal.
    fn evict(&mut self, visit: Visit<'_>, session: SessionId, why: &str) -> Result<(), MetaError>;
    fn is_stale(&self, session: SessionId) -> bool;
    /// Has mounts commit their deferred work. Returns some that have any, each with whether it is stale.
    fn recall_deferred_work(&mut self, visit: Visit<'_>) -> Result<Vec<(ClientInfo, bool)>, MetaError>;
    /// The committed quotas, and the size of the trash.
    fn usage(&self, replica: &AnyReplica<'_>) -> Result<Usage, StoreError>;
    fn summary(&mut self, visit: Visit<'_>) -> Summary;
}

/// The namespace's part of the status.
#[derive(Default)]
pub(crate) struct Summary {
    pub(crate) files: u64,
    pub(crate) files_by_pool: BTreeMap<PoolId, u64>,
    pub(crate) sessions: Vec<SessionStatus>,
    pub(crate) stop_warnings: Vec<String>,
    pub(crate) recall_warnings: Vec<String>,
    pub(crate) snapshot_warnings: Vec<String>,
    pub(crate) damage_warnings: Vec<String>,
}

/// What the namespace may ask about data servers.
impl DataServers {
    /// The space of a pool; `None` while none of its servers has reported.
    pub(crate) fn space(&self, map: &ClusterMap, pool: PoolId, full: FullRatios) -> Option<Space> {
        let space = map::pool_space(&self.reports, map, pool, full)?;
        Some(Space { total: space.total.saturating_add(self.census.coded_bytes(pool)), ..space })
    }

    /// The space of a pool in the committed map; zero while none of its servers has reported.
    pub(crate) fn space_of(&self, replica: &AnyReplica<'_>, pool: PoolId) -> Space {
        self.space(replica.machine.map(), pool, full_ratios(replica)).unwrap_or_default()
    }

    pub(crate) fn nearly_full(&self, ratios: FullRatios) -> BTreeSet<DataServerId> {
        let reports = self.reports.iter().filter(|(_, report)| report.capacity > 0);
        reports
            .filter(|(_, report)| report.used >= ratios.nearfull_at(report.capacity))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether every group can take writes, as far as the leader knows.
    pub(crate) fn are_well(&self, replica: &AnyReplica<'_>, now: u64) -> bool {
        let (map, silent) = (replica.machine.map(), failover::unresponsive(replica, now));
        let responds = |server| {
            map.data_servers.get(&server).is_some_and(|info| info.up) && !silent.contains_key(&server)
        };
        replica.charge(map.pgs.len());
        let serves = map.pgs.iter().all(|(pg, config)| {
            let min_size = map.pools.get(&pg.pool).map_or(1, |pool| pool.min_size as usize);
            config.activated
                && config.primary.is_some()
                && config.certain().count() >= min_size
                && config.certain().all(|member| responds(member.server))
        });
        serves
            && !map.pgs.is_empty()
            && map::led_groups(&self.reports, map).all(|(.., report)| report.waits_for.is_none())
    }

    /// Whether the group is lost for good, and all that it held: nobody will ever answer for it.
    pub(crate) fn is_lost(&self, replica: &AnyReplica<'_>, now: u64, pg: PgId) -> bool {
        let (state, map) = (replica.machine.committed(), replica.machine.map());
        let is_given_up =
            |m: &Member| state.get(&key::map_removed(m.server, m.store)).is_ok_and(|row| row.is_some());
        map.pgs.get(&pg).is_some_and(|config| config.in_sync.iter().all(is_given_up))
            && !self.may_turn_up(replica, now, pg)
    }

    /// After a restore others may hold a group than its members of then. They say so when they are back.
    fn may_turn_up(&self, replica: &AnyReplica<'_>, now: u64, pg: PgId) -> bool {
        let map = replica.machine.map();
        if map.generation.number == 0 {
            return false;
        }
        let is_up = |server| map.data_servers.get(server).is_some_and(|info| info.up);
        now.saturating_sub(replica.since) <= START_SMALL_AFTER_MS
            || map.data_servers.values().any(|info| !info.up && info.reweight > 0)
            || self
                .positions
                .iter()
                .any(|((server, of), held)| *of == pg && held.at.version > 0 && is_up(server))
    }
}
