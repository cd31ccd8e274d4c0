//! A cluster's problems as typed values. Programs decide by these, and only show the sentences.

use crate::meta::{ClusterStatus, MetadataServerStatus};
use crate::{DataServerId, MetadataServerId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The meaning of a warning in the status. Most warnings are only advice, and have no code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Code {
    /// A process has seen metadata that the leader lacks.
    Outdated,
    /// Some stripes cannot be read.
    Unreadable,
    /// A data server, or the metadata leader, refuses writes that need space.
    Full,
    /// Placement groups wait for a store that is gone.
    StoreMissing,
    /// This host is in maintenance.
    Maintenance(String),
    /// This metadata server is being sent the log or the state.
    CatchingUp(MetadataServerId),
}

/// The warnings of one status that have a code, each with its sentence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Codes(pub Vec<(String, Code)>);

impl Codes {
    /// Records the code of a warning, if it has one. Returns the warning.
    pub fn note(&mut self, code: impl Into<Option<Code>>, warning: String) -> String {
        self.0.extend(code.into().map(|code| (warning.clone(), code)));
        warning
    }

    /// The warnings with this code.
    pub fn warnings<'a>(&'a self, code: &Code) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(_, own)| own == code).map(|(warning, _)| warning.as_str())
    }

    /// Whether a warning has this code.
    pub fn has(&self, code: &Code) -> bool {
        self.warnings(code).next().is_some()
    }
}

/// Something that is not as it should be. It displays as in [`ClusterStatus::problems`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem<'a> {
    /// No metadata server leads.
    NoLeader,
    /// Another server than the leader has answered.
    LeaderSilent(MetadataServerId),
    /// A metadata server is unreachable, or looks for a leader.
    MetadataAway(&'a MetadataServerStatus),
    /// A data server is down.
    DataDown(DataServerId),
    /// A data server that counts as up has not reported for so many seconds.
    DataSilent(DataServerId, u64),
    /// So many placement groups are in this state, which is not `active+clean`.
    Groups(&'a str, u32),
    /// So many objects have no copy that is known to be right.
    Undecided(u64),
    /// One of the status's warnings.
    Warning(&'a str),
}

impl fmt::Display for Problem<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLeader => write!(f, "no metadata server leads"),
            Self::LeaderSilent(id) => write!(f, "metadata server {id} leads and does not answer"),
            Self::MetadataAway(server) => write!(f, "metadata server {} is {}", server.id, server.role),
            Self::DataDown(id) => write!(f, "data server {id} is down"),
            Self::DataSilent(id, seconds) => write!(f, "data server {id} has not reported for {seconds} s"),
            Self::Groups(state, count) => write!(f, "{count} placement groups are {state}"),
            Self::Undecided(count) => write!(f, "{count} objects have no copy that is known to be right"),
            Self::Warning(warning) => f.write_str(warning),
        }
    }
}

/// A status, with the codes of its warnings.
pub type Diagnosis = (ClusterStatus, Codes);
