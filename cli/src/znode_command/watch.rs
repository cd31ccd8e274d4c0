//! `zabfs znode watch`.

use super::arguments::znode_path;
use clap::Args;
use fs_client::meta::znodes::{Watched, Znodes};
use protocol::text::escape;
use protocol::znode::{Event, EventKind, path};
use serde_json::json;

#[derive(Debug, Args)]
pub(crate) struct WatchArguments {
    /// The znode; it need not exist
    #[arg(default_value = "/", value_parser = znode_path)]
    path: String,
    /// Report every change below it too
    #[arg(long, short = 'R', short_alias = 'r')]
    recursive: bool,
    /// Start with the changes after this revision [default: now]
    #[arg(long, value_name = "REVISION")]
    from: Option<u64>,
    /// Exit after so many lines
    #[arg(long, short = 'n', value_name = "COUNT")]
    count: Option<u64>,
}

impl WatchArguments {
    pub(super) async fn run(&self, znodes: &Znodes, is_json: bool) -> anyhow::Result<()> {
        if let Some(from) = self.from {
            let newest = znodes.watch(None).await?.position();
            anyhow::ensure!(
                from <= newest,
                "--from {from} is ahead of this cluster's newest revision, {newest}"
            );
        }
        let mut watch = znodes.watch(self.from).await?;
        eprintln!(
            "Watching {} after revision {}.",
            escape(&self.path),
            self.from.unwrap_or(watch.position())
        );
        let mut printed = 0;
        while self.count != Some(printed) {
            let (revision, kind, path) = match watch.next().await? {
                Watched::Event { revision, event, .. } if self.selects(&event) => {
                    (revision, name_of(event.kind), event.path)
                }
                Watched::Gap { after, .. } => {
                    eprintln!("zabfs: warning: events after revision {after} are no longer in the log");
                    (after, "gap", self.path.clone())
                }
                _ => continue,
            };
            if is_json {
                println!("{}", json!({ "revision": revision, "event": kind, "path": path }));
            } else {
                println!("{revision} {kind} {}", escape(&path));
            }
            printed += 1;
        }
        Ok(())
    }

    fn selects(&self, event: &Event) -> bool {
        let is_child = path::split(&event.path).is_some_and(|(parent, _)| parent == self.path);
        event.path == self.path
            || (is_child && event.kind != EventKind::DataChanged)
            || (self.recursive && path::is_within(&event.path, &self.path))
    }
}

fn name_of(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Created => "created",
        EventKind::Deleted => "deleted",
        _ => "changed",
    }
}
