//! `zabfs upgrade`: the versions in a cluster, and the last step of a rolling upgrade.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use anyhow::{anyhow, ensure};
use clap::{Args, Subcommand};
use fs_client::meta::monitor::Monitor;
use protocol::text::{escape, escape_message};
use protocol::version::{Process, ProcessKind, Versions};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

/// How long the leader has to answer.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the version of every process, and what keeps an upgrade from being finished
    Status(Common),
    /// Switch the features of the new version on, if every server has it. Older servers cannot join afterwards
    Finish(Common),
}

#[derive(Debug, Args)]
pub(crate) struct Common {
    #[command(flatten)]
    client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

impl UpgradeCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let (Self::Status(common) | Self::Finish(common)) = &self;
        let finishes = matches!(self, Self::Finish(_));
        let versions = runtime::block_on_local(async {
            let admin = Admin::new(&common.client)?;
            let mut monitor = Monitor::new(admin.endpoint.clone(), admin.metadata_addresses().to_vec());
            let answer = if finishes {
                monitor.finish_upgrade(TIMEOUT).await
            } else {
                monitor.versions(TIMEOUT).await
            };
            admin.endpoint.close("the answer is there");
            answer.map_err(|why| anyhow!(why))
        })?;
        if common.json {
            println!("{}", serde_json::to_string_pretty(&versions)?);
        } else {
            print!("{}", render(&versions));
        }
        ensure!(
            !finishes || versions.cluster >= versions.target,
            "the upgrade is not finished: {}",
            versions.obstacles.join("; ")
        );
        Ok(ExitCode::SUCCESS)
    }
}

/// The versions as text. Processes of one kind and version share a line.
pub(crate) fn render(versions: &Versions) -> String {
    let Versions { cluster, target, processes, obstacles, .. } = versions;
    let mut text = match (cluster >= target, obstacles.is_empty()) {
        (true, _) => format!("versions: the cluster is at protocol {cluster}\n"),
        (false, true) => {
            format!(
                "versions: the cluster is at protocol {cluster}; 'zabfs upgrade finish' raises it to {target}\n"
            )
        }
        (false, false) => {
            format!("versions: the cluster is at protocol {cluster}, and not ready for {target}\n")
        }
    };
    let mut groups: BTreeMap<(String, ProcessKind), Vec<String>> = BTreeMap::new();
    for process in processes {
        groups.entry((describe(process), process.kind)).or_default().push(process.id.to_string());
    }
    for ((version, kind), ids) in groups {
        let _ =
            writeln!(text, "  {version}: {kind}{} {}", if ids.len() > 1 { "s" } else { "" }, ids.join(", "));
    }
    for obstacle in obstacles {
        let _ = writeln!(text, "  {}", escape_message(obstacle));
    }
    text
}

/// The same in one line.
pub(crate) fn summarize(versions: &Versions) -> String {
    let connected = versions.processes.iter().filter(|process| process.version.is_some());
    let releases: std::collections::BTreeSet<_> = connected.map(describe).collect();
    let unfinished = if versions.cluster < versions.target { " The upgrade is not finished." } else { "" };
    format!("Running {}.{unfinished}", Vec::from_iter(releases).join(", "))
}

fn describe(process: &Process) -> String {
    match &process.version {
        None => "not connected".to_owned(),
        Some(version) if version.release.is_empty() => format!("protocol {}", version.newest),
        Some(version) => format!("{} (protocol {})", escape(&version.release), version.newest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::version::Version;

    #[test]
    fn processes_are_grouped_by_version_and_releases_are_escaped() {
        let process = |kind, id, newest, release: &str| {
            let mut version = Version::up_to(newest);
            version.release = release.to_owned();
            Process { kind, id, address: None, version: Some(version) }
        };
        let versions = Versions {
            cluster: 22,
            target: 23,
            processes: vec![
                process(ProcessKind::Data, 1, 23, "0.2"),
                process(ProcessKind::Data, 2, 22, ""),
                process(ProcessKind::Data, 3, 23, "0.2"),
                process(ProcessKind::Client, 9, 23, "a\nb"),
                Process { kind: ProcessKind::Metadata, id: 1, address: None, version: None },
            ],
            ..Versions::default()
        };
        assert_eq!(
            render(&versions),
            "versions: the cluster is at protocol 22; 'zabfs upgrade finish' raises it to 23\n  \
             0.2 (protocol 23): data servers 1, 3\n  a\\nb (protocol 23): session 9\n  \
             not connected: metadata server 1\n  protocol 22: data server 2\n"
        );
    }
}
