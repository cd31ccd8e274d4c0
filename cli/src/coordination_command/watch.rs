//! `zabfs watch`.

use super::{TreePath, hex_unless_utf8, in_session, path_parser};
use crate::client_arguments::ClientArguments;
use crate::znode_session::until_signal;
use anyhow::bail;
use clap::Args;
use fs_client::meta::coordination::TreeWatch;
use fs_client::meta::{MetaClient, MetaFailure};
use protocol::Errno;
use protocol::coordination::watch::{Event, User};
use protocol::text::escape;
use serde_json::json;
use std::process::ExitCode;
use std::rc::Rc;

#[derive(Debug, Args)]
pub(crate) struct WatchCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// A file or directory, from the root of the file system; it need not exist
    #[arg(value_parser = path_parser())]
    path: TreePath,
    /// Start with the changes after this revision [default: now]
    #[arg(long, value_name = "REVISION")]
    from: Option<u64>,
    /// Exit after so many lines
    #[arg(long, short = 'n', value_name = "COUNT")]
    count: Option<u64>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

impl WatchCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        in_session(&self.client, async |meta| until_signal(self.follow(meta)).await.unwrap_or(Ok(())))?;
        Ok(ExitCode::SUCCESS)
    }

    async fn follow(&self, meta: &Rc<MetaClient>) -> anyhow::Result<()> {
        let mut watch = match TreeWatch::start(meta, self.path.0.clone(), self.from, User::default()).await {
            Err(MetaFailure::Errno(Errno::ENOSPC)) => bail!("the cluster has too many watched paths"),
            started => started?,
        };
        eprintln!("Watching {} after revision {}.", escape(&self.path.0), watch.position());
        let mut left = self.count.unwrap_or(u64::MAX);
        while left > 0 {
            watch.changed().await;
            for event in watch.read().await?.into_iter().take(left as usize) {
                self.print(&event);
                left -= 1;
            }
        }
        Ok(())
    }

    fn print(&self, event: &Event) {
        match event {
            Event::Change(revision, kind, path) if self.json => {
                let mut line = json!({ "revision": revision, "event": kind.name(), "path": String::from_utf8_lossy(path) });
                if let Some(hex) = hex_unless_utf8(path) {
                    line["path_hex"] = hex.into();
                }
                println!("{line}");
            }
            Event::Compacted(revision) if self.json => {
                println!("{}", json!({ "revision": revision, "event": "compacted" }))
            }
            _ => println!("{event}"),
        }
    }
}
