//! `cluster.json`: where the servers of a cluster listen. Written by `zabfs init`, read by everything else.

use anyhow::Context as _;
use protocol::MetadataServerId;
use protocol::text::{self, escape, escape_path};
use protocol::transport::HostPort;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

const FILE_KEYS: &[&str] = &["cluster", "pool_size", "metadata", "data"];
const SERVER_KEYS: &[&str] = &["id", "address"];
/// Further warnings about one file are left out.
const WARNINGS_MAX: usize = 16;

/// One server. The address is a [`HostPort`] as written, or a [`SocketAddr`] once resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ServerEntry<A = SocketAddr> {
    /// Number in its certificate.
    pub(crate) id: u32,
    /// Where it listens.
    pub(crate) address: A,
}

/// The file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterFile<A = SocketAddr> {
    /// Cluster id in hex.
    pub(crate) cluster: String,
    /// Replicas of the first pool.
    pub(crate) pool_size: u32,
    /// Metadata servers: all voters.
    pub(crate) metadata: Vec<ServerEntry<A>>,
    /// Data servers that `init` made certificates for; others may join.
    pub(crate) data: Vec<ServerEntry<A>>,
}

impl ClusterFile<HostPort> {
    /// Reads the file without resolving names, and logs its warnings.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let (file, warnings) = Self::read_with_warnings(path)?;
        warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        Ok(file)
    }

    /// Reads the file without resolving names. The warnings are about likely mistakes that do not keep it from being used.
    pub(crate) fn read_with_warnings(path: &Path) -> anyhow::Result<(Self, Vec<String>)> {
        let shown = escape_path(path);
        let text = read_json(path).with_context(|| {
            format!("cannot read the cluster file {shown}; 'zabfs join' or 'zabfs init' makes one")
        })?;
        let unknown = serde_json::from_str(&text).map(|json| unknown_keys(&json)).unwrap_or_default();
        // A misspelt key shows as a missing one.
        let file: Self = serde_json::from_str(&text).with_context(|| match unknown.first() {
            Some(key) => format!("the cluster file {shown} does not parse (it has {key})"),
            None => format!("the cluster file {shown} does not parse"),
        })?;
        let mistakes = unknown.into_iter().chain(file.duplicates()).take(WARNINGS_MAX);
        let warnings = mistakes.map(|mistake| format!("the cluster file {shown} has {mistake}")).collect();
        Ok((file, warnings))
    }

    /// The servers that are given by IP address, for [`protocol::transport::address_warnings`], with the address that
    /// `server` really listens on.
    pub(crate) fn literal_addresses_with(
        &self,
        server: String,
        listen: SocketAddr,
    ) -> Vec<(String, SocketAddr)> {
        let others = self.servers().filter(|(name, _)| *name != server);
        let mut all: Vec<_> = others.filter_map(|(name, address)| Some((name, address.literal()?))).collect();
        all.push((server, listen));
        all
    }

    fn servers(&self) -> impl Iterator<Item = (String, &HostPort)> {
        let metadata = self.metadata.iter().map(|s| (format!("metadata server {}", s.id), &s.address));
        metadata.chain(self.data.iter().map(|s| (format!("data server {}", s.id), &s.address)))
    }

    fn duplicates(&self) -> Vec<String> {
        let (mut names, mut addresses, mut found) = (BTreeSet::new(), BTreeMap::new(), Vec::new());
        for (name, address) in self.servers() {
            if !names.insert(name.clone()) {
                found.push(format!("two entries for {name}"));
            } else if address.port() != 0
                && let Some(other) = addresses.insert(address.to_string(), name.clone())
            {
                found.push(format!("the address {address} for both {other} and {name}"));
            }
        }
        found
    }
}

impl ClusterFile {
    /// Reads the file and resolves every name, once. Blocks.
    pub(crate) fn load(path: &Path) -> anyhow::Result<Self> {
        let ClusterFile { cluster, pool_size, metadata, data } = ClusterFile::read(path)?;
        let resolve = |servers: Vec<ServerEntry<HostPort>>| {
            let entry = |ServerEntry::<HostPort> { id, address }| {
                anyhow::Ok(ServerEntry { id, address: address.resolve_blocking()?[0] })
            };
            servers.into_iter().map(entry).collect::<anyhow::Result<Vec<_>>>()
        };
        Ok(Self { cluster, pool_size, metadata: resolve(metadata)?, data: resolve(data)? })
    }
}

impl<A: Clone + Serialize> ClusterFile<A> {
    /// Writes the file; replaces an old one atomically.
    pub(crate) fn save(&self, path: &Path) -> anyhow::Result<()> {
        save_json(self, path)
    }

    /// The voters by id.
    pub(crate) fn voters(&self) -> BTreeMap<MetadataServerId, A> {
        self.metadata.iter().map(|s| (MetadataServerId(s.id), s.address.clone())).collect()
    }

    /// Addresses of the metadata servers, for clients.
    pub(crate) fn metadata_addresses(&self) -> Vec<A> {
        self.metadata.iter().map(|s| s.address.clone()).collect()
    }

    /// Address of data server `id`.
    pub(crate) fn data_address(&self, id: u32) -> Option<A> {
        self.data.iter().find(|s| s.id == id).map(|s| s.address.clone())
    }
}

/// The text of a JSON file that people edit. Lines that begin with `#` or `//` are left empty.
pub(crate) fn read_json(path: &Path) -> std::io::Result<String> {
    let is_comment = |line: &str| ["#", "//"].iter().any(|start| line.trim_start().starts_with(start));
    Ok(text::read(path)?
        .lines()
        .map(|line| if is_comment(line) { "" } else { line })
        .collect::<Vec<_>>()
        .join("\n"))
}

/// Replaces a file atomically, also across a power failure.
pub(crate) fn save_json(value: &impl Serialize, path: &Path) -> anyhow::Result<()> {
    let new = path.with_extension("json.new");
    let text = serde_json::to_string_pretty(value)? + "\n";
    std::fs::write(&new, text)
        .and_then(|()| File::open(&new)?.sync_all())
        .with_context(|| format!("cannot write {}", new.display()))?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    std::fs::rename(&new, path)
        .and_then(|()| File::open(dir)?.sync_all())
        .with_context(|| format!("cannot replace {}", path.display()))
}

fn unknown_keys(json: &Value) -> Vec<String> {
    let mut found = Vec::new();
    let mut check = |object: &Value, place: &str, known: &[&str]| {
        let keys = object.as_object().into_iter().flat_map(|object| object.keys());
        found.extend(keys.filter(|key| !known.contains(&key.as_str())).map(|key| {
            format!(
                "the unknown key '{place}{}', which is ignored; known are {}",
                escape(key),
                known.join(", ")
            )
        }));
    };
    check(json, "", FILE_KEYS);
    for list in ["metadata", "data"] {
        for (index, server) in json[list].as_array().into_iter().flatten().enumerate() {
            check(server, &format!("{list}[{index}]."), SERVER_KEYS);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"{"cluster": "ab", "pool_size": 3,
        "metadata": [{"id": 1, "address": "localhost:7101"}],
        "data": [{"id": 1, "address": "127.0.0.1:7201"}, {"id": 2, "address": "127.0.0.1:7202"}]}"#;

    fn read(text: &str) -> anyhow::Result<(ClusterFile<HostPort>, Vec<String>)> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        ClusterFile::read_with_warnings(file.path())
    }

    #[test]
    fn a_bom_and_any_line_end_are_accepted() {
        let (plain, warnings) = read(FILE).unwrap();
        assert_eq!((plain.metadata[0].address.to_string().as_str(), warnings.len()), ("localhost:7101", 0));
        for line_end in ["\n", "\r\n", "\r"] {
            let saved = format!("\u{feff}{}", FILE.replace('\n', line_end));
            assert_eq!(read(&saved).unwrap(), (plain.clone(), vec![]));
        }
    }

    #[test]
    fn comments_are_skipped_and_the_size_is_limited() {
        assert_eq!(read(&format!("# a site\n  // its servers\n{FILE}  \n")).unwrap(), read(FILE).unwrap());
        assert!(format!("{:#}", read(&" ".repeat(2 << 20)).unwrap_err()).contains("longer than 1 MiB"));
    }

    #[test]
    fn likely_mistakes_are_warnings() {
        for (from, to, warning) in [
            (r#""pool_size""#, r#""replicas": 2, "pool_size""#, "unknown key 'replicas'"),
            (r#""id": 2"#, r#""id": 2, "ho\nst": "a""#, r"unknown key 'data[1].ho\nst'"),
            (r#""id": 2"#, r#""id": 1"#, "two entries for data server 1"),
            ("7202", "7201", "127.0.0.1:7201 for both data server 1 and data server 2"),
        ] {
            let (_, warnings) = read(&FILE.replace(from, to)).unwrap();
            assert!(matches!(&warnings[..], [only] if only.contains(warning)), "{warnings:?}");
        }
    }

    #[test]
    fn errors_name_the_misspelt_key_or_the_bad_address() {
        for (from, to, cause) in
            [("pool_size", "poolsize", "unknown key 'poolsize'"), ("localhost:7101", "node", "HOST:PORT")]
        {
            let error = format!("{:#}", read(&FILE.replace(from, to)).unwrap_err());
            assert!(error.contains(cause), "{error}");
        }
    }
}
