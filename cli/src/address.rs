//! Turns the addresses in flags and in `cluster.json` into socket addresses.

use anyhow::ensure;
use protocol::transport::{HostPort, Resolver, is_own_address};
use std::net::SocketAddr;

/// The preferred address of one server.
pub(crate) async fn resolve(address: &HostPort) -> anyhow::Result<SocketAddr> {
    Ok(address.resolve().await?[0])
}

/// The address to bind: of several, the preferred one that belongs to this host. Blocks.
pub(crate) fn to_listen_on(address: &HostPort) -> anyhow::Result<SocketAddr> {
    let found = address.resolve_blocking()?;
    Ok(found.iter().copied().find(|one| is_own_address(one.ip())).unwrap_or(found[0]))
}

/// The metadata servers that a process starts from.
pub(crate) struct Seeds {
    /// The IP literals, and what the names resolved to at the start.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Resolves the names again on reconnect.
    pub(crate) resolver: Resolver,
}

impl Seeds {
    /// Resolves what it can; the failures are in the resolver. Blocks.
    pub(crate) fn resolve(given: &[HostPort]) -> Self {
        let resolver = Resolver::new(given.iter().cloned());
        resolver.resolve_blocking();
        let addresses = given.iter().filter_map(HostPort::literal).chain(resolver.addresses()).collect();
        Self { addresses, resolver }
    }

    /// One message for each name that did not resolve.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.resolver.errors().iter().map(ToString::to_string).collect()
    }

    /// Fails if there are names and none of the servers has an address.
    pub(crate) fn ensure_any(&self) -> anyhow::Result<()> {
        ensure!(!self.addresses.is_empty() || self.resolver.is_empty(), "{}", self.warnings().join("; "));
        Ok(())
    }
}
