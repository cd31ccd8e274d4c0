//! A mount's process: the real client on a paused runtime, which runs only when it is stepped.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Once};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use fs_client::client::Client;
use fs_client::fs::{FsConfig, ZabFs};
use fs_client::fuse::Filesystem;
use fs_client::meta::{MetaClient, MetaConfig, Session};
use fs_client::mount_options::{CacheMode, CacheOptions};
use fs_client::simulation::{self, Machine};
use protocol::InodeId;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{LocalSet, yield_now};

use super::env::Env;
use super::invariant::Invariant;
use super::kernel::Message;

/// The clocks of a machine.
pub(super) struct Clock {
    env: Rc<Env>,
    /// Microseconds that they count in a millisecond.
    rate: u64,
    /// Simulated milliseconds that the machine was suspended.
    pub(super) suspended_ms: Cell<u64>,
}

/// CLOCK_BOOTTIME when the world begins.
const BOOTED: Duration = Duration::from_secs(1_000);

impl Clock {
    pub(super) fn new(env: Rc<Env>, rate: u64) -> Self {
        Self { env, rate, suspended_ms: Cell::new(0) }
    }

    pub(super) fn monotonic(&self) -> Duration {
        self.boottime() - self.suspended()
    }

    /// The simulated time at which CLOCK_BOOTTIME has this value.
    pub(super) fn time_of(&self, boottime: Duration) -> u64 {
        boottime.saturating_sub(BOOTED).as_micros() as u64 / self.rate
    }
}

impl Machine for Clock {
    fn boottime(&self) -> Duration {
        BOOTED + Duration::from_micros(self.env.time.get() * self.rate)
    }

    fn suspended(&self) -> Duration {
        Duration::from_micros(self.suspended_ms.get() * self.rate)
    }

    fn random(&self) -> u128 {
        u128::from(self.env.below(u64::MAX)) << 64 | u128::from(self.env.below(u64::MAX))
    }

    fn status_field(&self, thread: u32, field: &str) -> Option<String> {
        (field == "Tgid:" && super::scheduler::is_of_daemon(thread))
            .then(|| simulation::DAEMON_PID.to_string())
    }

    fn note_race(&self, race: simulation::Race) {
        self.env.races.borrow_mut().insert(race);
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

thread_local! {
    /// tokio catches the panics of tasks.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

fn notice_panics() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            print(panic);
        }));
    });
}

/// What the engine serves.
#[derive(Clone)]
enum FrontEnd {
    Mount(Rc<ZabFs>),
    Library(Client),
}

pub(super) struct Daemon {
    clock: Rc<Clock>,
    /// What the runtime's clock stands at.
    monotonic: Duration,
    woken: Arc<Woken>,
    front_end: FrontEnd,
    meta: Rc<MetaClient>,
    /// What a command starts its own session with.
    commands: (Rc<dyn simulation::Network>, MetaConfig),
    tasks: LocalSet,
    runtime: Runtime,
}

impl Daemon {
    /// Without a `kernel` it is a client of the library.
    pub(super) fn start(
        clock: Rc<Clock>,
        [network, commands]: [Rc<dyn simulation::Network>; 2],
        kernel: Option<Rc<dyn simulation::Kernel>>,
        meta: MetaConfig,
        cache: &CacheOptions,
    ) -> Self {
        notice_panics();
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let (runtime, tasks) = (runtime.expect("a runtime without I/O needs no resources"), LocalSet::new());
        let (host, mountpoint) = (meta.info.host.clone(), meta.info.mountpoint.clone());
        let mut commands = (commands, meta.clone());
        commands.1.info.mountpoint = "(command)".into();
        let config = FsConfig {
            root: InodeId::ROOT,
            read_only: false,
            host,
            mountpoint,
            relatime: false,
            timeout: None,
        };
        let (front_end, meta) = simulation::run_on(clock.clone(), || {
            let _contexts = (runtime.enter(), tasks.enter());
            let Some(kernel) = kernel else {
                let (client, meta) =
                    simulation::start_library(network, meta, cache.mode.unwrap_or(CacheMode::Strict));
                return (FrontEnd::Library(client), meta);
            };
            let fs = simulation::start(network, kernel, meta, config);
            fs.set_cache_options(cache);
            let meta = simulation::meta(&fs).clone();
            (FrontEnd::Mount(fs), meta)
        });
        Self {
            monotonic: clock.monotonic(),
            clock,
            woken: Arc::new(Woken(true.into())),
            front_end,
            meta,
            commands,
            tasks,
            runtime,
        }
    }

    pub(super) fn client(&self) -> Option<Client> {
        if let FrontEnd::Library(client) = &self.front_end { Some(client.clone()) } else { None }
    }

    pub(super) fn set_write_through(&self, is_on: bool, is_always: bool) {
        if let FrontEnd::Mount(fs) = &self.front_end {
            simulation::set_write_through(fs, is_on);
            if is_on && is_always {
                simulation::always_write_through(fs);
            }
        }
    }

    pub(super) fn session(&self) -> Option<Session> {
        self.meta.session()
    }

    pub(super) fn is_stopped(&self) -> bool {
        simulation::is_session_stopped(&self.meta)
    }

    pub(super) fn resume(&self) {
        let front_end = self.front_end.clone();
        self.tasks.spawn_local(async move {
            match front_end {
                FrontEnd::Mount(fs) => simulation::resume(&fs),
                FrontEnd::Library(client) => client.resume().await.expect("the client is open"),
            }
        });
    }

    pub(super) fn make_exclusive(&self, is_granted: Rc<Cell<Option<bool>>>) {
        let meta = self.meta.clone();
        self.tasks.spawn_local(async move { is_granted.set(Some(simulation::make_exclusive(&meta).await)) });
    }

    pub(super) fn is_attached(&self) -> bool {
        self.meta.leader_address().is_some()
    }

    /// Whether a task is ready to run.
    pub(super) fn is_woken(&self) -> bool {
        self.woken.0.load(Ordering::Relaxed)
    }

    /// Reads a message of the kernel.
    pub(super) fn receive(&self, message: Message) {
        if let Message::Program(program) = message {
            let (network, config) = self.commands.clone();
            self.tasks.spawn_local(async move { program(simulation::start_command(network, config)).await });
            return;
        }
        let FrontEnd::Mount(fs) = self.front_end.clone() else { return };
        self.tasks.spawn_local(async move {
            match message {
                Message::Forget { node, lookups } => fs.forget(node, lookups),
                Message::Command(command) => command(simulation::snapshot_reader(&fs)).await,
                Message::Program(_) => unreachable!("it was started above"),
                Message::Request { header, operation, opcode, reply } => {
                    let _ = reply.send(simulation::serve(fs, header, operation, opcode).await);
                }
            }
        });
    }

    /// Moves the runtime's clock to the present, and runs until every task waits.
    pub(super) fn run(&mut self) {
        let now = self.clock.monotonic();
        let passed = now - std::mem::replace(&mut self.monotonic, now);
        let (woken, tasks, waker) = (&self.woken, &mut self.tasks, Waker::from(self.woken.clone()));
        let running = async {
            if !passed.is_zero() {
                tokio::time::advance(passed).await;
            }
            while woken.0.swap(false, Ordering::Relaxed) {
                let mut context = Context::from_waker(&waker);
                let _ = poll_fn(|_| Poll::Ready(Pin::new(&mut *tasks).poll(&mut context))).await;
                // Lets the runtime wake the tasks that yielded.
                yield_now().await;
            }
        };
        simulation::run_on(self.clock.clone(), || self.runtime.block_on(running));
        if HAS_PANICKED.take() {
            self.clock.env.fail(Invariant::NoUnexpectedError, "the client panicked");
        }
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Destructors of the client read clocks and start tasks.
        let _context = self.runtime.enter();
        simulation::run_on(self.clock.clone(), || drop(std::mem::take(&mut self.tasks)));
    }
}
