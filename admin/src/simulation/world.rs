//! The simulated systems, and the servers that run on them.

use super::disk::Disk;
use super::ensemble::{Ensemble, Rows};
use crate::Duty;
use metadata_server::backup::inventory::Inventory;
use metadata_server::core::Now;
use protocol::call::Request;
use protocol::identity::{PeerIdentity, Role, Trust, TrustState, issuer_of};
use protocol::map::{ClusterMap, PgChange};
use protocol::meta::{DataServerRegistration, DataServerReport, MetaRequest, PgReport};
use protocol::replication::{Holding, Position};
use protocol::{DataServerId, MapEpoch, PgId, StoreUuid, cold, monitor};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use zab::{DataUuid, PeerId};

/// Where the systems have further disks.
pub(super) const MOUNTPOINTS: [&str; 3] = ["/srv/a", "/srv/b", "/srv/c"];
/// The files of a metadata server's state. The first names its ensemble and its directory.
pub(super) const STATE_FILES: [&str; 3] = ["record", "log", "state"];
/// The file with a store's number.
pub(super) const SUPERBLOCK: &str = "store/superblock";
pub(super) const CAPACITY: u64 = 1 << 40;
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct System {
    pub(super) disk: Disk,
    pub(super) ip: IpAddr,
    /// `zabfs serve` runs.
    pub(super) is_served: bool,
    /// It runs below the command that set the machine up.
    pub(super) is_foreground: bool,
    /// systemd starts it at boot.
    pub(super) is_enabled: bool,
    pub(super) servers: Vec<Server>,
    /// The ports that its firewall closes.
    pub(super) closed_ports: BTreeSet<u16>,
    pub(super) free_bytes: u64,
    /// The servers of its original, if it is a clone.
    pub(super) copied: Vec<(Role, u32)>,
}

/// A server's process.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) duty: Duty,
    pub(super) holder: PeerIdentity,
    /// Of a metadata server: the ensemble in its directory, and the directory's number. Of a data server: the ensemble that it
    /// has registered with, and its connection.
    attachment: Option<(usize, u64)>,
    incarnation: u64,
    /// When a data server has last reported, and by which map.
    reported: (Duration, MapEpoch),
}

pub(super) struct World {
    pub(super) systems: Vec<System>,
    /// The newest comes last.
    pub(super) ensembles: Vec<Ensemble>,
    pub(super) data: Data,
}

/// The parts of the world that are plain values.
#[derive(Clone)]
pub(super) struct Data {
    pub(super) uptime: Duration,
    /// The wall clock at uptime 0. Certificates are signed by the real clock, so this begins there.
    pub(super) epoch: SystemTime,
    last_number: u64,
    pub(super) backups: Vec<Rc<(Rows, Inventory)>>,
    /// The groups that each store has been a member of, with their versions.
    holdings: BTreeMap<StoreUuid, BTreeMap<PgId, u64>>,
    /// The fragments on each data server.
    pub(super) fragments: BTreeMap<DataServerId, u64>,
    /// The data servers that say they are full.
    pub(super) full: BTreeSet<u32>,
    /// Neither replicas nor fragments are copied.
    pub(super) is_stalled: bool,
    /// Each leader steps down at the next tick.
    pub(super) deposes_leader: bool,
}

impl World {
    pub(super) fn new(systems: u8) -> Self {
        let epoch = crate::env::tests::real_time();
        let system = |number: u8| {
            let mut disk = Disk::default();
            let dirs = ["/run/systemd/system", "/etc/systemd/system", "/sbin", "/var/lib"];
            dirs.into_iter().chain(MOUNTPOINTS).for_each(|dir| disk.put(dir, None, epoch));
            disk.put("/proc/sys/kernel/hostname", Some(&format!("n{number}\n")), epoch);
            disk.put("/proc/net/route", Some("eth0 00000000 FE00000A 0003"), epoch);
            disk.put("/etc/machine-id", Some(&format!("{number:032}\n")), epoch);
            System {
                disk,
                ip: [10, 0, 0, number].into(),
                is_served: false,
                is_foreground: false,
                is_enabled: false,
                servers: Vec::new(),
                closed_ports: BTreeSet::new(),
                free_bytes: CAPACITY,
                copied: Vec::new(),
            }
        };
        let data = Data {
            uptime: Duration::from_secs(1),
            epoch,
            last_number: 0,
            backups: Vec::new(),
            holdings: BTreeMap::new(),
            fragments: BTreeMap::new(),
            full: BTreeSet::new(),
            is_stalled: false,
            deposes_leader: false,
        };
        Self { systems: (1..=systems).map(system).collect(), ensembles: Vec::new(), data }
    }

    pub(super) fn fork(&mut self) -> Self {
        Self {
            systems: self.systems.clone(),
            ensembles: self.ensembles.iter_mut().map(Ensemble::fork).collect(),
            data: self.data.clone(),
        }
    }

    pub(super) fn wall(&self) -> SystemTime {
        self.data.epoch + self.data.uptime
    }

    pub(super) fn now(&self) -> Now {
        Now { ms: self.data.uptime.as_millis() as u64, wall: crate::plan::timestamp(self.wall()) }
    }

    pub(super) fn next_number(&mut self) -> u64 {
        self.data.last_number += 1;
        self.data.last_number
    }

    /// The newest ensemble.
    pub(super) fn ensemble(&mut self) -> &mut Ensemble {
        self.ensembles.last_mut().expect("a cluster")
    }

    /// The servers that still have their addresses.
    pub(super) fn servers(&self) -> impl Iterator<Item = &Server> {
        self.systems
            .iter()
            .flat_map(|system| system.servers.iter().filter(|server| server.duty.listen.ip() == system.ip))
    }

    /// The ensemble and the number of the metadata server at `address`.
    pub(super) fn member_at(&self, address: SocketAddr) -> Option<(usize, u32)> {
        let server = self
            .servers()
            .find(|server| server.duty.role == Role::Metadata && server.duty.listen == address)?;
        let (ensemble, id) = (server.attachment?.0, server.duty.id);
        self.ensembles[ensemble]
            .quorum
            .membership
            .members()
            .any(|member| member.0 == id)
            .then_some((ensemble, id))
    }

    /// The authorities in a running server's files, which it follows; `None` while they do not fit together.
    pub(super) fn trust_of(&self, server: &Server) -> Option<(Trust, TrustState)> {
        let disk = &self.systems.iter().find(|system| system.ip == server.duty.listen.ip())?.disk;
        let read = |name| disk.read(server.duty.dir.join("tls").join(name)).ok();
        let trust = Trust::from_pem(read("ca.pem")?).ok()?;
        let mut state = trust.goal();
        state.issuer = issuer_of(&PeerIdentity::der_of(read("cert.pem")?).ok()?).ok()?;
        trust.fingerprint(state.issuer).map(|_| (trust, state))
    }

    /// Tells an ensemble's leader which authorities its servers use. Returns the connections that stand for the followers'.
    pub(super) fn tell_trust(&mut self, number: usize) -> Vec<u64> {
        let leader = self.ensembles[number].quorum.leader;
        let members = self.servers().filter(|server| server.attachment.is_some_and(|(own, _)| own == number));
        let mut followers = Vec::new();
        for (server, (_, state)) in
            Vec::from_iter(members.filter_map(|server| Some((server.clone(), self.trust_of(server)?))))
        {
            let ensemble = &mut self.ensembles[number];
            let connection = match server.duty.role {
                Role::Data => server.attachment.map(|(_, connection)| connection),
                _ if leader == Some(PeerId(server.duty.id)) => None,
                _ => Some(ensemble.connect(&server.holder)).inspect(|connection| followers.push(*connection)),
            };
            ensemble.tell_trust(connection, state);
        }
        followers
    }

    /// The ensemble and the directory's number in a metadata server's directory.
    pub(super) fn record(&self, system: usize, dir: &Path) -> Option<(usize, u64)> {
        let (ensemble, directory) =
            self.systems[system].disk.read(dir.join(STATE_FILES[0])).ok()?.split_once(' ')?;
        ensemble.parse().ok().zip(directory.parse().ok())
    }

    /// Gives a metadata server's directory a state of this ensemble.
    pub(super) fn write_state(&mut self, system: usize, dir: &Path, ensemble: usize, directory: u64) {
        let now = self.wall();
        STATE_FILES.iter().for_each(|name| {
            self.systems[system].disk.put(dir.join(name), Some(&format!("{ensemble} {directory}")), now)
        });
    }

    /// Starts a server. Returns false if it ends at once.
    pub(super) fn start(&mut self, system: usize, duty: Duty) -> bool {
        let (incarnation, now) = (self.next_number(), self.wall());
        let disk = &mut self.systems[system].disk;
        let Ok(Ok(holder)) = disk.read(duty.dir.join("tls/cert.pem")).map(PeerIdentity::from_pem) else {
            return false;
        };
        if duty.role == Role::Data && !disk.exists(duty.dir.join(SUPERBLOCK)) {
            ["store/lock", SUPERBLOCK]
                .iter()
                .for_each(|name| disk.put(duty.dir.join(name), Some(&incarnation.to_string()), now));
        } else if disk.exists(duty.dir.join(metadata_server::backup::restore::Restore::MARKER)) {
            return false;
        }
        let files = STATE_FILES.iter().filter(|name| disk.exists(duty.dir.join(name))).count();
        assert!([0, STATE_FILES.len()].contains(&files), "a metadata server starts on half a state");
        let attachment = self.record(system, &duty.dir);
        self.systems[system].servers.push(Server {
            duty,
            holder,
            attachment,
            incarnation,
            reported: Default::default(),
        });
        true
    }

    /// A metadata server with an empty directory enters the ensemble that lists it, or founds the first.
    fn attach_empty(&mut self, system: usize, index: usize) {
        let Server { duty, holder, .. } = self.systems[system].servers[index].clone();
        let lists_it = |ensemble: &Ensemble| {
            ensemble.quorum.leader.is_some()
                && ensemble.quorum.membership.addresses.get(&PeerId(duty.id))
                    == Some(&duty.listen.to_string())
        };
        let (found, directory) = (self.ensembles.iter().rposition(lists_it), self.next_number());
        if found.is_none() && self.ensembles.iter().all(|ensemble| ensemble.cluster != holder.cluster) {
            let voter = (duty.id, DataUuid(directory.into()));
            self.ensembles.push(Ensemble::new(holder.cluster, voter, duty.listen, Rows::new(), self.now()));
        } else if found.is_none() {
            return;
        }
        let ensemble = found.unwrap_or(self.ensembles.len() - 1);
        self.write_state(system, &duty.dir, ensemble, directory);
        self.systems[system].servers[index].attachment = Some((ensemble, directory));
    }

    fn places(&self, role: Role) -> Vec<(usize, usize)> {
        let of_system = |(system, own): (usize, &System)| {
            let is_there = |index: &usize| {
                own.servers[*index].duty.role == role && own.servers[*index].duty.listen.ip() == own.ip
            };
            Vec::from_iter((0..own.servers.len()).filter(is_there).map(|index| (system, index)))
        };
        self.systems.iter().enumerate().flat_map(of_system).collect()
    }

    pub(super) fn tick(&mut self) {
        for (system, index) in self.places(Role::Metadata) {
            if self.systems[system].servers[index].attachment.is_none() {
                self.attach_empty(system, index);
            }
        }
        let is_deposed = std::mem::take(&mut self.data.deposes_leader);
        for number in 0..self.ensembles.len() {
            let members = self.servers().filter(|server| server.duty.role == Role::Metadata);
            let present = members.filter_map(|server| {
                server
                    .attachment
                    .filter(|(ensemble, _)| *ensemble == number)
                    .map(|(_, uuid)| (PeerId(server.duty.id), DataUuid(uuid.into())))
            });
            let (present, now) = (present.collect(), self.now());
            if self.ensembles[number].tick(now, present, is_deposed) {
                let data = self
                    .systems
                    .iter_mut()
                    .flat_map(|system| &mut system.servers)
                    .filter(|server| server.duty.role == Role::Data);
                data.for_each(|server| _ = server.attachment.take_if(|(ensemble, _)| *ensemble == number));
            }
        }
        self.places(Role::Data).into_iter().for_each(|(system, index)| self.run_data_server(system, index));
    }

    pub(super) fn store_at(&self, system: usize, superblock: &Path) -> Option<StoreUuid> {
        self.systems[system].disk.read(superblock).ok()?.parse().ok().map(StoreUuid)
    }

    fn run_data_server(&mut self, system: usize, index: usize) {
        let server = self.systems[system].servers[index].clone();
        let leads = |ensemble: &Ensemble| {
            ensemble.cluster == server.holder.cluster && ensemble.quorum.leader.is_some()
        };
        let (Some(number), Some(store)) = (
            self.ensembles.iter().rposition(leads),
            self.store_at(system, &server.duty.dir.join(SUPERBLOCK)),
        ) else {
            return;
        };
        let attachment = server
            .attachment
            .filter(|(own, _)| *own == number)
            .or_else(|| self.register(number, &server, store));
        let (mut reported, epoch) = (server.reported, self.ensembles[number].map().epoch);
        let is_due = server.attachment.is_none()
            || reported.1 != epoch
            || self.data.uptime >= reported.0 + HEARTBEAT_INTERVAL;
        let attachment = attachment
            .filter(|&(number, connection)| !is_due || self.report(number, connection, &server, store));
        reported = if is_due { (self.data.uptime, epoch) } else { reported };
        let server = &mut self.systems[system].servers[index];
        (server.attachment, server.reported) = (attachment, reported);
    }

    fn register(&mut self, number: usize, server: &Server, store: StoreUuid) -> Option<(usize, u64)> {
        let holding = |(pg, version): (&PgId, &u64)| {
            (*pg, Holding { at: Position { version: *version, sequence: 0 }, is_complete: true })
        };
        let said = DataServerRegistration {
            store,
            incarnation: server.incarnation,
            clean: true,
            starts: Vec::new(),
            address: server.duty.listen,
            host: server.duty.host.clone(),
            capacity: CAPACITY,
            timeout_ms: 3_000,
            positions: self.data.holdings.entry(store).or_default().iter().map(holding).collect(),
        };
        let ensemble =
            Some(&mut self.ensembles[number]).filter(|ensemble| !ensemble.is_revoked(&server.holder.name))?;
        let connection = ensemble.connect(&server.holder);
        ensemble.meta(connection, MetaRequest::RegisterDataServer(said)).ok().map(|_| (number, connection))
    }

    /// Reports, and takes the next step in each group that the server leads. Returns false if its session has ended.
    fn report(&mut self, number: usize, connection: u64, server: &Server, store: StoreUuid) -> bool {
        let (id, map) = (DataServerId(server.duty.id), self.ensembles[number].map().clone());
        let running = BTreeSet::from_iter(
            self.servers().filter(|other| other.duty.role == Role::Data).map(|other| other.duty.id),
        );
        let held = map.pgs.iter().filter(|(_, config)| config.certain().any(|member| member.store == store));
        self.data.holdings.entry(store).or_default().extend(held.map(|(pg, config)| (*pg, config.version)));
        let led = Vec::from_iter(map.pgs.iter().filter(|(_, config)| config.primary == Some(id)));
        let groups =
            led.iter().map(|(pg, _)| (**pg, PgReport { bytes: 1 << 20, ..PgReport::default() })).collect();
        let used = if self.data.full.contains(&id.0) { CAPACITY } else { 0 };
        let (cold, ensemble) = (self.data.report_stripes(&map, id), &mut self.ensembles[number]);
        let report = DataServerReport { capacity: CAPACITY, used, groups, ..DataServerReport::default() };
        if ensemble.is_revoked(&server.holder.name)
            || ensemble.meta(connection, MetaRequest::DataHeartbeat(report)).is_err()
        {
            return false;
        }
        cold.into_iter().for_each(|cold| {
            _ = ensemble
                .call(connection, Request::Monitor(monitor::Request::Cold(cold::Request::Report(cold))))
        });
        for (pg, config) in led {
            let learner = config
                .learners
                .iter()
                .find(|member| running.contains(&member.server.0) && !self.data.is_stalled);
            let uncertain =
                config.in_sync.iter().find(|member| member.uncertain && running.contains(&member.server.0));
            let pg_num = map.pools[&pg.pool].pg_num;
            let change = match (learner, uncertain) {
                _ if !config.activated => PgChange::Activate,
                (Some(learner), _) => PgChange::Promote(*learner),
                (_, Some(uncertain)) => PgChange::MakeCertain(*uncertain),
                _ if config.pg_num < pg_num => {
                    let holders = config.certain().map(|member| member.server).collect();
                    PgChange::Split { pg_num: protocol::split::step(config.pg_num, pg_num), holders }
                }
                _ => continue,
            };
            _ = ensemble
                .meta(connection, MetaRequest::ProposePg { pg: *pg, version: config.version, change });
        }
        true
    }

    /// The files that a system's servers lock.
    pub(super) fn is_locked_by_server(&self, system: usize, path: &Path) -> bool {
        let lock = |server: &Server| -> PathBuf {
            match server.duty.role {
                Role::Metadata => server.duty.cluster_file.with_file_name("locks").join("metadata"),
                _ => server.duty.dir.join("store/lock"),
            }
        };
        self.systems[system].servers.iter().any(|server| lock(server) == path)
    }
}

impl Data {
    /// The primary of the first group tells of all fragments. It moves one at a time off the servers that are out.
    fn report_stripes(&mut self, map: &ClusterMap, id: DataServerId) -> Option<cold::Report> {
        let (first, config) = map.pgs.first_key_value().filter(|_| !self.fragments.is_empty())?;
        let mut report = cold::Report { epoch: map.epoch, ..cold::Report::default() };
        let pool = report.pools.entry(first.pool).or_default();
        pool.groups = map
            .extents(first.pool)
            .filter(|extent| map.pgs[&extent.pg].primary == Some(id))
            .map(|extent| (extent, true))
            .collect();
        if config.primary == Some(id) {
            for (server, held) in self.fragments.iter_mut().filter(|_| !self.is_stalled) {
                *held = held.saturating_sub(
                    map.data_servers.get(server).is_some_and(|info| info.reweight == 0).into(),
                );
            }
            pool.tally.held = self
                .fragments
                .iter()
                .filter(|(_, held)| **held > 0)
                .map(|(server, held)| (*server, *held))
                .collect();
            pool.has_stripes = true;
        }
        Some(report)
    }
}
