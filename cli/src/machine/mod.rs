//! A machine that `zabfs bootstrap` or `zabfs join` has set up.
//!
//! ```text
//! DIR/machine.json             its name and its servers
//! DIR/cluster.json             the metadata servers, kept up to date
//! DIR/client/tls  admin/tls    certificates
//! DIR/joining/                 keys that wait for certificates; present until the setup is complete
//! STATE/metadata-N  DISK/data-N
//! ```

mod bootstrap;
mod flags;
mod install;
mod join;
mod replace;
mod serve;
pub(crate) mod systemd;
pub(crate) mod upkeep;

pub(crate) use bootstrap::BootstrapCommand;
pub(crate) use join::JoinCommand;
pub(crate) use serve::ServeCommand;
pub(crate) use systemd::has_systemd;

use crate::client_arguments::ClientArguments;
use crate::cluster_file::{ClusterFile, ServerEntry, save_json};
use anyhow::Context as _;
use protocol::identity::Role;
use protocol::meta::MetadataServers;
use protocol::text::{self, escape_path};
use protocol::transport::HostPort;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Where commands look for the cluster if they are given none.
pub(crate) const DEFAULT_DIR: &str = "/etc/zabfs";
const MACHINE_FILE: &str = "machine.json";
pub(crate) const CLUSTER_FILE: &str = "cluster.json";
/// A metadata server accepts a cluster file with seven, itself included.
const LISTED_MAX: usize = 6;

/// One server of a machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Server {
    id: u32,
    dir: PathBuf,
    listen: SocketAddr,
}

/// `machine.json`.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Machine {
    /// The directory of the file, absolute.
    #[serde(skip)]
    dir: PathBuf,
    name: String,
    metadata: Option<Server>,
    data: Option<Server>,
}

impl Machine {
    /// `None` if `dir` has no such file.
    fn load(dir: &Path) -> anyhow::Result<Option<Self>> {
        let dir = std::path::absolute(dir)?;
        let path = dir.join(MACHINE_FILE);
        if !path.try_exists().with_context(|| format!("cannot read {}", escape_path(&path)))? {
            return Ok(None);
        }
        let read = || anyhow::Ok(serde_json::from_str::<Self>(&text::decode(&std::fs::read(&path)?)?)?);
        let machine = read().with_context(|| format!("cannot read {}", escape_path(&path)))?;
        Ok(Some(Self { dir, ..machine }))
    }

    fn save(&self) -> anyhow::Result<()> {
        save_json(self, &self.dir.join(MACHINE_FILE))
    }

    fn has_servers(&self) -> bool {
        self.metadata.is_some() || self.data.is_some()
    }

    /// The directory of its certificate of this role; `None` for a server that it does not run.
    fn identity_dir(&self, role: Role) -> Option<PathBuf> {
        let dir = match role {
            Role::Metadata => self.metadata.as_ref()?.dir.clone(),
            Role::Data => self.data.as_ref()?.dir.clone(),
            Role::Client | Role::Admin => self.dir.join(role.as_str()),
        };
        Some(dir.join("tls"))
    }

    /// Those that exist, the administrator's first.
    fn identity_dirs(&self) -> Vec<PathBuf> {
        Role::ALL
            .into_iter()
            .rev()
            .filter_map(|role| self.identity_dir(role))
            .filter(|dir| dir.exists())
            .collect()
    }

    /// Its cluster, with the first of its certificates.
    fn client(&self) -> ClientArguments {
        let identity = self.identity_dirs().into_iter().next();
        ClientArguments { dir: Some(self.dir.clone()), metadata: Vec::new(), identity }
    }
}

/// The entries of a cluster file for these servers, voters first. A host name in `old` is kept.
fn listed(servers: &MetadataServers, old: &[ServerEntry<HostPort>]) -> Vec<ServerEntry<HostPort>> {
    let mut members: Vec<_> = servers.members.iter().collect();
    members.sort_by_key(|member| (!member.votes, member.id));
    let entries = members.into_iter().filter_map(|member| {
        let named = old.iter().find(|entry| entry.id == member.id.0 && entry.address.literal().is_none());
        let address = member.address.filter(|address| !address.ip().is_unspecified());
        named.cloned().or_else(|| Some(ServerEntry { id: member.id.0, address: address?.into() }))
    });
    entries.take(LISTED_MAX).collect()
}

fn cluster_file(cluster: String, metadata: Vec<ServerEntry<HostPort>>) -> ClusterFile<HostPort> {
    ClusterFile { cluster, pool_size: 1, metadata, data: Vec::new() }
}
