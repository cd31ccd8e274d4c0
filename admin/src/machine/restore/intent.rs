//! The record of a restore that has begun to replace a metadata server's state, and where the same command goes on.

use crate::machine::state::Server;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;

/// After so many seconds the same command means another restore. The leader has completed the first by then.
const RESUMES_FOR_S: i64 = 3600;

/// Older releases have the same record in `machine.json`, without the fields that have a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Intent {
    /// Stands for the command's arguments.
    pub(super) order: String,
    pub(super) file: PathBuf,
    /// The generation that the server's directory had recorded before, by its first revision.
    pub(super) before: u64,
    /// Seconds since 1970.
    pub(super) began: i64,
    /// The machine's own files name the restored server.
    pub(super) is_configured: bool,
    /// The restored server. The machine may not have had one.
    #[serde(default)]
    pub(super) server: Option<Server>,
    /// The metadata servers before the restore. The upkeep removes them from `cluster.json` once the restored one runs.
    #[serde(default)]
    pub(super) former: Vec<SocketAddr>,
    /// The restore also sets a new system up.
    #[serde(default)]
    pub(super) sets_up: bool,
    /// The machine serves, but the cluster was not whole.
    #[serde(default)]
    pub(super) has_failed: bool,
}

/// The metadata server's directory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Directory {
    /// As [`Intent::before`].
    pub(super) restored_at: u64,
    pub(super) is_half_replaced: bool,
}

/// How far an earlier run of the same command has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Nothing,
    /// The survivor's state may be set aside already, so its backup is used again.
    HalfReplaced,
    /// The state is in place, and may have taken changes.
    Replaced,
}

impl Intent {
    pub(super) fn progress(&self, order: &str, directory: Directory, now: i64) -> Progress {
        match () {
            () if self.order != order => Progress::Nothing,
            () if directory.is_half_replaced => Progress::HalfReplaced,
            () if directory.restored_at > self.before && (now - self.began).abs() < RESUMES_FOR_S => {
                Progress::Replaced
            }
            () => Progress::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Progress::{HalfReplaced, Nothing, Replaced};

    #[test]
    fn the_same_command_goes_on_after_each_step_and_never_restores_twice() {
        let released = r#"{"order": "a", "file": "f", "before": 5, "began": 100, "is_configured": false}"#;
        let begun: Intent = serde_json::from_str(released).unwrap();
        let next = |order, restored_at, is_half_replaced, now| {
            begun.progress(order, Directory { restored_at, is_half_replaced }, now)
        };
        let steps =
            [(5, false), (5, true), (9, true), (9, false)].map(|(at, is_half)| next("a", at, is_half, 200));
        assert_eq!(steps, [Nothing, HalfReplaced, HalfReplaced, Replaced]);
        assert_eq!([next("b", 9, false, 200), next("a", 9, false, 9_000)], [Nothing; 2]);
    }
}
