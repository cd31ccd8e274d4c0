//! `zabfs status`.

use crate::client_arguments::ClientArguments;
use crate::{health, runtime, status_probe, upgrade_command};
use anyhow::{Context as _, anyhow};
use clap::Args;
use fs_client::meta::monitor::Monitor;
use fs_client::meta::status::diagnose_cluster;
use fs_client::rescue::Saved;
use fs_client::{mount, status_text};
use protocol::identity::Identity;
use protocol::meta::ClusterStatus;
use protocol::monitor::StateSize;
use protocol::transport::Endpoint;
use protocol::version::Versions;
use protocol::{MetadataServerId, units};
use serde::Serialize;
use std::process::ExitCode;
use std::time::Duration;

/// How long the leader has to name the versions, once it has given the status.
const VERSIONS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long each metadata server has to tell the size of its state. One that has just died is waited for.
const SIZES_TIMEOUT: Duration = Duration::from_millis(250);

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
    /// Of the metadata servers that have told.
    state_sizes: &'a [ServerState],
}

#[derive(Serialize)]
struct ServerState {
    server: MetadataServerId,
    #[serde(flatten)]
    size: StateSize,
}

impl std::fmt::Display for ServerState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { server, size } = self;
        let used =
            size.used_bytes.map(|used| format!(", {} in use", status_text::bytes(used))).unwrap_or_default();
        let [bytes, room] = [size.bytes, size.room_bytes].map(status_text::bytes);
        write!(f, "the state on metadata server {server} takes {bytes}{used}, and has room for {room} more")
    }
}

async fn ask_state_sizes(endpoint: &Endpoint, status: &ClusterStatus) -> Vec<ServerState> {
    let monitor = &Monitor::new(endpoint.clone(), Vec::new());
    let asked = status.metadata.iter().filter(|server| server.role != "unreachable").map(async |server| {
        let size =
            tokio::time::timeout(SIZES_TIMEOUT, monitor.state_size(server.address)).await.ok()?.ok()??;
        Some(ServerState { server: server.id, size })
    });
    futures_util::future::join_all(asked).await.into_iter().flatten().collect()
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
            let asked = diagnose_cluster(&endpoint, &client.metadata, Duration::from_secs(self.wait)).await;
            let asked = asked.map(admin::Health::from);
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
            let sizes = match &asked {
                Ok(status) if !self.check => ask_state_sizes(&endpoint, status).await,
                _ => Vec::new(),
            };
            let hosts = match &asked {
                Ok(status) if !self.json => {
                    crate::admin_client::hosts(&admin::Client::new(endpoint.clone(), Vec::new()), status)
                        .await
                }
                _ => Default::default(),
            };
            endpoint.close("the answer is there");
            Ok((asked.map_err(|why| anyhow!(why))?, findings, versions, sizes, hosts))
        });
        let log = |notes: &[String]| notes.iter().for_each(|note| tracing::warn!("{note}"));
        let (mut status, findings, versions, sizes, hosts) = asked.inspect_err(|_| log(&notes))?;
        status.status.warnings.extend(findings.problems);
        let notes = [notes, findings.notes].concat();
        if self.check {
            // Notes are about this host's files, and do not change the exit code.
            log(&notes);
            let problems = health::problems(&status, &hosts);
            problems.iter().for_each(|problem| println!("{problem}"));
            return Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        let verdict = health::verdict(&status, &hosts);
        status.status.warnings.extend(notes);
        if self.json {
            let stale = status.leader != Some(status.answered_by);
            println!(
                "{}",
                serde_json::to_string_pretty(&Json {
                    status: &status,
                    stale,
                    versions: versions.as_ref(),
                    state_sizes: &sizes
                })?
            );
        } else {
            print!("{verdict}\n{}", status_text::render_with_hosts(&status, &hosts));
            if !sizes.is_empty() {
                println!();
                sizes.iter().for_each(|size| println!("{size}"));
            }
            versions.iter().for_each(|versions| print!("\n{}", upgrade_command::render(versions)));
        }
        Ok(ExitCode::SUCCESS)
    }
}
