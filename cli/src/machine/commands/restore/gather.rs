//! The end of a restore: waiting until the data servers are back and their groups serve.

use crate::admin::{Admin, LOOK_EVERY};
use crate::machine::commands::removal::connect;
use crate::machine::{Machine, history};
use protocol::meta::ClusterStatus;
use protocol::text::escape;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long the restored server may take to lead, and the data servers to register with it.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn leader(machine: &Machine) -> anyhow::Result<(Admin, ClusterStatus)> {
    let began = Instant::now();
    loop {
        match connect(&machine.client()).await {
            Ok(found) => return Ok(found),
            Err(error) if began.elapsed() >= START_TIMEOUT => return Err(error),
            Err(_) => tokio::time::sleep(LOOK_EVERY * 5).await,
        }
    }
}

/// The number of groups without a primary.
fn waiting(status: &ClusterStatus) -> u32 {
    let waits = |state: &str| ["uncertain", "down"].iter().any(|word| state.starts_with(word));
    status.groups.iter().filter(|(state, _)| waits(state)).map(|(_, count)| count).sum()
}

/// Fails if all `absent` hosts are back, and files still cannot be read. Returns the objection of a store that has seen
/// a newer generation.
pub(super) async fn run(machine: &Machine, mut absent: BTreeSet<String>) -> anyhow::Result<Option<String>> {
    let began = leader(machine).await.map(|_| Instant::now())?;
    let (status, down) = loop {
        let (admin, status) = leader(machine).await?;
        let standing =
            history::compare(&admin.endpoint, admin.metadata_addresses()[0], Default::default()).await;
        if let objection @ Some(_) = standing.and_then(|standing| standing.objection) {
            return Ok(objection);
        }
        let hosts = admin.hosts(&status).await.data;
        let down = status.data.iter().filter(|server| !server.up && server.in_cluster);
        let down: Vec<_> = down.map(|server| (server.id, hosts.get(&server.id).cloned())).collect();
        let is_back = |host: &String| down.iter().all(|(_, own)| own.as_ref().is_some_and(|own| own != host));
        // The leader does that itself only after 'upgrade finish'.
        for host in absent.extract_if(.., is_back).collect::<Vec<_>>() {
            admin.maintain(&host, false).await?;
        }
        if (absent.is_empty() && waiting(&status) == 0) || began.elapsed() >= REGISTER_TIMEOUT {
            break (status, down);
        }
        tokio::time::sleep(LOOK_EVERY * 5).await;
    };
    println!(
        "{} leads the restored cluster. Mounts come back by themselves; programs must open their files again.",
        machine.name
    );
    for (id, host) in down {
        let host = escape(host.as_deref().unwrap_or("its host"));
        println!(
            "Data waits for the disks of {host}: start data server {id}, or give it up with 'zabfs data lost {id}'."
        );
    }
    let running = status.data.iter().filter(|server| server.up).count();
    if status.pools.iter().any(|pool| running < pool.size as usize) {
        println!(
            "Join new machines with 'zabfs token create'; writes wait while a pool has fewer hosts than its min_size."
        );
    }
    anyhow::ensure!(
        !absent.is_empty() || waiting(&status) == 0,
        "{} placement groups have no copy on the disks that run; start or mount the other disks, and see 'zabfs status', 'zabfs disk add' and 'zabfs data salvage'",
        waiting(&status)
    );
    Ok(None)
}
