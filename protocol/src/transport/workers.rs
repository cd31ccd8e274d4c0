//! Spreads busy connections over threads.
//!
//! A connection's task encrypts, decrypts and sends. It runs on its process's main thread while it moves small messages,
//! because waking another thread costs more than such a message. While it moves bulk data it runs on a network thread, which
//! also assembles its large frames. Meanwhile one more thread receives the socket's packets.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use tokio::runtime::{Builder, Handle};

use super::socket;

/// Most network threads of a process.
pub const NETWORK_THREADS_MAX: usize = 64;
/// Most that a process takes by default.
const DEFAULT_MAX: usize = 8;
/// Cores that the default leaves to the main thread and the disks' threads.
const CORES_RESERVED: usize = 2;

/// Frames of at least so many bytes are bulk data.
const BULK_FRAME_BYTES: usize = 32 << 10;
/// A connection is judged by its bulk data in so much time.
const WINDOW: Duration = Duration::from_millis(100);
/// The same on a worker. A stream goes from server to server, so each connection has pauses.
const WORKER_WINDOW: Duration = Duration::from_millis(500);
/// It moves away at the first number of bytes per second, and back below the second.
const BUSY_RATES: (f64, f64) = (30e6, 8e6);
/// With this variable, any bulk data moves a connection. Tests set it, since a development build seldom reaches those rates.
static IS_EAGER: LazyLock<bool> = LazyLock::new(|| std::env::var_os("ZABFS_EAGER_NETWORK_THREADS").is_some());

/// `usize::MAX` until it is set.
static WANTED: AtomicUsize = AtomicUsize::new(usize::MAX);
static WORKERS: OnceLock<Vec<Worker>> = OnceLock::new();
static RECEIVER: LazyLock<Option<Worker>> = LazyLock::new(|| Worker::start("udp-receive".to_owned()));

thread_local! {
    /// Of the task that quinn is about to spawn.
    static STARTING: Cell<Option<Placement>> = const { Cell::new(None) };
}

/// Sets how many threads busy connections are spread over; 0 keeps all on the thread of their endpoint. The default is the
/// number of cores less two, and at most eight. Call it before binding an endpoint.
pub fn set_network_threads(count: usize) {
    WANTED.store(count.min(NETWORK_THREADS_MAX), Ordering::Relaxed);
}

fn wanted() -> usize {
    static DEFAULT: OnceLock<usize> = OnceLock::new();
    match WANTED.load(Ordering::Relaxed) {
        usize::MAX => {
            *DEFAULT.get_or_init(|| default_for(std::thread::available_parallelism().map_or(1, usize::from)))
        }
        count => count,
    }
}

fn default_for(cores: usize) -> usize {
    cores.saturating_sub(CORES_RESERVED).min(DEFAULT_MAX)
}

#[derive(Debug)]
struct Worker {
    runtime: Handle,
    tasks: AtomicUsize,
}

impl Worker {
    fn start(name: String) -> Option<Self> {
        let started = Builder::new_current_thread().enable_all().build().and_then(|runtime| {
            let handle = runtime.handle().clone();
            let run = move || runtime.block_on(std::future::pending::<()>());
            std::thread::Builder::new().name(name).spawn(run)?;
            Ok(Self { runtime: handle, tasks: AtomicUsize::new(0) })
        });
        started.inspect_err(|error| tracing::warn!("cannot start a network thread: {error}")).ok()
    }

    /// The one with the fewest tasks. The threads start with the first busy connection.
    fn least_busy() -> Option<&'static Self> {
        let start = |number| Self::start(format!("network-{number}"));
        let workers = WORKERS.get_or_init(|| (0..wanted()).map_while(start).collect());
        workers.iter().min_by_key(|worker| worker.tasks.load(Ordering::Relaxed))
    }
}

/// A connection's place on a worker.
#[derive(Debug)]
struct Seat(&'static Worker, Traffic);

impl Seat {
    fn on(worker: &'static Worker, traffic: &Traffic) -> Self {
        worker.tasks.fetch_add(1, Ordering::Relaxed);
        traffic.0.load.0.fetch_add(1, Ordering::Relaxed);
        *traffic.worker() = Some(worker);
        Self(worker, traffic.clone())
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let Self(worker, traffic) = self;
        worker.tasks.fetch_sub(1, Ordering::Relaxed);
        traffic.0.load.0.fetch_sub(1, Ordering::Relaxed);
        *traffic.worker() = None;
    }
}

/// How many connections of one endpoint are on workers.
#[derive(Clone, Debug, Default)]
pub(super) struct Load(Arc<AtomicUsize>);

impl Load {
    /// Ties this counter to the task of the endpoint that `start` makes.
    pub(super) fn attach<T>(&self, start: impl FnOnce() -> T) -> T {
        Placement::Endpoint { load: self.clone(), is_away: false }.attach(start)
    }
}

/// A connection's bulk data, and the thread that it runs on.
#[derive(Clone, Debug, Default)]
pub(super) struct Traffic(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// In the present window.
    bytes: AtomicUsize,
    worker: Mutex<Option<&'static Worker>>,
    load: Load,
}

impl Traffic {
    pub(super) fn new(load: &Load) -> Self {
        Self(Arc::new(Shared { load: load.clone(), ..Shared::default() }))
    }

    /// Ties this counter to the task of the connection that `start` begins.
    pub(super) fn attach<T>(&self, start: impl FnOnce() -> T) -> T {
        Placement::Connection { meter: Meter { traffic: self.clone(), since: Instant::now() }, seat: None }
            .attach(start)
    }

    fn worker(&self) -> std::sync::MutexGuard<'_, Option<&'static Worker>> {
        self.0.worker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Its network thread, while it has one.
    pub(super) fn runtime(&self) -> Option<&'static Handle> {
        self.worker().map(|worker| &worker.runtime)
    }

    /// Counts a frame's payload, sent or received.
    pub(super) fn note(&self, bytes: usize) {
        if bytes >= BULK_FRAME_BYTES {
            self.0.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
struct Meter {
    traffic: Traffic,
    since: Instant,
}

impl Meter {
    /// At the end of a window, whether the task belongs on a worker.
    fn judge(&mut self, now: Instant, is_on_worker: bool) -> Option<bool> {
        let least = if is_on_worker { WORKER_WINDOW } else { WINDOW };
        let window = Some(now - self.since).filter(|window| *window >= least)?;
        self.since = now;
        let rate = self.traffic.0.bytes.swap(0, Ordering::Relaxed) as f64 / window.as_secs_f64();
        let busy = if is_on_worker { BUSY_RATES.1 } else { BUSY_RATES.0 };
        Some(rate >= busy || (rate > 0.0 && *IS_EAGER))
    }
}

type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Where a task runs, and what moves it.
enum Placement {
    Connection { meter: Meter, seat: Option<Seat> },
    Endpoint { load: Load, is_away: bool },
}

impl Placement {
    fn attach<T>(self, start: impl FnOnce() -> T) -> T {
        STARTING.set(Some(self));
        let started = start();
        STARTING.set(None);
        started
    }

    /// The runtime that the task has to move to now.
    fn next<'a>(&mut self, home: &'a Handle) -> Option<&'a Handle> {
        match self {
            Self::Connection { meter, seat } => match meter.judge(Instant::now(), seat.is_some())? {
                true if seat.is_some() => None,
                true => Some(&seat.insert(Seat::on(Worker::least_busy()?, &meter.traffic)).0.runtime),
                false => seat.take().map(|_| home),
            },
            Self::Endpoint { load, is_away } => {
                let is_busy = load.0.load(Ordering::Relaxed) > 0;
                let runtime = if is_busy { &RECEIVER.as_ref()?.runtime } else { home };
                (std::mem::replace(is_away, is_busy) != is_busy).then_some(runtime)
            }
        }
    }
}

/// Wakes a task wherever it runs by now: quinn's endpoint keeps its first waker for good.
#[derive(Default)]
struct Forwarder(AtomicWaker);

impl Wake for Forwarder {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

/// One of quinn's tasks that moves between threads.
struct Task {
    driver: Driver,
    home: Handle,
    placement: Placement,
    forwarder: Arc<Forwarder>,
}

/// Runs one of quinn's tasks, at first on the current runtime.
pub(super) fn spawn(mut driver: Driver) {
    let home = Handle::current();
    match STARTING.take().filter(|_| wanted() > 0) {
        Some(placement) => {
            Task { driver, home: home.clone(), placement, forwarder: Arc::default() }.run_on(&home)
        }
        None => {
            drop(home.spawn(std::future::poll_fn(move |cx| socket::batched(|| driver.as_mut().poll(cx)))))
        }
    }
}

impl Task {
    fn run_on(mut self, runtime: &Handle) {
        runtime.spawn(async move {
            let waker = Waker::from(self.forwarder.clone());
            let next = std::future::poll_fn(|cx| {
                self.forwarder.0.register(cx.waker());
                if socket::batched(|| self.driver.as_mut().poll(&mut Context::from_waker(&waker))).is_ready()
                {
                    return Poll::Ready(None);
                }
                self.placement.next(&self.home).map_or(Poll::Pending, |next| Poll::Ready(Some(next.clone())))
            });
            if let Some(next) = next.await {
                self.run_on(&next);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after so many frames of this size in each [`WINDOW`].
    fn verdict(frames: usize, bytes: usize, is_on_worker: bool) -> bool {
        let mut meter = Meter { traffic: Traffic::default(), since: Instant::now() };
        let window = if is_on_worker { WORKER_WINDOW } else { WINDOW };
        (0..frames * (window.as_millis() / WINDOW.as_millis()) as usize)
            .for_each(|_| meter.traffic.note(bytes));
        assert_eq!(meter.judge(meter.since + window / 2, is_on_worker), None);
        meter.judge(meter.since + window, is_on_worker).unwrap()
    }

    #[test]
    fn bulk_moves_away_and_small_messages_stay_or_return() {
        assert!(verdict(10, 1 << 20, false));
        assert!(!verdict(100_000, 4096, false), "however many small messages there are");
        assert!(!verdict(100_000, 4096, true));
        assert_eq!([false, true].map(|is_on_worker| verdict(2, 1 << 20, is_on_worker)), [false, true]);
    }

    #[tokio::test]
    async fn an_endpoint_moves_while_one_of_its_connections_is_away() {
        let (load, home) = (Load::default(), Handle::current());
        let (traffic, mut endpoint) = (Traffic::new(&load), Placement::Endpoint { load, is_away: false });
        let mut moves_home = || endpoint.next(&home).map(|next| next.id() == home.id());
        assert_eq!(moves_home(), None);
        let seat = Seat::on(RECEIVER.as_ref().expect("a thread starts"), &traffic);
        assert_eq!((moves_home(), moves_home(), traffic.runtime().is_some()), (Some(false), None, true));
        drop(seat);
        assert_eq!((moves_home(), traffic.runtime().is_some()), (Some(true), false));
    }

    #[test]
    fn the_default_follows_the_cores() {
        assert_eq!([1, 2, 4, 8, 64].map(default_for), [0, 0, 2, 6, 8]);
    }
}
