//! Connects erasure coding and compression to the world: the driver's part, and the leader's.

mod checks;
mod referrals;

use super::*;
use crate::pg::PgStore;
use crate::pg::cold::{Answer, Geometry, Lane, Layout, OrphanSweep, Shared, Slot, Task, holder};
use crate::pg::simulation::store::{HOLE_BYTES, RATIOS, Spoil};
use crate::store::{FRAGMENT_SEED, Space, Transaction};
use protocol::cold::fragment::{FragmentId, Refusal, Request};
use protocol::cold::{Code, Fullness, Orders, Policy, PoolReport};
use protocol::map::{DataServerInfo, WEIGHT_ONE};
use protocol::replication::Room;
use protocol::space::{Form, Model};

const TICK_MS: u64 = 15;
const CALL_TIMEOUT_MS: u64 = 700;
/// A server is out when it was not heard for so long.
const OUT_MS: u64 = TIMEOUT_MS + 800;
/// Clients rest for a part of each period, so that their chunks get coded.
const PERIOD_MS: u64 = 900;
const REST_MS: u64 = 450;
/// A full store has some reserve left.
const SPACE: Space = Space { capacity: 100, used: 90, releasing: 0, full_at: 90, preallocated: 100 };

pub(in crate::pg::simulation) struct ColdWorld {
    pub(in crate::pg::simulation) policy: Option<Policy>,
    /// The policies among which an administrator changes now and then.
    pub(in crate::pg::simulation) choices: Vec<Option<Policy>>,
    pub(in crate::pg::simulation) drained: Option<DataServerId>,
    /// Whether the leader's orders say which stores have little or no room.
    pub(in crate::pg::simulation) knows_room: bool,
    pub(in crate::pg::simulation) nearly_full: Option<DataServerId>,
    /// Steps of background work so far: own operations, puts and deletions. The world halts at the second number.
    pub(in crate::pg::simulation) steps: (u64, u64),
    /// How often each kind of thing has happened.
    pub(in crate::pg::simulation) seen: BTreeMap<&'static str, u64>,
    pub(in crate::pg::simulation) hosts: Vec<u32>,
    geometry: Geometry,
    servers: BTreeMap<DataServerId, Server>,
    oracle: checks::Oracle,
    /// The object of each read that accepts a referral.
    referable: BTreeMap<referrals::Attempt, protocol::ObjectId>,
}

struct Server {
    incarnation: u64,
    shared: Shared,
    sweep: OrphanSweep,
    knows: Option<(ClusterMap, Orders)>,
}

#[derive(Debug)]
pub(super) struct Caller {
    server: DataServerId,
    pg: PgId,
    answer: Slot<Answer>,
}

#[derive(Debug)]
pub(super) enum ColdEvent {
    Tick,
    Call { to: DataServerId, incarnation: u64, caller: Option<Caller>, request: Request, payload: Bytes },
    Durable { server: DataServerId, incarnation: u64, ticket: Ticket, caller: Option<Caller>, answer: Answer },
    Answer(Caller, Answer),
    Computed(DataServerId, PgId),
}

pub(in crate::pg::simulation) fn policy(
    erasure: Option<(u8, u8)>,
    per_domain: u8,
    is_compressed: bool,
) -> Option<Policy> {
    let policy = Policy {
        erasure: erasure.map(|(k, m)| Code::new(k, m)),
        per_domain,
        is_compressed,
        after_s: 0,
        ..Policy::default()
    };
    Some(policy)
}

fn crush_of(map: &ClusterMap) -> crush::CrushMap {
    let mut hosts = BTreeMap::<String, Vec<_>>::new();
    for (id, info) in &map.data_servers {
        hosts.entry(info.host.clone()).or_default().push((id.0 as i32, info.crush_weight));
    }
    crush::flat_hosts(&Vec::from_iter(hosts))
}

impl ColdWorld {
    /// Smaller units are shorter than a frame of zstd.
    pub(in crate::pg::simulation) fn can_compress(&self) -> bool {
        self.geometry.unit == CHUNK
    }

    fn note(&mut self, what: &'static str) {
        *self.seen.entry(what).or_default() += 1;
    }
}

impl World {
    /// Before the first event. Server N is on host N modulo `hosts`.
    pub(in crate::pg::simulation) fn begin_cold(&mut self, hosts: u32, policy: Option<Policy>) {
        let (unit, segment) = [(16, 32), (16, CHUNK), (CHUNK, CHUNK)][self.rng.below(3) as usize];
        self.nodes.values_mut().for_each(|node| node.store = SimStore::with_holes());
        self.cold = Some(ColdWorld {
            policy,
            choices: Vec::new(),
            drained: None,
            knows_room: true,
            nearly_full: None,
            steps: (0, u64::MAX),
            seen: BTreeMap::new(),
            hosts: self.ids().iter().map(|id| id.0 % hosts).collect(),
            geometry: Geometry { block: HOLE_BYTES as u32, unit, segment, least: 8 << self.rng.below(2) },
            servers: BTreeMap::new(),
            oracle: checks::Oracle::default(),
            referable: BTreeMap::new(),
        });
        self.at(TICK_MS, Event::Cold(ColdEvent::Tick));
    }

    pub(in crate::pg::simulation) fn cold(&mut self) -> &mut ColdWorld {
        self.cold.as_mut().expect("this world codes")
    }

    /// Gives the stores these capacities. A chunk and a stripe get `chunk` bytes, so that fragments need no padding.
    pub(in crate::pg::simulation) fn limit_stores(&mut self, capacities: &[u64], chunk: u32) {
        self.meta.chunk_size = chunk;
        self.cold().geometry = Geometry { unit: chunk, segment: chunk, ..self.cold().geometry };
        self.nodes.values_mut().zip(capacities).for_each(|(node, bytes)| node.store.capacity = Some(*bytes));
    }

    pub(in crate::pg::simulation) fn space_model(&self) -> Model {
        let disks = self.nodes.iter().map(|(id, node)| (*id, &node.store));
        let disks =
            disks.filter_map(|(id, store)| store.capacity.map(|bytes| (id, store.used(), bytes, None)));
        Model::new(RATIOS, disks)
    }

    pub(in crate::pg::simulation) fn form(&self) -> Form {
        let (map, orders) = self.orders();
        Form::new(&crush_of(&map), &map.pools[&PG.pool], orders.pools[&PG.pool].as_ref(), |_| true)
    }

    /// A new server takes the place of a destroyed one on its host.
    pub(super) fn replace_disk(&mut self, old: DataServerId, new: DataServerId) {
        if let Some(cold) = &mut self.cold {
            cold.hosts.push(cold.hosts[old.0 as usize]);
            self.node(new).store = SimStore::with_holes();
        }
    }

    pub(super) fn is_halted(&self) -> bool {
        self.cold.as_ref().is_some_and(|cold| cold.steps.0 >= cold.steps.1)
    }

    /// For how long clients still rest.
    pub(super) fn rest_of_clients(&self) -> u64 {
        if self.cold.is_some() && !self.clients.stopping {
            REST_MS.saturating_sub(self.now % PERIOD_MS)
        } else {
            0
        }
    }

    fn cold_server(&mut self, id: DataServerId) -> &mut Server {
        let (incarnation, cold) = (self.nodes[&id].incarnation, self.cold());
        cold.servers.retain(|other, server| *other != id || server.incarnation == incarnation);
        let start = || Server {
            incarnation,
            shared: Shared::with_geometry(cold.geometry),
            sweep: OrphanSweep::default(),
            knows: None,
        };
        cold.servers.entry(id).or_insert_with(start)
    }

    pub(super) fn shared(&mut self, id: DataServerId) -> Option<Shared> {
        self.cold.is_some().then(|| self.cold_server(id).shared.clone())
    }

    /// What the leader would say now.
    fn orders(&self) -> (ClusterMap, Orders) {
        let (cold, mut map, mut orders) =
            (self.cold.as_ref().expect("this world codes"), self.meta.map(), Orders::default());
        orders.pools.insert(PG.pool, cold.policy.clone());
        let model = self.space_model();
        for (id, server) in &self.meta.servers {
            let is_out = self.now - server.heard > OUT_MS || cold.drained == Some(*id);
            let info = DataServerInfo {
                address: ([127, 0, 0, 1], 0).into(),
                host: format!("h{}", cold.hosts[id.0 as usize]),
                up: server.up,
                session: SessionId(server.incarnation),
                store: server.store,
                // As if every start were from an older copy of the store.
                incarnation: 1,
                crush_weight: self.nodes[id].store.capacity.map_or(WEIGHT_ONE, |capacity| capacity as u32),
                reweight: if is_out { 0 } else { WEIGHT_ONE },
                failure: None,
            };
            map.data_servers.insert(*id, info);
            orders
                .lost
                .extend((self.nodes[id].destroyed && self.now - server.heard > 2 * OUT_MS).then_some(*id));
            let fullness = match self.nodes[id].store.room {
                _ if self.nodes[id].store.capacity.is_some() => Some(model.fullness(*id)),
                Room::Plenty => (cold.nearly_full == Some(*id)).then_some(Fullness::NearlyFull),
                Room::Little => Some(Fullness::BackfillFull),
                Room::Full => Some(Fullness::Full),
            };
            orders.fullness.extend(fullness.filter(|_| cold.knows_room).map(|fullness| (*id, fullness)));
        }
        (map, orders)
    }

    fn is_running(&self, id: DataServerId) -> bool {
        self.nodes[&id].alive && self.nodes[&id].paused_until <= self.now
    }

    fn reaches(&self, from: DataServerId, to: DataServerId) -> bool {
        !self.cut.contains(&pair(from, to))
            && self.silent.get(&(from, to)).is_none_or(|until| *until <= self.now)
    }

    pub(super) fn handle_cold(&mut self, event: ColdEvent) {
        match event {
            ColdEvent::Tick => {
                self.administer();
                let orders = self.orders();
                for id in self.ids() {
                    if self.is_running(id) {
                        self.tick_cold(id, &orders);
                    }
                }
                self.at(TICK_MS, Event::Cold(ColdEvent::Tick));
            }
            ColdEvent::Call { to, incarnation, caller, request, payload }
                if self.nodes[&to].incarnation == incarnation =>
            {
                self.serve_fragments(to, caller, request, payload)
            }
            ColdEvent::Durable { server, incarnation, ticket, caller, answer }
                if self.nodes[&server].incarnation == incarnation =>
            {
                self.node(server).store.set_durable(ticket.0);
                self.progress(server);
                self.reply(server, caller, answer);
            }
            // A connection ends with its server.
            ColdEvent::Call { caller, .. } | ColdEvent::Durable { caller, .. } => self.time_out(caller),
            ColdEvent::Answer(Caller { server, pg, answer: slot }, answer) => {
                slot.fill(answer);
                self.handle_cold(ColdEvent::Computed(server, pg));
            }
            ColdEvent::Computed(server, pg) if self.is_running(server) => {
                self.with(server, pg, Replica::handle_cold)
            }
            ColdEvent::Computed(..) => {}
        }
    }

    fn tick_cold(&mut self, id: DataServerId, newest @ (map, orders): &(ClusterMap, Orders)) {
        // Its layout is at least as new as its groups' views.
        let (epoch, hears) = (self.nodes[&id].map_epoch, !self.is_lonely(id) && self.rng.chance(200));
        let server = self.cold_server(id);
        if server.knows.as_ref().is_none_or(|known| known.0.epoch.0 < epoch || (hears && known != newest)) {
            let layout = Layout::new(map, &crush_of(map), orders, PG.pool);
            server.shared.set_layouts(layout.map(|layout| (PG.pool, layout)));
            server.knows = Some(newest.clone());
        }
        for lane in [Lane::Scan, Lane::Audit, Lane::Job] {
            let wanted = self.nodes[&id]
                .replicas
                .iter()
                .filter(|(_, replica)| replica.wanted_cold(lane, Tick(self.now)).is_some());
            for pg in Vec::from_iter(wanted.map(|(pg, _)| *pg)) {
                let random = u128::from(self.rng.below(u64::MAX)) << 32;
                self.with(id, pg, |replica, cx| replica.start_cold(cx, lane, random));
            }
        }
        self.sweep(id);
    }

    fn sweep(&mut self, id: DataServerId) {
        let (now, server) = (Tick(self.now), self.cold_server(id));
        let Some((map, _)) = server.knows.as_ref().filter(|_| server.sweep.is_due(now)).cloned() else {
            return;
        };
        let mut sweep = std::mem::take(&mut server.sweep);
        for question in sweep.next(now, &mut self.node(id).store, &map).expect("its records decode") {
            let (request, mut response) = (question.request(), Err(Refusal::Unavailable(String::new())));
            if let Request::Orphans { pg, .. } = request
                && self.is_running(question.primary)
                && self.reaches(id, question.primary)
            {
                self.with(question.primary, pg, |replica, cx| {
                    response = replica.answer_cold(cx, Some(id), &request)
                });
            }
            sweep.handle_answer(&question, &response);
        }
        for (pool, ids) in std::mem::take(&mut sweep.orphans) {
            self.check_deletion(&ids);
            self.cold().note("an orphan was swept");
            if self
                .node(id)
                .store
                .submit(Transaction { ops: holder::deletion(pool, &ids), use_reserve: true })
                .is_err()
            {
                sweep = OrphanSweep::default();
            }
        }
        self.cold_server(id).sweep = sweep;
    }

    /// A day has passed.
    pub(in crate::pg::simulation) fn sweep_again(&mut self) {
        self.cold().servers.values_mut().for_each(|server| server.sweep = OrphanSweep::default());
    }

    pub(in crate::pg::simulation) fn scrub_all(&mut self, deep: bool) {
        self.ids()
            .into_iter()
            .for_each(|id| self.with_all(id, |replica, cx| _ = replica.handle_scrub_start(cx, deep)));
    }

    /// While there are faults: new settings, drains, scrubs, sweeps, and fragments that vanish or change.
    fn administer(&mut self) {
        if self.faults.every_ms == 0 || !self.rng.chance(25) {
            return;
        }
        let (id, any) =
            (DataServerId(self.rng.below(self.nodes.len() as u64) as u32), self.rng.below(1000) as usize);
        match self.rng.below(6) {
            0 => {
                let cold = self.cold();
                cold.policy = cold.choices[any % cold.choices.len()].clone();
            }
            1 => self.cold().drained = any.is_multiple_of(3).then_some(id),
            2 => self.scrub_all(!any.is_multiple_of(4)),
            3 if self.are_stripes_whole() && self.nodes.values().all(|node| node.store.is_honest()) => {
                let held = self.fragments_on(id);
                if let Some(fragment) = held.get(any % held.len().max(1)) {
                    self.spoil_fragment(id, *fragment, if any < 500 { Spoil::Lose } else { Spoil::Alter });
                }
            }
            _ => self.sweep_again(),
        }
    }

    pub(in crate::pg::simulation) fn fragments_on(&self, id: DataServerId) -> Vec<FragmentId> {
        let keys = self.nodes[&id].store.objects().keys().filter(|key| key.pg as u32 == FRAGMENT_SEED);
        keys.map(|key| {
            [&key.inode.to_be_bytes()[..], &key.chunk.to_be_bytes()].concat().try_into().expect("12 bytes")
        })
        .collect()
    }

    pub(in crate::pg::simulation) fn spoil_fragment(
        &mut self,
        id: DataServerId,
        fragment: FragmentId,
        how: Spoil,
    ) {
        if self.trace {
            println!("{} server {id}: {how:?} fragment {fragment:?}", self.now);
        }
        self.node(id).store.spoil(holder::key(PG.pool, fragment), how);
        self.cold().oracle.spoiled.insert(fragment);
    }

    /// Follows every step of a replica.
    pub(super) fn run_tasks(&mut self, server: DataServerId, pg: PgId, shared: &Shared) {
        self.check_step(server, pg);
        while let Some(task) = shared.poll_task() {
            let delay = self.rng.latency();
            match task {
                Task::Compute(work) => {
                    work();
                    self.at(delay, Event::Cold(ColdEvent::Computed(server, pg)));
                }
                Task::Call { to, request, payload, answer } => {
                    if self.trace {
                        println!("{} server {server} calls {to}: {request:?}", self.now);
                    }
                    self.cold().note_call(&request, &payload);
                    let (caller, incarnation) =
                        (Some(Caller { server, pg, answer }), self.nodes[&to].incarnation);
                    match self.reaches(server, to) {
                        true => self.at(
                            delay,
                            Event::Cold(ColdEvent::Call { to, incarnation, caller, request, payload }),
                        ),
                        false => self.time_out(caller),
                    }
                }
            }
        }
    }

    fn serve_fragments(
        &mut self,
        to: DataServerId,
        caller: Option<Caller>,
        request: Request,
        payload: Bytes,
    ) {
        let incarnation = self.nodes[&to].incarnation;
        if !self.is_running(to) {
            // A paused server serves the call long after its caller has given up.
            if let Some(delay) =
                self.nodes[&to].paused_until.checked_sub(self.now).filter(|_| self.nodes[&to].alive)
            {
                self.at(
                    delay,
                    Event::Cold(ColdEvent::Call { to, incarnation, caller: None, request, payload }),
                );
            }
            return self.time_out(caller);
        }
        if let Request::Delete { ids, .. } = &request {
            self.check_deletion(ids);
        }
        self.cold().steps.0 += u64::from(matches!(request, Request::Put { .. } | Request::Delete { .. }));
        let node = self.node(to);
        let own = node.me(to).store;
        let space = node.store.capacity.map_or(SPACE, |capacity| {
            let (used, full_at) = (node.store.used(), RATIOS.full_at(capacity));
            Space { capacity, used, releasing: 0, full_at, preallocated: capacity }
        });
        match holder::serve(&mut node.store, (own, space), &request, &payload) {
            Ok((answer, Some(ticket))) => {
                let delay = 2 + self.rng.below(20) + self.slowness(to);
                self.at(
                    delay,
                    Event::Cold(ColdEvent::Durable { server: to, incarnation, ticket, caller, answer }),
                );
            }
            Ok((answer, None)) => self.reply(to, caller, answer),
            Err(error) => {
                self.reply(to, caller, (Err(holder::refusal(&error)), Bytes::new()));
                if self.nodes[&to].store.has_failed() {
                    self.destroy(to);
                }
            }
        }
    }

    fn reply(&mut self, from: DataServerId, caller: Option<Caller>, (response, mut payload): Answer) {
        let Some(caller) = caller else { return };
        if !self.reaches(from, caller.server) || (self.faults.every_ms > 0 && self.rng.chance(3)) {
            return self.time_out(Some(caller));
        }
        if self.faults.disks && self.rng.chance(4) {
            payload = payload.iter().map(|byte| byte ^ 4).collect();
        }
        let delay = self.rng.latency();
        self.at(delay, Event::Cold(ColdEvent::Answer(caller, (response, payload))));
    }

    fn time_out(&mut self, caller: Option<Caller>) {
        let answer = (Err(Refusal::Unavailable("it does not answer".into())), Bytes::new());
        if let Some(caller) = caller {
            self.at(CALL_TIMEOUT_MS, Event::Cold(ColdEvent::Answer(caller, answer)));
        }
    }

    /// The sum of the primaries' reports, if all are current and no scrub runs.
    pub(in crate::pg::simulation) fn cold_report(&self) -> Option<PoolReport> {
        let (mut report, newest) = (PoolReport::default(), self.orders());
        for (pg, config) in &self.meta.groups {
            self.cold
                .as_ref()?
                .servers
                .get(&config.primary?)?
                .knows
                .as_ref()
                .filter(|known| **known == newest)?;
            self.nodes[&config.primary?]
                .replicas
                .get(pg)
                .filter(|replica| !replica.is_scrubbing())?
                .report_cold(&mut report);
        }
        (report.groups.iter().filter(|(_, is_current)| *is_current).count() == self.meta.groups.len())
            .then_some(report)
    }
}
