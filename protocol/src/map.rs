//! The cluster map: which data servers exist, where CRUSH wants each placement group, and which
//! configuration each group has. Replicated metadata, versioned by the map epoch, pushed to everyone.
//!
//! CRUSH says where data *should* be; a group's [`PgConfig`] says where it *is*.

use crate::id::{DataServerId, MapEpoch, ObjectId, PgId, PoolId, SessionId, StoreUuid};
use crate::replication::Position;
use crate::split::Extent;
use serde::{Deserialize, Deserializer, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// Default chunk size in bytes.
pub const CHUNK_SIZE_DEFAULT: u32 = 4 << 20;
/// Largest chunk size in bytes: what a chunk store keeps as one object.
pub const CHUNK_SIZE_MAX: u32 = 64 << 20;
/// Default limit in bytes up to which a file stays inside its znode.
pub const INLINE_LIMIT_DEFAULT: u32 = 16 << 10;
/// Restoring a backup raises every number that must not repeat by at least this.
pub const RESTORE_RAISES: u64 = 1 << 40;
/// CRUSH weight of 1.0.
pub const WEIGHT_ONE: u32 = 0x1_0000;

/// Fenced sessions that the map remembers at most; the oldest go first.
pub const BLOCKED_MAX: usize = 4096;

/// The whole map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// Version of this map; rises by at least one with every change.
    pub epoch: MapEpoch,
    /// Every data server that ever registered and was not removed.
    pub data_servers: BTreeMap<DataServerId, DataServerInfo>,
    /// The pools.
    pub pools: BTreeMap<PoolId, Pool>,
    /// The CRUSH map in crushtool's text format.
    pub crush: String,
    /// Configuration of every placement group.
    pub pgs: BTreeMap<PgId, PgConfig>,
    /// Fenced sessions, each with the map epoch that fenced it; at most [`BLOCKED_MAX`]. Operations of these are refused,
    /// and those of clients that have heard of no fence as new as the oldest of so many.
    pub blocked: BTreeMap<SessionId, MapEpoch>,
    /// Pools that were removed; their numbers are never used again. Whatever a data server holds of them goes.
    pub removed_pools: BTreeSet<PoolId>,
    /// Which life of the cluster this is.
    pub generation: Generation,
    /// Where groups should be other than CRUSH says.
    pub overrides: BTreeMap<PgId, Overrides>,
}

/// Servers to replace in what CRUSH says for one group: (the one it chose, the one to use instead).
pub type Overrides = Vec<(DataServerId, DataServerId)>;

/// A life of the cluster: it begins when the cluster is made, and anew with every restored backup. Within one it never
/// changes, so no [`MapDelta`] carries it: after a restore nobody's map is one that a change applies to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// How many restores led here; 0 for a cluster that never was restored.
    pub number: u64,
    /// The first revision of this life: whatever has a smaller one may have happened in a life that was given up.
    pub revision: u64,
    /// The first session of this life. Sessions before it are fenced, also those that the backup did not know.
    pub sessions_from: SessionId,
}

/// What changed between two epochs. A receiver whose map is not at `from` asks for the whole map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapDelta {
    /// Epoch that this applies to.
    pub from: MapEpoch,
    /// Epoch afterwards.
    pub to: MapEpoch,
    /// All data servers, if any changed.
    pub data_servers: Option<BTreeMap<DataServerId, DataServerInfo>>,
    /// All pools, if any changed.
    pub pools: Option<BTreeMap<PoolId, Pool>>,
    /// The CRUSH map, if it changed.
    pub crush: Option<String>,
    /// Changed configurations.
    pub pgs: Vec<(PgId, PgConfig)>,
    /// All blocked sessions, if any changed.
    pub blocked: Option<BTreeMap<SessionId, MapEpoch>>,
    /// All removed pools, if one was removed. Their groups are gone.
    pub removed_pools: Option<BTreeSet<PoolId>>,
    /// Changed overrides; none for a group that goes where CRUSH says again.
    pub overrides: Vec<(PgId, Overrides)>,
}

/// One data server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataServerInfo {
    /// Where it listens.
    pub address: SocketAddr,
    /// Failure domain; on one machine each data server counts as a host of its own.
    pub host: String,
    /// Whether its session is alive.
    pub up: bool,
    /// Its session, while up.
    pub session: SessionId,
    /// Identity of its store directory.
    pub store: StoreUuid,
    /// Rises with every start of the server on that store.
    pub incarnation: u64,
    /// Capacity as CRUSH weight, 16.16 fixed point, 1.0 = 1 TiB as in Ceph.
    pub crush_weight: u32,
    /// Override between 0 (out) and [`WEIGHT_ONE`] (in).
    pub reweight: u32,
    /// Why it left, as it said itself; `None` while it is up, and if it was only silent.
    pub failure: Option<String>,
}

/// A pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// Its name.
    pub name: String,
    /// Wanted replicas.
    pub size: u32,
    /// Least in-sync replicas with which a group serves writes.
    pub min_size: u32,
    /// Number of placement groups; while some have not been split yet, there are fewer.
    pub pg_num: u32,
    /// Rule number in the CRUSH map; says the failure domain and the device class.
    pub rule: u32,
    /// Bytes per chunk of files that are made from now on. A file keeps its own.
    pub chunk_size: u32,
    /// Largest file in bytes that stays in its znode.
    pub inline_limit: u32,
    /// The chunk size before it was changed first, if it was.
    #[serde(deserialize_with = "or_default")]
    pub first_chunk_size: Option<u32>,
}

impl Pool {
    /// Bytes per chunk of a file whose record says `recorded`. Records from before chunk sizes could change say 0.
    pub fn chunk_size_of(&self, recorded: u32) -> u32 {
        if recorded > 0 { recorded } else { self.first_chunk_size.unwrap_or(self.chunk_size) }
    }
}

/// One member of a group: a server's store at one of its starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Member {
    /// The server.
    pub server: DataServerId,
    /// Its store; a wiped directory is another member.
    pub store: StoreUuid,
    /// The start of the server that is meant; an older one may no longer act.
    pub incarnation: u64,
    /// Registered after an unclean stop and not yet caught up from a member that was not interrupted: keeps
    /// its place, but is no primary, serves no reads and counts for no acknowledgement.
    pub uncertain: bool,
}

/// Who holds a placement group, and in which role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PgConfig {
    /// Revision of the transaction that set this; rises with every change. A server answers only if it knows
    /// at least the version that the request carries.
    pub version: u64,
    /// Orders the group's operations. `None` while no member may.
    pub primary: Option<DataServerId>,
    /// Members that hold every acknowledged operation (uncertain ones excepted, see [`Member::uncertain`]).
    pub in_sync: Vec<Member>,
    /// Members that are being filled; they receive new operations but count for nothing.
    pub learners: Vec<Member>,
    /// The primary has completed what its predecessor prepared: reads and writes are served.
    pub activated: bool,
    /// What the group holds: the objects whose hash modulo this is its number. It rises to the pool's when the group is
    /// split.
    pub pg_num: u32,
    /// When the group may have lost operations, oldest first, at most [`INTERRUPTIONS_MAX`].
    #[serde(deserialize_with = "or_default")]
    pub interruptions: Vec<Interruption>,
}

/// All members of a group had lost their power or were killed, and the one that had most went on with what it had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interruption {
    /// The last configuration before it.
    pub version: u64,
    /// The last operation that is left of those before it.
    pub end: Position,
}

/// Of more than these the two oldest become one, which may call an operation lost that is not.
pub(crate) const INTERRUPTIONS_MAX: usize = 8;

/// Rows end before this field if they were written when there was none.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(T::deserialize(from).unwrap_or_default())
}

impl PgConfig {
    /// The group goes on from `end`, and whatever came behind it is lost.
    pub fn interrupt(&mut self, end: Position) {
        self.interruptions.push(Interruption { version: self.version, end });
        if self.interruptions.len() > INTERRUPTIONS_MAX {
            let first = self.interruptions.remove(0);
            self.interruptions[0].end = self.interruptions[0].end.min(first.end);
        }
    }

    /// Whether an operation that was acknowledged is there yet.
    pub fn holds(&self, acknowledged: Position) -> bool {
        let is_kept = |i: &Interruption| acknowledged.version > i.version || acknowledged <= i.end;
        self.interruptions.iter().all(is_kept)
    }

    /// The in-sync member on `server`, if it is one.
    pub fn in_sync_member(&self, server: DataServerId) -> Option<&Member> {
        self.in_sync.iter().find(|m| m.server == server)
    }

    /// The member on `server` in either role.
    pub fn member(&self, server: DataServerId) -> Option<&Member> {
        self.in_sync.iter().chain(&self.learners).find(|m| m.server == server)
    }

    /// Carries out [`PgChange::Split`], whose sender's role the caller checks. Returns the child's number and its
    /// configuration (which needs a version) if there is one; nothing if the change does not fit.
    pub fn divide(
        &mut self,
        seed: u32,
        pg_num: u32,
        holders: &[DataServerId],
    ) -> Option<Option<(u32, PgConfig)>> {
        if self.primary.is_none()
            || pg_num <= self.pg_num
            || pg_num != crate::split::step(self.pg_num, pg_num)
        {
            return None;
        }
        let mut child = PgConfig { learners: Vec::new(), activated: false, pg_num, ..self.clone() };
        for member in &mut child.in_sync {
            member.uncertain |= !holders.contains(&member.server);
        }
        let fit = |primary: &DataServerId| child.in_sync_member(*primary).is_some_and(|m| !m.uncertain);
        child.primary = child.primary.filter(fit);
        let seed = crate::split::child(seed, self.pg_num, pg_num);
        self.pg_num = pg_num;
        Some(seed.map(|seed| (seed, child)))
    }

    /// In-sync members that count for acknowledgements.
    pub fn certain(&self) -> impl Iterator<Item = &Member> {
        self.in_sync.iter().filter(|m| !m.uncertain)
    }

    /// Who may take over from `server`, in the order in which it is tried: one after the other gets its turn, so two that
    /// cannot lead do not pass the group to and fro while a third could.
    pub fn deputies(&self, server: DataServerId) -> impl Iterator<Item = &Member> {
        let at = self.in_sync.iter().position(|m| m.server == server).map_or(0, |at| at + 1);
        let (before, after) = self.in_sync.split_at(at);
        after.iter().chain(before).filter(move |m| !m.uncertain && m.server != server)
    }
}

/// What a primary asks the metadata cluster to change in its group, by compare-and-set on the version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PgChange {
    /// The primary has completed what was prepared: the configuration may serve.
    Activate,
    /// A member does not answer or failed. Refused if fewer than `min_size` certain members would remain.
    Drop(DataServerId),
    /// The learner holds everything, durably, and the primary acknowledges nothing without it any more.
    Promote(Member),
    /// An uncertain member was caught up from a certain one, durably.
    MakeCertain(Member),
    /// The primary's own copy is incomplete (a block of it rotted) and cannot lead: another certain member
    /// that is up becomes primary, if there is one; this one stays a member.
    Resign,
    /// The group's objects are shared out under this number of groups, and durably so: the child, if it gets one, begins
    /// with the same members. Those on `holders` have executed the split, the others are uncertain in the child.
    Split {
        /// One step above the configuration's.
        pg_num: u32,
        /// Servers.
        holders: Vec<DataServerId>,
    },
}

/// Why a map change was refused by the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the map is at epoch {have}, the change starts at {from}: the whole map is needed")]
pub struct MapGap {
    /// Epoch at hand.
    pub have: MapEpoch,
    /// Epoch that the change starts at.
    pub from: MapEpoch,
}

impl ClusterMap {
    /// Whether nothing that this session sends may take effect any more.
    pub fn is_fenced(&self, session: SessionId) -> bool {
        session < self.generation.sessions_from || self.blocked.contains_key(&session)
    }

    /// The group of `object` and its configuration, if the pool exists.
    pub fn locate(&self, object: ObjectId) -> Option<(PgId, &PgConfig)> {
        self.holder(object.pool, object.hash())
    }

    /// The group that holds the objects with this hash: that of the pool's number of groups or, as long as it does not
    /// exist, the one that it will be split from. `None` for a pool that does not exist or is still being made.
    pub fn holder(&self, pool: PoolId, hash: u32) -> Option<(PgId, &PgConfig)> {
        let mut seed = crush::pg_of(hash, self.pools.get(&pool)?.pg_num);
        loop {
            let pg = PgId { pool, seed };
            if let Some(config) = self.pgs.get(&pg)
                && crush::pg_of(hash, config.pg_num) == seed
            {
                return Some((pg, config));
            }
            seed = crate::split::parent(seed)?;
        }
    }

    /// The groups of a pool that exist, and what each holds.
    pub fn extents(&self, pool: PoolId) -> impl Iterator<Item = Extent> {
        let range = PgId { pool, seed: 0 }..=PgId { pool, seed: u32::MAX };
        self.pgs.range(range).map(|(pg, config)| Extent { pg: *pg, pg_num: config.pg_num })
    }

    /// The groups that hold now what `extent` names: itself, or what it was split into.
    pub fn successors(&self, extent: Extent) -> Vec<Extent> {
        if self.pgs.get(&extent.pg).is_some_and(|config| config.pg_num == extent.pg_num) {
            return vec![extent];
        }
        let within = |now: &Extent| crush::pg_of(now.pg.seed, extent.pg_num) == extent.pg.seed;
        self.extents(extent.pg.pool).filter(within).collect()
    }

    /// Address of the primary of `pg`, if it has one that is registered.
    pub fn primary_address(&self, pg: PgId) -> Option<(DataServerId, SocketAddr)> {
        let primary = self.pgs.get(&pg)?.primary?;
        Some((primary, self.data_servers.get(&primary)?.address))
    }

    /// Applies a change. A change that ends at or before this map's epoch is a repetition and does nothing.
    pub fn apply(&mut self, delta: MapDelta) -> Result<(), MapGap> {
        if delta.to <= self.epoch {
            return Ok(());
        }
        if delta.from != self.epoch {
            return Err(MapGap { have: self.epoch, from: delta.from });
        }
        self.epoch = delta.to;
        if let Some(servers) = delta.data_servers {
            self.data_servers = servers;
        }
        if let Some(pools) = delta.pools {
            self.pools = pools;
        }
        if let Some(crush) = delta.crush {
            self.crush = crush;
        }
        if let Some(blocked) = delta.blocked {
            self.blocked = blocked;
        }
        self.pgs.extend(delta.pgs);
        for (pg, overrides) in delta.overrides {
            if overrides.is_empty() {
                self.overrides.remove(&pg);
            } else {
                self.overrides.insert(pg, overrides);
            }
        }
        if let Some(removed) = delta.removed_pools {
            self.pgs.retain(|pg, _| !removed.contains(&pg.pool));
            self.removed_pools = removed;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everybody_gets_a_turn_to_take_over() {
        let member = |id, uncertain| Member {
            server: DataServerId(id),
            store: StoreUuid(1),
            incarnation: 1,
            uncertain,
        };
        let in_sync = vec![member(4, false), member(7, false), member(2, true), member(9, false)];
        let config = PgConfig { in_sync, ..PgConfig::default() };
        let after = |id| config.deputies(DataServerId(id)).map(|m| m.server.0).collect::<Vec<_>>();
        assert_eq!(after(4), [7, 9]);
        assert_eq!(after(7), [9, 4]);
        assert_eq!(after(9), [4, 7]);
        assert_eq!(after(5), [4, 7, 9], "not a member");
    }

    #[test]
    fn what_a_group_lost_is_known_after_many_interruptions() {
        let at = |version, sequence| Position { version, sequence };
        let mut config = PgConfig { version: 5, ..PgConfig::default() };
        config.interrupt(at(4, 70));
        assert!(config.holds(at(4, 70)) && config.holds(at(3, 90)) && config.holds(at(6, 71)));
        assert!(!config.holds(at(4, 71)) && !config.holds(at(5, 2)));
        for version in 6..30 {
            config.version = version;
            config.interrupt(at(version, 100));
        }
        assert_eq!(config.interruptions.len(), INTERRUPTIONS_MAX);
        assert!(!config.holds(at(4, 71)) && config.holds(at(4, 70)) && config.holds(at(29, 100)));
        assert!(!config.holds(at(29, 101)));
    }

    #[test]
    fn groups_of_before_there_were_interruptions_are_read() {
        let config = PgConfig { version: 5, pg_num: 4, ..PgConfig::default() };
        let row = postcard::to_vec(&config).expect("encodes");
        assert_eq!(postcard::from_bytes::<PgConfig>(&row[..row.len() - 1]), Ok(config));
    }

    fn delta(from: u64, to: u64) -> MapDelta {
        MapDelta {
            from: MapEpoch(from),
            to: MapEpoch(to),
            data_servers: None,
            pools: None,
            crush: Some(format!("# {to}")),
            pgs: vec![],
            blocked: None,
            removed_pools: None,
            overrides: vec![],
        }
    }

    #[test]
    fn every_object_has_one_holder_however_far_each_group_is_split() {
        let pool = PoolId(1);
        let mut map = ClusterMap::default();
        let settings = Pool {
            name: "data".to_owned(),
            size: 3,
            min_size: 2,
            pg_num: 3,
            rule: 0,
            chunk_size: 1,
            inline_limit: 0,
            first_chunk_size: None,
        };
        map.pools.insert(pool, settings);
        let config = |pg_num| PgConfig { pg_num, ..PgConfig::default() };
        for seed in 0..3 {
            map.pgs.insert(PgId { pool, seed }, config(3));
        }
        let target = 21;
        map.pools.get_mut(&pool).expect("the pool").pg_num = target;
        let hashes: Vec<u32> = (0..3000_u32).map(|n| n.wrapping_mul(0x9e37_79b9)).collect();
        let before: Vec<Extent> = map.extents(pool).collect();
        for round in 0.. {
            for hash in &hashes {
                let holders = map.extents(pool).filter(|e| crush::pg_of(*hash, e.pg_num) == e.pg.seed);
                let holders: Vec<PgId> = holders.map(|extent| extent.pg).collect();
                assert_eq!(holders, [map.holder(pool, *hash).expect("a holder").0], "round {round}");
            }
            let behind = |(_, config): &(&PgId, &PgConfig)| config.pg_num < target;
            let unsplit: Vec<PgId> = map.pgs.iter().filter(behind).map(|(pg, _)| *pg).collect();
            // One group at a time, not in order.
            let Some(pg) = unsplit.get(round * 7 % unsplit.len().max(1)) else { break };
            let from = map.pgs[pg].pg_num;
            let to = crate::split::step(from, target);
            map.pgs.insert(*pg, config(to));
            if let Some(seed) = crate::split::child(pg.seed, from, to) {
                assert!(map.pgs.insert(PgId { pool, seed }, config(to)).is_none());
            }
        }
        assert_eq!(map.pgs.len(), target as usize);
        let all: BTreeSet<Extent> = map.extents(pool).collect();
        let found: Vec<Extent> = before.iter().flat_map(|extent| map.successors(*extent)).collect();
        assert_eq!((found.len(), found.into_iter().collect::<BTreeSet<_>>()), (target as usize, all));
    }

    #[test]
    fn a_removed_pool_takes_its_groups_along() {
        let mut map = ClusterMap::default();
        let pg = |pool| (PgId { pool: PoolId(pool), seed: 3 }, PgConfig::default());
        map.apply(MapDelta { pgs: vec![pg(1), pg(2)], ..delta(0, 1) }).expect("follows");
        let removed = Some(BTreeSet::from([PoolId(2)]));
        map.apply(MapDelta { removed_pools: removed, ..delta(1, 2) }).expect("follows");
        assert!(map.pgs.contains_key(&pg(1).0) && map.pgs.len() == 1);
        assert!(map.removed_pools.contains(&PoolId(2)));
    }

    #[test]
    fn overrides_come_and_go_by_group() {
        let mut map = ClusterMap::default();
        let pg = |seed| PgId { pool: PoolId(1), seed };
        let pair = vec![(DataServerId(1), DataServerId(4))];
        let some = vec![(pg(0), pair.clone()), (pg(1), pair.clone())];
        map.apply(MapDelta { overrides: some, ..delta(0, 1) }).expect("follows");
        map.apply(MapDelta { overrides: vec![(pg(0), vec![])], ..delta(1, 2) }).expect("follows");
        assert_eq!(map.overrides, BTreeMap::from([(pg(1), pair)]));
    }

    #[test]
    fn changes_apply_in_order_and_once() {
        let mut map = ClusterMap::default();
        map.apply(delta(0, 2)).expect("follows");
        map.apply(delta(0, 1)).expect("a repetition is harmless");
        assert_eq!(map.crush, "# 2");
        assert_eq!(map.apply(delta(3, 4)), Err(MapGap { have: MapEpoch(2), from: MapEpoch(3) }));
    }
}
