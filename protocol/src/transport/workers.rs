//! Spreads busy connections over threads.
//!
//! A connection's task encrypts, decrypts and sends. It runs on its process's main thread while it moves small messages,
//! because waking another thread costs more than such a message. While it moves bulk data it runs on a network thread.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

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
/// It moves away at the first number of bytes per second, and back below the second.
const BUSY_RATES: (f64, f64) = (30e6, 8e6);
/// With this variable, any bulk data moves a connection. Tests set it, since a development build seldom reaches those rates.
static IS_EAGER: LazyLock<bool> = LazyLock::new(|| std::env::var_os("ZABFS_EAGER_NETWORK_THREADS").is_some());

/// `usize::MAX` until it is set.
static WANTED: AtomicUsize = AtomicUsize::new(usize::MAX);
static WORKERS: OnceLock<Vec<Worker>> = OnceLock::new();

thread_local! {
    /// Of the connection whose task quinn is about to spawn.
    static STARTING: Cell<Option<Traffic>> = const { Cell::new(None) };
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

struct Worker {
    runtime: Handle,
    tasks: AtomicUsize,
}

impl Worker {
    fn start(number: usize) -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let run = move || runtime.block_on(std::future::pending::<()>());
        std::thread::Builder::new().name(format!("network-{number}")).spawn(run)?;
        Ok(Self { runtime: handle, tasks: AtomicUsize::new(0) })
    }

    /// The one with the fewest tasks. The threads start with the first busy connection.
    fn least_busy() -> Option<&'static Self> {
        let start = |number| {
            Self::start(number)
                .inspect_err(|error| tracing::warn!("cannot start a network thread: {error}"))
                .ok()
        };
        let workers = WORKERS.get_or_init(|| (0..wanted()).map_while(start).collect());
        workers.iter().min_by_key(|worker| worker.tasks.load(Ordering::Relaxed))
    }
}

/// A task's place on a worker.
struct Seat(&'static Worker);

impl Seat {
    fn on(worker: &'static Worker) -> Self {
        worker.tasks.fetch_add(1, Ordering::Relaxed);
        Self(worker)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.tasks.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A connection's bulk data in the present window, in bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct Traffic(Arc<AtomicUsize>);

impl Traffic {
    /// Ties this counter to the task of the connection that `start` begins.
    pub(super) fn attach<T>(&self, start: impl FnOnce() -> T) -> T {
        STARTING.set(Some(self.clone()));
        let started = start();
        STARTING.set(None);
        started
    }

    /// Counts a frame's payload, sent or received.
    pub(super) fn note(&self, bytes: usize) {
        if bytes >= BULK_FRAME_BYTES {
            self.0.fetch_add(bytes, Ordering::Relaxed);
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
        let window = Some(now - self.since).filter(|window| *window >= WINDOW)?;
        self.since = now;
        let rate = self.traffic.0.swap(0, Ordering::Relaxed) as f64 / window.as_secs_f64();
        let busy = if is_on_worker { BUSY_RATES.1 } else { BUSY_RATES.0 };
        Some(rate >= busy || (rate > 0.0 && *IS_EAGER))
    }
}

type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

/// One of quinn's tasks.
struct Task {
    /// Taken when the task moves.
    driver: Option<Driver>,
    home: Handle,
    seat: Option<Seat>,
    /// `None` if it never moves.
    meter: Option<Meter>,
}

/// Runs one of quinn's tasks, at first on the current runtime.
pub(super) fn spawn(driver: Driver) {
    let meter =
        STARTING.take().filter(|_| wanted() > 0).map(|traffic| Meter { traffic, since: Instant::now() });
    tokio::spawn(Task { driver: Some(driver), home: Handle::current(), seat: None, meter });
}

impl Future for Task {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Self { driver, home, seat, meter } = &mut *self;
        let Some(running) = driver else { return Poll::Ready(()) };
        if socket::batched(|| running.as_mut().poll(cx)).is_ready() {
            return Poll::Ready(());
        }
        let is_on_worker = seat.is_some();
        let seat = match meter.as_mut().and_then(|meter| meter.judge(Instant::now(), is_on_worker)) {
            Some(true) if !is_on_worker && let Some(worker) = Worker::least_busy() => Some(Seat::on(worker)),
            Some(false) if is_on_worker => None,
            _ => return Poll::Pending,
        };
        // The new task is polled at once, which gives quinn its waker.
        let runtime = seat.as_ref().map_or(&*home, |seat| &seat.0.runtime).clone();
        runtime.spawn(Task { driver: driver.take(), home: home.clone(), seat, meter: meter.take() });
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after a window with so many frames of this size.
    fn verdict(frames: usize, bytes: usize, is_on_worker: bool) -> bool {
        let mut meter = Meter { traffic: Traffic::default(), since: Instant::now() };
        (0..frames).for_each(|_| meter.traffic.note(bytes));
        assert_eq!(meter.judge(meter.since + WINDOW / 2, is_on_worker), None);
        meter.judge(meter.since + WINDOW, is_on_worker).unwrap()
    }

    #[test]
    fn bulk_moves_away_and_small_messages_stay_or_return() {
        assert!(verdict(10, 1 << 20, false));
        assert!(!verdict(100_000, 4096, false), "however many small messages there are");
        assert!(!verdict(100_000, 4096, true));
        assert_eq!([false, true].map(|is_on_worker| verdict(2, 1 << 20, is_on_worker)), [false, true]);
    }

    #[test]
    fn the_default_follows_the_cores() {
        assert_eq!([1, 2, 4, 8, 64].map(default_for), [0, 0, 2, 6, 8]);
    }
}
