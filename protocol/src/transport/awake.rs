//! Keeps idle processors awake while messages come often.
//!
//! A small request is a chain of processes that wait for each other, and a processor that fell asleep meanwhile takes
//! longer to wake than most requests take to serve: 40 µs in a virtual machine, more in a deep sleep state of a real one.
//! Linux lets a process ask for less (`/dev/cpu_dma_latency`, `Documentation/power/pm_qos_interface.rst`) for as long as
//! it keeps that file open. This process does while packets arrive often; a cluster that only sends heartbeats lets its
//! processors sleep.

use std::fs::File;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Arrivals within a [`WINDOW`] that are often: half of what one program causes that waits for each request.
const OFTEN: u32 = 16;
const WINDOW: Duration = Duration::from_millis(50);

/// Where the wish is written: the longest time to wake in µs, as a 32-bit number.
const WISH: &str = "/dev/cpu_dma_latency";
/// Lets a processor halt and keep its caches.
const SHALLOW_US: i32 = 2;
/// Not even halt: a virtual processor that halts sleeps until the host runs it again, whatever its driver promises.
const POLLING_US: i32 = 0;

static IS_ALLOWED: AtomicBool = AtomicBool::new(true);

/// From now on this process lets idle processors sleep whatever arrives, which saves power and makes small requests
/// slower.
pub fn let_processors_sleep() {
    IS_ALLOWED.store(false, Ordering::Relaxed);
}

/// Whether this process may spend power on the speed of small requests.
pub fn keeps_processors_awake() -> bool {
    IS_ALLOWED.load(Ordering::Relaxed)
}

/// Of one socket.
#[derive(Clone, Debug, Default)]
pub(super) struct Awake(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    pace: Pace,
    /// Open while the processors are to stay awake.
    wish: Option<File>,
    /// The wish was refused, and is not tried again.
    is_refused: bool,
}

impl Awake {
    /// Packets arrived. Must be called within a tokio runtime.
    pub(super) fn note(&self) {
        let mut state = self.lock();
        let is_often = state.pace.note(Instant::now());
        if !is_often || state.wish.is_some() || state.is_refused || !IS_ALLOWED.load(Ordering::Relaxed) {
            return;
        }
        match ask() {
            Ok(file) => {
                state.wish = Some(file);
                tokio::spawn(self.clone().until_quiet());
            }
            Err(error) => {
                tracing::debug!(%error, "{WISH} cannot be written: small requests take longer");
                state.is_refused = true;
            }
        }
    }

    async fn until_quiet(self) {
        loop {
            tokio::time::sleep(WINDOW).await;
            let mut state = self.lock();
            if !state.pace.is_often(Instant::now()) {
                state.wish = None;
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// How often something happens. Pure.
#[derive(Debug, Default)]
struct Pace {
    since: Option<Instant>,
    count: u32,
    /// When [`OFTEN`] were seen within a window last.
    often: Option<Instant>,
}

impl Pace {
    /// Something happens; whether that makes it often.
    fn note(&mut self, now: Instant) -> bool {
        if self.since.is_none_or(|since| now - since > WINDOW) {
            (self.since, self.count) = (Some(now), 0);
        }
        self.count += 1;
        if self.count < OFTEN {
            return false;
        }
        (self.since, self.often) = (None, Some(now));
        true
    }

    /// Whether it was often lately.
    fn is_often(&self, now: Instant) -> bool {
        self.often.is_some_and(|often| now - often <= WINDOW)
    }
}

fn ask() -> io::Result<File> {
    let governor = std::fs::read_to_string("/sys/devices/system/cpu/cpuidle/current_governor_ro");
    let longest_us =
        if governor.is_ok_and(|name| name.trim() == "haltpoll") { POLLING_US } else { SHALLOW_US };
    let mut file = File::options().write(true).open(WISH)?;
    #[allow(clippy::host_endian_bytes, reason = "the kernel reads a number of its own")]
    file.write_all(&longest_us.to_ne_bytes())?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_waits_for_each_request_is_often_and_heartbeats_are_not() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut pace = Pace::default();
        assert!(!(0..200).any(|beat| pace.note(at(5 * beat))), "200 a second");
        assert!(!pace.is_often(at(1000)));
        assert_eq!((1100..1200).filter(|ms| pace.note(at(*ms))).count(), 6, "1000 a second");
        assert!(pace.is_often(at(1220)));
        assert!(!pace.is_often(at(1300)));
    }
}
