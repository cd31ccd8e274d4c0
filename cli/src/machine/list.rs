//! `zabfs machine list`.

use crate::access_command::{Listing, date_cell};
use crate::admin_client::{self, Admin, LOOK_EVERY};
use protocol::fleet::Hosts;
use protocol::identity::Role;
use protocol::meta::ClusterStatus;
use protocol::text::escape_word;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The status of the leader. It waits for an election.
pub(super) async fn leader_status(admin: &Admin) -> anyhow::Result<ClusterStatus> {
    let began = Instant::now();
    loop {
        let status = admin.status().await?;
        if status.leader == Some(status.answered_by) {
            return Ok(status);
        }
        anyhow::ensure!(began.elapsed() < ELECTION_TIMEOUT, "no metadata server leads; see 'zabfs status'");
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

#[derive(Default, Serialize)]
struct Row {
    name: String,
    address: Option<IpAddr>,
    /// up, degraded, down or client.
    state: &'static str,
    metadata: Vec<u32>,
    data: Vec<u32>,
    sessions: usize,
    /// Of its first certificate, in seconds since 1970.
    expires: Option<i64>,
    #[serde(skip)]
    running: usize,
}

/// Others than administrators see only the machines with servers.
pub(super) async fn run(listing: &Listing) -> anyhow::Result<()> {
    let admin = Admin::new(&listing.client)?;
    let status = leader_status(&admin).await?;
    let (mut hosts, mut rows) = (admin_client::hosts(&admin, &status).await, BTreeMap::<String, Row>::new());
    if admin.endpoint.me().role == Role::Admin {
        let ends = admin.expiries().await;
        for holder in admin.certificates().await?.into_iter().filter(|holder| !holder.revoked) {
            let Some(machine) = holder.machine else { continue };
            let row = rows.entry(machine.clone()).or_default();
            row.expires = row.expires.into_iter().chain(ends.get(&holder.name).copied()).min();
            match holder.role {
                Some(Role::Metadata) => {
                    _ = hosts.metadata.insert(protocol::MetadataServerId(holder.id), machine)
                }
                Some(Role::Data) => _ = hosts.data.insert(protocol::DataServerId(holder.id), machine),
                _ => {}
            }
        }
    }
    add_servers(&mut rows, &status, &hosts);
    let rows: Vec<Row> = rows.into_iter().map(|(name, row)| finish(name, row, &status)).collect();
    listing.print(&rows, ["name", "state", "address", "metadata", "data", "sessions", "expires"], |row| {
        let ids = |ids: &[u32]| {
            if ids.is_empty() {
                "-".to_owned()
            } else {
                ids.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
            }
        };
        [
            escape_word(&row.name).to_string(),
            row.state.to_owned(),
            row.address.map_or("-".to_owned(), |address| address.to_string()),
            ids(&row.metadata),
            ids(&row.data),
            row.sessions.to_string(),
            date_cell(row.expires),
        ]
    })
}

fn add_servers(rows: &mut BTreeMap<String, Row>, status: &ClusterStatus, hosts: &Hosts) {
    for server in &status.metadata {
        let name =
            hosts.metadata.get(&server.id).cloned().unwrap_or_else(|| format!("metadata-{}", server.id));
        let row = rows.entry(name).or_default();
        row.metadata.push(server.id.0);
        (row.address, row.running) =
            (Some(server.address.ip()), row.running + usize::from(server.role != "unreachable"));
    }
    for server in &status.data {
        let name = hosts.data.get(&server.id).cloned().unwrap_or_else(|| format!("data-{}", server.id));
        let row = rows.entry(name).or_default();
        row.data.push(server.id.0);
        (row.address, row.running) =
            (row.address.or(Some(server.address.ip())), row.running + usize::from(server.up));
    }
}

fn finish(name: String, row: Row, status: &ClusterStatus) -> Row {
    let state = match (row.metadata.len() + row.data.len(), row.running) {
        (0, _) => "client",
        (_, 0) => "down",
        (all, running) if running < all => "degraded",
        _ => "up",
    };
    let sessions = status
        .sessions
        .iter()
        .filter(|one| protocol::access::machine_of(&one.certificate) == Some(&name))
        .count();
    Row { name, state, sessions, ..row }
}
