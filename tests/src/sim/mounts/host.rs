//! A machine with one mount: its kernel, its processes and the mount's daemon.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use fs_client::meta::{MetaConfig, Session};
use fs_client::mount_options::{CacheMode, CacheOptions, ErrorMode};
use protocol::meta::ClientInfo;

use super::daemon::{Clock, Daemon};
use super::env::Env;
use super::kernel::{Caller, Kernel, Notifier};
use super::library::Library;
use super::link::Endpoint;
use super::losses::Cause;
use super::process::{Process, Status};
use super::snapshots;
use super::workloads::durability::{self, Owned};
use super::workloads::{fenced, files, locks, names, objects, private, quota};

/// The daemon's timers fire at most so late: with requests in flight, and without.
const TICK_MS: [u64; 2] = [10, 50];

/// From the start of a mount until it is killed.
struct Mounted {
    kernel: Rc<Kernel>,
    daemon: Daemon,
    endpoint: Rc<Endpoint>,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        self.kernel.executor.clear();
        self.endpoint.outbox.take();
    }
}

pub(super) struct Host {
    id: u32,
    /// It has no mount, and its processes use the client library.
    pub(super) is_library: bool,
    env: Rc<Env>,
    servers: Rc<RefCell<Vec<SocketAddr>>>,
    pub(super) clock: Rc<Clock>,
    pub(super) session_timeout_ms: u64,
    pub(super) status: Rc<Status>,
    pub(super) owned: Rc<Owned>,
    /// The mark beside its certificate, in a world with accidents.
    pub(super) history: Option<Rc<protocol::history::Memory>>,
    counter: Rc<objects::Counter>,
    mounted: Option<Mounted>,
    /// Until then the daemon does not run.
    frozen_until: u64,
    /// Until then nothing runs: the machine is suspended, or the mount is gone.
    off_until: u64,
    /// When its owner resumes the mount, which is stopped.
    resumes_at: Option<u64>,
    /// Its earliest wake-up in the world's queue.
    pub(super) scheduled: Option<u64>,
}

impl Host {
    pub(super) fn new(
        id: u32,
        (is_full, is_library): (bool, bool),
        env: &Rc<Env>,
        servers: &Rc<RefCell<Vec<SocketAddr>>>,
    ) -> Self {
        Self {
            id,
            is_library,
            env: env.clone(),
            servers: servers.clone(),
            clock: Rc::new(Clock::new(env.clone(), 990 + env.below(21))),
            session_timeout_ms: env.pick(&[4_000, 10_000, 10_000]),
            status: Rc::new(Status::new(is_full, env.chance(300) && !is_library)),
            owned: Rc::default(),
            history: None,
            counter: Rc::default(),
            mounted: None,
            frozen_until: 0,
            off_until: 0,
            resumes_at: None,
            scheduled: None,
        }
    }

    fn mount(&mut self) {
        let (mount, clock) = (self.id, self.clock.clone());
        let kernel = Kernel::new(self.env.clone(), mount, self.status.is_full, clock.clone());
        let endpoint = |commands| {
            Rc::new(Endpoint {
                mount,
                clock: clock.clone(),
                servers: self.servers.clone(),
                history: self.history.clone(),
                outbox: RefCell::default(),
                grants: RefCell::default(),
                commands,
            })
        };
        let commands = endpoint(None);
        let endpoint = endpoint(Some(commands.clone()));
        let config = MetaConfig {
            addresses: self.servers.borrow().clone(),
            session_timeout: Duration::from_millis(self.session_timeout_ms),
            info: ClientInfo {
                host: format!("client{mount}"),
                pid: 1,
                mountpoint: if self.is_library { "(library)" } else { "/mnt" }.to_owned(),
            },
        };
        let cache = CacheOptions {
            mode: Some(if self.status.is_full { CacheMode::Full } else { CacheMode::Strict }),
            errors: if self.status.continues { ErrorMode::Continue } else { ErrorMode::RemountRo },
            ..CacheOptions::default()
        };
        let notifier = (!self.is_library).then(|| Rc::new(Notifier(kernel.clone())) as _);
        let daemon = Daemon::start(clock, [endpoint.clone(), commands], notifier, config, &cache);
        daemon.client().into_iter().for_each(|client| _ = kernel.library.set(Library::new(client)));
        self.mounted = Some(Mounted { kernel, daemon, endpoint });
        for _ in 0..2 {
            self.spawn(|process| names::run(process.impatient()));
            self.spawn(|process| files::run(process.impatient()));
        }
        self.spawn(names::keep_open);
        if !self.is_library {
            self.spawn(files::map);
        }
        self.spawn(|process| locks::run(process.impatient()));
        self.spawn(quota::run);
        for _ in 0..if self.is_library { 2 } else { 0 } {
            self.spawn(|process| objects::count(process, self.counter.clone()));
        }
        if !self.is_library {
            self.spawn(fenced::run);
        }
        if self.status.is_full {
            self.spawn(files::read);
        }
        if let Some(journal) = self.env.journals.borrow().get(&mount) {
            self.spawn(|process| private::run(process, journal.clone()));
        }
        if let Some(album) = self.env.album.get() {
            self.spawn(|process| snapshots::write(process, album.clone()));
            self.spawn(|process| snapshots::restore(process, album.clone()));
            self.spawn(|process| snapshots::read(process, album.clone()));
            if !self.is_library {
                self.spawn(|process| snapshots::keep(process, album.clone()));
                self.spawn(|process| snapshots::mirror(process, album.clone()));
            }
        }
        if self.env.has_contents {
            self.spawn(|process| durability::run(process, self.owned.clone()));
        }
    }

    /// Starts a process, if the machine has its mount.
    pub(super) fn spawn<F: Future<Output = ()> + 'static>(&self, program: impl FnOnce(Process) -> F) {
        let Some(Mounted { kernel, .. }) = &self.mounted else { return };
        let caller = Caller { pid: self.env.fresh_value() as u32, uid: 0, gid: 0 };
        kernel.executor.spawn(program(Process {
            env: self.env.clone(),
            kernel: kernel.clone(),
            status: self.status.clone(),
            caller,
        }));
    }

    /// Runs whatever can run now. Returns the endpoint, with what the daemon has sent.
    pub(super) fn step(&mut self) -> Option<Rc<Endpoint>> {
        let time = self.env.time.get();
        if time < self.off_until {
            return None;
        }
        if self.mounted.is_none() {
            self.mount();
        }
        let Mounted { kernel, daemon, endpoint } = self.mounted.as_mut()?;
        kernel.executor.run(time);
        let mut has_work = time >= self.frozen_until;
        if has_work && self.resumes_at.take_if(|at| *at <= time).is_some() {
            self.env.log(|| format!("mount {} is resumed", self.id));
            daemon.resume();
            self.status.resumptions.set(self.status.resumptions.get() + 1);
            let last = self.status.lost.borrow().last().copied();
            self.status.lost.borrow_mut().extend(last);
        }
        while has_work {
            kernel.queue.take().into_iter().for_each(|message| daemon.receive(message));
            daemon.run();
            let session = daemon.session().map(|session| session.id);
            if let Some(lost) = self.status.session.replace(session).filter(|old| Some(*old) != session) {
                self.status.lost.borrow_mut().push(lost);
                self.status.note_loss(&self.env, self.id, Cause::Session);
            }
            self.status.is_stopped.set(daemon.is_stopped());
            if daemon.is_stopped() && self.resumes_at.is_none() {
                self.resumes_at = Some(time + 1 + self.env.below(self.env.pick(&[500, 5_000, 10_000])));
            }
            if self.status.has_unread_refusal.take() {
                self.status.note_loss(&self.env, self.id, Cause::NoSpace);
            }
            kernel.executor.run(time);
            has_work = daemon.is_woken() || !kernel.queue.borrow().is_empty();
        }
        Some(endpoint.clone())
    }

    pub(super) fn wakes_at(&self) -> u64 {
        let time = self.env.time.get();
        let Some(Mounted { kernel, .. }) = self.mounted.as_ref().filter(|_| time >= self.off_until) else {
            return self.off_until;
        };
        let tick = TICK_MS[usize::from(kernel.in_flight.get() == 0)];
        let daemon = if time < self.frozen_until { self.frozen_until } else { time + tick };
        kernel.executor.next_timer().map_or(daemon, |timer| timer.min(daemon))
    }

    pub(super) fn set_detached(&self, is_detached: bool) {
        self.mounted.iter().for_each(|mounted| mounted.kernel.is_detached.set(is_detached));
    }

    pub(super) fn set_overloaded(&self, is_overloaded: bool) {
        self.mounted.iter().for_each(|mounted| mounted.kernel.scheduler.is_overloaded.set(is_overloaded));
    }

    pub(super) fn set_write_through(&self, is_on: bool) {
        if let Some(Mounted { kernel, daemon, .. }) = &self.mounted {
            kernel.writes_through.set(is_on);
            daemon.set_write_through(is_on, is_on && kernel.is_full && kernel.env.chance(500));
        }
    }

    pub(super) fn make_exclusive(&self, is_granted: Rc<Cell<Option<bool>>>) {
        self.mounted.as_ref().expect("the cluster has healed").daemon.make_exclusive(is_granted);
    }

    pub(super) fn session(&self) -> Option<Session> {
        self.mounted.as_ref()?.daemon.session()
    }

    pub(super) fn extend_horizon(&self, until: Duration) {
        if let Some(Mounted { kernel, .. }) = &self.mounted {
            self.status.note_renewal(&self.env);
            kernel.horizon.set(kernel.horizon.get().max(until));
        }
    }

    /// Whether the machine and the daemon run.
    pub(super) fn runs(&self) -> bool {
        self.mounted.is_some() && self.env.time.get() >= self.frozen_until.max(self.off_until)
    }

    /// Whether the mount is attached and no process uses it.
    pub(super) fn is_idle(&self) -> bool {
        self.runs()
            && self.status.active.get() == 0
            && !self.status.is_stopped.get()
            && self.mounted.as_ref().is_some_and(|mounted| mounted.daemon.is_attached())
    }

    /// SIGSTOP: the kernel and its timeouts go on.
    pub(super) fn freeze(&mut self, until: u64) {
        self.status.note_stall(&self.env, until, false);
        self.frozen_until = until;
    }

    /// Everything stops, CLOCK_MONOTONIC too.
    pub(super) fn suspend(&mut self, until: u64) {
        self.status.note_stall(&self.env, until, true);
        self.clock.suspended_ms.set(self.clock.suspended_ms.get() + until - self.env.time.get());
        self.off_until = until;
    }

    /// The daemon and the processes end, and a new mount starts at `until`.
    pub(super) fn kill(&mut self, until: u64) {
        self.status.lost.borrow_mut().extend(self.status.session.take());
        self.status.kills.set(self.status.kills.get() + 1);
        self.status.note_loss(&self.env, self.id, Cause::Session);
        self.status.has_dropped_work.set(false);
        self.status.is_stopped.set(false);
        (self.mounted, self.resumes_at) = (None, None);
        self.status.writers.take();
        self.env.history.borrow_mut().lock_holders.retain(|_, (mount, _)| *mount != self.id);
        self.off_until = until;
    }

    pub(super) fn describe(&self) -> String {
        let waiting = self.mounted.as_ref().map_or(0, |mounted| mounted.kernel.in_flight.get());
        let (id, session, active) = (self.id, self.status.session.get(), self.status.active.get());
        format!(
            "mount {id}: session {session:?}, {active} active processes, {waiting} requests and notifications in flight"
        )
    }
}
