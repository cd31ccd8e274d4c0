//! Whether a restore may begin, and where an interrupted one goes on. Pure.

use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// After so many seconds the same command means another restore. The leader has completed the first by then.
const RESUMES_FOR_S: i64 = 3600;

/// A restore that has begun. It is part of `machine.json` until the command has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::machine) struct Restoring {
    /// Stands for the command's arguments.
    pub(super) order: String,
    pub(super) file: PathBuf,
    /// The generation that the server's directory had recorded before, by its first revision.
    pub(super) before: u64,
    /// Seconds since 1970.
    pub(super) began: i64,
    /// The machine's own files name the restored server.
    pub(super) is_configured: bool,
}

/// The metadata server's directory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Directory {
    /// As [`Restoring::before`].
    pub(super) restored_at: u64,
    pub(super) is_half_replaced: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Begin,
    /// The survivor's state may be set aside already, so its backup is used again.
    Install(PathBuf),
    /// The state is in place, and may have taken changes.
    Gather(PathBuf),
}

pub(super) fn next_step(begun: Option<&Restoring>, order: &str, directory: Directory, now: i64) -> Step {
    match begun.filter(|begun| begun.order == order) {
        Some(begun) if directory.is_half_replaced => Step::Install(begun.file.clone()),
        Some(begun) if directory.restored_at > begun.before && (now - begun.began).abs() < RESUMES_FOR_S => {
            Step::Gather(begun.file.clone())
        }
        _ => Step::Begin,
    }
}

/// The metadata servers that answer.
#[derive(Clone, Debug, Default)]
pub(super) struct Running {
    /// Each server with its revision.
    pub(super) servers: Vec<(u32, u64)>,
    /// One leads, and neither a store nor this machine has seen newer metadata.
    pub(super) works: bool,
    /// Any process has. That allows only a restore which discards nothing.
    pub(super) is_disputed: bool,
    /// One leads, and objects to its own use.
    pub(super) is_outdated: bool,
    /// Those that know no leader.
    pub(super) leaderless: Vec<u32>,
    /// One refuses this machine as revoked.
    pub(super) has_revoked: bool,
}

impl Running {
    /// A server refuses a leader that lacks what it has committed. Returns a warning.
    pub(super) fn admit_follower(&self, own: u32) -> Result<Option<String>, String> {
        let advice = |id| {
            format!(
                "metadata server {id} may have newer metadata than the others; run 'zabfs machine restore --survivor' on its machine"
            )
        };
        let newest = self.servers.iter().max_by_key(|(_, revision)| *revision);
        let is_ahead =
            |(_, most): &&(u32, u64)| !self.works && self.servers.iter().any(|(_, revision)| revision < most);
        match self.leaderless.first().filter(|_| self.is_outdated) {
            Some(id) if *id == own => {
                Err(format!("{}, which is this one, or give that up with --force", advice(id)))
            }
            dissenter => Ok(dissenter.or(newest.filter(is_ahead).map(|(id, _)| id)).map(advice)),
        }
    }

    /// Two quorums of one cluster must never run at once.
    pub(super) fn admit(&self, own: Option<u32>, is_survivor: bool, is_forced: bool) -> Result<(), String> {
        let positions: Vec<_> = self
            .servers
            .iter()
            .map(|(id, revision)| format!("server {id} has revision {revision}"))
            .collect();
        Err(match () {
            () if self.has_revoked => "the cluster runs without this machine, and has revoked it; run 'zabfs leave --force', and join anew".into(),
            () if self.works && is_survivor && !self.is_disputed => "the cluster has a leader, so nothing needs to be restored; see 'zabfs machine remove' and 'zabfs machine rebuild'".into(),
            () if self.works && !is_survivor && !is_forced => {
                "the cluster works, and a restore discards every change since the backup; --force does it anyway. For one \
                 machine, see 'zabfs machine rebuild' and 'zabfs join --replace'".into()
            }
            () if self.servers.iter().any(|(id, _)| Some(*id) != own) => format!(
                "other metadata servers run ({}). Restore on one machine, with --survivor on that with the highest revision, after \
                 'zabfs machine restore --follow' on each of the others",
                positions.join(", ")
            ),
            () => return Ok(()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_with_newer_metadata_is_named_and_does_not_follow() {
        let mut running = Running {
            servers: vec![(1, 5), (2, 9)],
            is_outdated: true,
            leaderless: vec![2],
            ..Running::default()
        };
        let names_it = |running: &Running, own| {
            running.admit_follower(own).is_ok_and(|said| said.is_some_and(|said| said.contains("server 2")))
        };
        assert!(running.admit_follower(2).is_err() && names_it(&running, 1));
        running.is_outdated = false;
        assert!(names_it(&running, 2));
        running.works = true;
        assert_eq!(running.admit_follower(2), Ok(None));
    }

    #[test]
    fn the_same_command_goes_on_after_each_step_and_never_restores_twice() {
        let begun =
            Restoring { order: "a".into(), file: "f".into(), before: 5, began: 100, is_configured: false };
        let next = |order, restored_at, is_half_replaced, now| {
            next_step(Some(&begun), order, Directory { restored_at, is_half_replaced }, now)
        };
        let steps =
            [(5, false), (5, true), (9, true), (9, false)].map(|(at, is_half)| next("a", at, is_half, 200));
        assert_eq!(
            steps,
            [Step::Begin, Step::Install("f".into()), Step::Install("f".into()), Step::Gather("f".into())]
        );
        assert_eq!([next("b", 9, false, 200), next("a", 9, false, 9_000)], [Step::Begin, Step::Begin]);
    }
}
