//! A background thread that renews a machine's certificates, and keeps its files and the cluster's records of it up to date.

use super::commands::{enroll, follow};
use super::{CLUSTER_FILE, Machine, SETTINGS_FILE, history, hosts, known_settings, listed, naming};
use crate::address::Seeds;
use crate::admin::{self, Admin, WRONG_KIND};
use crate::cluster_file::save_json;
use crate::runtime;
use anyhow::{Context as _, anyhow, bail};
use fs_client::meta::access;
use fs_client::meta::status::ask_leader;
use fs_client::mount;
use protocol::access::{Reply, Request};
use protocol::identity::{Identity, Role};
use protocol::meta::{MetaReply, MetaRequest, MetadataServers};
use protocol::text::escape_path;
use protocol::{DataServerId, fleet};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

/// Between two rounds in `zabfs serve`.
const SERVER_INTERVAL: Duration = Duration::from_secs(5);
/// Between two rounds in a mount.
pub(crate) const MOUNT_INTERVAL: Duration = Duration::from_secs(60);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// For one request.
const TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const REMOVED: &str = "this machine is revoked, or its metadata server is no member of its cluster; see 'zabfs machine restore --follow' and 'zabfs leave'";

/// Does nothing unless `dir` is that of a machine that has joined.
pub(crate) fn start(dir: &Path, interval: Duration) {
    Upkeep::default().spawn(dir, interval);
}

/// The result says whether the leader counts this machine's metadata server as removed.
pub(super) fn start_for_servers(dir: &Path) -> Arc<AtomicBool> {
    let is_removed = Arc::<AtomicBool>::default();
    Upkeep { is_removed: Some(is_removed.clone()), ..Upkeep::default() }.spawn(dir, SERVER_INTERVAL);
    is_removed
}

/// Fetches the settings of a machine that has just joined. A later round makes up for a failure.
pub(super) fn run_once(machine: &Machine) {
    _ = runtime::block_on_local(async {
        Upkeep::default().tend_records(machine, find_leader(machine).await?.0).await
    });
}

#[derive(Default)]
struct Upkeep {
    /// Only in `zabfs serve`.
    is_removed: Option<Arc<AtomicBool>>,
    /// The delay before the next attempt, for each certificate whose renewal has failed.
    retries: BTreeMap<PathBuf, Duration>,
    /// The certificate that the cluster has a record of, and the restore since which it has.
    checked_in: BTreeMap<PathBuf, (Vec<u8>, u64)>,
    /// The restore since which the cluster knows of each retired data server.
    told_retired: BTreeMap<u32, u64>,
}

impl Upkeep {
    fn spawn(mut self, dir: &Path, interval: Duration) {
        match Machine::load(dir) {
            Ok(Some(machine)) => {
                drop(std::thread::spawn(move || runtime::block_on_local(self.run(machine, interval))));
            }
            Ok(None) => {}
            Err(error) => tracing::warn!("certificates are not renewed: {error:#}"),
        }
    }

    async fn run(&mut self, mut machine: Machine, interval: Duration) -> anyhow::Result<()> {
        loop {
            machine = Machine::load(&machine.dir).ok().flatten().unwrap_or(machine);
            if self.is_removed.is_some()
                && let Err(error) = naming::follow_name(&mut machine)
            {
                tracing::warn!("cannot follow this machine's name to its address: {error:#}");
            }
            let found = find_leader(&machine).await;
            if let Some(is_removed) = &self.is_removed {
                let is_revoked = found.as_ref().is_err_and(admin::is_revoked);
                if is_revoked || machine.metadata.is_none() {
                    is_removed.store(is_revoked, Ordering::Relaxed);
                }
                tokio::task::spawn_local(tell_superseded(machine.clone()));
            }
            let mut pause =
                self.renew(&machine, found.as_ref().ok().map(|(leader, _)| *leader), interval).await;
            let tended = async {
                let (leader, servers) = found?;
                self.tend_membership(&mut machine, &servers).await?;
                if machine.system_id.is_none()
                    && let Some(id) = super::clones::system_id()
                {
                    // A mount may lack the right.
                    _ = machine.update(|machine| machine.system_id = Some(id));
                }
                self.tend_records(&machine, leader).await
            };
            if let Err(error) = tended.await {
                tracing::debug!("this machine's files are not refreshed: {error:#}");
            }
            if machine.following.is_some() {
                pause = INTERVAL_MIN;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns the time until the next round.
    async fn renew(&mut self, machine: &Machine, leader: Option<SocketAddr>, interval: Duration) -> Duration {
        let mut pause = interval;
        for dir in machine.identity_dirs() {
            let next = match renew_if_due(machine, leader, &dir).await {
                Ok(next) => {
                    self.retries.remove(&dir);
                    next.unwrap_or(interval)
                }
                Err(error) => *self
                    .retries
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
        pause
    }

    async fn tend_membership(&self, machine: &mut Machine, servers: &MetadataServers) -> anyhow::Result<()> {
        let old = machine.cluster_file()?.metadata;
        let mut metadata = listed(servers, &old);
        let own = machine.metadata.clone();
        // The membership has the old address until this server has started at its new one.
        for (entry, own) in metadata.iter_mut().filter_map(|entry| Some((entry, own.as_ref()?))) {
            if entry.id == own.id && entry.address.literal().is_some() {
                entry.address = own.listen.into();
            }
        }
        hosts::remember(&machine.dir, old.iter().chain(&metadata).map(|entry| &entry.address));
        if !metadata.is_empty() && metadata != old {
            machine
                .change_cluster_file(|entries| *entries = metadata)
                .with_context(|| format!("cannot write {CLUSTER_FILE}"))?;
        }
        let (Some(is_removed), Some(own)) = (&self.is_removed, own) else { return Ok(()) };
        let is_member = servers.members.iter().any(|member| member.id.0 == own.id);
        if machine.following.is_some() {
            let followed = follow(machine, is_member).await;
            return followed.inspect_err(|error| tracing::error!("cannot follow the restore: {error:#}"));
        }
        if !is_removed.swap(!is_member, Ordering::Relaxed) && !is_member {
            tracing::error!("{REMOVED}");
        }
        naming::announce(machine, servers).await
    }

    async fn tend_records(&mut self, machine: &Machine, leader: SocketAddr) -> anyhow::Result<()> {
        let dirs = machine.identity_dirs();
        let first = Identity::load(dirs.first().context("there is no certificate")?)?;
        let fleet::Reply::Orders(orders) = ask(first, leader, fleet::Request::Orders).await? else {
            bail!(WRONG_KIND)
        };
        if orders.settings != known_settings(&machine.dir) {
            let _lock = machine.lock()?;
            save_json(&orders.settings, &machine.dir.join(SETTINGS_FILE))?;
        }
        for dir in dirs {
            let Ok(identity) = Identity::load(&dir) else { continue };
            let state = (identity.certificate(), orders.restored_at);
            if self.checked_in.get(&dir) != Some(&state)
                && ask(identity, leader, fleet::Request::CheckIn(None)).await.is_ok()
            {
                self.checked_in.insert(dir, state);
            }
        }
        if orders.restored_at > 0 && self.is_removed.is_some() {
            self.tell_retired(machine, leader, orders.restored_at).await;
        }
        // A token for the role data alone has given none before protocol version 24.
        let client = machine.identity_dir(Role::Client).filter(|dir| !dir.join("cert.pem").exists());
        if let Some(dir) = client.filter(|_| self.is_removed.is_some() && machine.has_servers()) {
            enroll(machine, Role::Client, |_| Ok(dir)).await?.finish()?;
        }
        Ok(())
    }

    /// A restored backup may know disks that this machine has emptied since. The client's certificate speaks for no other machine's.
    async fn tell_retired(&mut self, machine: &Machine, leader: SocketAddr, restored_at: u64) {
        let present: Vec<_> = machine
            .disks()
            .filter(|disk| !machine.retired.contains(&disk.id))
            .map(|disk| DataServerId(disk.id))
            .collect();
        for id in &machine.retired {
            let request = fleet::Request::Retired { server: DataServerId(*id), present: present.clone() };
            if self.told_retired.get(id) != Some(&restored_at)
                && let Some(Ok(identity)) = machine.identity_dir(Role::Client).map(|dir| Identity::load(&dir))
                && ask(identity, leader, request).await.is_ok()
            {
                self.told_retired.insert(*id, restored_at);
            }
        }
    }
}

/// Shows the new generation to the servers that a restore has replaced. A leader among them stops serving.
async fn tell_superseded(mut machine: Machine) -> anyhow::Result<()> {
    let members = machine.cluster_file()?.metadata;
    machine.superseded.retain(|old| members.iter().all(|member| member.address.literal() != Some(*old)));
    if !machine.superseded.is_empty() {
        let (endpoint, seen) = (Admin::new(&machine.client())?.endpoint, history::seen(&machine));
        futures_util::future::join_all(
            machine.superseded.iter().map(|old| history::compare(&endpoint, *old, seen)),
        )
        .await;
    }
    Ok(())
}

async fn ask(
    identity: Identity,
    leader: SocketAddr,
    request: fleet::Request,
) -> anyhow::Result<fleet::Reply> {
    let endpoint = mount::bind(&[leader], identity)?;
    match access::ask(&endpoint, &[leader], &Request::Fleet(request), TIMEOUT)
        .await
        .map_err(|why| anyhow!(why))?
    {
        Reply::Fleet(reply) => Ok(reply),
        _ => bail!(WRONG_KIND),
    }
}

/// Returns the time until the next renewal. Any server renews, also without a leader.
async fn renew_if_due(
    machine: &Machine,
    leader: Option<SocketAddr>,
    dir: &Path,
) -> anyhow::Result<Option<Duration>> {
    let identity = Identity::load(dir)?;
    let Some(due) = identity.renewal_time() else { return Ok(None) };
    if let Ok(left) = due.duration_since(SystemTime::now()) {
        return Ok(Some(left));
    }
    let listed = Seeds::resolve(&machine.cluster_file()?.metadata_addresses()).addresses;
    let servers: Vec<SocketAddr> = leader.into_iter().chain(listed).collect();
    let endpoint = mount::bind(&servers, identity)?;
    let reply =
        access::ask(&endpoint, &servers, &Request::Renew, TIMEOUT).await.map_err(|why| anyhow!(why))?;
    let Reply::Certificate(certificate) = reply else { bail!(WRONG_KIND) };
    let _lock = machine.lock()?;
    endpoint.identity().install_renewal(&certificate, dir)?;
    tracing::info!("renewed the certificate in {}", escape_path(dir));
    Ok(Identity::load(dir)?
        .renewal_time()
        .map(|due| due.duration_since(SystemTime::now()).unwrap_or_default()))
}

/// Only the leader's list counts: a server that was removed has an old one.
async fn find_leader(machine: &Machine) -> anyhow::Result<(SocketAddr, MetadataServers)> {
    let mut addresses = Seeds::resolve(&machine.cluster_file()?.metadata_addresses()).addresses;
    let identity = Identity::load(machine.identity_dirs().first().context("there is no certificate")?)?;
    let endpoint = mount::bind(&addresses, identity)?;
    let mut asked = 0;
    while let Some(address) = addresses.get(asked).copied() {
        asked += 1;
        let reply = ask_leader(&endpoint, &[address], &MetaRequest::MetadataServers, INTERVAL_MIN).await;
        let Ok(MetaReply::MetadataServers(servers)) = reply else { continue };
        if servers.settled {
            match history::compare(&endpoint, address, history::seen(machine)).await {
                Some(standing) if standing.objection.is_some() => continue,
                Some(standing) => history::remember(machine, standing.mark),
                None => {}
            }
            return Ok((address, servers));
        }
        let known = servers.members.iter().filter_map(|member| member.address);
        let new: Vec<SocketAddr> = known.filter(|address| !addresses.contains(address)).collect();
        addresses.extend(new);
    }
    Err(admin::failure(&endpoint, "no leader has answered".to_owned()))
}
