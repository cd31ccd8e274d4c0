//! `zabfs recovery`: waiting until every placement group is whole again.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::progress::Progress;
use crate::runtime;
use admin::{awaited_servers as away, describe_recovery as left};
use clap::{Args, Subcommand};
use protocol::meta::ClusterStatus;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Between two looks.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A data server that runs reports twice in this time.
const REPORTS_WITHIN: Duration = Duration::from_secs(2);
/// `check` ends within this time, whatever the servers do.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// Recovery after servers came or went
#[derive(Debug, Subcommand)]
pub(crate) enum RecoveryCommand {
    /// Wait until every server is there and every placement group is active and clean; exit code 1 if that took longer than
    /// --timeout
    Wait(WaitCommand),
    /// Exit with 0 if a server may stop now, and otherwise say why not; for readiness probes
    Check(CheckCommand),
}

/// Ask once whether every server is there and every placement group is active and clean
#[derive(Debug, Args)]
pub(crate) struct CheckCommand {
    #[command(flatten)]
    client: ClientArguments,
}

impl CheckCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        let obstacle = runtime::block_on_local(async {
            let admin = Admin::new(&self.client)?;
            let found = tokio::time::timeout(CHECK_TIMEOUT, obstacle(&admin)).await;
            admin.endpoint.close("the answer is there");
            let found = found.unwrap_or_else(|_| Ok(Some("no metadata leader answers".to_owned())));
            Ok(found.unwrap_or_else(|error| Some(format!("{error:#}"))))
        })?;
        match &obstacle {
            None => println!("a server may stop"),
            Some(why) => println!("no server may stop: {}", protocol::text::escape_message(why)),
        }
        Ok(if obstacle.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Why no server may stop now. It waits only for the next report of each data server.
async fn obstacle(admin: &Admin) -> anyhow::Result<Option<String>> {
    let began = Instant::now();
    loop {
        let (waited, status) = (began.elapsed(), admin.status().await?);
        match unheard(&status, waited) {
            _ if !is_whole(&status) => return Ok(Some(left(&status))),
            unheard if unheard.is_empty() => return Ok(None),
            unheard if waited >= REPORTS_WITHIN => return Ok(Some(unheard.join(", "))),
            _ => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
}

/// Wait until every server is there and every placement group is active and clean
#[derive(Debug, Args)]
pub(crate) struct WaitCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// How long to wait at most: seconds, or a duration such as 5m [default: without end]
    #[arg(long, value_name = "SECONDS", value_parser = protocol::units::seconds::<u64>)]
    timeout: Option<u64>,
}

impl RecoveryCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let wait = match self {
            Self::Wait(wait) => wait,
            Self::Check(check) => return check.run(),
        };
        runtime::block_on_local(async {
            let admin = Admin::new(&wait.client)?;
            let (began, mut progress) = (Instant::now(), Progress::new());
            loop {
                let waited = began.elapsed();
                let is_late = || wait.timeout.is_some_and(|seconds| began.elapsed().as_secs() >= seconds);
                let status = match admin.health().await {
                    Ok(status) => status,
                    // Waiting does not cure a certificate.
                    Err(error) if is_late() || error.is_rejection() => {
                        return Err(error.into());
                    }
                    Err(error) => {
                        progress.show(0, &error.to_string());
                        tokio::time::sleep(LOOK_EVERY).await;
                        continue;
                    }
                };
                let unheard = unheard(&status, waited);
                if is_whole(&status) && unheard.is_empty() {
                    progress.end("every server is there, and every placement group is active and clean");
                    for loss in status.codes.warnings(&protocol::diagnosis::Code::Unreadable) {
                        eprintln!("zabfs: warning: {}", protocol::text::escape_message(loss));
                    }
                    return Ok(ExitCode::SUCCESS);
                }
                if is_whole(&status) && waited < REPORTS_WITHIN {
                    tokio::time::sleep(LOOK_EVERY).await;
                    continue;
                }
                let left = if is_whole(&status) { unheard.join(", ") } else { left(&status) };
                progress.show(status.recovering, &left);
                if is_late() {
                    progress.end(&format!("not whole within the timeout: {left}"));
                    return Ok(ExitCode::FAILURE);
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        })
    }
}

/// Nothing is to be copied, every group has all its replicas, and every server is there: another one may be stopped.
fn is_whole(status: &ClusterStatus) -> bool {
    let clean = |(state, _): &(String, u32)| state == "active+clean";
    status.leader.is_some()
        && status.recovering == 0
        && !status.groups.is_empty()
        && status.groups.iter().all(clean)
        && away(status).is_empty()
}

/// Data servers that count as up, and have not reported lately or since the waiting began: one that was killed a moment ago
/// does until its session ends.
fn unheard(status: &ClusterStatus, waited: Duration) -> Vec<String> {
    let is_recent = |ms: u64| Duration::from_millis(ms) < waited.min(REPORTS_WITHIN);
    let silent = status.data.iter().filter(|server| server.up && !server.silent_ms.is_some_and(is_recent));
    silent.map(|server| format!("data server {} is silent", server.id)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::meta::{RecoveryStatus, Refusals, ScrubSummary, Space};
    use protocol::{DataServerId, MapEpoch, MetadataServerId, Revision};

    fn status(groups: &[(&str, u32)], recovery: Vec<RecoveryStatus>) -> ClusterStatus {
        ClusterStatus {
            cluster: "ab".into(),
            answered_by: MetadataServerId(1),
            metadata: vec![],
            leader: Some(MetadataServerId(1)),
            zab_epoch: 1,
            revision: Revision(1),
            map_epoch: MapEpoch(1),
            data: vec![],
            groups: groups.iter().map(|(state, n)| ((*state).to_owned(), *n)).collect(),
            recovering: recovery.iter().map(|r| r.objects).sum(),
            space: Space::default(),
            sessions: vec![],
            recovery,
            scrub: ScrubSummary::default(),
            pools: vec![],
            refusals: Refusals::default(),
            full_ratios: Default::default(),
            balance: None,
            warnings: vec![],
        }
    }

    #[test]
    fn the_slowest_server_says_when_it_ends() {
        let copying = |id, seconds_left| RecoveryStatus {
            server: DataServerId(id),
            groups: 1,
            objects: 10,
            bytes: 1 << 20,
            objects_per_second: 1,
            bytes_per_second: 1 << 10,
            seconds_left,
        };
        let now = status(
            &[("active+clean", 30), ("active+recovering", 2)],
            vec![copying(1, Some(70)), copying(2, Some(5)), copying(3, None)],
        );
        assert!(!is_whole(&now));
        assert_eq!(
            left(&now),
            "2 of 32 groups are not clean, 30 objects (3.0 MiB) to copy at 3.0 KiB/s, about 1 min 10 s left"
        );
        assert!(is_whole(&status(&[("active+clean", 32)], vec![])));
        assert!(!is_whole(&status(&[], vec![])), "nothing was placed yet");
        let mut one_is_away = status(&[("active+clean", 32)], vec![]);
        one_is_away.metadata = vec![protocol::meta::MetadataServerStatus {
            id: MetadataServerId(2),
            address: ([127, 0, 0, 1], 7002).into(),
            role: "unreachable".into(),
            votes: true,
            zxid: (0, 0),
        }];
        assert!(!is_whole(&one_is_away));
        assert_eq!(left(&one_is_away), "0 of 32 groups are not clean, metadata server 2 is unreachable");
    }
}
