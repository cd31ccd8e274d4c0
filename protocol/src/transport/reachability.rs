//! Addresses that cannot reach each other, whatever the network does.

use std::net::{IpAddr, SocketAddr};

/// Further warnings of [`address_warnings`] are left out.
const WARNINGS_MAX: usize = 16;

/// Warnings about loopback addresses beside others, and about mixed address families. Each server comes with its name in
/// messages ("data server 2"); the first one's family is the reference. Wildcard addresses are ignored.
pub fn address_warnings(servers: &[(String, SocketAddr)]) -> Vec<String> {
    let known = || servers.iter().filter(|(_, address)| !ip(address).is_unspecified());
    let Some((first, reference)) = known().next() else { return Vec::new() };
    let spans_hosts = known().any(|(_, address)| !ip(address).is_loopback());
    let loopback = known().filter(|(_, address)| spans_hosts && ip(address).is_loopback());
    let loopback = loopback.map(|(server, address)| {
        format!(
            "{server} announces the loopback address {address}, which other hosts cannot reach: give it an address of \
             its network interface, in cluster.json or with --listen"
        )
    });
    let mixed = known().filter(|(_, address)| family(address) != family(reference));
    let mixed = mixed.map(|(server, address)| {
        format!(
            "{server} has the {} address {address} and {first} the {} address {reference}: mixed address families \
             cannot reach each other; use one family for all servers",
            family(address),
            family(reference)
        )
    });
    loopback.chain(mixed).take(WARNINGS_MAX).collect()
}

/// Why a socket bound to `local` can never reach `remote`. `is_own` tells the addresses of this host.
pub(super) fn obstacle(local: SocketAddr, remote: SocketAddr, is_own: fn(IpAddr) -> bool) -> Option<String> {
    let is_dual_stack = local.is_ipv6() && local.ip().is_unspecified();
    if !is_dual_stack && family(&local) != family(&remote) {
        return Some(format!(
            "it is an {} address and this process uses {}: mixed address families cannot reach each other; use one \
             family for all servers",
            family(&remote),
            family(&local)
        ));
    }
    (ip(&local).is_loopback() && !ip(&remote).is_loopback() && !is_own(remote.ip())).then(|| {
        format!(
            "this process listens on the loopback address {local}, which cannot reach other hosts: give it an address \
             of its network interface"
        )
    })
}

/// The end of the message about an address that does not answer.
pub(super) fn loopback_hint(address: &SocketAddr) -> &'static str {
    if ip(address).is_loopback() { " (a loopback address reaches only this host)" } else { "" }
}

fn ip(address: &SocketAddr) -> IpAddr {
    address.ip().to_canonical()
}

fn family(address: &SocketAddr) -> &'static str {
    if ip(address).is_ipv4() { "IPv4" } else { "IPv6" }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(addresses: &[&str]) -> Vec<String> {
        let named =
            addresses.iter().zip(1..).map(|(text, id)| (format!("server {id}"), text.parse().unwrap()));
        address_warnings(&named.collect::<Vec<_>>())
    }

    #[test]
    fn consistent_addresses_get_no_warning() {
        for addresses in [
            &["127.0.0.1:1", "127.0.0.2:1", "0.0.0.0:1"][..],
            &["10.0.0.1:1", "[::ffff:10.0.0.2]:1", "[::]:1"],
            &["[fd00::1]:1", "[fd00::2]:1"],
            &[],
        ] {
            assert_eq!(warnings(addresses), [""; 0]);
        }
    }

    #[test]
    fn the_server_with_the_odd_address_is_named() {
        let found = warnings(&["10.0.0.1:1", "127.0.1.1:2", "[fd00::1]:3"]);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with("server 2 announces the loopback address 127.0.1.1:2"));
        assert!(found[1].starts_with("server 3 has the IPv6 address [fd00::1]:3 and server 1 the IPv4"));
    }

    #[test]
    fn impossible_connections_have_a_cause() {
        let cause = |local: &str, remote: &str| {
            obstacle(local.parse().unwrap(), remote.parse().unwrap(), |ip| ip == IpAddr::from([10, 0, 0, 1]))
        };
        assert!(cause("0.0.0.0:1", "[fd00::1]:1").unwrap().contains("mixed address families"));
        assert!(cause("[fd00::1]:1", "10.0.0.2:1").unwrap().contains("mixed address families"));
        assert!(cause("127.0.0.1:1", "10.0.0.2:1").unwrap().contains("loopback"));
        assert_eq!(cause("127.0.0.1:1", "10.0.0.1:1"), None);
        assert_eq!(cause("[::]:1", "10.0.0.2:1"), None);
    }
}
