//! The names of a cluster's processes.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::bail;

/// What a server is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerRole {
    /// Keeps the namespace.
    Metadata,
    /// Keeps contents.
    Data,
}

impl ServerRole {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            ServerRole::Metadata => "metadata",
            ServerRole::Data => "data",
        }
    }
}

/// One server: `metadata 1`, `data 3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    /// What it is.
    pub role: ServerRole,
    /// Its number, from 1.
    pub id: u32,
}

impl Server {
    /// Metadata server `id`.
    pub fn metadata(id: u32) -> Server {
        Server { role: ServerRole::Metadata, id }
    }

    /// Data server `id`.
    pub fn data(id: u32) -> Server {
        Server { role: ServerRole::Data, id }
    }

    /// Name of its directory and files: `metadata-1`.
    pub fn name(self) -> String {
        format!("{}-{}", self.role.as_str(), self.id)
    }
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role.as_str(), self.id)
    }
}

impl FromStr for ServerRole {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<ServerRole> {
        match text {
            "metadata" => Ok(ServerRole::Metadata),
            "data" => Ok(ServerRole::Data),
            _ => bail!("'{text}' is no kind of server; it is metadata or data"),
        }
    }
}

/// Whom a signal is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// Whoever leads the metadata servers now.
    Leader,
    /// One server.
    Server(Server),
    /// The process behind a mountpoint.
    Mount(PathBuf),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_have_names_and_roles_parse() {
        assert_eq!(Server::metadata(2).name(), "metadata-2");
        assert_eq!(Server::data(3).to_string(), "data 3");
        assert!("leader".parse::<ServerRole>().is_err());
    }
}
