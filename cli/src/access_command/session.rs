//! `zabfs session`: the sessions of mounts and other clients.

use super::Listing;
use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use anyhow::ensure;
use clap::Subcommand;
use fs_client::meta::monitor::Monitor;
use protocol::SessionId;
use protocol::meta::SessionStatus;
use protocol::text::escape_word;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

/// How long the leader is asked for the stale sessions.
const STALE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(crate) enum SessionCommand {
    /// Show the sessions of mounts and other clients
    List(Listing),
    /// End a session now: its locks are released, and what it has not committed is lost
    ///
    /// A mount that still runs opens a new session. 'zabfs cert revoke' keeps it out.
    Evict {
        #[command(flatten)]
        client: ClientArguments,
        /// From 'zabfs session list'
        session: u64,
    },
}

impl SessionCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        runtime::block_on_local(async {
            match self {
                Self::List(listing) => list(&listing).await?,
                Self::Evict { client, session } => {
                    Admin::new(&client)?.evict(SessionId(session)).await?;
                    println!("session {session} is evicted");
                }
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

async fn list(listing: &Listing) -> anyhow::Result<()> {
    #[derive(serde::Serialize)]
    struct Listed {
        #[serde(flatten)]
        status: SessionStatus,
        stale: bool,
    }
    let admin = Admin::new(&listing.client)?;
    let status = admin.status().await?;
    ensure!(status.leader == Some(status.answered_by), "no metadata leader has answered; see 'zabfs status'");
    let mut monitor = Monitor::new(admin.endpoint.clone(), admin.metadata_addresses().to_vec());
    // A limited certificate sees no session.
    let stale = match admin.endpoint.identity().scope().is_limited() {
        true => Vec::new(),
        false => monitor.stale_sessions(STALE_TIMEOUT).await.map_err(anyhow::Error::msg)?,
    };
    let all =
        status.sessions.into_iter().map(|one| (one, false)).chain(stale.into_iter().map(|one| (one, true)));
    let all: BTreeMap<_, _> = all.map(|(status, stale)| (status.session, Listed { status, stale })).collect();
    let header = ["session", "certificate", "host", "pid", "mountpoint", "state"];
    listing.print(&Vec::from_iter(all.into_values()), header, |Listed { status: one, stale }| {
        let word = |text: &str| if text.is_empty() { "-".to_owned() } else { escape_word(text).to_string() };
        let info = &one.info;
        [
            one.session.0.to_string(),
            word(&one.certificate),
            word(&info.host),
            info.pid.to_string(),
            // A command is one word too, without an escape.
            word(&info.mountpoint.replacen(
                "(zabfs ",
                "(zabfs-",
                usize::from(info.mountpoint.starts_with('(')),
            )),
            if *stale { "stale" } else { "live" }.to_owned(),
        ]
    })
}
