//! Decides when a server without a metadata session logs a warning, and what it says. Pure.

use crate::pg::Tick;
use protocol::transport::AddressError;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// Longer than an election, and long enough to have tried three servers that do not answer.
const FIRST_WARNING_MS: u64 = 4_000;
const REPEAT_MS: u64 = 60_000;
/// Further addresses are left out of the warning.
const CAUSES_MAX: usize = 16;

/// A period without a session.
pub(super) struct Outage {
    since: Tick,
    warn_at: Tick,
    /// The latest failure at each address since the last warning.
    causes: BTreeMap<SocketAddr, String>,
}

impl Outage {
    pub(super) fn new(now: Tick) -> Self {
        Self { since: now, warn_at: Tick(now.0 + FIRST_WARNING_MS), causes: BTreeMap::new() }
    }

    /// An attempt failed, or there was no address to try. Returns a warning if one is due.
    pub(super) fn handle_attempt(
        &mut self,
        now: Tick,
        failure: Option<(SocketAddr, String)>,
        lookups: &[AddressError],
    ) -> Option<String> {
        if let Some((address, why)) = failure
            && (self.causes.len() < CAUSES_MAX || self.causes.contains_key(&address))
        {
            let names_address = why.contains(&address.to_string());
            self.causes.insert(address, if names_address { why } else { format!("{address}: {why}") });
        }
        if now < self.warn_at {
            return None;
        }
        self.warn_at = Tick(now.0 + REPEAT_MS);
        let causes = std::mem::take(&mut self.causes).into_values();
        let causes: Vec<String> = causes.chain(lookups.iter().map(ToString::to_string)).collect();
        Some(format!(
            "this data server cannot reach a metadata server that leads, for {} s now, and keeps trying: {}",
            (now.0 - self.since.0) / 1000,
            causes.join(" | ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_is_not_logged_and_an_outage_once_a_minute() {
        let mut outage = Outage::new(Tick(0));
        let mut fail = |ms, port, why: &str| {
            outage.handle_attempt(Tick(ms), Some((([10, 0, 0, 1], port).into(), why.to_owned())), &[])
        };
        assert_eq!(fail(500, 1, "no leader"), None);
        let warning = fail(4_000, 2, "10.0.0.1:2 did not answer").unwrap();
        assert!(warning.ends_with("trying: 10.0.0.1:1: no leader | 10.0.0.1:2 did not answer"), "{warning}");
        assert_eq!(fail(63_000, 1, "no leader"), None);
        assert!(fail(64_000, 1, "no leader").unwrap().contains("for 64 s"));
    }
}
