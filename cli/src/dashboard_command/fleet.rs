//! The part of `state.json` that costs the leader more and changes less often: machines, events, quotas, the trash,
//! backups and snapshots.

use super::state::{Panel, render};
use crate::admin_client::hosts;
use crate::sampler::REQUEST_TIMEOUT;
use admin::Client;
use fs_client::meta::monitor::Monitor;
use protocol::fleet::Usage;
use protocol::meta::ClusterStatus;
use protocol::monitor::Snapshots;
use protocol::quota::Report;
use protocol::text::escape;
use protocol::transport::Endpoint;
use serde_json::{Value, json};
use std::rc::Rc;

const EVENTS_SHOWN: u32 = 100;

/// Reads that part from one leader.
pub(super) struct Fleet {
    status: ClusterStatus,
    monitor: Monitor,
    client: Client,
}

impl Fleet {
    /// `None` unless `status` is the leader's own.
    pub(super) fn new(endpoint: &Endpoint, status: ClusterStatus) -> Option<Self> {
        let leader = status.metadata.iter().find(|server| Some(server.id) == status.leader)?;
        let monitor = Monitor::new(endpoint.clone(), vec![leader.address]);
        let client = Client::new(endpoint.clone(), vec![leader.address]).at_leader(&status)?;
        Some(Self { status, monitor, client })
    }

    /// The part as JSON.
    pub(super) async fn read(&mut self) -> Rc<str> {
        let Self { status, monitor, client } = self;
        let monitored =
            async { (monitor.versions(REQUEST_TIMEOUT).await, monitor.snapshots(REQUEST_TIMEOUT).await) };
        let ((versions, all_snapshots), hosts, events, all_usage) =
            tokio::join!(monitored, hosts(client, status), client.events(None, EVENTS_SHOWN), client.usage());
        render(json!({
            "hosts": hosts.metadata,
            "versions": versions.ok().as_ref().map(crate::upgrade_command::summarize),
            "events": panel(events, |events| json!(events)),
            "usage": panel(all_usage, usage),
            "snapshots": panel(all_snapshots, snapshots),
        }))
    }
}

fn panel<T>(response: Result<T, impl ToString>, show: impl FnOnce(T) -> Value) -> Panel {
    response.map(show).map_err(|error| error.to_string())
}

fn usage(usage: Usage) -> Value {
    json!({
        "quotas": usage.quotas.iter().map(quota).collect::<Value>(),
        "has_more_quotas": usage.has_more_quotas,
        "trash": usage.trash,
        "last_backup": usage.last_backup,
    })
}

fn quota(Report { directory, path, totals, limits, .. }: &Report) -> Value {
    json!({
        "path": path.as_ref().map_or(format!("inode {directory}"), |path| escape(path).to_string()),
        "bytes": totals.bytes,
        "inodes": totals.inodes(),
        "limits": limits,
    })
}

fn snapshots(all: Snapshots) -> Value {
    let directories = all.directories.iter().map(|(schedule, count, newest)| {
        json!({
            "path": escape(newest.as_ref().map_or(&schedule.path, |newest| &newest.path)).to_string(),
            "is_removed": newest.as_ref().is_some_and(|newest| newest.is_orphan),
            "keep": schedule.keep.to_string(),
            "missed": schedule.missed,
            "count": count,
            "newest": newest.as_ref().map(|newest| json!({"name": escape(newest.name.as_bytes()).to_string(), "time": newest.time.seconds})),
        })
    });
    json!({"count": all.count, "deleting": all.deleting, "directories": directories.collect::<Value>()})
}
