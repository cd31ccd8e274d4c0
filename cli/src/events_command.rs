//! `zabfs events`: what has happened in the cluster, and when.

use crate::access_command::date_cell;
use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use clap::Args;
use protocol::fleet::{EVENTS_PAGE_MAX, Event};
use protocol::text::escape;
use std::process::ExitCode;
use std::time::Duration;

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
const KINDS: [&str; 11] = [
    "access", "data", "election", "eviction", "journal", "machine", "metadata", "mount", "recovery",
    "repair", "setting",
];

#[derive(Debug, Args)]
pub(crate) struct EventsCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Only those of the last 30m, 2d, …
    #[arg(long, value_name = "DURATION", value_parser = protocol::units::seconds::<u32>)]
    since: Option<u32>,
    /// Only these kinds, separated by commas
    #[arg(long, value_delimiter = ',', value_parser = KINDS, ignore_case = true)]
    kind: Vec<String>,
    /// Only the last ones
    #[arg(long, short = 'n', value_name = "COUNT")]
    last: Option<usize>,
    /// Go on printing new ones
    #[arg(long, short)]
    follow: bool,
    /// As a JSON array; with --follow, one object per line
    #[arg(long)]
    json: bool,
}

impl EventsCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        runtime::block_on_local(async {
            let (admin, mut after) = (Admin::new(&self.client)?, 0);
            let mut events = self.read(&admin, &mut after).await?;
            events.drain(..self.last.map_or(0, |last| events.len().saturating_sub(last)));
            if self.json && !self.follow {
                println!("{}", serde_json::to_string_pretty(&events)?);
                return Ok(ExitCode::SUCCESS);
            }
            loop {
                for event in &events {
                    println!("{}", if self.json { serde_json::to_string(event)? } else { line(event) });
                }
                if !self.follow {
                    return Ok(ExitCode::SUCCESS);
                }
                tokio::time::sleep(FOLLOW_INTERVAL).await;
                events = self
                    .read(&admin, &mut after)
                    .await
                    .inspect_err(|error| eprintln!("zabfs: warning: {error:#}"))
                    .unwrap_or_default();
            }
        })
    }

    /// The wanted events after this number, which then becomes that of the last.
    async fn read(&self, admin: &Admin, after: &mut u64) -> anyhow::Result<Vec<Event>> {
        let from = self
            .since
            .map_or(i64::MIN, |since| crate::metadata_backup_command::now().seconds - i64::from(since));
        let is_wanted = |event: &Event| {
            event.time >= from
                && (self.kind.is_empty()
                    || self.kind.iter().any(|kind| kind.eq_ignore_ascii_case(&event.kind)))
        };
        let (mut all, mut last) = (Vec::new(), *after);
        loop {
            let page = admin.events(Some(last), EVENTS_PAGE_MAX).await?;
            let is_last = page.len() < EVENTS_PAGE_MAX as usize;
            last = page.last().map_or(last, |event| event.number);
            all.extend(page.into_iter().filter(is_wanted));
            if is_last {
                *after = last;
                return Ok(all);
            }
        }
    }
}

fn line(event: &Event) -> String {
    let mark = if event.is_warning { '!' } else { ' ' };
    format!("{} {mark} {:<8}  {}", date_cell(Some(event.time)), escape(&event.kind), escape(&event.text))
}
