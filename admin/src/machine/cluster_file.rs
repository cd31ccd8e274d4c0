//! `cluster.json`: where the servers of a cluster listen.

use crate::env::Host;
use crate::env::linux::Linux;
use crate::error::{Context as _, Error, Result};
use protocol::meta::MetadataServers;
use protocol::text::{escape, escape_path};
use protocol::transport::HostPort;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

/// A metadata server accepts a cluster file with seven, itself included.
const LISTED_MAX: usize = 6;
const FILE_KEYS: &[&str] = &["cluster", "pool_size", "metadata", "data"];
const SERVER_KEYS: &[&str] = &["id", "address"];
/// Further warnings about one file are left out.
const WARNINGS_MAX: usize = 16;

/// One server. The address is a [`HostPort`] as written, or a [`SocketAddr`] once resolved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerEntry<A = SocketAddr> {
    /// Number in its certificate.
    pub id: u32,
    /// Where it listens.
    pub address: A,
}

/// The contents of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile<A = SocketAddr> {
    /// Cluster id in hex.
    pub cluster: String,
    /// Replicas of the first pool.
    pub pool_size: u32,
    /// Metadata servers, voters first.
    pub metadata: Vec<ServerEntry<A>>,
    /// Data servers that `init` made certificates for; others may join.
    pub data: Vec<ServerEntry<A>>,
}

/// The entries for these metadata servers, voters first. A host name in `old` is kept.
pub(crate) fn listed(servers: &MetadataServers, old: &[ServerEntry<HostPort>]) -> Vec<ServerEntry<HostPort>> {
    let mut members = Vec::from_iter(&servers.members);
    members.sort_by_key(|member| (!member.votes, member.id));
    let entries = members.into_iter().filter_map(|member| {
        let named = old.iter().find(|entry| entry.id == member.id.0 && entry.address.literal().is_none());
        let address = member.address.filter(|address| !address.ip().is_unspecified());
        named.cloned().or_else(|| Some(ServerEntry { id: member.id.0, address: address?.into() }))
    });
    entries.take(LISTED_MAX).collect()
}

pub(crate) fn list_first(entries: &mut Vec<ServerEntry<HostPort>>, server: ServerEntry<HostPort>) {
    entries.retain(|entry| entry.id != server.id && entry.address != server.address);
    entries.insert(0, server);
    entries.truncate(LISTED_MAX);
}

impl ClusterFile<HostPort> {
    /// Reads the file without resolving names. The warnings are about likely mistakes that do not keep it from being used.
    ///
    /// # Errors
    /// It cannot be read, or does not parse.
    pub fn read(path: &Path) -> std::result::Result<(Self, Vec<String>), Error> {
        Self::read_from(&Linux, path)
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn save(&self, path: &Path) -> std::result::Result<(), Error> {
        (&Linux as &dyn Host).replace_json(path, self)
    }

    pub(crate) fn read_from(host: &dyn Host, path: &Path) -> Result<(Self, Vec<String>)> {
        let shown = escape_path(path);
        let text = host.read_json(path).context(format_args!(
            "cannot read the cluster file {shown}; 'zabfs join' or 'zabfs init' makes one"
        ))?;
        let unknown = serde_json::from_str(&text).map(|json| unknown_keys(&json)).unwrap_or_default();
        // A misspelt key shows as a missing one.
        let cause = unknown.first().map(|key| format!(" (it has {key})")).unwrap_or_default();
        let file: Self = serde_json::from_str(&text)
            .context(format_args!("the cluster file {shown} does not parse{cause}"))?;
        let mistakes = unknown.into_iter().chain(file.duplicates()).take(WARNINGS_MAX);
        Ok((file, mistakes.map(|mistake| format!("the cluster file {shown} has {mistake}")).collect()))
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

    fn read(text: &str) -> Result<(ClusterFile<HostPort>, Vec<String>)> {
        crate::simulation::with_host(|host| {
            host.create(Path::new("/file"), text, 0o600).unwrap();
            ClusterFile::read_from(host, Path::new("/file"))
        })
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
