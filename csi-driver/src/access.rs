//! How the driver reaches a cluster.

use anyhow::Context as _;
use clap::Args;
use fs_client::client::{Builder, Client, Credentials};
use protocol::transport::{Host, HostPort};
use std::path::PathBuf;

/// The files of a certificate, which are also the keys of its Secret.
pub(crate) const IDENTITY_FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];
/// The port of a metadata server whose address has none.
pub(crate) const METADATA_PORT: u16 = 7101;

/// A cluster and a certificate. They are checked at each use, so that a mistake becomes an Event and not a crashing pod.
#[derive(Clone, Debug, Args)]
pub(crate) struct Access {
    /// The metadata servers: HOST[:PORT], separated by commas
    #[arg(long, value_name = "ADDRESSES")]
    pub(crate) servers: String,
    /// Directory with ca.pem, cert.pem and key.pem
    #[arg(long, value_name = "DIR")]
    pub(crate) identity: PathBuf,
}

impl Access {
    /// A client for root, whose `/` is the cluster's directory `root`. It fails after 30 s without a leader.
    pub(crate) async fn connect(&self, root: &str) -> anyhow::Result<Client> {
        Ok(self.builder(root)?.connect().await?)
    }

    /// The settings of such a client.
    pub(crate) fn builder(&self, root: &str) -> anyhow::Result<Builder> {
        let builder = Client::builder("").servers(parse_servers(&self.servers)?).identity(&self.identity);
        let builder = builder.root(root).credentials(Credentials::new(0, 0).umask(0));
        Ok(builder.name("zabfs-csi").outlast_silence(false))
    }
}

/// The addresses in a list, each as `HOST:PORT`.
pub(crate) fn parse_servers(text: &str) -> anyhow::Result<Vec<String>> {
    let words = text.split(|c: char| c == ',' || c == '\u{feff}' || c.is_whitespace());
    let server = |word: &str| match word.parse::<Host>() {
        Ok(host) => Ok(HostPort::new(host, METADATA_PORT).to_string()),
        Err(_) => word.parse::<HostPort>().map(|address| address.to_string()),
    };
    let servers: Vec<String> = words.filter(|word| !word.is_empty()).map(server).collect::<Result<_, _>>()?;
    Some(servers).filter(|servers| !servers.is_empty()).context("the list of metadata servers is empty")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_read_as_people_save_them() {
        assert_eq!(parse_servers("\u{feff}a, b:9\r\n[::1]\n").unwrap(), ["a:7101", "b:9", "[::1]:7101"]);
        assert!(parse_servers(" ,").is_err());
        assert!(parse_servers("a:port").unwrap_err().to_string().contains("a:port"));
    }
}
