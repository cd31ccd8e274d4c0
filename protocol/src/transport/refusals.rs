//! Telling about refused peers without letting them fill the log.

use crate::access::{AccessRefusals, Revocations, revoked_message};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// One sentence per address in this time.
const QUIET: Duration = Duration::from_secs(60);

/// Addresses remembered; beyond it, refusals are counted and logged at debug level only.
const ADDRESSES_MAX: usize = 1024;

/// Refused peers: counted always, logged once per address and minute.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    count: AtomicU64,
    misbehaved: AtomicU64,
    foreign_tokens: AtomicU64,
    revoked_certificates: AtomicU64,
    pub(super) revoked: tokio::sync::watch::Sender<Revocations>,
    rejections: Mutex<super::rejection::Rejections>,
    /// By address, or by name where a certificate gave one.
    told: Mutex<BTreeMap<String, Instant>>,
}

impl Refusals {
    pub(super) fn rejections(&self) -> std::sync::MutexGuard<'_, super::rejection::Rejections> {
        self.rejections.lock().expect("nothing panics while the lock is held")
    }

    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(super) fn access(&self) -> AccessRefusals {
        AccessRefusals {
            foreign_tokens: self.foreign_tokens.load(Ordering::Relaxed),
            revoked_certificates: self.revoked_certificates.load(Ordering::Relaxed),
            ..AccessRefusals::default()
        }
    }

    pub(super) fn count_foreign_token(&self) {
        self.foreign_tokens.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a connection of a revoked certificate, and returns the error message.
    pub(super) fn count_revoked(&self, name: &str) -> String {
        self.revoked_certificates.fetch_add(1, Ordering::Relaxed);
        revoked_message(name)
    }

    /// Connections closed because the peer sent what makes no sense.
    pub(super) fn misbehaved(&self) -> u64 {
        self.misbehaved.load(Ordering::Relaxed)
    }

    /// Counts one of those. Returns whether it is to be logged.
    pub(super) fn record_misbehaved(&self, peer: &str) -> bool {
        self.misbehaved.fetch_add(1, Ordering::Relaxed);
        self.is_news(peer, Instant::now())
    }

    pub(super) fn record(&self, peer: SocketAddr, why: &str) {
        self.count.fetch_add(1, Ordering::Relaxed);
        if self.is_news(peer.ip(), Instant::now()) {
            tracing::warn!("Refused the connection from {peer}: {why}.");
        } else {
            tracing::debug!("Refused the connection from {peer}: {why}.");
        }
    }

    /// Logs the end of a revoked certificate's connection, once per name and minute.
    pub(super) fn record_closed(&self, name: &str, peer: SocketAddr, why: &str) {
        if self.is_news(name, Instant::now()) {
            tracing::warn!("Closed the connection to {peer}: {why}.");
        }
    }

    fn is_news(&self, peer: impl ToString, now: Instant) -> bool {
        let peer = peer.to_string();
        let mut told = self.told.lock().expect("nothing panics while the lock is held");
        if told.len() >= ADDRESSES_MAX {
            told.retain(|_, last| now.duration_since(*last) < QUIET);
        }
        if told.get(&peer).is_some_and(|last| now.duration_since(*last) < QUIET) {
            return false;
        }
        let is_remembered = told.len() < ADDRESSES_MAX || told.contains_key(&peer);
        if is_remembered {
            told.insert(peer, now);
        }
        is_remembered
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    #[test]
    fn who_misbehaves_again_is_counted_and_not_logged() {
        let refusals = Refusals::default();
        assert_eq!(["a", "a", "b"].map(|peer| refusals.record_misbehaved(peer)), [true, false, true]);
        assert_eq!(refusals.misbehaved(), 3);
    }

    #[test]
    fn one_sentence_per_address_and_minute_and_bounded_memory() {
        let refusals = Refusals::default();
        let start = Instant::now();
        let one = IpAddr::from([10, 0, 0, 1]);
        assert!(refusals.is_news(one, start));
        assert!(!refusals.is_news(one, start + QUIET / 2));
        assert!(refusals.is_news(one, start + QUIET));
        for index in 0..2 * ADDRESSES_MAX as u32 {
            refusals.is_news(IpAddr::from(index.to_be_bytes()), start + QUIET);
        }
        assert!(refusals.told.lock().expect("nobody panicked").len() <= ADDRESSES_MAX);
        assert!(refusals.is_news(IpAddr::from([11, 0, 0, 1]), start + 3 * QUIET), "old ones make room");
    }
}
