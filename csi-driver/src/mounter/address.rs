//! How the node plugin finds a node's mounters. After an upgrade there are several, and the newest takes new volumes.
//!
//! Each has `NAME.sock` and `NAME.lock` in the driver's directory. The lock's mtime is when its pod first started.

use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use tokio::net::UnixStream;

/// The name of a mounter that was not told its pod.
const DEFAULT: &str = "mounter";
const PREFIX: &str = "m-";
/// The part of a pod's UID in a name. A socket's path has at most 107 bytes.
const UID_CHARS: usize = 8;

/// The name of a mounter's files.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Address(String);

impl Default for Address {
    fn default() -> Self {
        Self(DEFAULT.into())
    }
}

impl Address {
    pub(crate) fn of_pod(uid: &str) -> Self {
        Self(PREFIX.chars().chain(uid.chars().filter(char::is_ascii_alphanumeric).take(UID_CHARS)).collect())
    }

    pub(crate) fn socket(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.sock", self.0))
    }

    pub(super) fn lock(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.lock", self.0))
    }

    /// A file that exists while the mounter terminates.
    pub(crate) fn ending_mark(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}.ending", self.0))
    }

    /// The mounters that run, the newest last.
    pub(crate) async fn running(dir: &Path) -> Vec<Self> {
        let named = std::fs::read_dir(dir).into_iter().flatten().flatten().filter_map(|entry| {
            let name = entry.file_name().to_str()?.strip_suffix(".lock")?.to_owned();
            let started = name.starts_with(PREFIX).then(|| entry.metadata())?.ok()?.modified().ok()?;
            Some((Some(started), Self(name)))
        });
        let (mut all, mut running) = (Vec::from_iter(named.chain([(None, Self::default())])), Vec::new());
        all.sort();
        for (_, address) in all {
            if UnixStream::connect(address.socket(dir)).await.is_ok() {
                running.push(address);
            }
        }
        running
    }
}
