//! `zabfs quota`.

use super::{in_session, path, with_path};
use crate::client_arguments::ClientArguments;
use anyhow::Context as _;
use clap::{Args, Subcommand};
use fs_client::meta::{MetaClient, MetaFailure};
use fs_client::status_text;
use protocol::quota::{LimitsChange, Report};
use protocol::text::escape;
use protocol::{Errno, units};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// How often a command asks again while the tree is being counted.
const RETRY_EVERY: Duration = Duration::from_millis(200);

/// Hard limits on the bytes and inodes of a directory tree: set, get, list, remove
#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Set one limit or both; the other one stays
    Set {
        #[command(flatten)]
        common: Common,
        /// The directory
        path: PathBuf,
        #[command(flatten)]
        limits: NewLimits,
    },
    /// Show the totals and limits of any directory
    Get {
        #[command(flatten)]
        common: Common,
        /// The directory
        path: PathBuf,
    },
    /// Show the quotas at and below a directory
    List {
        #[command(flatten)]
        common: Common,
        /// The directory [default: all quotas]
        path: Option<PathBuf>,
    },
    /// Remove both limits
    #[command(visible_alias = "rm")]
    Remove {
        #[command(flatten)]
        common: Common,
        /// The directory
        path: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Common {
    #[command(flatten)]
    client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct NewLimits {
    /// Most bytes in all files together, such as 10G, or 'none'
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| limit(text, bytes))]
    bytes: Option<Limit>,
    /// Most files and directories together, or 'none'
    #[arg(long, value_name = "COUNT", value_parser = |text: &str| limit(text, count))]
    inodes: Option<Limit>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Limit(Option<u64>);

fn limit(text: &str, number: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    let text = text.trim_start_matches('\u{feff}').trim();
    if ["none", "unlimited"].iter().any(|word| word.eq_ignore_ascii_case(text)) {
        return Ok(Limit(None));
    }
    match number(text)? {
        // It is ambiguous: other quota tools take 0 for no limit.
        0 => Err("a limit is at least 1; 'none' removes it".into()),
        limit => Ok(Limit(Some(limit))),
    }
}

fn bytes(text: &str) -> Result<u64, String> {
    units::bytes(text).map_err(|error| error.to_string())
}

/// `k` and `M` are powers of 1000.
fn count(text: &str) -> Result<u64, String> {
    let digits = text.replace([',', '_'], "");
    let parsed = digits.parse().ok().or_else(|| units::bytes(&format!("{digits}b")).ok());
    parsed.ok_or_else(|| format!("'{}' is not a count; write for example 5000, 100k or 2M", escape(text)))
}

impl QuotaCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Set { common, path, limits: NewLimits { bytes, inodes } } => {
                let change = LimitsChange::new(bytes.map(|limit| limit.0), inodes.map(|limit| limit.0));
                common.show(&path, Some(change))
            }
            Self::Get { common, path } => common.show(&path, None),
            Self::Remove { common, path } => common.show(&path, Some(LimitsChange::REMOVE)),
            Self::List { common, path } => common.list(path.as_deref()),
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Common {
    /// Shows a directory, after the change if there is one.
    fn show(&self, given: &Path, change: Option<LimitsChange>) -> anyhow::Result<()> {
        let report = in_session(&self.client, async |meta| {
            let (path, directory) = path::directory(meta, given).await?;
            if let Some(change) = change {
                let changed = once_counted(async || meta.set_quota(directory, change).await).await;
                changed.with_context(|| format!("cannot change the quota of {}", escape(&path)))?;
            }
            let found = once_counted(async || meta.totals(directory).await).await;
            let mut report = found.with_context(|| format!("cannot read the totals of {}", escape(&path)))?;
            report.path = Some(path);
            Ok(report)
        })?;
        crate::silent_mounts::warn(&report.silent.0, "the totals lack");
        let is_exceeded = report.limits.bytes.is_some_and(|limit| report.totals.bytes > limit)
            || report.limits.inodes.is_some_and(|limit| report.totals.inodes() > limit);
        if is_exceeded && change.is_some() {
            eprintln!("zabfs: warning: the directory exceeds its quota already; nothing is removed");
        }
        println!("{}", if self.json { format!("{:#}", as_json(&report)) } else { table(&[report]) });
        Ok(())
    }

    fn list(&self, below: Option<&Path>) -> anyhow::Result<()> {
        let reports = in_session(&self.client, async |meta| quotas_below(meta, below).await)?;
        match self.json {
            true => println!("{:#}", reports.iter().map(as_json).collect::<Value>()),
            false => println!("{}", table(&reports)),
        }
        Ok(())
    }
}

async fn quotas_below(meta: &MetaClient, below: Option<&Path>) -> anyhow::Result<Vec<Report>> {
    let mut reports = meta.quotas().await.context("cannot list the quotas")?;
    if let Some(given) = below {
        let (top, _) = path::directory(meta, given).await?;
        let is_below = |path: &Vec<u8>| protocol::coordination::watch::is_within(path, &top);
        reports.retain(|report| report.path.as_ref().is_some_and(is_below));
    }
    reports.sort_by(|one, other| one.path.cmp(&other.path));
    Ok(reports)
}

/// Repeats a call until the tree has its totals.
async fn once_counted<T>(call: impl AsyncFn() -> Result<T, MetaFailure>) -> Result<T, MetaFailure> {
    let mut has_told = false;
    loop {
        match call().await {
            Err(MetaFailure::Errno(Errno::EAGAIN)) => {
                if !std::mem::replace(&mut has_told, true) {
                    eprintln!("Waiting until the leader has counted the tree.");
                }
                tokio::time::sleep(RETRY_EVERY).await;
            }
            result => return result,
        }
    }
}

fn as_json(Report { directory, path, totals, limits, .. }: &Report) -> Value {
    let object = json!({
        "inode": directory.0,
        "bytes": totals.bytes,
        "files": totals.files,
        "directories": totals.directories,
        "inodes": totals.inodes(),
        "bytes_limit": limits.bytes,
        "inodes_limit": limits.inodes,
    });
    with_path(object, path.as_deref())
}

fn table(reports: &[Report]) -> String {
    let row = |Report { directory, path, totals, limits, .. }: &Report| {
        [
            status_text::bytes(totals.bytes),
            limits.bytes.map_or("none".into(), status_text::bytes),
            totals.inodes().to_string(),
            limits.inodes.map_or("none".into(), |limit| limit.to_string()),
            path.as_ref().map_or(format!("(inode {directory})"), |path| escape(path).to_string()),
        ]
    };
    crate::table::table([">bytes", ">limit", ">inodes", ">limit", "directory"], reports.iter().map(row))
}
