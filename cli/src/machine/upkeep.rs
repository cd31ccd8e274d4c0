//! A background thread that renews a machine's certificates and keeps its `cluster.json` up to date.

use super::{CLUSTER_FILE, Machine, listed};
use crate::address::Seeds;
use crate::admin::WRONG_KIND;
use crate::cluster_file::ClusterFile;
use crate::runtime;
use anyhow::{Context as _, anyhow, bail};
use fs_client::meta::access;
use fs_client::meta::status::ask_leader;
use fs_client::mount;
use protocol::access::{Reply, Request};
use protocol::identity::Identity;
use protocol::meta::{MetaReply, MetaRequest};
use protocol::text::escape_path;
use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Between two rounds in `zabfs serve`.
pub(crate) const SERVER_INTERVAL: Duration = Duration::from_secs(5);
/// Between two rounds in a mount.
pub(crate) const MOUNT_INTERVAL: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// For one request.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Does nothing unless `dir` is that of a machine that has joined.
pub(crate) fn start(dir: &Path, interval: Duration) {
    match Machine::load(dir) {
        Ok(Some(machine)) => {
            drop(std::thread::spawn(move || runtime::block_on_local(run(&machine, interval))))
        }
        Ok(None) => {}
        Err(error) => tracing::warn!("certificates are not renewed: {error:#}"),
    }
}

async fn run(machine: &Machine, interval: Duration) -> anyhow::Result<()> {
    // The delay before the next attempt, for each certificate whose renewal has failed.
    let mut retries: BTreeMap<PathBuf, Duration> = BTreeMap::new();
    loop {
        let mut pause = interval;
        for dir in machine.identity_dirs() {
            let next = match renew_if_due(machine, &dir).await {
                Ok(next) => {
                    retries.remove(&dir);
                    next.unwrap_or(interval)
                }
                Err(error) => *retries
                    .entry(dir)
                    .and_modify(|delay| *delay = interval.min(*delay * 2))
                    .or_insert_with_key(|dir| {
                        tracing::warn!(
                            "cannot renew the certificate in {}, retrying: {error:#}",
                            escape_path(dir)
                        );
                        INTERVAL_MIN
                    }),
            };
            pause = pause.min(next).max(INTERVAL_MIN);
        }
        if let Err(error) = refresh_cluster_file(machine).await {
            tracing::debug!("{CLUSTER_FILE} is not refreshed: {error:#}");
        }
        tokio::time::sleep(pause).await;
    }
}

/// Keeps the other mounts and servers of this machine from writing the same file.
fn lock(machine: &Machine) -> std::io::Result<File> {
    let dir = File::open(&machine.dir)?;
    dir.lock()?;
    Ok(dir)
}

/// Returns the time until the next renewal.
async fn renew_if_due(machine: &Machine, dir: &Path) -> anyhow::Result<Option<Duration>> {
    let identity = Identity::load(dir)?;
    let Some(due) = identity.renewal_time() else { return Ok(None) };
    if let Ok(left) = due.duration_since(SystemTime::now()) {
        return Ok(Some(left));
    }
    let (file, _) = ClusterFile::read_with_warnings(&machine.dir.join(CLUSTER_FILE))?;
    let servers = Seeds::resolve(&file.metadata_addresses()).addresses;
    let endpoint = mount::bind(&servers, identity)?;
    let reply =
        access::ask(&endpoint, &servers, &Request::Renew, TIMEOUT).await.map_err(|why| anyhow!(why))?;
    let Reply::Certificate(certificate) = reply else { bail!(WRONG_KIND) };
    let _lock = lock(machine)?;
    endpoint.identity().install_renewal(&certificate, dir)?;
    tracing::info!("renewed the certificate in {}", escape_path(dir));
    Ok(Identity::load(dir)?
        .renewal_time()
        .map(|due| due.duration_since(SystemTime::now()).unwrap_or_default()))
}

/// Only the leader's list counts: a server that was removed has an old one.
async fn refresh_cluster_file(machine: &Machine) -> anyhow::Result<()> {
    let path = machine.dir.join(CLUSTER_FILE);
    let (file, _) = ClusterFile::read_with_warnings(&path)?;
    let mut addresses = Seeds::resolve(&file.metadata_addresses()).addresses;
    let identity = Identity::load(machine.identity_dirs().first().context("there is no certificate")?)?;
    let endpoint = mount::bind(&addresses, identity)?;
    let mut asked = 0;
    while let Some(address) = addresses.get(asked).copied() {
        asked += 1;
        let reply = ask_leader(&endpoint, &[address], &MetaRequest::MetadataServers, INTERVAL_MIN).await;
        let Ok(MetaReply::MetadataServers(servers)) = reply else { continue };
        if servers.settled {
            let metadata = listed(&servers, &file.metadata);
            if !metadata.is_empty() && metadata != file.metadata {
                let _lock = lock(machine)?;
                ClusterFile { metadata, ..file }.save(&path)?;
            }
            return Ok(());
        }
        let known = servers.members.iter().filter_map(|member| member.address);
        let new: Vec<SocketAddr> = known.filter(|address| !addresses.contains(address)).collect();
        addresses.extend(new);
    }
    bail!("no leader has answered")
}
