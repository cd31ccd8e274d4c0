//! Host names that are resolved again in the background while a process reconnects.
//!
//! A reconnect loop calls [`Resolver::addresses`] on every attempt and never waits for DNS. Each name has at most one lookup
//! in flight, on a thread of its own. A failed lookup keeps the last result, so a DNS outage does not hide a running server.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::{AddressError, HostPort};

/// The least time between two lookups of one name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);

type Lookup = dyn Fn(&HostPort) -> Result<Vec<SocketAddr>, AddressError> + Send + Sync;

/// A set of host names with their latest addresses. Clones share the results.
#[derive(Clone, Default)]
pub struct Resolver {
    names: Vec<Arc<Name>>,
}

struct Name {
    address: HostPort,
    lookup: Arc<Lookup>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    found: Vec<SocketAddr>,
    error: Option<AddressError>,
    is_in_flight: bool,
    finished: Option<Instant>,
}

impl Resolver {
    /// Tracks the names among `addresses`; IP literals are left out. Nothing is looked up yet.
    pub fn new(addresses: impl IntoIterator<Item = HostPort>) -> Self {
        Self::with_lookup(addresses, Arc::new(HostPort::resolve_blocking))
    }

    fn with_lookup(addresses: impl IntoIterator<Item = HostPort>, lookup: Arc<Lookup>) -> Self {
        let names = addresses.into_iter().filter(|address| address.literal().is_none());
        let name = |address| Arc::new(Name { address, lookup: lookup.clone(), state: Mutex::default() });
        Self { names: names.map(name).collect() }
    }

    /// Looks all names up on this thread. For the start of a process.
    pub fn resolve_blocking(&self) {
        self.names.iter().for_each(|name| name.look_up());
    }

    /// The latest addresses, the preferred one of each name first. Starts a lookup of each name that is due, for later calls.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let mut ranked = Vec::new();
        for name in &self.names {
            name.refresh();
            ranked.extend(name.state().found.iter().copied().enumerate());
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, address)| address).collect()
    }

    /// The errors of the names whose latest lookup failed.
    pub fn errors(&self) -> Vec<AddressError> {
        self.names.iter().filter_map(|name| name.state().error.clone()).collect()
    }

    /// Whether there are no names.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }
}

impl Name {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn refresh(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if state.is_in_flight || state.finished.is_some_and(|at| at.elapsed() < LOOKUP_INTERVAL) {
                return;
            }
            state.is_in_flight = true;
        }
        // Not the runtime's blocking pool, whose shutdown would wait for a DNS timeout.
        let name = self.clone();
        if let Err(error) = std::thread::Builder::new().name("resolver".into()).spawn(move || name.look_up())
        {
            self.finish(Err(self.address.lookup_error(&error)));
        }
    }

    fn look_up(&self) {
        self.finish((self.lookup)(&self.address));
    }

    fn finish(&self, result: Result<Vec<SocketAddr>, AddressError>) {
        let mut state = self.state();
        (state.is_in_flight, state.finished) = (false, Some(Instant::now()));
        match result {
            Ok(found) => (state.found, state.error) = (found, None),
            Err(error) => state.error = Some(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn callers_never_wait_and_a_failed_lookup_keeps_the_last_result() {
        let (answer, answers) = mpsc::channel::<Option<SocketAddr>>();
        let answers = Mutex::new(answers);
        let lookup = move |name: &HostPort| {
            let answer = answers.lock().unwrap().recv().ok().flatten();
            answer.map(|address| vec![address]).ok_or_else(|| name.lookup_error(&"no such name"))
        };
        let given = ["node:1", "10.0.0.9:1"].map(|text| text.parse().unwrap());
        let resolver = Resolver::with_lookup(given, Arc::new(lookup));
        let wait_for = |is_done: &dyn Fn(Vec<SocketAddr>) -> bool| {
            let deadline = Instant::now() + Duration::from_secs(60);
            while !is_done(resolver.addresses()) {
                assert!(Instant::now() < deadline, "the lookup never ended");
                std::thread::sleep(Duration::from_millis(5));
            }
        };
        assert_eq!(resolver.addresses(), [], "the first lookup is still blocked");
        let [old, new] = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 1)));
        answer.send(Some(old)).unwrap();
        wait_for(&|found| found == [old]);
        answer.send(None).unwrap();
        wait_for(&|_| !resolver.errors().is_empty());
        assert_eq!(resolver.addresses(), [old]);
        answer.send(Some(new)).unwrap();
        wait_for(&|found| found == [new]);
        assert_eq!(resolver.errors(), []);
    }
}
