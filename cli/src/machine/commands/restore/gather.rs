//! The end of a restore: waiting until the data servers are back and their groups serve.

use crate::admin::{Admin, LOOK_EVERY};
use crate::machine::Machine;
use crate::machine::commands::removal::connect;
use protocol::meta::ClusterStatus;
use protocol::text::escape;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long the restored server may take to lead, and the data servers to register with it.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn leader(machine: &Machine) -> anyhow::Result<Admin> {
    let began = Instant::now();
    loop {
        match connect(&machine.client()).await {
            Ok((admin, _)) => return Ok(admin),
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

/// Fails if all `absent` hosts are back, and files still cannot be read.
pub(super) async fn run(machine: &Machine, mut absent: BTreeSet<String>) -> anyhow::Result<()> {
    let (admin, began) = (leader(machine).await?, Instant::now());
    let (status, down) = loop {
        let status = admin.leader_status().await?;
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
    if let Some(standing) =
        crate::machine::history::compare(&admin.endpoint, admin.metadata_addresses()[0], Default::default())
            .await
    {
        standing.objection.map_or(Ok(()), |why| Err(anyhow::anyhow!(why)))?;
    }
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
        "{} placement groups have no copy on the disks that run; see 'zabfs disk add --take-back' and 'zabfs data salvage'",
        waiting(&status)
    );
    Ok(())
}
