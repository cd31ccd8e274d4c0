//! What every command that acts as a client takes: which cluster, and as whom.

use crate::address::Seeds;
use crate::cluster_file::{CLUSTER_FILE, ClusterFile, ServerEntry, metadata_addresses};
use admin::DEFAULT_DIR;
use anyhow::{Context as _, bail};
use clap::Args;
use protocol::transport::{HostPort, Resolver};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Which cluster, and as whom.
#[derive(Clone, Debug, Args)]
pub(crate) struct ClientArguments {
    /// Directory of a cluster that 'zabfs init' or 'zabfs join' made: gives the addresses and the certificate [default:
    /// /etc/zabfs, if it has a cluster.json]
    #[arg(long, value_name = "CLUSTERDIR", env = "ZABFS_DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Addresses of metadata servers, HOST:PORT, separated by commas
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    pub(crate) metadata: Vec<String>,
    /// Directory with ca.pem, cert.pem and key.pem [default: CLUSTERDIR/client/tls; for administration CLUSTERDIR/admin/tls, if it
    /// is there]
    #[arg(long, value_name = "DIR")]
    pub(crate) identity: Option<PathBuf>,
}

/// The arguments, resolved.
pub(crate) struct ClientOf {
    /// Addresses of metadata servers.
    pub(crate) metadata: Vec<SocketAddr>,
    /// Resolves their host names again on reconnect.
    pub(crate) resolver: Resolver,
    /// The data servers of the cluster file, if one was read.
    pub(crate) data: Vec<ServerEntry<HostPort>>,
    /// The identity directory, absolute.
    pub(crate) identity: PathBuf,
}

impl ClientArguments {
    /// `--dir`, or the default directory if it has a cluster and no other was named.
    pub(crate) fn directory(&self) -> Option<PathBuf> {
        let is_default = |dir: &PathBuf| self.metadata.is_empty() && dir.join(CLUSTER_FILE).exists();
        self.dir.clone().or_else(|| Some(PathBuf::from(DEFAULT_DIR)).filter(is_default))
    }

    /// Finds addresses and certificate. `roles` are sub-directories of the cluster's directory, in order of
    /// preference.
    pub(crate) fn resolve(&self, roles: &[&str]) -> anyhow::Result<ClientOf> {
        let (client, warnings) = self.resolve_with_warnings(roles)?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(client)
    }

    /// As [`Self::resolve`], but returns the warnings about the cluster file and the names instead of logging them.
    pub(crate) fn resolve_with_warnings(&self, roles: &[&str]) -> anyhow::Result<(ClientOf, Vec<String>)> {
        let dir = self.directory();
        let (given, data, mut warnings) = match (&dir, self.metadata.as_slice()) {
            (Some(dir), []) => {
                let (file, warnings) = ClusterFile::read(&dir.join("cluster.json"))?;
                (metadata_addresses(&file), file.data, warnings)
            }
            (None, []) => {
                bail!(
                    "say which cluster: --dir CLUSTERDIR, or --metadata HOST:PORT[,…] --identity DIR. This machine is in none yet: 'zabfs bootstrap' makes one, and 'zabfs join TOKEN' joins one"
                )
            }
            (_, names) => {
                (names.iter().map(|name| name.parse()).collect::<Result<_, _>>()?, Vec::new(), Vec::new())
            }
        };
        let seeds = Seeds::resolve(&given);
        seeds.ensure_any()?;
        warnings.extend(seeds.warnings());
        let identity = match (&self.identity, &dir) {
            (Some(identity), _) => identity.clone(),
            (None, Some(dir)) => identity_in(dir, roles)?,
            (None, None) => bail!("say who you are: --identity DIR with ca.pem, cert.pem and key.pem"),
        };
        let identity = std::path::absolute(&identity)
            .with_context(|| format!("cannot resolve the path {}", identity.display()))?;
        Ok((ClientOf { metadata: seeds.addresses, resolver: seeds.resolver, data, identity }, warnings))
    }
}

fn identity_in(dir: &Path, roles: &[&str]) -> anyhow::Result<PathBuf> {
    let candidates: Vec<PathBuf> = roles.iter().map(|role| dir.join(role).join("tls")).collect();
    match candidates.iter().find(|path| path.join("cert.pem").exists()) {
        Some(found) => Ok(found.clone()),
        None => {
            let tried: Vec<String> = candidates.iter().map(|path| path.display().to_string()).collect();
            let cure = match dir.join("machine.json").exists() {
                true => {
                    "'zabfs serve' gets one after 'zabfs upgrade finish'; on a client, run 'zabfs leave --force' and join again"
                }
                false => "'zabfs cert issue' makes one",
            };
            bail!("there is no certificate in {}; {cure}", tried.join(" or "))
        }
    }
}
