//! The part of `state.json` about machines, events, quotas, the trash and backups.

use super::state::escape_strings;
use crate::admin_client::hosts;
use admin::Client;
use protocol::meta::ClusterStatus;
use protocol::quota::Report;
use protocol::text::escape;
use serde_json::{Value, json};

const EVENTS_SHOWN: u32 = 100;

/// What the leader does not tell is null.
pub(super) async fn read(client: &Client, status: &ClusterStatus) -> Value {
    let mut shown = json!({"hosts": hosts(client, status).await.metadata});
    let leader = client.at_leader(status);
    if let Some(leader) = &leader
        && let Ok(events) = leader.events(None, EVENTS_SHOWN).await
    {
        shown["events"] = json!(events);
    }
    if let Some(leader) = &leader
        && let Ok(usage) = leader.usage().await
    {
        shown["usage"] = json!({
            "quotas": usage.quotas.iter().map(quota).collect::<Value>(),
            "has_more_quotas": usage.has_more_quotas,
            "trash": usage.trash,
            "last_backup": usage.last_backup,
        });
    }
    escape_strings(&mut shown);
    shown
}

fn quota(Report { directory, path, totals, limits, .. }: &Report) -> Value {
    json!({
        "path": path.as_ref().map_or(format!("inode {directory}"), |path| escape(path).to_string()),
        "bytes": totals.bytes,
        "inodes": totals.inodes(),
        "limits": limits,
    })
}
