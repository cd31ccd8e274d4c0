//! Protocol versions: what a process announces, and what two processes agree on.
//!
//! Two versions matter. A *connection's* is the newest that both ends speak, and says which messages may be sent on it. The
//! *cluster's* is replicated, rises only with `zabfs upgrade finish`, and says which rows may be written and what every
//! server can be relied on to do. `docs/internals/FORMATS.md` has the rules for changing either.

use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};

/// The oldest protocol version that this build speaks: the newest of the release before.
pub const OLDEST: u16 = 26;
/// The newest.
pub const NEWEST: u16 = 27;
/// From this version on, the leader tells which placement groups are lost.
pub const LOST_GROUPS: u16 = 27;

/// Refuses a cluster that a leader of the release before has not raised to [`OLDEST`].
///
/// # Errors
/// A sentence with the remedy.
pub fn check_cluster(version: u16) -> Result<(), String> {
    if version < OLDEST {
        return Err(format!(
            "the cluster is at protocol version {version}, and this release needs {OLDEST}: run 'zabfs upgrade finish' with the \
             release before"
        ));
    }
    Ok(())
}

/// Longest name of a release that is kept of a peer, in bytes.
const RELEASE_BYTES_MAX: usize = 64;

static CAP: AtomicU16 = AtomicU16::new(NEWEST);

/// Has this process announce no newer version than `newest`. Call it before binding an endpoint.
///
/// # Errors
/// This build does not speak that version.
pub fn cap(newest: u16) -> Result<(), String> {
    if !(OLDEST..=NEWEST).contains(&newest) {
        return Err(format!("this build speaks protocol versions {OLDEST} to {NEWEST}, not {newest}"));
    }
    CAP.store(newest, Ordering::Relaxed);
    Ok(())
}

/// The newest version that this process speaks, with its [`cap`].
pub(crate) fn newest() -> u16 {
    CAP.load(Ordering::Relaxed)
}

/// What a process announces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The oldest protocol version that it speaks.
    pub oldest: u16,
    /// The newest.
    pub newest: u16,
    /// Its release, such as `0.1.0`; empty if it names none.
    pub release: String,
}

impl Version {
    /// This release, speaking up to `newest`.
    pub fn up_to(newest: u16) -> Self {
        Self { oldest: OLDEST, newest, release: env!("CARGO_PKG_VERSION").to_owned() }
    }

    /// This process, with its [`cap`].
    pub fn own() -> Self {
        Self::up_to(newest())
    }

    /// The newest version that both speak.
    ///
    /// # Errors
    /// There is none.
    pub fn negotiate(&self, peer: &Version) -> Result<u16, String> {
        let common = self.newest.min(peer.newest);
        if common < self.oldest.max(peer.oldest) {
            return Err(format!(
                "it speaks protocol {} and this side {}; upgrade the older one, one release at a time",
                peer.range(),
                self.range()
            ));
        }
        Ok(common)
    }

    fn range(&self) -> String {
        match self.oldest == self.newest {
            true => format!("version {}", self.newest),
            false => format!("versions {} to {}", self.oldest, self.newest),
        }
    }

    /// What follows a greeting whose header names [`Self::oldest`].
    pub(crate) fn announcement(&self) -> Vec<u8> {
        postcard::to_vec(&(self.newest, &self.release)).expect("a number and a string encode")
    }

    /// The inverse. Later versions may append to an announcement.
    pub(crate) fn announced(oldest: u16, announcement: &[u8]) -> Result<Self, String> {
        let (newest, release): (u16, &str) = postcard::from_bytes(announcement)
            .map_err(|error| format!("its announcement of versions does not decode: {error}"))?;
        let release = release[..release.floor_char_boundary(RELEASE_BYTES_MAX)].to_owned();
        Ok(Self { oldest, newest, release })
    }
}

/// The versions in a cluster, as its leader knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// The cluster's protocol version.
    pub cluster: u16,
    /// The version that finishing an upgrade leads to: the leader's newest.
    pub target: u16,
    /// Metadata servers, data servers, then clients with a session.
    pub processes: Vec<Process>,
    /// Why an upgrade to `target` cannot be finished now.
    pub obstacles: Vec<String>,
}

impl Versions {
    /// Whether servers of this release can replace the cluster's without refusing a process.
    ///
    /// # Errors
    /// A sentence with the remedy.
    pub fn check_window(&self) -> Result<(), String> {
        check_cluster(self.cluster)?;
        let is_old =
            |process: &&Process| process.version.as_ref().is_some_and(|version| version.newest < OLDEST);
        let Some(Process { kind, id, .. }) = self.processes.iter().find(is_old) else { return Ok(()) };
        let advice = "start it again with the release before";
        Err(format!("{kind} {id} speaks no protocol version from {OLDEST} on: {advice}"))
    }
}

/// One process of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// What it is.
    pub kind: ProcessKind,
    /// A server's number, or a client's session.
    pub id: u64,
    /// Where its connection comes from; `None` if it is the leader or has none.
    pub address: Option<SocketAddr>,
    /// `None` while it is not connected to the leader.
    pub version: Option<Version>,
}

/// What a [`Process`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[allow(missing_docs, reason = "the names say it")]
pub enum ProcessKind {
    Metadata,
    Data,
    Client,
}

impl std::fmt::Display for ProcessKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Metadata => "metadata server",
            Self::Data => "data server",
            Self::Client => "session",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn speaks(oldest: u16, newest: u16) -> Version {
        Version { oldest, newest, release: "x".to_owned() }
    }

    #[test]
    fn neighbours_agree_on_the_newest_common_version() {
        assert_eq!(speaks(22, 23).negotiate(&speaks(22, 23)), Ok(23));
        assert_eq!(speaks(22, 23).negotiate(&speaks(22, 22)), Ok(22));
        assert_eq!(speaks(22, 23).negotiate(&speaks(23, 24)), Ok(23));
        let refused = speaks(22, 23).negotiate(&speaks(15, 15)).unwrap_err();
        assert!(refused.starts_with("it speaks protocol version 15 and this side versions 22 to 23"));
        assert!(speaks(22, 23).negotiate(&speaks(24, 25)).is_err());
    }

    #[test]
    fn an_announcement_may_be_longer() {
        let longer = [speaks(22, 30).announcement(), vec![1, 2, 3]].concat();
        assert_eq!(Version::announced(22, &longer), Ok(speaks(22, 30)));
        assert!(Version::announced(22, &[0xff]).is_err());
        let wordy = Version { release: "ä".repeat(100), ..speaks(22, 23) };
        assert_eq!(Version::announced(22, &wordy.announcement()).unwrap().release, "ä".repeat(32));
    }

    #[test]
    fn an_upgrade_waits_for_the_cluster_and_its_mounts() {
        let check = |cluster, newest| {
            let mount = Process {
                kind: ProcessKind::Client,
                id: 7,
                address: None,
                version: Some(speaks(22, newest)),
            };
            Versions { cluster, processes: vec![mount], ..Versions::default() }.check_window()
        };
        assert_eq!(check(OLDEST, OLDEST), Ok(()));
        assert!(check(OLDEST - 1, OLDEST).unwrap_err().contains("zabfs upgrade finish"));
        assert!(check(OLDEST, OLDEST - 1).unwrap_err().starts_with("session 7 "));
    }

    #[test]
    fn a_cap_names_a_version_of_this_build() {
        assert!(cap(OLDEST - 1).unwrap_err().contains(&format!("not {}", OLDEST - 1)));
        assert!(cap(NEWEST + 1).is_err());
    }
}
