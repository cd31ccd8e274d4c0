//! The flags of `zabfs metadata-server` that open ports for ZooKeeper clients.

use crate::address;
use anyhow::Context as _;
use clap::{ArgGroup, Args};
use metadata_server::server::{ZooKeeperOptions, ZooKeeperTlsOptions};
use protocol::text::{self, escape_path};
use protocol::transport::HostPort;
use protocol::units;
use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;
use zookeeper::CredentialsError;

/// The session timeouts that may be allowed, in milliseconds. Sessions are reported to the leader four times a second.
const SESSION_TIMEOUTS_MS: RangeInclusive<u32> = 1_000..=86_400_000;

#[derive(Debug, Args)]
#[command(next_help_heading = "ZooKeeper clients")]
#[command(group = ArgGroup::new("zookeeper_port").args(["zookeeper_listen", "zookeeper_tls_listen"]).multiple(true))]
pub(crate) struct ZooKeeperFlags {
    /// Serve ZooKeeper clients without encryption on HOST:PORT, :PORT (all addresses) or a PORT of 127.0.0.1 [default: off]
    #[arg(long, value_name = "ADDRESS", value_parser = listen_address)]
    zookeeper_listen: Option<HostPort>,
    /// Serve them with TLS on HOST:PORT, :PORT (all addresses) or a PORT of 127.0.0.1 [default: off]
    #[arg(long, value_name = "ADDRESS", value_parser = listen_address, requires_all = ["zookeeper_tls_cert", "zookeeper_tls_key"])]
    zookeeper_tls_listen: Option<HostPort>,
    /// The TLS port's certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "zookeeper_tls_listen")]
    zookeeper_tls_cert: Option<PathBuf>,
    /// Its private key (PEM, unencrypted)
    #[arg(long, value_name = "FILE", requires = "zookeeper_tls_listen")]
    zookeeper_tls_key: Option<PathBuf>,
    /// Require client certificates from these authorities (PEM); the subject is the client's x509 identity
    #[arg(long, value_name = "FILE", requires = "zookeeper_tls_listen")]
    zookeeper_tls_ca: Option<PathBuf>,
    /// One line USER:HASH, as in ZooKeeper's superDigest: the digest identity that no ACL restricts
    #[arg(long, value_name = "FILE", requires = "zookeeper_port")]
    zookeeper_super_digest: Option<PathBuf>,
    /// Lines USER:PASSWORD for SASL DIGEST-MD5; no ACL restricts the user 'super'
    #[arg(long, value_name = "FILE", requires = "zookeeper_port")]
    zookeeper_sasl_users: Option<PathBuf>,
    /// The session timeouts that are granted, in seconds or with units [default: 4s..40s]
    #[arg(long, value_name = "MIN..MAX", value_parser = session_timeouts, requires = "zookeeper_port")]
    zookeeper_session_timeout: Option<RangeInclusive<u32>>,
    /// Most connections to both ports together [default: 10000]
    #[arg(long, value_name = "COUNT", requires = "zookeeper_port")]
    zookeeper_max_connections: Option<NonZeroUsize>,
}

impl ZooKeeperFlags {
    /// Resolves the addresses and reads the credentials. `None` if no port was asked for.
    pub(crate) fn options(&self) -> anyhow::Result<Option<ZooKeeperOptions>> {
        let mut options = ZooKeeperOptions {
            listen: self.zookeeper_listen.as_ref().map(address::to_listen_on).transpose()?,
            ..ZooKeeperOptions::default()
        };
        if let (Some(listen), Some(certificate), Some(key)) =
            (&self.zookeeper_tls_listen, &self.zookeeper_tls_cert, &self.zookeeper_tls_key)
        {
            let tls =
                ZooKeeperTlsOptions::new(address::to_listen_on(listen)?, certificate.clone(), key.clone());
            options.tls.insert(tls).client_authorities = self.zookeeper_tls_ca.clone();
        }
        let config = &mut options.protocol;
        if let Some(path) = &self.zookeeper_super_digest {
            config.super_digest = Some(read_credentials("--zookeeper-super-digest", path)?);
        }
        if let Some(path) = &self.zookeeper_sasl_users {
            config.sasl_users = read_credentials("--zookeeper-sasl-users", path)?;
        }
        if let Some(range) = &self.zookeeper_session_timeout {
            config.session_timeout_ms = range.clone();
        }
        if let Some(count) = self.zookeeper_max_connections {
            config.connections_max = count.get();
        }
        Ok((options.listen.is_some() || options.tls.is_some()).then_some(options))
    }
}

fn read_credentials<T: FromStr<Err = CredentialsError>>(flag: &str, path: &Path) -> anyhow::Result<T> {
    let read = || anyhow::Ok(text::read(path)?.parse()?);
    read().with_context(|| format!("cannot use {flag} {}", escape_path(path)))
}

fn listen_address(text: &str) -> Result<HostPort, String> {
    let text = text.trim();
    if let Some(port) = text.strip_prefix(':').filter(|port| port.parse::<u16>().is_ok()) {
        return format!("0.0.0.0:{port}").parse::<HostPort>().map_err(|error| error.to_string());
    }
    let is_port = text.bytes().all(|byte| byte.is_ascii_digit());
    let address = if is_port { format!("127.0.0.1:{text}").parse() } else { text.parse::<HostPort>() };
    address.map_err(|error| error.to_string())
}

fn session_timeouts(text: &str) -> Result<RangeInclusive<u32>, String> {
    let milliseconds = |bound: &str| {
        let duration = units::duration(bound, Duration::from_secs(1)).map_err(|error| error.to_string())?;
        let count =
            u32::try_from(duration.as_millis()).ok().filter(|count| SESSION_TIMEOUTS_MS.contains(count));
        count.ok_or_else(|| "a session timeout must be between 1s and 24h".to_owned())
    };
    let (min, max) = text.split_once("..").ok_or("expected MIN..MAX, such as 4s..40s")?;
    let range = milliseconds(min)?..=milliseconds(max)?;
    if range.is_empty() { Err("MIN is greater than MAX".to_owned()) } else { Ok(range) }
}
