//! `zabfs session`: the sessions of mounts and other clients.

use super::Listing;
use crate::admin::Admin;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use anyhow::ensure;
use clap::Subcommand;
use protocol::SessionId;
use protocol::access::Request;
use protocol::text::escape_word;
use std::process::ExitCode;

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
                    Admin::new(&client)?.access(&Request::Evict(SessionId(session))).await?;
                    println!("session {session} is evicted");
                }
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

async fn list(listing: &Listing) -> anyhow::Result<()> {
    let status = Admin::new(&listing.client)?.status().await?;
    ensure!(status.leader == Some(status.answered_by), "no metadata leader has answered; see 'zabfs status'");
    listing.print(&status.sessions, ["session", "certificate", "host", "pid", "mountpoint"], |one| {
        let word = |text: &str| if text.is_empty() { "-".to_owned() } else { escape_word(text).to_string() };
        let info = &one.info;
        [
            one.session.0.to_string(),
            word(&one.certificate),
            word(&info.host),
            info.pid.to_string(),
            word(&info.mountpoint),
        ]
    })
}
