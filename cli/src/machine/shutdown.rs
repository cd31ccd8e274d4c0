//! `zabfs cluster stop`, and the same for one machine: mounts commit their deferred work before servers stop.

use super::{Machine, Server};
use crate::admin::{Admin, WRONG_KIND};
use crate::client_arguments::ClientArguments;
use crate::runtime;
use anyhow::{Context as _, anyhow, bail};
use clap::Subcommand;
use fs_client::meta::access::ask;
use futures_util::future::select_ok;
use protocol::access;
use protocol::fleet::{Reply, Request, Shutdown};
use protocol::text::escape;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const ASK_EVERY: Duration = Duration::from_millis(200);
/// Enough for an election. The last machine of a cluster waits so long in vain.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a machine that stops waits for mounts.
const MACHINE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Prepare a shutdown of all machines: mounts commit their work and defer none, and no data is moved
    ///
    /// Then power the machines off, in any order. The cluster comes back by itself when they boot.
    Stop {
        #[command(flatten)]
        client: ClientArguments,
        /// Go on without a shutdown
        #[arg(long)]
        cancel: bool,
        /// How long to wait for mounts: seconds, or a duration such as 5m
        #[arg(long, default_value_t = 60, value_name = "SECONDS", value_parser = protocol::units::seconds::<u64>)]
        timeout: u64,
    },
}

impl ClusterCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let Self::Stop { client, cancel, timeout } = self;
        runtime::block_on_local(async {
            let admin = Admin::new(&client)?;
            if cancel {
                admin.fleet(Request::Stop(Shutdown::Cancelled)).await?;
                println!("No shutdown is prepared.");
            } else if let Some(left) = drain(&admin, Shutdown::Cluster, Duration::from_secs(timeout)).await? {
                bail!("the stop is prepared, but {left}");
            } else {
                println!("All work is committed. Power the machines off within an hour, in any order.");
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Comes before a machine's servers stop. Returns whether a leader has answered.
pub(super) async fn announce(machine: &Machine) -> bool {
    let Some(identity) = machine.servers().find(|server| server.is_present()).map(Server::identity_dir)
    else {
        return false;
    };
    let drained =
        async { drain(&Admin::new(&machine.client_as(identity))?, Shutdown::Machine, MACHINE_TIMEOUT).await };
    let drained = drained.await;
    match &drained {
        Ok(left) => left.iter().for_each(|left| tracing::warn!("the servers stop, although {left}")),
        Err(why) => tracing::info!("the servers stop without waiting for mounts: {why:#}"),
    }
    drained.is_ok()
}

/// Returns a sentence about the mounts that have not finished.
async fn drain(admin: &Admin, what: Shutdown, timeout: Duration) -> anyhow::Result<Option<String>> {
    let (began, request) = (Instant::now(), access::Request::Fleet(Request::Stop(what)));
    loop {
        // All at once: some machines may be off.
        let calls = admin
            .metadata_addresses()
            .chunks(1)
            .map(|server| Box::pin(ask(&admin.endpoint, server, &request, LEADER_TIMEOUT)));
        let answer = tokio::time::timeout(LEADER_TIMEOUT, select_ok(calls))
            .await
            .ok()
            .context("no metadata leader answers; see 'zabfs status'")?;
        let access::Reply::Fleet(Reply::Deferring(mounts)) = answer.map_err(|why| anyhow!(why))?.0 else {
            bail!(WRONG_KIND)
        };
        let Some((_, is_stale)) = mounts.first() else { return Ok(None) };
        let named = mounts
            .iter()
            .map(|(mount, _)| format!("{} on {}", escape(&mount.mountpoint), escape(&mount.host)));
        if *is_stale || began.elapsed() >= timeout {
            return Ok(Some(format!(
                "these mounts may still have deferred work: {}; see 'zabfs session list'",
                named.collect::<Vec<_>>().join(", ")
            )));
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}
