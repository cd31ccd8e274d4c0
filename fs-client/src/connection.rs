//! Opening a session, for every kind of client.

use crate::client::path::descend;
use crate::data::DataClient;
use crate::map_holder::MapHolder;
use crate::meta::{MetaClient, MetaConfig, MetaFailure};
use crate::mount::{RunError, bind};
use crate::mount_options::{SESSION_TIMEOUT_DEFAULT, START_PATIENCE};
use crate::net::Network;
use crate::os;
use protocol::identity::{Identity, Role};
use protocol::meta::{ClientInfo, MetaReply, ReadOp};
use protocol::transport::{Endpoint, Resolver};
use protocol::{EntryName, FileKind, InodeId};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

/// How long closing a session that was not used may take.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the farewell to servers may take.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);

/// The settings of a session of this process. `name` is a mountpoint, or a word in parentheses.
pub(crate) fn config(addresses: Vec<SocketAddr>, name: &str) -> MetaConfig {
    let info = ClientInfo { host: os::host_name(), pid: std::process::id(), mountpoint: name.to_owned() };
    MetaConfig { addresses, session_timeout: SESSION_TIMEOUT_DEFAULT, info }
}

/// Starts a session and its data client. Must be called within a `LocalSet`.
pub(crate) fn start(network: Network, config: MetaConfig) -> Rc<DataClient> {
    let map = Rc::new(MapHolder::default());
    DataClient::new_on(network.clone(), MetaClient::start_on(network, config, map.clone()), map)
}

/// As [`start`], and waits until the session is open. The error has a sentence for each server.
pub(crate) async fn open(endpoint: &Endpoint, config: MetaConfig) -> Result<Rc<DataClient>, String> {
    let data = start(Network::Quic(endpoint.clone()), config);
    data.meta().ready(START_PATIENCE).await.inspect_err(|_| data.meta().stop_connecting())?;
    Ok(data)
}

/// A session for files, with a directory as its root.
pub(crate) struct Connection {
    endpoint: Endpoint,
    pub(crate) data: Rc<DataClient>,
    pub(crate) root: InodeId,
    /// The certificate allows no changes.
    pub(crate) read_only: bool,
    _renewal: Option<crate::renewal::Renewal>,
}

impl Connection {
    /// Connects with the certificate in the directory `identity`, and finds the directory `subtree`.
    pub(crate) async fn open(
        identity: &Path,
        resolver: Resolver,
        config: MetaConfig,
        subtree: &str,
    ) -> Result<Self, RunError> {
        let unusable = |why: String| RunError::Identity { dir: identity.to_owned(), why };
        let identity = Identity::load(identity).map_err(|error| unusable(error.to_string()))?;
        let me = identity.me().clone();
        if !matches!(me.role, Role::Client | Role::Admin) {
            return Err(unusable(format!(
                "it is of role {}, and mounts need one of role client or admin",
                me.role
            )));
        }
        let endpoint = bind(&config.addresses, identity)?.with_resolver(resolver);
        let servers = config.addresses.clone();
        let data = open(&endpoint, config).await.map_err(RunError::Cluster)?;
        let _renewal = crate::renewal::Renewal::start(&endpoint, servers).await;
        let root = usable_root(data.meta(), subtree, endpoint.identity().scope().subtree.is_some()).await;
        if root.is_err() {
            data.meta().close(CLOSE_TIMEOUT).await;
        }
        let root = root?;
        Ok(Self { endpoint, data, root, read_only: me.limits.read_only, _renewal })
    }

    /// The id of the cluster.
    pub(crate) fn cluster(&self) -> String {
        self.endpoint.identity().me().cluster.to_string()
    }

    /// Ends the connections, after the session.
    pub(crate) async fn close(&self, reason: &str) {
        self.endpoint.close(reason);
        let _ = tokio::time::timeout(FAREWELL_TIMEOUT, self.endpoint.wait_idle()).await;
    }
}

/// As [`resolve`]. A certificate with a subtree can look up the directories above it, but not use them.
async fn usable_root(meta: &MetaClient, path: &str, is_limited: bool) -> Result<InodeId, RunError> {
    let root = resolve(meta, path).await?;
    if is_limited {
        let outside =
            |failure: MetaFailure| RunError::Subtree { path: path.to_owned(), why: failure.to_string() };
        meta.read(ReadOp::Getattr(root)).await.map_err(outside)?;
    }
    Ok(root)
}

/// The inode of the directory that is to be the root.
async fn resolve(meta: &MetaClient, path: &str) -> Result<InodeId, RunError> {
    let lookup = async |parent: &InodeId, name: &EntryName| -> Result<_, Box<dyn std::error::Error>> {
        match meta.read(ReadOp::Lookup { parent: *parent, name: name.clone() }).await {
            Ok(MetaReply::Entry(attr)) if attr.kind == FileKind::Directory => Ok(attr.inode),
            Ok(MetaReply::Entry(_)) => Err(format!("'{name}' is not a directory").into()),
            Ok(_) => Err("the metadata server's answer makes no sense".into()),
            Err(failure) => Err(format!("'{name}': {failure}").into()),
        }
    };
    let root = descend(InodeId::ROOT, path.as_bytes(), lookup, |_, error| error.into()).await;
    root.map_err(|why| RunError::Subtree { path: path.to_owned(), why: why.to_string() })
}
