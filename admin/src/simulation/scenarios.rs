//! Clusters in the situations for which each command is meant. The systems are numbered from 0, and named from `n1`.

use super::process::Process;
use super::world::World;
use super::{Flaws, Simulation, block_on};
use crate::client::Order;
use crate::command::{Command, Site, Source};
use crate::machine::certificates;
use crate::machine::state::DEFAULT_DIR;
use crate::plan::{Facts, Plan, action};
use protocol::access::{Token, TokenTerms};
use protocol::call::Request;
use protocol::identity::Role;
use protocol::meta::{MetaRequest, MetadataChange, PoolChange, PoolSettings};
use protocol::{DataServerId, MetadataServerId, cold, monitor};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

pub(super) const STATE: &str = "/var/lib/zabfs";
pub(super) const BACKUP: &str = "/srv/c/backup";
pub(super) const MINUTE: Duration = Duration::from_secs(60);

/// A command, and the world in which it is about to run.
pub(super) struct Scenario {
    pub(super) simulation: Rc<Simulation>,
    pub(super) system: usize,
    pub(super) command: Command,
    /// What the operator does when it has ended.
    pub(super) sequel: fn(&Rc<Simulation>),
}

pub(super) fn site(disks: &[&str]) -> Site {
    Site {
        state: STATE.into(),
        disks: disks.iter().map(Into::into).collect(),
        base_port: 7100,
        ..Site::default()
    }
}

pub(super) fn add_disk(disk: &str, take_back: bool) -> Command {
    Command::AddDisks { disks: vec![disk.into()], take_back }
}

pub(super) fn replace_disk(old: &str, new: Option<&str>) -> Command {
    Command::ReplaceDisk { old: old.into(), new: new.map(Into::into) }
}

pub(super) fn restore(source: Source, lost: &[&str], force: bool) -> Command {
    Command::Restore {
        site: site(&[]),
        source,
        lost: lost.iter().map(|name| (*name).to_owned()).collect(),
        force,
        keys: Default::default(),
    }
}

pub(super) fn rotate(compromised: bool, without: &[&str]) -> Command {
    let without = without.iter().map(|name| (*name).to_owned()).collect();
    Command::RotateAuthority { site: None, compromised, without, timeout: Some(MINUTE) }
}

pub(super) fn set_address(address: &str, server: Option<u32>) -> Command {
    Command::SetAddress { address: address.parse().unwrap(), server }
}

pub(super) fn change_members(change: MetadataChange) -> Command {
    Command::ChangeMembers { change, timeout: Duration::from_secs(5) }
}

impl Simulation {
    pub(super) fn empty() -> Rc<Self> {
        Self::new(World::new(6), Flaws::default())
    }

    /// A cluster of so many machines, each with a metadata server and the disk `/srv/a`.
    pub(super) fn cluster(machines: usize) -> Rc<Self> {
        let simulation = Self::empty();
        simulation.must(0, &Command::Bootstrap { site: site(&["/srv/a"]), uses: 1, ttl_s: 60 });
        (1..machines).for_each(|system| _ = simulation.must(system, &simulation.join(&["/srv/a"], &[])));
        simulation.settle();
        simulation
    }

    /// Long enough for sessions to end, for groups to move, and for a round of the upkeep.
    pub(super) fn settle(self: &Rc<Self>) {
        self.pass(Duration::from_secs(12));
    }

    /// Serves a planner on a system, for what the scenario needs beside the command.
    pub(super) fn on<T>(self: &Rc<Self>, system: usize, planner: impl Fn(&Facts) -> Plan<T>) -> T {
        block_on(Process::new(self, system, None).env().drive(planner)).unwrap()
    }

    pub(super) fn token(self: &Rc<Self>, system: usize, lifetime_s: Option<u64>) -> Token {
        let terms = TokenTerms {
            roles: vec![Role::Metadata, Role::Data, Role::Client],
            uses: 1,
            ttl_s: 3600,
            lifetime_s,
            ..TokenTerms::default()
        };
        self.on(system, |facts| facts.cluster().create_token(terms.clone()).cloned())
    }

    pub(super) fn join(self: &Rc<Self>, disks: &[&str], roles: &[Role]) -> Command {
        Command::Join {
            site: site(disks),
            token: self.token(0, None),
            roles: roles.to_vec(),
            replace: None,
            take_back: false,
        }
    }

    pub(super) fn order(&self, request: MetaRequest) {
        self.world
            .borrow_mut()
            .ensemble()
            .as_administrator(|own, connection| own.meta(connection, request))
            .unwrap();
    }

    pub(super) fn set_pool_size(self: &Rc<Self>, size: u32) {
        let settings = PoolSettings { size: Some(size), min_size: Some(1), ..PoolSettings::default() };
        self.order(MetaRequest::ChangePool {
            nonce: size.into(),
            change: PoolChange::Set { name: "data".into(), settings },
        });
        self.settle();
    }

    /// Gives the pool an erasure code, and each data server fragments.
    pub(super) fn add_stripes(self: &Rc<Self>) {
        let pool = PoolChange::Set { name: "data".into(), settings: PoolSettings::default() };
        let change = cold::Request::Change {
            nonce: 9,
            pool,
            settings: vec![cold::Setting::Erasure(Some(cold::Code::new(2, 1)))],
        };
        {
            let mut world = self.world.borrow_mut();
            world
                .ensemble()
                .as_administrator(|own, connection| {
                    own.call(connection, Request::Monitor(monitor::Request::Cold(change)))
                })
                .unwrap();
            world.data.fragments = world.ensemble().map().data_servers.keys().map(|id| (*id, 5)).collect();
        }
        self.settle();
    }

    pub(super) fn put(&self, system: usize, path: &str, text: Option<&str>) {
        let now = self.world.borrow().wall();
        self.world.borrow_mut().systems[system].disk.put(path, text, now);
    }

    /// Removes a directory, and with it the servers in it.
    pub(super) fn erase(&self, system: usize, dir: &str) {
        let own = &mut self.world.borrow_mut().systems[system];
        own.disk.erase(dir);
        own.servers.retain(|server| !server.duty.dir.starts_with(dir));
    }

    pub(super) fn copy(&self, (from, source): (usize, &str), (to, target): (usize, &str)) {
        let mut world = self.world.borrow_mut();
        let disk = world.systems[from].disk.clone();
        world.systems[to].disk.copy(&disk, source, target);
    }

    /// Takes the disk `/srv/a` out of one system, and mounts it in another. An empty one takes its place.
    pub(super) fn move_disk(&self, from: usize, to: (usize, &str)) {
        self.copy((from, "/srv/a"), to);
        self.erase(from, "/srv/a");
        self.put(from, "/srv/a", None);
    }

    /// Installs a new operating system, which keeps only the further disks.
    pub(super) fn reinstall(&self, system: usize) {
        self.stop_serving(system, false);
        [DEFAULT_DIR, STATE, "/etc/systemd/system/zabfs.service"]
            .into_iter()
            .for_each(|path| self.erase(system, path));
        self.world.borrow_mut().systems[system].is_enabled = false;
    }

    /// Makes `clone` a copy of a machine, with its `/etc/machine-id` or not.
    pub(super) fn clone_machine(&self, original: usize, clone: usize, keeps_id: bool) {
        let id = keeps_id.then_some("/etc/machine-id");
        for path in [DEFAULT_DIR, STATE, "/srv/a", "/etc/systemd"].into_iter().chain(id) {
            self.copy((original, path), (clone, path));
        }
        let mut world = self.world.borrow_mut();
        world.systems[clone].copied =
            world.systems[original].servers.iter().map(|server| (server.duty.role, server.duty.id)).collect();
    }

    pub(super) fn change_ip(&self, system: usize, last_byte: u8) {
        self.world.borrow_mut().systems[system].ip = [10, 0, 0, last_byte].into();
    }

    pub(super) fn back_up(self: &Rc<Self>, system: usize) {
        self.on(system, |facts| facts.cluster().back_up(BACKUP.into(), 0));
    }

    /// The upkeep is slow to simulate, and runs only in the scenarios that depend on it, and in the seeded runs.
    fn before(self: Rc<Self>, system: usize, command: Command) -> Scenario {
        self.runs_upkeep.set(matches!(
            command,
            Command::Restore { .. } | Command::RotateAuthority { compromised: false, .. }
        ));
        Scenario { simulation: self, system, command, sequel: |_| () }
    }
}

pub(super) fn bootstrap_with_two_disks() -> Scenario {
    Simulation::empty()
        .before(0, Command::Bootstrap { site: site(&["/srv/a", "/srv/b"]), uses: 4, ttl_s: 3600 })
}

pub(super) fn join_as_a_server() -> Scenario {
    let simulation = Simulation::cluster(2);
    let mut join = simulation.join(&["/srv/a"], &[]);
    if let Command::Join { site, token, .. } = &mut join {
        (site.address, site.foreground) = (Some("n3".parse().unwrap()), true);
        token.servers.insert(0, "n1:7101".parse().unwrap());
    }
    simulation.before(2, join)
}

pub(super) fn join_as_a_client() -> Scenario {
    let simulation = Simulation::cluster(1);
    let join = simulation.join(&[], &[Role::Client]);
    simulation.before(1, join)
}

pub(super) fn join_in_the_place_of_its_lost_system() -> Scenario {
    let simulation = Simulation::cluster(3);
    simulation.reinstall(2);
    simulation.settle();
    let token = simulation.token(0, None);
    simulation.before(
        2,
        Command::Join {
            site: site(&["/srv/a"]),
            token,
            roles: Vec::new(),
            replace: Some("n3".into()),
            take_back: false,
        },
    )
}

pub(super) fn join_with_expired_certificates() -> Scenario {
    let simulation = Simulation::cluster(1);
    let join = |token| Command::Join {
        site: site(&[]),
        token,
        roles: vec![Role::Data],
        replace: None,
        take_back: false,
    };
    simulation.must(1, &join(simulation.token(0, Some(10))));
    simulation.stop_serving(1, false);
    simulation.pass(Duration::from_secs(30));
    let join = join(simulation.token(0, None));
    simulation.before(1, join)
}

pub(super) fn leave_as_the_leader() -> Scenario {
    let simulation = Simulation::cluster(4);
    simulation.must(0, &Command::Maintain { host: "n1".into(), on: true, force: false });
    simulation.before(0, Command::Leave { force: false })
}

pub(super) fn leave_after_a_removal() -> Scenario {
    let simulation = Simulation::cluster(4);
    simulation.must(0, &Command::RemoveMachine { name: "n4".into() });
    simulation.before(3, Command::Leave { force: false })
}

/// The clone joins afterwards, while its original is down.
pub(super) fn leave_on_a_clone() -> Scenario {
    let simulation = Simulation::cluster(2);
    simulation.clone_machine(1, 4, false);
    simulation.stop_serving(1, false);
    simulation.settle();
    let sequel =
        |simulation: &Rc<Simulation>| _ = simulation.must(4, &simulation.join(&["/srv/a"], &[Role::Data]));
    Scenario { sequel, ..simulation.before(4, Command::Leave { force: true }) }
}

pub(super) fn add_two_disks() -> Scenario {
    Simulation::cluster(1)
        .before(0, Command::AddDisks { disks: vec!["/srv/b".into(), "/srv/c".into()], take_back: false })
}

/// The new machine has no administrator's certificate.
pub(super) fn add_the_disk_of_another_machine() -> Scenario {
    let simulation = Simulation::cluster(1);
    (1..3).for_each(|system| _ = simulation.must(system, &simulation.join(&["/srv/a"], &[Role::Data])));
    simulation.move_disk(1, (2, "/srv/b"));
    simulation.before(2, add_disk("/srv/b", false))
}

pub(super) fn take_back_a_lost_disk() -> Scenario {
    let simulation = Simulation::cluster(2);
    simulation.set_pool_size(1);
    simulation.move_disk(1, (0, "/srv/b"));
    simulation.settle();
    simulation.order(MetaRequest::DeclareLost { nonce: 1, server: DataServerId(2) });
    simulation.before(0, add_disk("/srv/b", true))
}

pub(super) fn replace_the_only_disk() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.on(0, |facts| facts.cluster().order(Order::SetClass(DataServerId(1), "ssd".into())));
    simulation.before(0, replace_disk("1", Some("/srv/b")))
}

pub(super) fn replace_a_dead_disk() -> Scenario {
    let simulation = Simulation::cluster(2);
    simulation.erase(1, "/srv/a/data-2");
    simulation.settle();
    simulation.before(1, replace_disk("/srv/a", None))
}

pub(super) fn remove_a_disk_with_fragments() -> Scenario {
    let simulation = Simulation::cluster(3);
    simulation.must(2, &add_disk("/srv/b", false));
    simulation.add_stripes();
    simulation.before(2, Command::RemoveDisk { disk: "/srv/a".into() })
}

pub(super) fn move_a_voter() -> Scenario {
    let simulation = Simulation::cluster(3);
    simulation.change_ip(1, 22);
    simulation.before(1, set_address("10.0.0.22", None))
}

pub(super) fn move_the_only_machine_to_its_name() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.change_ip(0, 11);
    simulation.before(0, set_address("n1", None))
}

pub(super) fn point_a_client_to_a_server() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.must(1, &simulation.join(&[], &[Role::Client]));
    simulation.before(1, set_address("10.0.0.11", Some(1)))
}

pub(super) fn rebuild_a_damaged_server() -> Scenario {
    let simulation = Simulation::cluster(3);
    simulation.erase(2, "/var/lib/zabfs/metadata-3/tls");
    simulation.stop_serving(2, true);
    simulation.settle();
    simulation.before(2, Command::Rebuild)
}

pub(super) fn restore_the_survivor() -> Scenario {
    let simulation = Simulation::cluster(3);
    [1, 2].into_iter().for_each(|lost| simulation.stop_serving(lost, false));
    simulation.pass(Duration::from_secs(1));
    simulation.before(0, restore(Source::Survivor, &["n2", "n3"], false))
}

pub(super) fn restore_a_backup_with_a_follower() -> Scenario {
    let simulation = Simulation::cluster(2);
    simulation.back_up(0);
    simulation.must(1, &Command::Follow { host: None, force: false });
    simulation.before(0, restore(Source::File(BACKUP.into()), &[], true))
}

pub(super) fn restore_on_a_machine_without_metadata() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.must(1, &simulation.join(&["/srv/a"], &[Role::Data]));
    simulation.settle();
    simulation.back_up(0);
    simulation.copy((0, BACKUP), (1, BACKUP));
    simulation.stop_serving(0, false);
    simulation.before(1, restore(Source::File(BACKUP.into()), &["n1"], false))
}

pub(super) fn restore_on_a_new_system() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.back_up(0);
    simulation.reinstall(0);
    simulation.before(
        0,
        Command::Restore {
            site: site(&["/srv/a"]),
            source: Source::File(BACKUP.into()),
            lost: Vec::new(),
            force: false,
            keys: Default::default(),
        },
    )
}

pub(super) fn restore_a_backup_of_a_replaced_authority() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.back_up(0);
    simulation.must(0, &rotate(false, &[]));
    simulation.before(0, restore(Source::File(BACKUP.into()), &[], true))
}

/// One machine is away, and the operator has certificates that were issued offline.
pub(super) fn rotate_the_authority() -> Scenario {
    let simulation = Simulation::cluster(2);
    simulation.must(2, &simulation.join(&[], &[Role::Client]));
    simulation.on(0, |facts| {
        let authority = facts.cluster().authority()?;
        let offline = facts.once(action::certify(
            authority,
            &certificates::holder("offline", Role::Client, 9),
            None,
        ))?;
        facts.once(action::install(Path::new("/srv/c/site/offline/tls"), offline.clone()))?;
        facts.once(action::write_authority(Path::new("/srv/c/site/ca"), authority)).copied()
    });
    let mut command = rotate(false, &["n3"]);
    if let Command::RotateAuthority { site, .. } = &mut command {
        *site = Some("/srv/c/site".into());
    }
    simulation.before(0, command)
}

pub(super) fn replace_a_compromised_authority() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.must(1, &simulation.join(&[], &[Role::Client]));
    let holder = certificates::holder("thief", Role::Admin, 9);
    let thief = simulation
        .on(0, |facts| facts.once(action::certify(facts.cluster().authority()?, &holder, None)).cloned());
    simulation.on(0, |facts| {
        let cluster = facts.cluster().probing(thief.clone(), facts.listed_servers()?.to_vec());
        cluster.order(Order::Revoke("n1.admin-1".into()))
    });
    simulation.before(0, rotate(true, &[]))
}

pub(super) fn join_after_a_missed_rotation() -> Scenario {
    let simulation = Simulation::cluster(1);
    simulation.must(1, &simulation.join(&["/srv/a"], &[Role::Data]));
    simulation.stop_serving(1, false);
    simulation.must(0, &rotate(false, &["n2"]));
    let join = simulation.join(&[], &[]);
    simulation.before(1, join)
}

pub(super) fn follow_another_host() -> Scenario {
    Simulation::cluster(2).before(1, Command::Follow { host: Some("n3".parse().unwrap()), force: false })
}

pub(super) fn cancel_following() -> Scenario {
    let simulation = Simulation::cluster(2);
    simulation.must(1, &Command::Follow { host: None, force: true });
    simulation.before(1, Command::CancelFollow)
}

pub(super) fn remove_a_machine() -> Scenario {
    Simulation::cluster(4).before(0, Command::RemoveMachine { name: "n2".into() })
}

pub(super) fn drain_a_server_with_fragments() -> Scenario {
    let simulation = Simulation::cluster(4);
    simulation.add_stripes();
    simulation.before(0, Command::Drain { server: DataServerId(2), timeout: Some(MINUTE) })
}

pub(super) fn remove_a_drained_server() -> Scenario {
    let (simulation, server) = (Simulation::cluster(4), DataServerId(2));
    simulation.must(0, &Command::Drain { server, timeout: None });
    simulation.before(0, Command::RemoveDataServer { server })
}

pub(super) fn add_an_observer() -> Scenario {
    Simulation::cluster(1).before(
        0,
        change_members(MetadataChange::Add {
            id: MetadataServerId(7),
            address: ([10, 0, 0, 7], 7101).into(),
        }),
    )
}

pub(super) fn promote_an_observer() -> Scenario {
    Simulation::cluster(2).before(0, change_members(MetadataChange::Promote { id: MetadataServerId(2) }))
}

pub(super) fn remove_the_leader() -> Scenario {
    Simulation::cluster(3).before(1, change_members(MetadataChange::Remove { id: MetadataServerId(1) }))
}

pub(super) fn bind_a_new_directory() -> Scenario {
    let simulation = Simulation::cluster(3);
    super::world::STATE_FILES.iter().for_each(|name| {
        simulation.erase(2, &Path::new(STATE).join("metadata-3").join(name).to_string_lossy())
    });
    simulation.stop_serving(2, true);
    simulation.settle();
    simulation.before(
        0,
        change_members(MetadataChange::Replace {
            id: MetadataServerId(3),
            address: Some(([10, 0, 0, 3], 7101).into()),
        }),
    )
}

pub(super) fn begin_maintenance() -> Scenario {
    let simulation = Simulation::cluster(4);
    simulation.add_stripes();
    simulation.before(0, Command::Maintain { host: "n2".into(), on: true, force: false })
}

pub(super) fn end_maintenance() -> Scenario {
    let simulation = Simulation::cluster(3);
    simulation.must(0, &Command::Maintain { host: "n3".into(), on: true, force: false });
    simulation.stop_serving(2, false);
    simulation.settle();
    simulation.before(0, Command::Maintain { host: "n3".into(), on: false, force: false })
}

pub(super) fn prepare_a_stop() -> Scenario {
    Simulation::cluster(1).before(0, Command::Stop { cancel: false, timeout: MINUTE })
}

pub(super) fn cancel_a_stop() -> Scenario {
    let simulation = prepare_a_stop().simulation;
    simulation.must(0, &Command::Stop { cancel: false, timeout: MINUTE });
    simulation.before(0, Command::Stop { cancel: true, timeout: MINUTE })
}
