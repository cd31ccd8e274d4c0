//! The locks and ports that simulated processes hold, and the invariant that none keeps a server from starting.

use super::scenarios::{self, Scenario};
use super::{Flaws, Simulation};
use crate::Duty;
use crate::machine::service;
use crate::machine::state::DEFAULT_DIR;
use crate::plan::action::lock_path;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Something that only one process of a system can have.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Lock(PathBuf),
    Port(SocketAddr),
}

impl Resource {
    /// The lock `locks/NAME` of the machine's directory.
    pub(super) fn machine_lock(name: &str) -> Self {
        Self::Lock(lock_path(Path::new(DEFAULT_DIR), name))
    }

    /// Whether it is a lock by which commands take turns. Neither `zabfs serve` nor a server uses those.
    fn is_between_commands(&self) -> bool {
        let is_running =
            |path: &Path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("run-"));
        *self == Self::machine_lock("disks") || matches!(self, Self::Lock(path) if is_running(path))
    }
}

/// The number of the process that holds each resource, by system.
#[derive(Clone, Default)]
pub(super) struct Resources(Rc<RefCell<BTreeMap<(usize, Resource), u64>>>);

/// A held resource. Dropping it frees the resource.
pub(super) struct Held(Resources, (usize, Resource));

impl Drop for Held {
    fn drop(&mut self) {
        self.0.0.borrow_mut().remove(&self.1);
    }
}

impl Resources {
    pub(super) fn is_held(&self, system: usize, resource: &Resource) -> bool {
        self.0.borrow().contains_key(&(system, resource.clone()))
    }

    pub(super) fn take(&self, system: usize, process: u64, resource: Resource) -> Held {
        let holder = self.0.borrow_mut().insert((system, resource.clone()), process);
        assert!(holder.is_none(), "{resource:?} is taken twice");
        Held(self.clone(), (system, resource))
    }
}

impl Simulation {
    /// A process that starts the servers holds nothing that they could need. systemd would fail that start.
    pub(super) fn check_service_start(&self, process: u64) {
        self.checks.borrow_mut().starts += 1;
        for ((_, resource), _) in self.resources.0.borrow().iter().filter(|(_, holder)| **holder == process) {
            assert!(resource.is_between_commands(), "the servers are started by a holder of {resource:?}");
        }
    }

    /// No process holds the port of a server that the supervisor starts.
    pub(super) fn check_server_start(&self, system: usize, duty: &Duty) {
        let is_held = self.resources.is_held(system, &Resource::Port(duty.listen));
        assert!(!is_held, "{} server {} starts while a command holds its port", duty.role, duty.id);
    }
}

fn run_keeping_tested_ports(Scenario { simulation, system, command, .. }: Scenario) {
    simulation.fork(Flaws { keeps_tested_port: true, ..Flaws::default() }).must(system, &command);
}

#[test]
#[should_panic(expected = "the servers are started by a holder of Port")]
fn a_join_that_keeps_the_tested_port_is_noticed() {
    run_keeping_tested_ports(scenarios::join_as_a_server());
}

#[test]
#[should_panic(expected = "starts while a command holds its port")]
fn a_new_disk_whose_tested_port_is_kept_is_noticed() {
    run_keeping_tested_ports(scenarios::add_two_disks());
}

#[test]
#[should_panic(expected = "the servers are started by a holder of Lock")]
fn a_start_during_a_pause_is_noticed() {
    let simulation = Simulation::cluster(1);
    simulation.stop_serving(0, false);
    simulation.on(0, |facts| service::pause_metadata(facts).and_then(|()| service::start(facts)));
}
