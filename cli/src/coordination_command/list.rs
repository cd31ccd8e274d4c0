//! `zabfs locks`: every holder and waiter.

use super::{hex_unless_utf8, in_session};
use crate::client_arguments::ClientArguments;
use clap::Args;
use fs_client::meta::MetaClient;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use protocol::coordination::{Contender, LockReport};
use protocol::meta::{LockRequest, LockResource, MetaReply, ReadOp};
use protocol::text::{escape, escape_word};
use serde::Serialize;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// How long a mount is given to report the locks that are delegated to it.
const RECALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Most locks that are read at once.
const READS_MAX: usize = 64;

#[derive(Debug, Args)]
pub(crate) struct LocksCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Print a JSON array
    #[arg(long)]
    json: bool,
}

/// A holder, a waiter, or a mount that did not report its holders.
#[derive(Debug, Default, Serialize)]
struct Row {
    kind: &'static str,
    /// A lock's name or a file's path.
    name: String,
    /// Its bytes, if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    name_hex: Option<String>,
    #[serde(skip)]
    shown_name: String,
    state: &'static str,
    mode: Option<&'static str>,
    /// The first byte of a fcntl lock, and its last unless it reaches to the end.
    start: Option<u64>,
    end: Option<u64>,
    host: Option<String>,
    pid: Option<u32>,
    uid: Option<u32>,
    command: Option<String>,
    session: u64,
    token: Option<u64>,
    age_seconds: Option<u64>,
}

impl LocksCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let locks: Vec<Vec<Row>> = in_session(&self.client, async |meta| {
            let each = stream::iter(meta.locks_in_use().await?).map(|resource| rows(meta, resource));
            each.buffered(READS_MAX).try_collect().await
        })?;
        let rows: Vec<Row> = locks.into_iter().flatten().collect();
        if self.json {
            println!("{}", serde_json::to_string_pretty(&rows)?);
        } else {
            print_table(&rows);
        }
        Ok(ExitCode::SUCCESS)
    }
}

async fn rows(meta: &MetaClient, resource: LockResource) -> anyhow::Result<Vec<Row>> {
    let report = recalled_report(meta, &resource).await?;
    let (kind, name) = match &resource {
        LockResource::Named(name) => ("named", name.as_bytes().to_vec()),
        LockResource::Flock(inode) | LockResource::Posix(inode) => {
            let name = match meta.read(ReadOp::Path(*inode)).await {
                Ok(MetaReply::Bytes(path)) => path,
                _ => format!("inode {inode}").into_bytes(),
            };
            (if matches!(resource, LockResource::Flock(_)) { "flock" } else { "fcntl" }, name)
        }
    };
    let named = || Row {
        kind,
        name: String::from_utf8_lossy(&name).into(),
        name_hex: hex_unless_utf8(&name),
        shown_name: escape(&name).to_string(),
        ..Row::default()
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let row = |state, Contender { entry, uid }| Row {
        state,
        mode: Some(if entry.request.exclusive { "exclusive" } else { "shared" }),
        start: (kind == "fcntl").then_some(entry.request.start),
        end: (entry.request.end < i64::MAX as u64).then_some(entry.request.end),
        host: Some(entry.holder.host).filter(|host| !host.is_empty()),
        pid: Some(entry.request.pid).filter(|pid| *pid != 0),
        uid,
        command: Some(entry.holder.command).filter(|command| !command.is_empty()),
        session: entry.session.0,
        token: (state == "held" && kind == "named").then_some(entry.token),
        age_seconds: Some(now.saturating_add_signed(entry.since.seconds.saturating_neg())),
        ..named()
    };
    let delegated = |session: protocol::SessionId| Row { state: "delegated", session: session.0, ..named() };
    let holders = report.holders.into_iter().map(|holder| row("held", holder));
    let waiters = report.waiters.into_iter().map(|waiter| row("waiting", waiter));
    Ok(holders.chain(waiters).chain(report.delegate.map(delegated)).collect())
}

async fn recalled_report(meta: &MetaClient, resource: &LockResource) -> anyhow::Result<LockReport> {
    let report = meta.lock_report(resource.clone()).await?;
    if report.delegate.is_none() {
        return Ok(report);
    }
    // The leader answers a test once the mount has returned the delegation.
    let request = LockRequest { owner: 0, exclusive: true, start: 0, end: u64::MAX, pid: 0 };
    let _ = tokio::time::timeout(
        RECALL_TIMEOUT,
        meta.read(ReadOp::TestLock { resource: resource.clone(), request }),
    )
    .await;
    Ok(meta.lock_report(resource.clone()).await?)
}

fn print_table(rows: &[Row]) {
    fn cell(value: Option<impl ToString>) -> String {
        value.map_or("-".to_owned(), |value| value.to_string())
    }
    let header = [
        "KIND", "STATE", "MODE", "RANGE", "HOST", "PID", "UID", "COMMAND", "SESSION", "TOKEN", "AGE", "NAME",
    ];
    let cells =
        |row: &Row| {
            [
                row.kind.to_owned(),
                row.state.to_owned(),
                cell(row.mode),
                cell(row.start.map(|start| {
                    format!("{start}-{}", row.end.map_or("EOF".to_owned(), |end| end.to_string()))
                })),
                cell(row.host.as_ref().map(escape_word)),
                cell(row.pid),
                cell(row.uid),
                cell(row.command.as_ref().map(escape_word)),
                row.session.to_string(),
                cell(row.token),
                cell(row.age_seconds.map(|age| format!("{age}s"))),
                row.shown_name.clone(),
            ]
        };
    println!("{}", crate::table::table(header, rows.iter().map(cells)));
}
