//! `zabfs status`.

use crate::client_arguments::ClientArguments;
use crate::{health, runtime, status_probe, upgrade_command};
use anyhow::{Context as _, anyhow};
use clap::Args;
use fs_client::meta::monitor::Monitor;
use fs_client::meta::status::ask_cluster;
use fs_client::rescue::Saved;
use fs_client::{mount, status_text};
use protocol::identity::Identity;
use protocol::meta::ClusterStatus;
use protocol::transport::Endpoint;
use protocol::units;
use protocol::version::Versions;
use serde::Serialize;
use std::process::ExitCode;
use std::time::Duration;

/// How long the leader has to name the versions, once it has given the status.
const VERSIONS_TIMEOUT: Duration = Duration::from_secs(1);

/// Show servers, roles, revision, placement groups and space
#[derive(Debug, Args)]
pub(crate) struct StatusCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Say only what is not well, for monitoring: exit code 0 if everything is
    #[arg(long, conflicts_with = "json")]
    check: bool,
    /// As JSON
    #[arg(long)]
    json: bool,
    /// Seconds to wait for an answer
    #[arg(long, default_value_t = 5, value_name = "SECONDS", value_parser = units::seconds::<u64>)]
    wait: u64,
}

/// The output of `--json`.
#[derive(Serialize)]
struct Json<'a> {
    #[serde(flatten)]
    status: &'a ClusterStatus,
    /// No leader answered.
    stale: bool,
    /// Unknown without a leader, or with one that is too old.
    versions: Option<&'a Versions>,
}

async fn ask_versions(endpoint: &Endpoint, status: &ClusterStatus) -> Option<Versions> {
    let leader = status.metadata.iter().find(|server| Some(server.id) == status.leader)?;
    let mut monitor = Monitor::new(endpoint.clone(), vec![leader.address]);
    tokio::time::timeout(VERSIONS_TIMEOUT, monitor.versions(VERSIONS_TIMEOUT)).await.ok()?.ok()
}

impl StatusCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let (client, mut notes) = self.client.resolve_with_warnings(&["admin", "client"])?;
        let identity = Identity::load(&client.identity)
            .with_context(|| format!("cannot use the certificate in {}", client.identity.display()))?;
        notes.extend(Saved::reminders(&[], Some(&identity.me().cluster.to_string())));
        let asked = runtime::block_on_local(async {
            let endpoint = mount::bind(&client.metadata, identity)?;
            let asked = ask_cluster(&endpoint, &client.metadata, Duration::from_secs(self.wait)).await;
            let findings = match &asked {
                // Scripts poll the JSON form, which must not wait for every server that has just died.
                Ok(status) if !self.json => status_probe::run(&endpoint, status, &client.data).await,
                _ => status_probe::Findings::default(),
            };
            let versions = match &asked {
                Ok(status) if !self.check && status.leader == Some(status.answered_by) => {
                    ask_versions(&endpoint, status).await
                }
                _ => None,
            };
            let hosts = match &asked {
                Ok(status) if !self.json => crate::admin::hosts(&endpoint, status).await,
                _ => Default::default(),
            };
            endpoint.close("the answer is there");
            Ok((asked.map_err(|why| anyhow!(why))?, findings, versions, hosts))
        });
        let log = |notes: &[String]| notes.iter().for_each(|note| tracing::warn!("{note}"));
        let (mut status, findings, versions, hosts) = asked.inspect_err(|_| log(&notes))?;
        status.warnings.extend(findings.problems);
        let notes = [notes, findings.notes].concat();
        if self.check {
            // Notes are about this host's files, and do not change the exit code.
            log(&notes);
            let problems = health::problems(&status, &hosts);
            problems.iter().for_each(|problem| println!("{problem}"));
            return Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        let verdict = health::verdict(&status, &hosts);
        status.warnings.extend(notes);
        if self.json {
            let stale = status.leader != Some(status.answered_by);
            println!(
                "{}",
                serde_json::to_string_pretty(&Json { status: &status, stale, versions: versions.as_ref() })?
            );
        } else {
            print!("{verdict}\n{}", status_text::render_with_hosts(&status, &hosts));
            versions.iter().for_each(|versions| print!("\n{}", upgrade_command::render(versions)));
        }
        Ok(ExitCode::SUCCESS)
    }
}
