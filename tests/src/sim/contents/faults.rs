//! What goes wrong with data servers while the metadata cluster has faults of its own, what administrators do meanwhile,
//! and what is demanded after the healing.

use std::io::ErrorKind;
use std::ops::RangeInclusive;

use bytes::Bytes;
use crush::CrushMap;
use data_server::store::ObjectKey;
use metadata_server::cluster::placement::planner;
use metadata_server::state::key;
use metadata_server::state::layers::View;
use protocol::map::{ClusterMap, Member, PgConfig};
use protocol::meta::{BalanceOrder, MetaRequest, PoolChange, PoolSettings};
use protocol::{DataServerId, ObjectId, PgId};

use super::groups::Groups;
use super::ledger::{Block, WRITERS};
use super::server::End;
use super::{CLIENTS, ChunkServer, Losses, file};
use crate::sim::actor::{Actor, Stage};
use crate::sim::world::{DATA_SERVERS, World};

/// See [`Losses::OneBadMachine`].
pub(super) const BAD: u32 = 1;
const GROUPS_MAX: u32 = 70;
/// Simulated time in which a healed cluster must have all its copies.
const HEALING_MS: u64 = 240_000;

impl World {
    pub(crate) fn data_fault(&mut self, losses: Losses) -> Result<(), String> {
        let servers = self.shape.data_servers;
        let id = self.rng.between(1, servers.into()) as u32;
        let longest = self.rng.pick(&[300, 3_000, 12_000]);
        let until = self.time + self.rng.between(1, longest);
        if self.rng.chance(80) {
            return self.with_data_server(id, "is full", |server, _| {
                server.full_until = until;
                Ok(())
            });
        }
        match (self.rng.below(100), losses) {
            (0..12, _) => self.end_data_server(id, End::Killed),
            (12..15, _) => self.end_data_server(id, End::Stopped),
            (15..18, _) => self.end_data_server(BAD, End::Stopped),
            (18..20, _) => (1..=servers).try_for_each(|id| self.end_data_server(id, End::Killed)),
            (20..30, _) => {
                self.log(|| format!("data server {id} stands still until {until}"));
                self.ways.paused_until.insert(DATA_SERVERS + id, until);
                Ok(())
            }
            (30..35, _) => self.cut_from_leader(id),
            (35..42, _) => {
                self.block_ways(until);
                Ok(())
            }
            (42..45, _) => self.with_data_server(id, "has a slow disk", |server, stage| {
                server.slow = (until + 3_000, stage.rng.between(200, 2_000) as u32);
                Ok(())
            }),
            (45, _) => self.with_data_server(BAD, "has a disk whose syncs hang", |server, _| {
                server.hang_syncs();
                Ok(())
            }),
            (46..48, _) => self.with_data_server(id, "has a disk that stalls", |server, _| {
                server.stalled_until = until;
                Ok(())
            }),
            (48..53, _) => self.scrub(id),
            (53..56, _) => self.roll_back(losses),
            (56..72, _) => self.administer_data(DataServerId(id)),
            (72..80, Losses::OneBadMachine) => self.end_data_server(BAD, End::PowerLost),
            (80..83, Losses::OneBadMachine) => self.end_data_server(BAD, End::DiskReplaced),
            (_, Losses::OneBadMachine) => self.with_data_server(BAD, "has a bad disk", |server, stage| {
                spoil(server, stage);
                Ok(())
            }),
            (72..80, Losses::PowerEverywhere) => self.cut_power(1..=servers),
            (_, Losses::PowerEverywhere) => self.cut_power(id..=id),
        }
    }

    /// A data server and a client lose the metadata cluster for longer than a primary lease, and still reach each other. The
    /// server is replaced without knowing it, and the client goes on asking it.
    fn cut_from_leader(&mut self, id: u32) -> Result<(), String> {
        let until = self.time + self.rng.between(2_000, 4_500);
        let client = CLIENTS + self.rng.below(WRITERS.into()) as u32;
        if self.rng.chance(500) {
            // Nor do its members tell it.
            for other in 1..=self.shape.data_servers {
                self.ways.blocked_until.insert((DATA_SERVERS + other, DATA_SERVERS + id), until);
            }
        }
        self.log(|| format!("data server {id} and actor {client} lose the metadata cluster until {until}"));
        [DATA_SERVERS + id, client].into_iter().try_for_each(|actor| {
            self.with_actor(actor, |actor, stage| {
                match actor {
                    Actor::Chunks(server) => server.link.stay_away(until, stage),
                    Actor::Blocks(client) => client.session.link.stay_away(until, stage),
                    _ => {}
                }
                Ok(())
            })
        })
    }

    /// An administrator puts an old copy of a store back, perhaps since the power has failed.
    fn roll_back(&mut self, losses: Losses) -> Result<(), String> {
        self.end_data_server(BAD, End::RolledBack)?;
        if losses == Losses::PowerEverywhere {
            self.cut_power(BAD + 1..=self.shape.data_servers)
        } else {
            Ok(())
        }
    }

    pub(crate) fn cut_power(&mut self, mut servers: RangeInclusive<u32>) -> Result<(), String> {
        self.oracle.ledger.trusts_only_syncs = true;
        servers.try_for_each(|id| self.end_data_server(id, End::PowerLost))
    }

    pub(crate) fn with_data_server(
        &mut self,
        id: u32,
        what: &str,
        act: impl FnOnce(&mut ChunkServer, &mut Stage<'_>) -> Result<(), String>,
    ) -> Result<(), String> {
        self.log(|| format!("data server {id} {what}"));
        self.with_actor(DATA_SERVERS + id, |actor, stage| match actor {
            Actor::Chunks(server) => act(server, stage),
            _ => Err(format!("there is no data server {id}")),
        })
    }

    pub(super) fn end_data_server(&mut self, id: u32, how: End) -> Result<(), String> {
        self.counts.power_losses += u64::from(matches!(how, End::PowerLost));
        self.counts.lost_disks += u64::from(matches!(how, End::DiskReplaced | End::RolledBack));
        self.with_data_server(id, &format!("ends: {how:?}"), |server, stage| {
            server.end(how, stage);
            Ok(())
        })
    }

    fn scrub(&mut self, id: u32) -> Result<(), String> {
        self.with_data_server(id, "scrubs", |server, stage| server.drive(stage, Groups::scrub))
    }

    /// Some of them, each in one direction.
    fn block_ways(&mut self, until: u64) {
        let actors: Vec<u32> =
            self.actors.range(CLIENTS..).map(|(actor, _)| *actor).chain(self.mount_ids()).collect();
        for way in actors.iter().flat_map(|from| actors.iter().map(|to| (*from, *to))) {
            if self.rng.chance(200) {
                self.ways.blocked_until.insert(way, until);
            }
        }
    }

    fn administer_data(&mut self, server: DataServerId) -> Result<(), String> {
        let pool = self.leaders_map().and_then(|map| map.pools.values().next().cloned());
        let (Some(leader), Some(pool)) = (self.leader(), pool) else { return Ok(()) };
        let nonce = u128::from(self.rng.next());
        let set = |settings| MetaRequest::ChangePool {
            nonce,
            change: PoolChange::Set { name: pool.name, settings },
        };
        let request = match self.rng.below(9) {
            0..4 => MetaRequest::SetIn { server, in_cluster: self.rng.chance(600) },
            4..6 => {
                let size = Some(self.rng.between(2, self.shape.data_servers.into()) as u32);
                set(PoolSettings { size, min_size: Some(2), ..PoolSettings::default() })
            }
            6 => {
                let pg_num = Some(GROUPS_MAX.min(pool.pg_num + self.rng.between(1, 24) as u32));
                set(PoolSettings { pg_num, ..PoolSettings::default() })
            }
            7 => {
                let Some(text) = self.other_weights() else { return Ok(()) };
                MetaRequest::SetCrush { text, dry_run: false }
            }
            _ => MetaRequest::Balance { nonce, order: BalanceOrder::Auto(true) },
        };
        self.ask_as_administrator(leader, request)
    }

    /// The cluster's CRUSH map, in which each server weighs 1 or 2.
    fn other_weights(&mut self) -> Option<String> {
        let map = CrushMap::parse_text(&self.leaders_map()?.crush).ok()?;
        let mut draft = map.edit();
        for (_, device) in map.devices() {
            draft.reweight(device.name(), self.rng.between(1, 2) as u32 * crush::WEIGHT_ONE, false).ok()?;
        }
        Some(draft.finish().ok()?.to_text())
    }

    // ---- healing --------------------------------------------------------------------------------------------------

    /// Every call is answered and every group becomes whole; after a deep scrub all copies are equal, and right.
    pub(crate) fn demand_whole_groups(&mut self) -> Result<(), String> {
        // A disk that was about to lie or fail does not any more.
        self.end_data_server(BAD, End::Killed)?;
        self.is_busy_time = false;
        let end = self.time + HEALING_MS;
        loop {
            self.run_until(self.time + 1_000)?;
            let unrest = match self.unrest_of_groups() {
                Some(what) => what,
                None => match self.compare_copies()? {
                    None => return Ok(()),
                    Some(damage) => {
                        (1..=self.shape.data_servers).try_for_each(|id| self.scrub(id))?;
                        damage
                    }
                },
            };
            if self.time >= end {
                return Err(format!("{HEALING_MS} ms after healing {unrest}"));
            }
            self.mend_data_servers()?;
        }
    }

    /// What `docs/operate/SERVERS.md` leaves to administrators: taking servers in again, and giving up a disk that groups wait for.
    fn mend_data_servers(&mut self) -> Result<(), String> {
        let (nonce, server) = (u128::from(self.rng.next()), DataServerId(BAD));
        let (Some(leader), Some(map)) = (self.leader(), self.leaders_map()) else { return Ok(()) };
        let is_replaced = |member: &Member| {
            let (info, me) =
                (&map.data_servers[&member.server], self.groups_of(server).map(|groups| groups.me));
            let is_back =
                info.up && me.is_some_and(|me| (me.store, me.incarnation) == (info.store, info.incarnation));
            is_back && member.store != info.store
        };
        let request = match map.data_servers.iter().find(|(_, info)| info.reweight == 0) {
            Some((&server, _)) => MetaRequest::SetIn { server, in_cluster: true },
            None if map.pgs.values().flat_map(|config| &config.in_sync).any(is_replaced) => {
                MetaRequest::DeclareLost { nonce, server }
            }
            None => return Ok(()),
        };
        self.ask_as_administrator(leader, request)
    }

    /// What is not as it is in the end.
    pub(crate) fn unrest_of_groups(&self) -> Option<String> {
        let Some(map) = self.leaders_map() else { return Some("there is no leader".to_owned()) };
        let is_whole = |pg: &PgId, config: &PgConfig| {
            let position = |member: &Member| {
                let groups = self.groups_of(member.server).filter(|groups| groups.me.is(member))?;
                let replica = groups.replicas.get(pg).filter(|_| !member.uncertain)?;
                (replica.is_complete() && !replica.is_scrubbing()).then(|| replica.position())
            };
            let positions: Option<Vec<_>> = config.in_sync.iter().map(position).collect();
            let is_divided = config.pg_num >= map.pools[&pg.pool].pg_num;
            let is_even = positions.is_some_and(|all| all.iter().all(|position| *position == all[0]));
            config.activated && config.learners.is_empty() && is_divided && is_even
        };
        if let Some((pg, config)) = map.pgs.iter().find(|(pg, config)| !is_whole(pg, config)) {
            let described = map.data_servers.keys().filter_map(|id| {
                Some(format!("\n  {id}: {}", self.groups_of(*id)?.replicas.get(pg)?.describe()))
            });
            return Some(format!("group {pg} is not whole: {config:?}{}", described.collect::<String>()));
        }
        if let Some((id, _)) = map.data_servers.iter().find(|(_, info)| info.reweight == 0) {
            return Some(format!("data server {id} is still out"));
        }
        let states = planner::states(map);
        if states.keys().ne(["active+clean"]) {
            return Some(format!("groups are {states:?}"));
        }
        let waits = |actor: &Actor| match actor {
            Actor::Blocks(client) => !client.is_idle(),
            _ => false,
        };
        if self.actors.values().any(waits) || !self.mounts.are_idle() {
            return Some("a client waits".to_owned());
        }
        let state = self.servers[&self.leader()?].running.as_ref()?.core.machine().committed();
        let is_swept = state.scan(&[key::PURGE], &[key::PURGE + 1], 1).is_ok_and(|rows| rows.is_empty());
        // A new leader keeps a file without a name until it knows who has it open.
        let is_gone = |inode| state.get(&key::inode(inode)).is_ok_and(|row| row.is_none());
        match self
            .mounts
            .private_files()
            .into_iter()
            .find(|(inode, is_removed)| *is_removed && !is_gone(*inode))
        {
            Some((inode, _)) => Some(format!("the removed file {inode:?} is still there")),
            None => (!is_swept).then(|| "objects wait to be cut".to_owned()),
        }
    }

    /// Looks into the stores. Returns damage that no scrub has repaired yet.
    fn compare_copies(&mut self) -> Result<Option<String>, String> {
        for block in Block::all() {
            let bytes = match self.common_copy(block.object_id(), block)? {
                Ok(bytes) => bytes.unwrap_or_default(),
                Err(damage) => return Ok(Some(damage)),
            };
            let ledger = &mut self.oracle.ledger;
            ledger.found(block, ledger.least(block), &bytes)?;
        }
        for (inode, is_removed) in self.mounts.private_files() {
            for block in file::blocks() {
                match self.common_copy(ObjectId { inode, chunk: block.object, ..block.object_id() }, block)? {
                    Ok(Some(_)) if is_removed => {
                        return Err(format!("file {inode} was removed, and chunk {} is left", block.object));
                    }
                    Ok(_) => {}
                    Err(damage) => return Ok(Some(damage)),
                }
            }
        }
        Ok(self.hidden_damage())
    }

    /// All members of each group have the same objects. Groups with a write under way are left out.
    pub(crate) fn compare_objects(&self) -> Result<(), String> {
        for (pg, config) in &self.leaders_map().ok_or("there is no leader")?.pgs {
            let contents = |groups: &Groups| {
                let objects = groups.store.list(pg.to_u64(), None, usize::MAX).into_iter().flatten();
                let digests = objects
                    .map(|(key, _)| (key, groups.store.digest(key).ok().flatten().map(|one| one.content)));
                (groups.replicas.get(pg).map(|replica| replica.position()), digests.collect::<Vec<_>>())
            };
            let copies: Vec<_> =
                config.certain().filter_map(|member| self.groups_of(member.server)).map(contents).collect();
            if copies.iter().any(|copy| copy.0 == copies[0].0 && *copy != copies[0]) {
                return Err(format!("the copies of group {pg} differ: {copies:?}"));
            }
        }
        Ok(())
    }

    /// Damage in any other object on the bad disk.
    fn hidden_damage(&self) -> Option<String> {
        let groups = self.groups_of(DataServerId(BAD))?;
        let is_member = |config: &PgConfig| config.member(DataServerId(BAD)).is_some();
        let held = self.leaders_map()?.pgs.iter().filter(|(_, config)| is_member(config));
        let mut objects = held.flat_map(|(pg, _)| groups.store.list(pg.to_u64(), None, usize::MAX)).flatten();
        let error = objects.find_map(|(key, _)| groups.store.verify(key).err())?;
        Some(format!("data server {BAD} says: {error}"))
    }

    /// What all members have at the block's place in an object, if there is one; or the damage that one of them finds there.
    fn common_copy(&self, object: ObjectId, block: Block) -> Result<Result<Option<Bytes>, String>, String> {
        let (offset, length) = block.place();
        let (pg, config) =
            self.leaders_map().and_then(|map| map.locate(object)).ok_or("a group is missing")?;
        let key = ObjectKey { pg: pg.to_u64(), inode: object.inode.0, chunk: object.chunk };
        let mut copies = Vec::new();
        for groups in config.in_sync.iter().filter_map(|member| self.groups_of(member.server)) {
            match groups.store.read(key, offset.into(), length as usize) {
                Ok(piece) => copies.push(piece.map(|piece| (piece.data, piece.info.size))),
                Err(error) => return Ok(Err(format!("data server {} says: {error}", groups.me.server))),
            }
        }
        if copies.iter().any(|copy| *copy != copies[0]) {
            return Err(format!("the copies of {block:?} of {object:?} in group {pg} differ"));
        }
        Ok(Ok(copies.swap_remove(0).map(|(bytes, _)| bytes)))
    }

    /// A manifest or a version that a member of its group has.
    pub(crate) fn saved_object(&self) -> Option<String> {
        const FIRST: u64 = 1 << 63;
        self.leaders_map()?.pgs.iter().find_map(|(pg, config)| {
            let mut members = config.in_sync.iter().filter_map(|member| self.groups_of(member.server));
            let first =
                |groups: &Groups| groups.store.list(pg.to_u64(), Some((FIRST - 1, u32::MAX)), 1).ok()?.pop();
            members.find_map(first).map(|(key, _)| format!("group {pg} has {key:x?}"))
        })
    }

    pub(crate) fn leaders_map(&self) -> Option<&ClusterMap> {
        Some(self.servers[&self.leader()?].running.as_ref()?.core.machine().map())
    }

    pub(super) fn groups_of(&self, server: DataServerId) -> Option<&Groups> {
        match self.actors.get(&(DATA_SERVERS + server.0))? {
            Actor::Chunks(server) => server.groups.as_ref(),
            _ => None,
        }
    }
}

/// The disk will fail soon, lose a write or put it elsewhere; or bits of it flip.
fn spoil(server: &mut ChunkServer, stage: &mut Stage<'_>) {
    const FILE: &str = "extents.00000";
    let (disk, rng) = (&server.disk, &mut *stage.rng);
    let bytes = disk.live(FILE).len() as u64;
    match rng.below(4) {
        _ if server.groups.is_none() || bytes == 0 => {}
        0 => {
            disk.fail_from(disk.calls() + rng.below(40), ErrorKind::Other);
            server.is_failing = true;
        }
        1 => disk.lie("extents", rng.below(4), rng.pick(&[None, Some(32 << 10)])),
        _ => (0..20).for_each(|_| disk.flip(FILE, rng.below(bytes) as usize, 1)),
    }
}
