//! Runs the procedures on simulated systems, against the real metadata core and with real certificates.
//!
//! | module | what |
//! |---|---|
//! | `disk`, `ensemble`, `world` | file systems, metadata servers and data servers |
//! | `process`, `network` | the traits of `env`, and the faults |
//! | `resources` | the locks and ports that processes hold |
//! | `invariants` | what has to hold after every effect, and after every command |
//! | `scenarios`, `sweep` | a situation for each command, which is interrupted after every effect |
//! | `refusals`, `background`, `seeded` | commands that must fail; the upkeep; random commands with random faults |

mod background;
mod disk;
mod ensemble;
mod invariants;
mod network;
mod process;
mod refusals;
mod resources;
mod scenarios;
mod seeded;
mod sweep;
mod world;

use crate::command::{Command, Mode};
use crate::env::{Env, Host};
use crate::error::Result;
use crate::machine::service::PAUSE;
use crate::runner::Runner;
use crate::{Supervision, Upkeep};
use invariants::Checks;
use process::{Fault, Process, Trace};
use resources::{Resource, Resources};
use std::cell::{Cell, RefCell};
use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use world::World;

const TICK: Duration = Duration::from_millis(250);
/// A supervisor whose system has not changed looks again after this time.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// Deliberate flaws, which show that the checks can fail, or that they do not depend on something.
#[derive(Clone, Copy, Default)]
struct Flaws {
    discards_journal: bool,
    discards_syncs: bool,
    /// No server answers the question whether it runs, as if a command did not ask.
    hides_originals: bool,
    /// Every sentence of a server is replaced by gibberish.
    garbles_messages: bool,
    /// A process keeps the port that it has tested, until it ends.
    keeps_tested_port: bool,
}

/// The two parts of a system's `zabfs serve`. Each is taken out while it runs.
#[derive(Default)]
struct Daemon {
    supervision: Option<Supervision>,
    is_supervising: bool,
    /// When the supervisor looks next, and whether a pause was asked for when it last did.
    look: (Duration, bool),
    upkeep: Option<Upkeep>,
    next_round: Duration,
}

type Interlude = Box<dyn FnOnce(&Rc<Simulation>)>;

struct Simulation {
    world: RefCell<World>,
    resources: Resources,
    /// The number of processes so far.
    processes: Cell<u64>,
    daemons: RefCell<Vec<Daemon>>,
    flaws: Flaws,
    runs_upkeep: Cell<bool>,
    /// What happens after so many more requests and pauses, between two steps of a command.
    interlude: RefCell<Option<(usize, Interlude)>>,
    checks: RefCell<Checks>,
}

/// How a command has ended.
struct Outcome {
    /// `None` if it was killed, or has lost its power.
    result: Option<Result>,
    trace: Trace,
}

/// Nothing in the simulation waits for a waker.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        if let Poll::Ready(value) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return value;
        }
    }
}

/// A simulated system, for tests of single functions.
pub(crate) fn with_host<T>(test: impl FnOnce(&dyn Host) -> T) -> T {
    test(&Process::new(&Simulation::new(World::new(1), Flaws::default()), 0, None))
}

/// The environment of a process on a simulated system.
pub(crate) fn with_env(test: impl AsyncFnOnce(&Env)) {
    block_on(test(&Process::new(&Simulation::new(World::new(1), Flaws::default()), 0, None).env()));
}

impl Simulation {
    fn new(world: World, flaws: Flaws) -> Rc<Self> {
        let daemons = RefCell::new(world.systems.iter().map(|_| Daemon::default()).collect());
        let (resources, processes, interlude, checks) = Default::default();
        Rc::new(Self {
            world: world.into(),
            resources,
            processes,
            daemons,
            flaws,
            runs_upkeep: true.into(),
            interlude,
            checks,
        })
    }

    /// A copy of the world, once that has a leader again.
    fn fork(&self, flaws: Flaws) -> Rc<Self> {
        let fork = Self::new(self.world.borrow_mut().fork(), flaws);
        fork.runs_upkeep.set(self.runs_upkeep.get());
        fork.pass(TICK);
        fork
    }

    fn word(&self, message: &str) -> String {
        if self.flaws.garbles_messages {
            format!("{:x}", protocol::crc32c::crc32c(message.as_bytes()))
        } else {
            message.to_owned()
        }
    }

    /// Has a system's supervisor look at its files again.
    fn touch(&self, system: usize) {
        self.daemons.borrow_mut()[system].look.0 = Duration::ZERO;
    }

    /// Ends `zabfs serve` and its servers.
    fn stop_serving(&self, system: usize, restarts: bool) {
        let own = &mut self.world.borrow_mut().systems[system];
        (own.is_served, own.is_foreground, own.servers) = (restarts, false, Vec::new());
        self.daemons.borrow_mut()[system] = Daemon::default();
    }

    fn run_interlude(self: &Rc<Self>) {
        match self.interlude.take() {
            Some((0, interlude)) => interlude(self),
            waiting => {
                *self.interlude.borrow_mut() = waiting.map(|(steps, interlude)| (steps - 1, interlude))
            }
        }
    }

    /// Lets time pass, in which all servers and daemons run.
    fn pass(self: &Rc<Self>, duration: Duration) {
        let uptime = || self.world.borrow().data.uptime;
        let end = uptime() + duration;
        loop {
            let next = TICK * (uptime().as_millis() / TICK.as_millis() + 1) as u32;
            self.world.borrow_mut().data.uptime = next.min(end).max(uptime());
            if next > end {
                return;
            }
            let systems = self.world.borrow().systems.len();
            (0..systems).for_each(|system| self.supervise(system, next));
            self.world.borrow_mut().tick();
            self.check_invariants();
            (0..systems).filter(|_| self.runs_upkeep.get()).for_each(|system| self.keep_up(system, next));
        }
    }

    /// As the loop of `zabfs serve`, whose servers start and stop at once.
    fn supervise(self: &Rc<Self>, system: usize, now: Duration) {
        let is_paused = self.resources.is_held(system, &Resource::machine_lock(PAUSE));
        let supervision = {
            let daemon = &mut self.daemons.borrow_mut()[system];
            if !self.world.borrow().systems[system].is_served
                || daemon.is_supervising
                || (now < daemon.look.0 && is_paused == daemon.look.1)
            {
                return;
            }
            (daemon.is_supervising, daemon.look) = (true, (now + IDLE_INTERVAL, is_paused));
            daemon.supervision.take()
        };
        let mut supervision = supervision
            .or_else(|| block_on(Supervision::within(Process::new(self, system, None).env())).ok());
        if !supervision.as_mut().is_some_and(|own| self.reconcile(system, own)) {
            return self.stop_serving(system, false);
        }
        let daemon = &mut self.daemons.borrow_mut()[system];
        (daemon.supervision, daemon.is_supervising) = (supervision, false);
    }

    /// Returns false once the machine has left.
    fn reconcile(&self, system: usize, supervision: &mut Supervision) -> bool {
        let Some(duties) = block_on(supervision.duties(true)) else { return false };
        self.world.borrow_mut().systems[system].servers.retain(|server| duties.contains(&server.duty));
        for duty in duties {
            let runs = self.world.borrow().systems[system].servers.iter().any(|server| server.duty == duty);
            if !runs && block_on(supervision.admit(&duty)).is_ok() {
                self.check_server_start(system, &duty);
                self.world.borrow_mut().start(system, duty);
            }
        }
        true
    }

    fn keep_up(self: &Rc<Self>, system: usize, now: Duration) {
        let upkeep = {
            let daemon = &mut self.daemons.borrow_mut()[system];
            if daemon.supervision.is_none() || now < daemon.next_round {
                return;
            }
            daemon.next_round = Duration::MAX;
            daemon.upkeep.take()
        };
        let mut upkeep =
            upkeep.unwrap_or_else(|| Upkeep::within(Process::new(self, system, None).env(), true));
        // The others wait meanwhile, or rounds that pause would nest without end.
        self.runs_upkeep.set(false);
        let pause = block_on(upkeep.round());
        self.runs_upkeep.set(true);
        let daemon = &mut self.daemons.borrow_mut()[system];
        (daemon.upkeep, daemon.next_round) = (Some(upkeep), self.world.borrow().data.uptime + pause);
    }

    /// Runs a command on a system, with a fault after the effect of that number.
    fn attempt(
        self: &Rc<Self>,
        system: usize,
        command: &Command,
        mode: Mode,
        fault: Option<(usize, Fault)>,
    ) -> Outcome {
        let process = Process::new(self, system, fault);
        let run = AssertUnwindSafe(|| block_on(Runner::new(&process.env()).run(command, mode)));
        let result =
            std::panic::catch_unwind(run).map_err(|cause| cause.downcast::<Fault>().map(|fault| *fault));
        let result = match result {
            Ok(result) => Some(result),
            Err(Ok(fault)) => {
                self.interrupt(system, fault);
                None
            }
            Err(Err(panic)) => std::panic::resume_unwind(panic),
        };
        if result != Some(Ok(())) && self.world.borrow().systems[system].is_foreground {
            self.stop_serving(system, false);
        }
        let outcome = Outcome { result, trace: process.trace.take() };
        self.check_outcome(system, command, mode, &outcome);
        outcome
    }

    fn interrupt(&self, system: usize, fault: Fault) {
        if fault == Fault::PowerCut {
            let is_enabled = self.world.borrow().systems[system].is_enabled;
            self.stop_serving(system, is_enabled);
            self.world.borrow_mut().systems[system].disk.cut_power(|| false);
        }
    }

    /// Runs a command that has to succeed.
    #[track_caller]
    fn must(self: &Rc<Self>, system: usize, command: &Command) -> Trace {
        let outcome = self.attempt(system, command, Mode::Apply, None);
        assert_eq!(outcome.result, Some(Ok(())), "n{}: {command:?}", system + 1);
        outcome.trace
    }
}
