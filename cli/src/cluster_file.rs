//! What servers and commands take from `cluster.json`.

pub(crate) use admin::{ClusterFile, ServerEntry};
use protocol::MetadataServerId;
use protocol::transport::HostPort;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

pub(crate) const CLUSTER_FILE: &str = "cluster.json";

/// Reads the file without resolving names, and logs its warnings.
pub(crate) fn read(path: &Path) -> anyhow::Result<ClusterFile<HostPort>> {
    let (file, warnings) = ClusterFile::read(path)?;
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    Ok(file)
}

/// Reads the file and resolves every name, once. Blocks.
pub(crate) fn load(path: &Path) -> anyhow::Result<ClusterFile> {
    let file = read(path)?;
    let resolve = |servers: &[ServerEntry<HostPort>]| -> anyhow::Result<_> {
        servers
            .iter()
            .map(|entry| Ok(ServerEntry { id: entry.id, address: entry.address.resolve_blocking()?[0] }))
            .collect()
    };
    Ok(ClusterFile {
        cluster: file.cluster,
        pool_size: file.pool_size,
        metadata: resolve(&file.metadata)?,
        data: resolve(&file.data)?,
    })
}

/// The voters by id.
pub(crate) fn voters<A: Clone>(file: &ClusterFile<A>) -> BTreeMap<MetadataServerId, A> {
    file.metadata.iter().map(|entry| (MetadataServerId(entry.id), entry.address.clone())).collect()
}

/// Addresses of the metadata servers, for clients.
pub(crate) fn metadata_addresses<A: Clone>(file: &ClusterFile<A>) -> Vec<A> {
    file.metadata.iter().map(|entry| entry.address.clone()).collect()
}

/// The servers that are given by IP address, for [`protocol::transport::address_warnings`], with the address that `server`
/// really listens on.
pub(crate) fn literal_addresses(
    file: &ClusterFile<HostPort>,
    server: String,
    listen: SocketAddr,
) -> Vec<(String, SocketAddr)> {
    let lists = [("metadata", &file.metadata), ("data", &file.data)].into_iter();
    let all = lists.flat_map(|(role, list)| {
        list.iter().map(move |entry| (format!("{role} server {}", entry.id), entry))
    });
    let others = all
        .filter(|(name, _)| *name != server)
        .filter_map(|(name, entry)| Some((name, entry.address.literal()?)));
    others.chain([(server.clone(), listen)]).collect()
}
