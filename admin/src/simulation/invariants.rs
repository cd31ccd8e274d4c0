//! What has to hold, by the simulated world and not by a procedure's own facts.

use super::process::Effect;
use super::world::{SUPERBLOCK, World};
use super::{Outcome, Simulation};
use crate::command::{Command, Mode};
use crate::error::ErrorKind;
use crate::machine::state::{DEFAULT_DIR, Machine};
use protocol::call::{Reply, Request};
use protocol::diagnosis::Code;
use protocol::identity::{PeerIdentity, Role, Trust, issuer_of};
use protocol::meta::MetadataChange;
use protocol::{DataServerId, monitor};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use zab::PeerId;

/// How often each invariant was checked in a situation in which it could have failed.
#[derive(Debug, Default)]
pub(super) struct Checks {
    pub(super) deletions: u64,
    pub(super) quorums: u64,
    pub(super) clones: u64,
    pub(super) refusals: u64,
    pub(super) successes: u64,
    pub(super) starts: u64,
    pub(super) authorities: u64,
}

impl World {
    pub(super) fn machine(&self, system: usize) -> Option<Machine> {
        serde_json::from_str(
            self.systems[system].disk.read(Path::new(DEFAULT_DIR).join("machine.json")).ok()?,
        )
        .ok()
    }

    pub(super) fn in_maintenance(&mut self) -> Vec<String> {
        let status = self.ensemble().as_administrator(|own, connection| {
            own.call(connection, Request::Monitor(monitor::Request::Status))
        });
        let Ok(Reply::Monitor(monitor::Reply::Status(_, codes))) = status else { panic!("{status:?}") };
        codes
            .0
            .into_iter()
            .filter_map(|(_, code)| if let Code::Maintenance(host) = code { Some(host) } else { None })
            .collect()
    }

    fn member_address(&mut self, id: u32) -> Option<SocketAddr> {
        self.ensemble().quorum.membership.addresses.get(&PeerId(id)).map(|address| address.parse().unwrap())
    }

    /// Whether the cluster has all servers of a system's machine that have their directories, at their addresses.
    fn has_servers_of(&mut self, system: usize) -> bool {
        let Some(machine) = self.machine(system) else { return false };
        let (disk, map) = (&self.systems[system].disk, self.ensembles.last().expect("a cluster").map());
        let mut present = machine
            .disks()
            .filter(|own| disk.exists(own.identity_dir()) && !machine.retired.contains(&own.id));
        present.all(|own| {
            map.data_servers.get(&DataServerId(own.id)).is_some_and(|info| info.address == own.listen)
        }) && machine.metadata.iter().all(|own| self.member_address(own.id) == Some(own.listen))
    }

    fn has_machine(&mut self, name: &str) -> bool {
        self.ensemble().map().data_servers.values().any(|info| info.host == name)
            || self
                .ensemble()
                .certificates()
                .iter()
                .any(|holder| holder.machine.as_deref() == Some(name) && !holder.revoked)
    }

    fn has_disk_at(&mut self, system: usize, mountpoint: &Path) -> bool {
        let machine = self.machine(system).unwrap_or_default();
        let mut there = machine.disks().filter(|disk| disk.mountpoint() == mountpoint);
        there.any(|disk| {
            self.ensemble().map().data_servers.get(&DataServerId(disk.id)).is_some_and(|info| info.up)
        })
    }

    /// The system, the holder, the issuer and the trust of each identity directory, clones apart.
    fn identities(&self) -> Vec<(usize, PeerIdentity, u32, Trust)> {
        let mut all = Vec::new();
        for (index, system) in self.systems.iter().enumerate().filter(|(_, own)| own.copied.is_empty()) {
            for path in system.disk.walk(Path::new("/")).iter().filter(|path| path.ends_with("tls/cert.pem"))
            {
                let read = || {
                    let der = PeerIdentity::der_of(system.disk.read(path).ok()?).ok()?;
                    let trust =
                        Trust::from_pem(system.disk.read(path.with_file_name("ca.pem")).ok()?).ok()?;
                    Some((index, PeerIdentity::from_certificate(&der).ok()?, issuer_of(&der).ok()?, trust))
                };
                all.extend(read());
            }
        }
        all
    }

    /// Whether the world is as a command that has succeeded says.
    fn has_result(&mut self, system: usize, command: &Command) -> bool {
        let (machine, name) = (self.machine(system), format!("n{}", system + 1));
        let following = machine.as_ref().and_then(|machine| machine.following);
        let own = machine.as_ref().and_then(|machine| machine.metadata.as_ref()).map(|own| PeerId(own.id));
        let lists = |named: &String| {
            machine.iter().flat_map(Machine::disks).any(|disk| disk.id.to_string() == *named)
        };
        let is_finished = !self.systems[system].disk.exists(Path::new(DEFAULT_DIR).join("joining"));
        match command {
            Command::Bootstrap { .. } => {
                is_finished && self.has_servers_of(system) && self.ensemble().authority().is_some()
            }
            Command::Join { .. } => is_finished && self.has_servers_of(system),
            Command::Leave { force } => {
                machine.is_none()
                    && self.systems[system].servers.is_empty()
                    && (*force || !self.has_machine(&name))
            }
            Command::AddDisks { disks, .. } => disks.iter().all(|disk| self.has_disk_at(system, disk)),
            Command::ReplaceDisk { old, new } => {
                new.iter().all(|new| self.has_disk_at(system, new)) && !lists(old)
            }
            Command::RemoveDisk { disk } => !lists(disk) && !self.has_disk_at(system, Path::new(disk)),
            Command::SetAddress { server: Some(id), .. } => self.systems[system]
                .disk
                .read(Path::new(DEFAULT_DIR).join("cluster.json"))
                .unwrap()
                .contains(&format!("\"id\": {id},")),
            Command::SetAddress { .. } => self.has_servers_of(system),
            Command::Rebuild => {
                let dir = &machine.as_ref().unwrap().metadata.as_ref().unwrap().dir;
                let (directory, membership) = (
                    self.record(system, dir).map(|(_, uuid)| zab::DataUuid(uuid.into())),
                    &self.ensemble().quorum.membership,
                );
                directory.is_some()
                    && membership.voters.get(&own.unwrap()).is_none_or(|bound| *bound == directory)
            }
            Command::Restore { .. } => {
                let admin = self.systems[system]
                    .disk
                    .read(Path::new(DEFAULT_DIR).join("admin/tls/ca.pem"))
                    .unwrap()
                    .to_owned();
                let ensemble = self.ensemble();
                is_finished
                    && ensemble.authority().is_none_or(|stored| stored.certificate == admin)
                    && ensemble.map().generation.number > 0
                    && ensemble.quorum.membership.voters.contains_key(&own.unwrap())
            }
            Command::RotateAuthority { without, .. } => {
                let stored = Trust::from_pem(&self.ensemble().authority().unwrap().certificate).unwrap();
                // A rotation passes a revoked server by, such as one that an interrupted `leave` has left running.
                let mut awaited = Vec::from_iter(self.servers().cloned());
                awaited.retain(|server| {
                    !without.contains(&server.duty.host) && !self.ensemble().is_revoked(&server.holder.name)
                });
                let is_current =
                    |server| self.trust_of(server).is_some_and(|(_, state)| state == stored.goal());
                stored.oldest() > 0 && !stored.is_rotating() && awaited.iter().all(is_current)
            }
            Command::Follow { .. } => {
                following.is_none()
                    || self.systems[system].servers.iter().all(|server| server.duty.role == Role::Data)
            }
            Command::CancelFollow => following.is_none(),
            Command::RemoveMachine { name } => !self.has_machine(name),
            Command::Drain { server, .. } => {
                self.ensemble().map().pgs.values().all(|config| config.in_sync_member(*server).is_none())
                    && self.data.fragments.get(server).is_none_or(|held| *held == 0)
            }
            Command::RemoveDataServer { server } => !self.ensemble().map().data_servers.contains_key(server),
            Command::ChangeMembers { change, .. } => match *change {
                MetadataChange::Add { id, address }
                | MetadataChange::Replace { id, address: Some(address) } => {
                    self.member_address(id.0) == Some(address)
                }
                MetadataChange::Remove { id } => self.member_address(id.0).is_none(),
                MetadataChange::Promote { id } => {
                    self.ensemble().quorum.membership.voters.contains_key(&PeerId(id.0))
                }
                MetadataChange::Replace { id, address: None } => self.member_address(id.0).is_some(),
            },
            Command::Maintain { host, on, .. } => self.in_maintenance().contains(host) == *on,
            Command::Stop { .. } => self.ensemble().quorum.leader.is_some(),
        }
    }
}

impl Simulation {
    /// No store is deleted while a group or a stripe needs it.
    pub(super) fn check_deletion(&self, system: usize, superblock: &Path) {
        let mut world = self.world.borrow_mut();
        let (store, fragments) = (world.store_at(system, superblock), world.data.fragments.clone());
        let name = superblock
            .ancestors()
            .nth(Path::new(SUPERBLOCK).iter().count())
            .and_then(Path::file_name)
            .unwrap();
        let server = DataServerId(name.to_string_lossy().trim_start_matches("data-").parse().unwrap());
        self.checks.borrow_mut().deletions += 1;
        for (pg, config) in &world.ensemble().map().pgs {
            assert!(
                config.in_sync.iter().all(|member| Some(member.store) != store),
                "{superblock:?} is deleted, and is in group {pg}"
            );
            assert!(
                config.certain().next().is_some(),
                "{superblock:?} is deleted while group {pg} has no current copy"
            );
        }
        assert!(
            fragments.get(&server).is_none_or(|held| *held == 0),
            "{superblock:?} is deleted with its fragments"
        );
    }

    /// A clone's store is never adopted.
    pub(super) fn check_adoption(&self, system: usize, server: u32) {
        assert!(
            !self.world.borrow().systems[system].copied.contains(&(Role::Data, server)),
            "a clone's store is adopted"
        );
    }

    /// Two quorums of one cluster never serve, and a clone never takes the place of its original.
    pub(super) fn check_invariants(&self) {
        let (mut world, mut checks) = (self.world.borrow_mut(), self.checks.borrow_mut());
        let Some(cluster) = world.ensembles.last().map(|newest| newest.cluster) else { return };
        let generations = world.ensembles.iter().filter(|ensemble| ensemble.cluster == cluster);
        checks.quorums += u64::from(generations.clone().count() > 1);
        assert!(
            generations.filter(|ensemble| ensemble.quorum.leader.is_some()).count() <= 1,
            "two quorums serve"
        );
        let copies =
            world.systems.iter().flat_map(|system| system.copied.iter().map(|server| (system.ip, *server)));
        for (ip, (role, id)) in Vec::from_iter(copies) {
            checks.clones += 1;
            let runs = world.servers().any(|server| {
                (server.duty.role, server.duty.id) == (role, id) && server.duty.listen.ip() != ip
            });
            let listed = match role {
                Role::Data => {
                    world.ensemble().map().data_servers.get(&DataServerId(id)).map(|info| info.address)
                }
                _ => world.member_address(id),
            };
            assert!(
                !runs || listed.is_none_or(|address| address.ip() != ip),
                "a clone has taken the place of {role} server {id}"
            );
        }
    }

    /// No holder trusts an authority again that it has dropped. `oldest` has what each trusted at the last check.
    pub(super) fn check_no_authority_returns(&self, oldest: &mut BTreeMap<(usize, String), u32>) {
        for (system, holder, _, trust) in self.world.borrow().identities() {
            let before = oldest.insert((system, holder.name.clone()), trust.oldest()).unwrap_or(0);
            self.checks.borrow_mut().authorities += u64::from(before > 0);
            assert!(before <= trust.oldest(), "{} trusts authority {} again", holder.name, trust.oldest());
        }
    }

    /// The cluster accepts the authority of every certificate that it has not revoked.
    pub(super) fn check_nobody_is_locked_out(&self) {
        let mut world = self.world.borrow_mut();
        if world.ensemble().quorum.leader.is_none() {
            return;
        }
        let stored = Trust::from_pem(&world.ensemble().authority().unwrap().certificate).unwrap();
        for (_, holder, issuer, _) in world.identities() {
            assert!(
                issuer >= stored.oldest() || world.ensemble().is_revoked(&holder.name),
                "{} is locked out",
                holder.name
            );
        }
    }

    /// A refusal has changed nothing, and success implies the stated result.
    pub(super) fn check_outcome(&self, system: usize, command: &Command, mode: Mode, outcome: &Outcome) {
        // A check may start the servers, and show a leader a mark.
        let changes = outcome
            .trace
            .effects
            .iter()
            .filter(|(effect, label)| *effect != Effect::Service && !label.ends_with("History(Mark"));
        match &outcome.result {
            Some(Ok(())) if mode == Mode::Apply => {
                self.checks.borrow_mut().successes += 1;
                assert!(
                    self.world.borrow_mut().has_result(system, command),
                    "n{}: {command:?} has succeeded without its result",
                    system + 1
                );
            }
            Some(result)
                if result.as_ref().map_or_else(|error| error.kind() == ErrorKind::Refused, |()| true) =>
            {
                self.checks.borrow_mut().refusals += 1;
                assert_eq!(
                    changes.count(),
                    0,
                    "{command:?} was refused or a dry run, and has done {:?}",
                    outcome.trace.effects
                );
            }
            _ => {}
        }
    }
}
