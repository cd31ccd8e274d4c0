//! A command's way to the metadata servers.

use crate::client_arguments::ClientArguments;
use admin::Client;
use anyhow::Context as _;
use fs_client::mount;
use protocol::fleet::Hosts;
use protocol::identity::Identity;
use protocol::meta::ClusterStatus;
use protocol::transport::Endpoint;
use std::net::SocketAddr;
use std::time::Duration;

/// Between two questions about the same change.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(100);
/// When an answer is not of the kind that the question has.
pub(crate) const WRONG_KIND: &str =
    "the leader gave an answer of the wrong kind; compare the versions of both sides";

/// A [`Client`] with its endpoint. Lives within a `LocalSet`.
pub(crate) struct Admin {
    pub(crate) endpoint: Endpoint,
    metadata: Vec<SocketAddr>,
    client: Client,
}

impl Admin {
    /// Takes the certificate `admin` of the cluster's directory, or `client` where there is no other, or that of `--identity`.
    /// Servers refuse orders of clients with a sentence.
    pub(crate) fn new(arguments: &ClientArguments) -> anyhow::Result<Self> {
        let client = arguments.resolve(&["admin", "client"])?;
        let identity = Identity::load(&client.identity)
            .with_context(|| format!("cannot use the certificate in {}", client.identity.display()))?;
        let endpoint = mount::bind(&client.metadata, identity)?.with_resolver(client.resolver);
        Ok(Self {
            client: Client::new(endpoint.clone(), client.metadata.clone()),
            endpoint,
            metadata: client.metadata,
        })
    }

    /// Addresses of metadata servers.
    pub(crate) fn metadata_addresses(&self) -> &[SocketAddr] {
        &self.metadata
    }

    /// The state as the leader sees it.
    pub(crate) async fn status(&self) -> anyhow::Result<ClusterStatus> {
        Ok(self.health().await?.status)
    }
}

impl std::ops::Deref for Admin {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// The machines of the servers; none if the leader of `status` does not tell.
pub(crate) async fn hosts(client: &Client, status: &ClusterStatus) -> Hosts {
    let Some(leader) = client.at_leader(status) else { return Hosts::default() };
    leader.hosts().await.unwrap_or_default()
}

/// A host's name in a table.
pub(crate) fn host_cell(host: Option<&String>) -> String {
    protocol::text::escape_word(host.map_or("-", String::as_str)).to_string()
}

/// The servers as JSON, each with the key `host`.
pub(crate) fn with_hosts<'a, T: serde::Serialize>(
    servers: &[T],
    host: impl Fn(&T) -> Option<&'a String>,
) -> anyhow::Result<String> {
    #[derive(serde::Serialize)]
    struct Hosted<'a, T> {
        #[serde(flatten)]
        server: &'a T,
        host: Option<String>,
    }
    let all: Vec<_> = servers.iter().map(|server| Hosted { server, host: host(server).cloned() }).collect();
    Ok(serde_json::to_string_pretty(&all)?)
}
