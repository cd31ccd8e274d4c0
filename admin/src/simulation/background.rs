//! The upkeep, the supervisor and the scheduled backups.

use super::process::Process;
use super::scenarios::{BACKUP, STATE, add_disk, restore, set_address};
use super::{Simulation, block_on};
use crate::client::Order;
use crate::command::{Command, Source};
use crate::env::Env;
use crate::{Backups, LocalMachine, Supervision, Upkeep};
use protocol::DataServerId;
use protocol::settings::{BACKUP_INTERVAL, BACKUP_KEEP, METRICS_PORT};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

impl Simulation {
    fn env(self: &Rc<Self>, system: usize) -> Env {
        Process::new(self, system, None).env()
    }

    fn configure(self: &Rc<Self>, name: &'static str, value: &'static str) {
        self.on(0, |facts| facts.cluster().order(Order::Configure(name, Some(value))));
        self.settle();
    }

    fn text(&self, system: usize, path: &str) -> String {
        self.world.borrow().systems[system].disk.read(path).unwrap().to_owned()
    }

    fn backups(&self) -> Vec<String> {
        let dir = Path::new(STATE).join("backups");
        let names = self.world.borrow().systems[0].disk.list(&dir).unwrap_or_default();
        names.iter().map(|name| dir.join(name).display().to_string()).collect()
    }

    fn is_up(&self, server: u32) -> bool {
        self.world
            .borrow_mut()
            .ensemble()
            .map()
            .data_servers
            .get(&DataServerId(server))
            .is_some_and(|info| info.up)
    }
}

#[test]
fn backups_are_made_and_thinned_and_only_the_machines_own() {
    let simulation = Simulation::cluster(1);
    simulation.configure(BACKUP_INTERVAL, "10s");
    simulation.configure(BACKUP_KEEP, "2");
    let mut backups = Backups::within(simulation.env(0));
    let mut make = || (block_on(backups.make()), simulation.backups().len()).1;
    assert_eq!([make(), make()], [1, 1], "the second is not due");
    simulation.put(0, &format!("{STATE}/backups/notes.bak"), Some(""));
    assert_eq!([(); 3].map(|()| (simulation.settle(), make()).1), [3; 3]);
    simulation.world.borrow_mut().systems[0].free_bytes = 0;
    assert_eq!((simulation.settle(), make()).1, 2, "a full disk keeps the newest");
    simulation.must(0, &restore(Source::Latest, &[], true));
}

#[test]
fn the_last_whole_backup_outlives_newer_damaged_ones() {
    let simulation = Simulation::cluster(1);
    simulation.configure(BACKUP_INTERVAL, "10s");
    let mut backups = Backups::within(simulation.env(0));
    (0..4).for_each(|_| _ = (block_on(backups.make()), simulation.settle()));
    let all = simulation.backups();
    all[2..].iter().for_each(|newer| simulation.put(0, newer, Some("rot")));
    simulation.configure(BACKUP_KEEP, "2");
    block_on(backups.thin());
    assert_eq!(simulation.backups(), all[..2]);
}

#[test]
fn a_backup_that_the_leader_does_not_begin_is_a_failure_only_after_a_minute() {
    let simulation = Simulation::cluster(2);
    simulation.configure(BACKUP_INTERVAL, "1h");
    simulation.stop_serving(0, false);
    let mut backups = Backups::within(simulation.env(1));
    let pauses = [1, 30, 40]
        .map(|seconds| (simulation.pass(Duration::from_secs(seconds)), block_on(backups.make()).as_secs()).1);
    assert_eq!(pauses, [1, 1, 60]);
}

#[test]
fn certificates_are_renewed_and_a_missing_one_is_fetched() {
    let simulation = Simulation::cluster(1);
    let (client, before) =
        ("/etc/zabfs/client/tls/cert.pem", simulation.text(0, "/etc/zabfs/admin/tls/cert.pem"));
    simulation.erase(0, "/etc/zabfs/client");
    let due = simulation.on(0, |facts| Ok(facts.identity(Path::new("/etc/zabfs/admin/tls"))?.renewal_time()));
    simulation.world.borrow_mut().data.epoch = due.unwrap();
    simulation.pass(Duration::from_secs(6));
    assert!(
        simulation.text(0, "/etc/zabfs/admin/tls/cert.pem") != before
            && !simulation.text(0, client).is_empty()
    );
    simulation.stop_serving(0, false);
    let mut mount = Upkeep::within(simulation.env(0), false);
    assert_eq!([(); 3].map(|()| block_on(mount.round()).as_secs()), [1, 2, 4], "a failed renewal backs off");
}

#[test]
fn a_machine_follows_its_name_and_its_disks() {
    let simulation = Simulation::cluster(3);
    simulation.must(2, &set_address("n3", None));
    simulation.must(2, &add_disk("/srv/b", false));
    simulation.stop_serving(2, true);
    simulation.change_ip(2, 33);
    simulation.move_disk(2, (2, "/srv/b"));
    simulation.settle();
    assert_eq!(
        simulation.world.borrow_mut().ensemble().members().members[2].address,
        Some(([10, 0, 0, 33], 7101).into())
    );
    let disks = block_on(LocalMachine(simulation.env(2)).disks()).unwrap();
    assert!(
        simulation.is_up(3)
            && disks.iter().all(|disk| disk.is_present && disk.mountpoint == Path::new("/srv/b")),
        "{disks:?}"
    );
}

#[test]
fn two_disks_swap_their_mountpoints() {
    let simulation = Simulation::cluster(1);
    simulation.must(0, &add_disk("/srv/b", false));
    simulation.stop_serving(0, true);
    for (from, to) in [("/srv/a/data-1", "/srv/b/data-1"), ("/srv/b/data-2", "/srv/a/data-2")] {
        simulation.copy((0, from), (0, to));
        simulation.erase(0, from);
    }
    simulation.settle();
    assert!(simulation.is_up(1) && simulation.is_up(2));
}

#[test]
fn machines_take_turns_for_a_new_setting() {
    let simulation = Simulation::cluster(3);
    simulation.on(0, |facts| facts.cluster().order(Order::Configure(METRICS_PORT, Some("9700"))));
    let switched = || {
        simulation
            .world
            .borrow()
            .systems
            .iter()
            .filter(|own| own.servers.iter().any(|server| server.duty.metrics_port.is_some()))
            .count()
    };
    let mut counts = Vec::from_iter((0..80).map(|_| (simulation.pass(super::TICK), switched()).1));
    counts.dedup();
    assert!(counts.ends_with(&[1, 2, 3]), "{counts:?}");
}

#[test]
fn one_supervisor_runs_and_announces_its_stop() {
    let simulation = Simulation::cluster(2);
    let second = block_on(Supervision::within(simulation.env(1))).err().unwrap();
    assert!(second.to_string().contains("another 'zabfs serve' runs"), "{second}");
    simulation.stop_serving(1, false);
    let supervision = block_on(Supervision::within(simulation.env(1))).unwrap();
    assert!(block_on(supervision.announce_stop()));
    simulation.stop_serving(0, false);
    assert!(!block_on(supervision.announce_stop()));
}

#[test]
fn a_removed_machine_notices() {
    let simulation = Simulation::cluster(4);
    simulation.must(0, &Command::RemoveMachine { name: "n4".into() });
    let mut upkeep = Upkeep::within(simulation.env(3), true);
    block_on(upkeep.round());
    assert!(upkeep.problem().is_some());
}

#[test]
fn a_restored_cluster_is_told_of_the_disks_that_were_replaced_since() {
    let simulation = Simulation::cluster(2);
    simulation.back_up(0);
    simulation.must(1, &super::scenarios::replace_disk("2", Some("/srv/b")));
    simulation.must(1, &Command::Follow { host: None, force: true });
    simulation.must(0, &restore(Source::File(BACKUP.into()), &[], true));
    simulation.settle();
    assert!(
        simulation.is_up(3)
            && !simulation.world.borrow_mut().ensemble().map().data_servers.contains_key(&DataServerId(2))
    );
}
