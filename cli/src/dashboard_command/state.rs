//! `state.json`: everything that the page shows. It is no stable interface.
//!
//! Each of its parts has an age, and the page grays a part that is outdated. Within a part, this module decides what is
//! known: an unknown figure is null, and an unknown [`Panel`] is the reason. The page supplies no defaults.

use super::coverage::{Coverage, Primaries};
use super::history::{History, Requests};
use super::placement;
use crate::health::{self, Problem};
use crate::sampler::{self, Aged, NO_LEADER, REQUEST_TIMEOUT, Sample, Sampler, uptime};
use protocol::coordination::Contender;
use protocol::map::ClusterMap;
use protocol::meta::{ClusterStatus, LockResource, MetadataServerStatus, PoolStatus};
use protocol::monitor::{Lock, Overview, ZooKeeper};
use protocol::text::{escape, escape_message};
use protocol::{Timestamp, cold};
use serde_json::{Value, json};
use std::rc::Rc;
use std::time::Duration;

/// The contents of one panel, or why they are unknown.
pub(super) type Panel = Result<Value, String>;

const UNREPORTED: &str = "not all data servers have reported";

/// The whole document. A part is null before its first response.
pub(super) fn document(cluster: Option<Aged<Rc<str>>>, fleet: Option<Aged<Rc<str>>>) -> String {
    let [cluster, fleet] = [cluster, fleet].map(|part| {
        part.map_or("null".to_owned(), |Aged { value, age, lifetime }| {
            let (age, lifetime) = (age.as_secs_f64(), lifetime.as_secs_f64());
            format!(r#"{{"age":{age:.3},"lifetime":{lifetime:.3},"value":{value}}}"#)
        })
    });
    format!(r#"{{"cluster":{cluster},"fleet":{fleet}}}"#)
}

/// A part as JSON.
pub(super) fn render(mut part: Value) -> Rc<str> {
    escape_strings(&mut part);
    part.to_string().into()
}

/// Reads the part that changes every second, and remembers what it needs of earlier samples.
pub(super) struct Cluster {
    sampler: Sampler,
    history: History,
    primaries: Primaries,
    /// The most bytes that were left during the present recovery.
    recovery_peak: u64,
}

impl Cluster {
    pub(super) fn new(sampler: Sampler) -> Self {
        Self { sampler, history: History::default(), primaries: Primaries::default(), recovery_peak: 0 }
    }

    /// The part as JSON, and the leader's status if it has answered. `sent` is the uptime of the call.
    pub(super) async fn read(&mut self, sent: Duration) -> (Rc<str>, Option<ClusterStatus>) {
        let sample = self.sampler.poll().await;
        let activity = sample.as_ref().ok().and_then(|sample| sample.activity().ok());
        self.history.push(sent, activity.map(|activity| &activity.operations));
        let mut part = match &sample {
            Ok(sample) => self.describe(sample, sent).await,
            Err(why) => {
                json!({"problems": [Problem::unreachable(why)], "unreported": [], "reason": NO_LEADER})
            }
        };
        part["time"] = sent.as_secs_f64().into();
        part["history"] = json!(self.history);
        (render(part), sample.ok().and_then(|sample| sample.leaders_status().ok().cloned()))
    }

    /// A panel that is left out is unknown for the `reason`.
    async fn describe(&mut self, sample: &Sample, sent: Duration) -> Value {
        let map = &self.sampler.map;
        let mut part = json!({
            "id": sample.status.cluster,
            "problems": health::problems(&sample.status, &health::hosts_in(map)),
            "unreported": sample.unreported(),
            "reason": sample.overview.as_ref().err(),
            "quorum": Panel::Ok(quorum(&sample.status)),
        });
        match &sample.overview {
            Ok(overview) => self.add_leaders_panels(&mut part, sample, overview, sent).await,
            Err(_) if map.pools.is_empty() => {}
            Err(_) => part["groups"] = json!(Panel::Ok(placement::unknown_groups(map))),
        }
        part
    }

    async fn add_leaders_panels(
        &mut self,
        part: &mut Value,
        sample: &Sample,
        overview: &Overview,
        sent: Duration,
    ) {
        let Sampler { monitor, map, .. } = &mut self.sampler;
        let clients = monitor.zookeeper(REQUEST_TIMEOUT).await;
        let cold = monitor.cold_status(REQUEST_TIMEOUT).await;
        self.primaries.update(map, uptime());
        let (status, activity) = (&sample.status.status, sample.activity().ok());
        let coverage = Coverage::new(status, sent, map, &self.primaries);

        part["now"] = overview.now.seconds.into();
        part["counts"] = counts(status, activity);
        part["pools"] = status.pools.iter().map(|one| pool(one, &coverage, cold.as_ref().ok())).collect();
        let panels = [
            ("recovery", recovery(status, &coverage, &mut self.recovery_peak)),
            ("tree", Ok(data_servers(status, &coverage, map, overview))),
            ("groups", Ok(placement::groups(map))),
            ("cold", cold.map(|cold| cold_pools(&cold, status, &coverage))),
            ("zookeeper", clients.map(|all| all.map(|all| zookeeper(&all, activity.is_some())).into())),
            ("sessions", Ok(sessions(status, activity))),
            ("locks", Ok(locks(overview))),
        ];
        for (name, panel) in panels {
            part[name] = json!(panel);
        }
    }
}

/// The metadata servers. A server that does not lead knows only its own role, and to which servers it is connected.
fn quorum(status: &ClusterStatus) -> Value {
    let leader =
        sampler::term(status).and_then(|(id, _)| status.metadata.iter().find(|server| server.id == id));
    let is_reachable = |server: &MetadataServerStatus| server.role != "unreachable";
    let server = |server: &MetadataServerStatus| {
        let is_role_known = leader.is_some() || server.id == status.answered_by || !is_reachable(server);
        let ahead = leader.filter(|leader| is_reachable(server) && leader.zxid.0 == server.zxid.0);
        json!({
            "id": server.id,
            "address": server.address,
            "role": is_role_known.then_some(&server.role),
            "lag": ahead.map(|leader| leader.zxid.1.saturating_sub(server.zxid.1)),
        })
    };
    let voters = status.metadata.iter().filter(|server| server.votes);
    json!({
        "leader": leader.map(|leader| leader.id),
        "epoch": leader.map(|_| status.zab_epoch),
        "voters": voters.clone().count(),
        "reachable": voters.filter(|server| is_reachable(server)).count(),
        "servers": status.metadata.iter().map(server).collect::<Value>(),
    })
}

fn counts(status: &ClusterStatus, activity: Option<&Overview>) -> Value {
    let groups = |is_meant: fn(&str) -> bool| -> u32 {
        status.groups.iter().filter(|(state, _)| is_meant(state)).map(|(_, count)| count).sum()
    };
    let unmeasured =
        |activity| status.sessions.iter().filter(|one| sampler::load_of(one, activity).is_none()).count();
    json!({
        "servers": status.data.len(),
        "up": status.data.iter().filter(|server| server.up).count(),
        "placed": status.data.iter().filter(|server| server.in_cluster).count(),
        "groups": groups(|_| true),
        "clean": groups(|state| state == "active+clean"),
        "inodes": status.space.inodes,
        "revision": status.revision,
        "sessions": status.sessions.len(),
        "busy": activity.map(|activity| activity.clients.len()),
        "unmeasured": activity.map(unmeasured),
    })
}

fn pool(pool: &PoolStatus, coverage: &Coverage, cold: Option<&cold::Status>) -> Value {
    let are_stripes_counted =
        cold.is_some_and(|cold| cold.pools.get(&pool.id).is_none_or(|state| state.uncounted == 0));
    json!({
        "id": pool.id,
        "name": pool.name,
        "stored": (are_stripes_counted && coverage.is_counted(pool.id)).then_some(pool.bytes),
        "available": coverage.available(pool),
    })
}

fn recovery(status: &ClusterStatus, coverage: &Coverage, peak: &mut u64) -> Panel {
    let lacks_reports =
        status.data.iter().any(|server| server.primaries > 0 && !coverage.has_report(server.id));
    let is_announced = status.groups.iter().any(|(state, _)| state.contains("recovering"));
    let parts = &status.recovery;
    if lacks_reports {
        return Err(UNREPORTED.to_owned());
    }
    if parts.is_empty() && is_announced {
        return Err("groups are recovering, but report nothing to copy".to_owned());
    }
    *peak =
        if parts.is_empty() { 0 } else { parts.iter().map(|part| part.bytes).sum::<u64>().max(*peak).max(1) };
    Ok(json!({"parts": parts, "peak": peak}))
}

fn data_servers(status: &ClusterStatus, coverage: &Coverage, map: &ClusterMap, overview: &Overview) -> Value {
    let servers = status.data.iter().map(|server| {
        let report = coverage.has_report(server.id).then_some(server);
        json!({
            "id": server.id,
            "class": server.class,
            "up": server.up,
            "in_cluster": server.in_cluster,
            "used": report.map(|report| report.used),
            "capacity": report.map(|report| report.capacity),
            "is_full": report.map(|report| report.used >= status.full_ratios.full_at(report.capacity)),
        })
    });
    json!({
        "roots": placement::tree(map, &overview.maintenance),
        "servers": servers.collect::<Value>(),
        "nearfull": status.full_ratios.nearfull,
    })
}

fn cold_pools(cold: &cold::Status, status: &ClusterStatus, coverage: &Coverage) -> Value {
    let pools = cold.pools.iter().map(|(id, state)| {
        let mut pool = crate::cold::json(state);
        pool["name"] = state.name.as_str().into();
        pool["domain"] = status.pools.iter().find(|one| one.id == *id).map(|one| &*one.failure_domain).into();
        if state.uncounted > 0 || !coverage.is_counted(*id) {
            for figure in ["replicated", "coded", "saved", "queued", "spare_disks", "spare_domains"] {
                pool[figure] = Value::Null;
            }
        }
        pool
    });
    pools.collect()
}

/// The servers' figures come in reports, as those of mounts do.
fn zookeeper(clients: &ZooKeeper, has_reports: bool) -> Value {
    let server = |(id, figures): (_, &protocol::znode::forward::Figures)| {
        let requests = |kind| Requests::from(figures.requests.sum(|name| name == kind));
        json!({
            "id": id,
            "sessions": figures.sessions,
            "watches": figures.watches,
            "read": requests("read"),
            "write": requests("write"),
        })
    };
    let servers = has_reports.then(|| clients.servers.iter().map(server).collect::<Value>());
    json!({"sessions": clients.sessions, "servers": servers})
}

fn sessions(status: &ClusterStatus, activity: Option<&Overview>) -> Value {
    let sessions = status.sessions.iter().map(|session| {
        let load = activity.map(|activity| sampler::load_of(session, activity));
        json!({
            "id": session.session,
            "host": session.info.host,
            "mountpoint": session.info.mountpoint,
            "certificate": session.certificate,
            "is_unmeasured": load == Some(None),
            "load": load.flatten(),
        })
    });
    sessions.collect()
}

fn locks(overview: &Overview) -> Value {
    let listed = overview.locks.iter().map(|one| lock(one, overview.now));
    json!({"listed": listed.collect::<Value>(), "has_more": overview.has_more_locks})
}

fn lock(lock: &Lock, now: Timestamp) -> Value {
    let path = |inode| lock.path.as_ref().map_or(format!("inode {inode}"), |path| escape(path).to_string());
    let (kind, name) = match &lock.resource {
        LockResource::Named(name) => ("named", escape(name.as_bytes()).to_string()),
        LockResource::Flock(inode) => ("flock", path(inode)),
        LockResource::Posix(inode) => ("fcntl", path(inode)),
    };
    let contender = |Contender { entry, .. }: &Contender| {
        let (request, holder) = (&entry.request, &entry.holder);
        // Text, because JavaScript's numbers would round the offsets.
        let end = if request.end < i64::MAX as u64 { request.end.to_string() } else { "EOF".to_owned() };
        json!({
            "session": entry.session,
            "host": Some(&holder.host).filter(|host| !host.is_empty()),
            "command": Some(&holder.command).filter(|command| !command.is_empty()),
            "pid": Some(request.pid).filter(|pid| *pid != 0),
            "exclusive": request.exclusive,
            "range": (kind == "fcntl").then(|| format!("{}-{end}", request.start)),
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
fn escape_strings(value: &mut Value) {
    match value {
        Value::String(text) => *text = escape_message(text.as_str()).to_string(),
        Value::Array(items) => items.iter_mut().for_each(escape_strings),
        Value::Object(fields) => fields.values_mut().for_each(escape_strings),
        _ => {}
    }
}
