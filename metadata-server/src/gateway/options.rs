//! The settings of the ZooKeeper ports.

use std::net::SocketAddr;
use std::path::PathBuf;

/// Where and how a metadata server serves ZooKeeper clients.
#[derive(Clone, Debug, Default)]
pub struct ZooKeeperOptions {
    /// The plaintext port.
    pub listen: Option<SocketAddr>,
    /// The TLS port.
    pub tls: Option<ZooKeeperTlsOptions>,
    /// Timeouts, limits and credentials. The server fills in the ports.
    pub protocol: zookeeper::Config,
}

impl ZooKeeperOptions {
    /// A plaintext port, with the defaults.
    pub fn listening_on(address: SocketAddr) -> Self {
        Self { listen: Some(address), ..Self::default() }
    }
}

/// The TLS port. All files are PEM.
#[derive(Clone, Debug)]
pub struct ZooKeeperTlsOptions {
    /// Its address.
    pub listen: SocketAddr,
    /// The server's certificate, followed by any intermediate ones.
    pub certificate: PathBuf,
    /// Its private key, unencrypted.
    pub key: PathBuf,
    /// If given, every client needs a certificate from one of these authorities. Its subject is the `x509` identity.
    pub client_authorities: Option<PathBuf>,
}

impl ZooKeeperTlsOptions {
    /// A port that asks for no client certificates.
    pub fn new(listen: SocketAddr, certificate: PathBuf, key: PathBuf) -> Self {
        Self { listen, certificate, key, client_authorities: None }
    }
}
