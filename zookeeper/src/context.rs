//! What all connections of a server share.

use crate::forwarder::Forwarder;
use crate::watches::Watches;
use crate::{Config, ConnectionId, Host};
use protocol::metrics::Operations;
use rand_chacha::ChaCha20Rng;
use rand_core::{Rng as _, SeedableRng as _};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

/// Milliseconds between two warnings with the same cause.
const WARNING_INTERVAL_MS: u64 = 60_000;

pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) watches: Watches,
    pub(crate) forwarder: Forwarder,
    pub(crate) traffic: Traffic,
    /// The connections that are listing children in pages.
    pub(crate) listers: BTreeSet<ConnectionId>,
    /// Microseconds within the present millisecond.
    pub(crate) microseconds: u64,
    /// Open files of the process, and its limit.
    pub(crate) count_files: Option<fn() -> (u64, u64)>,
    random: ChaCha20Rng,
    warned_at: BTreeMap<&'static str, u64>,
}

impl Shared {
    pub(crate) fn new(config: Config, seed: [u8; 32]) -> Self {
        let mut random = ChaCha20Rng::from_seed(seed);
        Self {
            config,
            watches: Watches::default(),
            forwarder: Forwarder::new(random.next_u64()),
            traffic: Traffic::default(),
            listers: BTreeSet::new(),
            microseconds: 0,
            count_files: None,
            random,
            warned_at: BTreeMap::new(),
        }
    }

    pub(crate) fn random<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        self.random.fill_bytes(&mut bytes);
        bytes
    }

    /// Logs why a client was refused. Clients retry, so each cause is a warning once a minute only.
    pub(crate) fn warn(&mut self, client: SocketAddr, cause: &'static str, now: u64) {
        self.warn_with(client, cause, "", now);
    }

    pub(crate) fn warn_with(
        &mut self,
        client: SocketAddr,
        cause: &'static str,
        detail: impl Display,
        now: u64,
    ) {
        if self.warned_at.get(cause).is_none_or(|at| now >= at + WARNING_INTERVAL_MS) {
            self.warned_at.insert(cause, now);
            tracing::warn!("refused the ZooKeeper client at {client}: {cause}{detail}");
        } else {
            tracing::debug!("refused the ZooKeeper client at {client}: {cause}{detail}");
        }
    }
}

/// One call into the server.
pub(crate) struct Context<'a> {
    pub(crate) shared: &'a mut Shared,
    pub(crate) host: &'a dyn Host,
    pub(crate) now: u64,
}

impl Context<'_> {
    pub(crate) fn zxid(&self) -> i64 {
        self.host.revision().cast_signed()
    }

    /// The time in microseconds.
    pub(crate) fn stamp(&self) -> u64 {
        self.now * 1000 + self.shared.microseconds
    }
}

/// Counters for the four-letter words and the metrics.
#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received: u64,
    pub(crate) replies: u64,
    pub(crate) events: u64,
    pub(crate) latency_min_us: Option<u64>,
    pub(crate) latency_max_us: u64,
    pub(crate) latency_sum_us: u64,
    /// Without pings.
    pub(crate) requests: Operations,
}

impl Traffic {
    pub(crate) fn count_reply(&mut self, kind: Option<&'static str>, latency_us: u64) {
        self.replies += 1;
        self.latency_min_us = Some(self.latency_min_us.map_or(latency_us, |min| min.min(latency_us)));
        self.latency_max_us = self.latency_max_us.max(latency_us);
        self.latency_sum_us += latency_us;
        if let Some(kind) = kind {
            self.requests.record(kind, Duration::from_micros(latency_us), 0);
        }
    }

    pub(crate) fn sent(&self) -> u64 {
        self.replies + self.events
    }
}
