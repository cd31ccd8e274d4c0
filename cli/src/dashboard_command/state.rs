//! `state.json`: everything that the page shows. It is no stable interface.

use super::history::History;
use super::placement;
use crate::health::{self, Problem};
use crate::sampler::Sample;
use protocol::Timestamp;
use protocol::coordination::Contender;
use protocol::map::ClusterMap;
use protocol::meta::LockResource;
use protocol::monitor::{Lock, Overview};
use protocol::text::{escape, escape_message};
use serde_json::{Value, json};
use std::time::Duration;

pub(super) fn build(
    now: Duration,
    sample: &Result<Sample, String>,
    map: &ClusterMap,
    history: &History,
) -> Value {
    let mut state = match sample {
        Ok(sample) => cluster(sample, map),
        Err(why) => json!({"problems": [Problem::unreachable(why)]}),
    };
    state["time"] = now.as_secs_f64().into();
    state["history"] = json!(history);
    escape_strings(&mut state);
    state
}

fn cluster(Sample { status, overview }: &Sample, map: &ClusterMap) -> Value {
    let (none, is_stale) =
        (Overview::default(), overview.is_err() || status.leader != Some(status.answered_by));
    let overview = overview.as_ref().unwrap_or(&none);
    let clients = overview.clients.iter().map(|(session, (load, _))| (session.to_string(), json!(load)));
    json!({
        "status": status.status,
        "stale": is_stale,
        "problems": health::problems(status, &health::hosts_in(map)),
        "tree": placement::tree(map, &overview.maintenance),
        "pools": placement::groups(map, is_stale),
        "loads": clients.collect::<serde_json::Map<_, _>>(),
        "locks": overview.locks.iter().map(|one| lock(one, overview.now)).collect::<Value>(),
        "has_more_locks": overview.has_more_locks,
    })
}

pub(super) fn zookeeper(clients: &protocol::monitor::ZooKeeper) -> Value {
    let server = |(id, figures): (_, &protocol::znode::forward::Figures)| {
        let requests = |kind| super::history::Requests::from(figures.requests.sum(|name| name == kind));
        json!({
            "id": id,
            "sessions": figures.sessions,
            "watches": figures.watches,
            "read": requests("read"),
            "write": requests("write"),
        })
    };
    json!({"sessions": clients.sessions, "servers": clients.servers.iter().map(server).collect::<Value>()})
}

pub(super) fn snapshots(all: &protocol::monitor::Snapshots) -> Value {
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

pub(super) fn cold(status: &protocol::cold::Status) -> Value {
    status.pools.values().map(|pool| (pool.name.clone(), crate::cold::json(pool))).collect()
}

fn lock(lock: &Lock, now: Timestamp) -> Value {
    let path = |inode| lock.path.as_ref().map_or(format!("inode {inode}"), |path| escape(path).to_string());
    let (kind, name) = match &lock.resource {
        LockResource::Named(name) => ("named", escape(name.as_bytes()).to_string()),
        LockResource::Flock(inode) => ("flock", path(inode)),
        LockResource::Posix(inode) => ("fcntl", path(inode)),
    };
    let contender = |Contender { entry, .. }: &Contender| {
        json!({
            "session": entry.session,
            "host": entry.holder.host,
            "command": entry.holder.command,
            "pid": entry.request.pid,
            "exclusive": entry.request.exclusive,
            "seconds": now.seconds.saturating_sub(entry.since.seconds).max(0),
        })
    };
    json!({
        "kind": kind,
        "name": name,
        "holders": lock.report.holders.iter().map(contender).collect::<Value>(),
        "waiters": lock.report.waiters.iter().map(contender).collect::<Value>(),
        "totals": lock.totals,
        "delegate": lock.report.delegate,
    })
}

/// The page inserts only text nodes, but control and bidirectional characters would still hide or reorder text.
pub(super) fn escape_strings(value: &mut Value) {
    match value {
        Value::String(text) => *text = escape_message(text.as_str()).to_string(),
        Value::Array(items) => items.iter_mut().for_each(escape_strings),
        Value::Object(fields) => fields.values_mut().for_each(escape_strings),
        _ => {}
    }
}
