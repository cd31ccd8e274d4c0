//! Addresses as users write them: an IP address or a host name, with a port.

use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::escape;

/// The longest host name that DNS allows.
const NAME_BYTES_MAX: usize = 253;
/// Further addresses of one name are ignored.
const ADDRESSES_PER_NAME_MAX: usize = 8;

/// An IP address or a host name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host(Either<IpAddr, String>);

/// `IP:PORT`, `[IPV6]:PORT` or `NAME:PORT`. Parsing does no lookup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort(Either<SocketAddr, (String, u16)>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Either<L, N> {
    Literal(L),
    Name(N),
}

/// Why an address cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The text is not an address.
    #[error("'{}' is not a valid address: {why}", escape(text))]
    Syntax {
        /// As given.
        text: String,
        /// The part that is wrong.
        why: &'static str,
    },
    /// The name lookup failed.
    #[error("cannot resolve the address '{address}': {why}")]
    Lookup {
        /// The name and port.
        address: String,
        /// The resolver's message.
        why: String,
    },
}

impl HostPort {
    /// Joins a host and a port.
    pub fn new(host: Host, port: u16) -> Self {
        match host.0 {
            Either::Literal(ip) => SocketAddr::new(ip, port).into(),
            Either::Name(name) => Self(Either::Name((name, port))),
        }
    }

    /// The socket address, unless the host is a name.
    pub fn literal(&self) -> Option<SocketAddr> {
        match self.0 {
            Either::Literal(address) => Some(address),
            Either::Name(_) => None,
        }
    }

    /// The port.
    pub fn port(&self) -> u16 {
        match self.0 {
            Either::Literal(address) => address.port(),
            Either::Name((_, port)) => port,
        }
    }

    /// Looks the name up on a blocking thread. See [`Self::resolve_blocking`].
    ///
    /// # Errors
    /// The lookup failed.
    pub async fn resolve(&self) -> Result<Vec<SocketAddr>, AddressError> {
        let address = self.clone();
        let lookup = tokio::task::spawn_blocking(move || address.resolve_blocking());
        lookup.await.map_err(|error| self.lookup_error(&error))?
    }

    /// At least one address, the preferred one first: loopback addresses come last, and IPv4 precedes IPv6. The order does
    /// not depend on the resolver, so a server and its peers pick the same address.
    ///
    /// # Errors
    /// The lookup failed.
    pub fn resolve_blocking(&self) -> Result<Vec<SocketAddr>, AddressError> {
        let (name, port) = match &self.0 {
            Either::Literal(address) => return Ok(vec![*address]),
            Either::Name((name, port)) => (name.as_str(), *port),
        };
        let found = (name, port).to_socket_addrs().map_err(|error| self.lookup_error(&error))?;
        let found = by_preference(found.collect());
        if found.is_empty() { Err(self.lookup_error(&"the name has no address")) } else { Ok(found) }
    }

    pub(super) fn lookup_error(&self, why: &dyn fmt::Display) -> AddressError {
        AddressError::Lookup { address: self.to_string(), why: why.to_string() }
    }
}

fn by_preference(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    addresses.sort_by_key(|address| (address.ip().is_loopback(), address.is_ipv6(), *address));
    addresses.dedup();
    addresses.truncate(ADDRESSES_PER_NAME_MAX);
    addresses
}

impl FromStr for Host {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let host = text.trim();
        let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        match bare.parse() {
            Ok(ip) => Ok(Self(Either::Literal(ip))),
            Err(_) => host_name(host)
                .map(|name| Self(Either::Name(name)))
                .map_err(|why| AddressError::Syntax { text: text.to_owned(), why }),
        }
    }
}

impl FromStr for HostPort {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let invalid = |why| AddressError::Syntax { text: text.to_owned(), why };
        if let Ok(address) = text.trim().parse::<SocketAddr>() {
            return Ok(address.into());
        }
        let (host, port) = text.trim().rsplit_once(':').ok_or_else(|| invalid("it must be HOST:PORT"))?;
        let port = port.parse().map_err(|_| invalid("it must be HOST:PORT, with a port from 0 to 65535"))?;
        match host.parse() {
            // An IPv6 address without brackets.
            Ok(ip) => Ok(SocketAddr::new(ip, port).into()),
            Err(_) => Ok(Self(Either::Name((host_name(host).map_err(invalid)?, port)))),
        }
    }
}

fn host_name(name: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() {
        Err("the host is missing")
    } else if name.len() > NAME_BYTES_MAX {
        Err("a host name has at most 253 characters")
    } else if !name.chars().all(is_allowed) {
        Err("a host is an IP address (IPv6 in brackets) or a name of letters, digits, '-', '_' and '.'")
    } else {
        Ok(name.to_owned())
    }
}

impl From<IpAddr> for Host {
    fn from(ip: IpAddr) -> Self {
        Self(Either::Literal(ip))
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self(Either::Literal(address))
    }
}

impl TryFrom<String> for HostPort {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

impl fmt::Display for Host {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Either::Literal(ip) => ip.fmt(out),
            Either::Name(name) => out.pad(name),
        }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Either::Literal(address) => address.fmt(out),
            Either::Name((name, port)) => out.pad(&format!("{name}:{port}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_literals_parse_and_print() {
        for (text, shown, is_literal) in [
            ("10.0.0.1:7101", "10.0.0.1:7101", true),
            ("[::1]:7101", "[::1]:7101", true),
            ("::1:7101", "[::1]:7101", true),
            (" meta-1.example.:7101 ", "meta-1.example.:7101", false),
        ] {
            let address: HostPort = text.parse().unwrap();
            assert_eq!((address.to_string().as_str(), address.literal().is_some()), (shown, is_literal));
        }
        for (host, shown) in [("[::1]", "[::1]:9"), ("::1", "[::1]:9"), ("node_1", "node_1:9")] {
            assert_eq!(HostPort::new(host.parse().unwrap(), 9).to_string(), shown);
        }
    }

    #[test]
    fn a_syntax_error_names_the_wrong_part() {
        let long = format!("{}:1", "a".repeat(254));
        for (text, cause) in [
            ("node", "HOST:PORT"),
            ("node:65536", "0 to 65535"),
            (":1", "host is missing"),
            ("udp://node:1", "letters, digits"),
            ("a\nb:1", "'a\\nb:1'"),
            (&long, "at most 253"),
        ] {
            let error = text.parse::<HostPort>().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn loopback_addresses_come_last_and_ipv4_first() {
        let parse = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<_>>();
        let found = parse(&["[::1]:1", "127.0.1.1:1", "[fd00::1]:1", "10.0.0.1:1", "10.0.0.1:1"]);
        assert_eq!(by_preference(found), parse(&["10.0.0.1:1", "[fd00::1]:1", "127.0.1.1:1", "[::1]:1"]));
    }

    #[tokio::test]
    async fn localhost_resolves() {
        let found = "localhost:7".parse::<HostPort>().unwrap().resolve().await.unwrap();
        assert_eq!(found[0], SocketAddr::from(([127, 0, 0, 1], 7)));
    }
}
