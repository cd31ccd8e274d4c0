//! The two halves of a round: chaos under safety checks, then healing and the demand for liveness.

use bytes::Bytes;
use metadata_server::fsck::Part;
use metadata_server::fsck::totals::TotalsChecker;
use metadata_server::state::key::{self, Key};
use metadata_server::state::layers::View;
use metadata_server::state::record::Inode;
use metadata_server::tree::files::read::read;
use protocol::meta::{MetaReply, ReadOp, Space};
use protocol::{EntryName, InodeId, Layout, SessionId};
use zab::{PeerId, Role};

use super::actor::Actor;
use super::linear::RegisterOp;
use super::program::REGISTERS;
use super::world::{Happening, World};
use crate::simulation::invariants::Checker;

/// Simulated time in which a healed cluster must serve everybody and agree.
pub(crate) const HEALING_MS: u64 = 60_000;

impl World {
    /// Rounds of chaos and healing until `simulated_ms` have passed.
    pub(crate) fn live(&mut self, simulated_ms: u64) -> Result<(), String> {
        if self.shape.has_accidents {
            return super::accidents::live(self, simulated_ms);
        }
        let start = self.time + 2_000;
        self.run_until(start)?;
        if self.shape.is_overloaded {
            return self.live_overloaded(simulated_ms);
        }
        self.start_zookeeper()?;
        self.limit_a_directory()?;
        self.choose_recall_timeout()?;
        loop {
            self.choose_trash()?;
            self.prepare_mounts()?;
            self.open_album();
            self.gather_crowds(&[300, 100])?;
            self.is_chaos = true;
            self.schedule_in(1, Happening::Fault);
            if self.shape.is_changing {
                self.schedule_in(1, Happening::Administer);
            }
            let end = self.time + self.shape.chaos_ms;
            self.run_until(end)?;
            self.heal();
            self.close_trash()?;
            self.close_album()?;
            if self.shape.losses.is_some() {
                self.demand_whole_groups()?;
            }
            self.demand_reclaimed_snapshots()?;
            self.demand_liveness()?;
            self.demand_prompt_commits()?;
            self.demand_bounded_waits()?;
            self.demand_rest(self.time + HEALING_MS)?;
            self.demand_single_claims()?;
            self.demand_shared_objects()?;
            self.demand_informed_gateways()?;
            self.demand_whole_mappings()?;
            self.demand_current_sizes()?;
            if self.shape.caching == super::Caching::Full {
                self.demand_exact_ends()?;
                self.demand_current_pages()?;
                self.demand_synced_commits()?;
            }
            self.demand_revoked_timeouts()?;
            self.demand_harmless_silence()?;
            self.demand_rest(self.time + HEALING_MS)?;
            self.demand_harmless_burst()?;
            self.demand_unbroken_connections()?;
            self.demand_service_beside_the_sick()?;
            self.demand_rollbacks()?;
            self.demand_rest(self.time + HEALING_MS)?;
            if self.time >= simulated_ms {
                self.demand_current_permissions()?;
                if self.rng.chance(300) {
                    self.demand_exclusive_mounts()?;
                }
                self.demand_rest(self.time + HEALING_MS)?;
                return self.begin_round();
            }
            self.begin_round()?;
        }
    }

    /// These races take a small part of an ordinary round, and need no fault of a server.
    fn live_overloaded(&mut self, simulated_ms: u64) -> Result<(), String> {
        self.heal();
        self.run_until(self.time + 5_000)?;
        while self.time < simulated_ms {
            self.demand_whole_mappings()?;
            self.demand_current_sizes()?;
            if self.shape.caching == super::Caching::Full {
                self.demand_exact_ends()?;
                self.demand_current_pages()?;
            }
            if self.rng.chance(300) {
                self.demand_revoked_timeouts()?;
            }
        }
        self.demand_current_permissions()?;
        self.demand_late_retries()
    }

    pub(crate) fn heal(&mut self) {
        self.log(|| "everything heals".to_owned());
        self.is_chaos = false;
        self.network.heal();
        self.network.weather.loss = 0;
        self.network.weather.repeat = 0;
        self.network.weather.reorder = 0;
        for id in self.ids() {
            self.repaired(id);
            let (incarnation, since) = (self.server(id).incarnation, self.time);
            if !self.server(id).disk.has_power() || self.rng.chance(100) {
                self.lose_power(id);
            }
            let server = self.server(id);
            (server.stalled_until, server.slow) = (0, (0, 0));
            server.disk.keep_power();
            self.schedule_in(0, Happening::Resume { server: id, incarnation, is_suspend: false, since });
            self.schedule_in(0, Happening::Unstall { server: id });
            self.schedule_in(1, Happening::Restart { server: id });
        }
    }

    /// Everybody is served, then everybody rests, and all states are one.
    pub(crate) fn demand_liveness(&mut self) -> Result<(), String> {
        let end = self.time + HEALING_MS;
        let before = self.completed();
        self.is_busy_time = true;
        let is_served = |now: &Vec<u64>| now.iter().zip(&before).all(|(now, before)| now > before);
        loop {
            let is_mended = !self.shape.is_changing || self.mend_membership()?;
            if is_mended && is_served(&self.completed()) && self.is_in_role() {
                break;
            }
            self.wait(end, "not everybody was served")?;
        }
        self.demand_rest(end)
    }

    fn demand_rest(&mut self, end: u64) -> Result<(), String> {
        self.is_busy_time = false;
        while let Some(what) = self.unrest()? {
            self.wait(end, &format!("there is no rest ({what})"))?;
        }
        let rows = self.rows(self.leader().ok_or("there is no leader")?)?;
        check_journal(&rows)?;
        for id in self.members() {
            if self.rows(id)? != rows {
                return Err(format!("the state of {id} differs from the leader's, and both are at the end"));
            }
        }
        Ok(())
    }

    pub(crate) fn wait(&mut self, end: u64, what: &str) -> Result<(), String> {
        if self.time >= end {
            let servers = self.servers.values().map(|server| {
                server.running.as_ref().map_or(format!("{} is down", server.id), |r| r.peer.to_string())
            });
            let clients = self.actors.values().filter_map(|actor| match actor {
                Actor::Client(client) => Some(client.describe()),
                _ => None,
            });
            let lines: Vec<String> = servers
                .chain(clients)
                .chain(self.mounts.describe())
                .chain(self.zookeeper.describe())
                .collect();
            return Err(format!("{what} within {HEALING_MS} ms after healing:\n  {}", lines.join("\n  ")));
        }
        self.run_until(self.time + 100)
    }

    fn completed(&self) -> Vec<u64> {
        let clients = self.actors.values();
        let clients = clients.filter_map(|a| if let Actor::Client(c) = a { Some(c.completed) } else { None });
        clients.chain(self.mounts.completed()).chain(self.zookeeper.completed()).collect()
    }

    /// The servers that the leader's membership names, each with the directory that it has.
    fn members(&self) -> Vec<PeerId> {
        let Some((_, membership)) = self.leaders_membership() else { return Vec::new() };
        let is_member = |id: &PeerId| membership.is_member(*id, self.servers[id].uuid());
        self.ids().into_iter().filter(is_member).collect()
    }

    /// Whether every server is what the leader's membership says.
    fn is_in_role(&self) -> bool {
        let Some((_, membership)) = self.leaders_membership() else { return false };
        self.servers.values().filter(|server| !server.is_gone).all(|server| {
            let (id, uuid) = (server.id, server.uuid());
            match server.running.as_ref().map(|r| r.peer.role()) {
                Some(Role::Following { .. } | Role::Leading { .. }) => membership.is_voter(id, uuid),
                Some(Role::Observing { .. }) => {
                    !membership.is_voter(id, uuid) && membership.is_member(id, uuid)
                }
                Some(Role::NotMember) => !membership.is_member(id, uuid),
                _ => false,
            }
        })
    }

    /// What is still under way: a call, a lock, a proposal, a transaction that not everybody applied; or what is left
    /// behind in the state although nobody needs it.
    fn unrest(&self) -> Result<Option<String>, String> {
        let idle = self.actors.values().all(|actor| match actor {
            Actor::Client(client) => client.is_idle() && client.is_attached(),
            Actor::Data(server) => server.is_attached(),
            Actor::Chunks(server) => server.is_attached(),
            Actor::Blocks(client) => client.is_idle(),
            Actor::Reader(_) => true,
        });
        let idle = idle && self.zookeeper.is_at_rest();
        let Some(leader) = self.leader().filter(|_| idle && self.mounts.are_idle() && self.is_in_role())
        else {
            return Ok(Some("somebody is busy".to_owned()));
        };
        let ends = |id: &PeerId| {
            let peer = self.servers[id].running.as_ref().map(|running| &running.peer);
            peer.map(|peer| (peer.last_zxid(), peer.delivered(), peer.committed()))
        };
        let Some((last, delivered, committed)) = ends(&leader) else {
            return Ok(Some("the leader is away".to_owned()));
        };
        let equal = last == delivered && last == committed;
        let has_all = |id: &PeerId| ends(id).is_some_and(|e| (e.0, e.1) == (last, last));
        if !equal || !self.members().iter().all(has_all) {
            return Ok(Some("not everybody applied everything".to_owned()));
        }
        let Some(running) = &self.servers[&leader].running else { return Ok(None) };
        self.left_behind(&running.core.machine().committed())
    }

    /// Rows that nobody needs: sessions that were left behind have ended, and nobody has a file open.
    fn left_behind(&self, state: &impl View) -> Result<Option<String>, String> {
        let rows =
            |table: u8| state.scan(&[table], &[table + 1], usize::MAX).map_err(|error| error.to_string());
        let mut has_nameless = false;
        for (_, value) in rows(key::INODE)? {
            has_nameless |= postcard::from_bytes::<Inode>(&value).map_err(|e| e.to_string())?.attr.nlink == 0;
        }
        let (mut totals, mut checker) =
            (TotalsChecker::default(), metadata_server::fsck::Checker::new(Part::ALL));
        for (row, value) in state.scan(&[0], &[u8::MAX], usize::MAX).map_err(|error| error.to_string())? {
            totals.row(Part::ALL, &row, &value);
            checker.row(&row, &value, value.len());
        }
        for (directory, share) in totals.take_shares() {
            totals.add_share(directory, &share);
        }
        totals.end_shares();
        let mut parents = checker.finish().directories;
        parents.sort_unstable();
        let with_sessions = self.actors.values().filter(|actor| !matches!(actor, Actor::Reader(_))).count();
        let rules = [
            (rows(key::LOCK)?.is_empty(), "a lock is left"),
            (rows(key::SESSION)?.len() == with_sessions + self.mounts.len(), "a session is left"),
            (rows(key::ENDING)?.is_empty(), "a session's end is not through"),
            (rows(key::MEASURE)?.is_empty(), "the end of a file is not asked for"),
            (rows(key::PIN)?.is_empty(), "an inode is pinned"),
            (rows(key::HOLD)?.is_empty(), "a file is held"),
            (rows(key::WRITE_BEHIND)?.is_empty(), "a write-behind lease is left"),
            (rows(key::RESERVED)?.len() <= self.mounts.len(), "an ended session has reserved inode numbers"),
            (rows(key::ALLOWANCE)?.is_empty() && rows(key::ALLOWED)?.is_empty(), "an allowance is left"),
            (rows(key::ALLOWANCE_BELOW)?.is_empty(), "a quota lists an allowance that has ended"),
            (rows(key::STAGING)?.is_empty(), "the right to stage files is left"),
            (rows(key::OWNED)?.is_empty(), "a session owns something"),
            (totals.finish(&parents) == Some(Vec::new()), "the totals of a directory are wrong"),
            (!has_nameless, "an inode without a name is there that nobody has open"),
        ];
        Ok(rules.iter().find(|(holds, _)| !holds).map(|(_, what)| (*what).to_owned()))
    }

    fn rows(&self, id: PeerId) -> Result<Vec<(Key, Bytes)>, String> {
        let running = self.servers[&id].running.as_ref().ok_or("it does not run")?;
        let rows = running.core.rows().map_err(|e| e.to_string())?;
        // Written by checkpoints, which everybody makes when it likes.
        Ok(rows.into_iter().filter(|(k, _)| *k != key::system("progress")).collect())
    }

    /// Judges what clients were told, and begins new histories: nothing is under way.
    fn begin_round(&mut self) -> Result<(), String> {
        let leader = self.leader().ok_or("there is no leader")?;
        for register in 0..REGISTERS {
            let value = self.register_value(leader, register)?;
            let now = self.time;
            self.oracle.register_call(register, RegisterOp::Read(value), now, Some(now));
        }
        self.oracle.judge()?;
        self.judge_mounts()?;
        self.zookeeper.judge()?;
        let running = self.servers[&leader].running.as_ref().ok_or("it does not run")?;
        self.base = running.core.applied_zxid();
        self.checker = Checker::new();
        self.committed.clear();
        for id in self.ids() {
            self.checker.restored(id, Vec::new())?;
        }
        self.network.weather = self.shape.weather;
        self.give_work();
        Ok(())
    }

    pub(crate) fn give_work(&mut self) {
        self.is_busy_time = true;
        for actor in self.actors.keys().copied().collect::<Vec<_>>() {
            self.schedule_in(1, Happening::Actor { actor });
        }
    }

    fn register_value(&self, id: PeerId, register: u32) -> Result<u64, String> {
        let running = self.servers[&id].running.as_ref().ok_or("it does not run")?;
        let state = running.core.machine().committed();
        let name = EntryName::new(format!("r{register}")).map_err(|e| e.to_string())?;
        let lookup = ReadOp::Lookup { parent: InodeId::ROOT, name };
        let Ok(MetaReply::Entry(attr)) = read(&state, SessionId::default(), &lookup, Space::default()) else {
            return Ok(0);
        };
        let view = ReadOp::View { inode: attr.inode, known: 0 };
        match read(&state, SessionId::default(), &view, Space::default()) {
            Ok(MetaReply::View(view)) => match view.layout {
                Layout::Inline(mut bytes) => {
                    bytes.resize(8, 0);
                    let mut eight = [0; 8];
                    eight.copy_from_slice(&bytes);
                    Ok(u64::from_le_bytes(eight))
                }
                Layout::Chunks => Err("a register has moved to chunks".to_owned()),
            },
            other => Err(format!("a register cannot be read: {other:?}")),
        }
    }
}

/// Through all elections, events are numbered without a gap, and none of them reports an election twice or out of order.
fn check_journal(rows: &[(Key, Bytes)]) -> Result<(), String> {
    let (mut number, mut epoch) = (None, 0);
    for (_, value) in rows.iter().filter(|(row, _)| row[0] == key::JOURNAL) {
        let event: protocol::fleet::Event = postcard::from_bytes(value).map_err(|error| error.to_string())?;
        let elected = event
            .text
            .rsplit(' ')
            .next()
            .and_then(|word| word.parse::<u64>().ok())
            .filter(|_| event.kind == "election");
        if number.is_some_and(|before| event.number != before + 1)
            || elected.is_some_and(|elected| elected <= epoch)
        {
            return Err(format!("the journal is out of order at {event:?}"));
        }
        (number, epoch) = (Some(event.number), elected.unwrap_or(epoch));
    }
    Ok(())
}
