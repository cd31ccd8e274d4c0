//! What all connections of a server share.

use crate::forwarder::Forwarder;
use crate::watches::Watches;
use crate::{Config, Host};
use rand_chacha::ChaCha20Rng;
use rand_core::{RngCore as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;

/// Milliseconds between two warnings with the same cause.
const WARNING_INTERVAL_MS: u64 = 60_000;

pub(crate) struct Shared {
    pub(crate) config: Config,
    pub(crate) watches: Watches,
    pub(crate) forwarder: Forwarder,
    pub(crate) traffic: Traffic,
    random: ChaCha20Rng,
    warned_at: BTreeMap<&'static str, u64>,
}

impl Shared {
    pub(crate) fn new(config: Config, seed: [u8; 32]) -> Self {
        Self {
            config,
            watches: Watches::default(),
            forwarder: Forwarder::default(),
            traffic: Traffic::default(),
            random: ChaCha20Rng::from_seed(seed),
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
}

/// Counters for the four-letter words.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) received: u64,
    pub(crate) replies: u64,
    pub(crate) events: u64,
    pub(crate) latency_min_ms: Option<u64>,
    pub(crate) latency_max_ms: u64,
    pub(crate) latency_sum_ms: u64,
}

impl Traffic {
    pub(crate) fn count_reply(&mut self, latency_ms: u64) {
        self.replies += 1;
        self.latency_min_ms = Some(self.latency_min_ms.map_or(latency_ms, |min| min.min(latency_ms)));
        self.latency_max_ms = self.latency_max_ms.max(latency_ms);
        self.latency_sum_ms += latency_ms;
    }

    pub(crate) fn sent(&self) -> u64 {
        self.replies + self.events
    }
}
