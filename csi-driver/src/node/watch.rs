//! Tells pods that their mount has died, stopped or lost its cluster, and evicts them if that was asked for.
//! No new mount heals a running pod.

use super::plugin::{PROBE_TIMEOUT, Plugin, is_abandoned};
use super::probes::{Health, Link, REMOVED};
use super::records::{Pod, Published, Records};
use crate::mounts::Device;
use fs_client::fuse::mountinfo::{self, MountInfo};
use futures_util::future::{join, join_all};
use k8s_openapi::api::core::v1 as core;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, EvictParams, Preconditions};
use prometheus::IntGauge;
use protocol::text::escape;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(3);
/// Between two Events, or attempts to evict, for one target.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// A shorter outage, such as an election, is not reported.
const OUTAGE_MIN: Duration = Duration::from_secs(15);

pub(super) struct Watch {
    plugin: Arc<Plugin>,
    /// Set if pods are to be evicted.
    evictor: Option<kube::Client>,
    /// When each target with a broken mount was last reported, by the reason.
    reported: BTreeMap<(PathBuf, &'static str), Instant>,
    /// Since when each mount has been without a leader.
    outages: BTreeMap<Device, Instant>,
    /// The targets that had a mount at the last look.
    bound: BTreeSet<PathBuf>,
    staged: IntGauge,
    broken: IntGauge,
}

pub(super) fn death_notice(directory: &str) -> String {
    format!(
        "the mount of {} has died, so calls on it give ENOTCONN; delete the pod to get a new mount",
        escape(directory)
    )
}

/// kubelet records a pod's mappings in `pods/UID/userns`, and its targets are `pods/UID/volumes/DRIVER/NAME/mount`.
fn has_user_namespace(target: &Path) -> bool {
    target.ancestors().nth(4).is_some_and(|pod| pod.join("userns").is_file())
}

impl Watch {
    pub(super) fn new(plugin: Arc<Plugin>, evictor: Option<kube::Client>) -> anyhow::Result<Self> {
        let staged =
            plugin.metrics.gauge("zabfs_csi_staged_volumes", "Volumes that are staged on this node")?;
        let broken =
            plugin.metrics.gauge("zabfs_csi_broken_mounts", "Volumes of pods whose mount does not work")?;
        let (reported, outages, bound) = Default::default();
        Ok(Self { plugin, evictor, reported, outages, bound, staged, broken })
    }

    pub(super) async fn run(mut self) {
        loop {
            if let Err(error) = self.look().await {
                tracing::warn!("cannot check the mounts: {error}");
            }
            sleep(INTERVAL).await;
        }
    }

    async fn look(&mut self) -> std::io::Result<()> {
        let (mounts, volumes) = (mountinfo::all()?, Records::all(&self.plugin.dir)?);
        self.staged.set(volumes.len() as i64);
        let mut users = BTreeMap::<Device, Vec<(String, Published)>>::new();
        let (mut doomed, mut exclusive) = (BTreeSet::new(), BTreeSet::new());
        let were_bound = std::mem::take(&mut self.bound);
        for records in volumes {
            let Ok(Some(staged)) = records.staged() else { continue };
            if let Err(error) = self.plugin.follow_rotation(&records, &staged) {
                tracing::warn!("cannot give {} its new certificate: {error:#}", escape(&staged.directory));
            }
            let mut is_used = false;
            let started = records.started().ok().flatten().unwrap_or_default();
            let is_doomed = started.mounter.ending_mark(&self.plugin.dir).exists();
            for published in records.published().unwrap_or_default() {
                let top = mounts.iter().rfind(|mount| mount.mountpoint == published.target);
                if let Some(MountInfo { major, minor, .. }) = top {
                    self.bound.insert(published.target.clone());
                    doomed.extend(is_doomed.then_some((*major, *minor)));
                    exclusive.extend(started.is_exclusive.then_some((*major, *minor)));
                    users.entry((*major, *minor)).or_default().push((staged.directory.clone(), published));
                    is_used = true;
                } else if published.target.parent().is_some_and(|parent| !parent.exists()) {
                    records.unpublish(&published.target)?;
                } else if were_bound.contains(&published.target) {
                    tokio::spawn(self.plugin.clone().rebind(records.clone(), published.target));
                }
            }
            if !is_used && is_abandoned(&staged) {
                tokio::spawn(self.plugin.clone().forget(records));
            }
        }
        let probes = &self.plugin.probes;
        let states = join_all(users.values().map(|users| {
            let mount = &users[0].1.target;
            join(probes.health(mount, PROBE_TIMEOUT), probes.link(mount, PROBE_TIMEOUT))
        }))
        .await;
        let (mut reported, earlier_outages) = (BTreeMap::new(), std::mem::take(&mut self.outages));
        for ((device, users), (health, Link { is_connected, stall })) in users.into_iter().zip(states) {
            let outage =
                (!is_connected).then(|| earlier_outages.get(&device).copied().unwrap_or_else(Instant::now));
            self.outages.extend(outage.map(|since| (device, since)));
            let is_cut_off = outage.is_some_and(|since| since.elapsed() >= OUTAGE_MIN);
            for (directory, Published { target, pod, .. }) in users {
                let (reason, message) = match &health {
                    Health::Dead => ("VolumeMountDied", death_notice(&directory)),
                    Health::Stopped(why) => (
                        "VolumeMountStopped",
                        format!(
                            "delete the pods of {} on node {} to get a new mount: {why}",
                            escape(&directory),
                            self.plugin.node
                        ),
                    ),
                    Health::Removed => ("VolumeRemoved", format!("{}: {REMOVED}", escape(&directory))),
                    Health::Running | Health::Unknown(_) if is_cut_off => (
                        "VolumeUnreachable",
                        format!(
                            "calls on {} wait, because its mount on node {} reaches no leader of its cluster; \
                             check the servers and the network",
                            escape(&directory),
                            self.plugin.node
                        ),
                    ),
                    Health::Running | Health::Unknown(_) if is_connected && stall >= OUTAGE_MIN => (
                        "VolumeStalled",
                        format!(
                            "reads or writes on {} wait for data servers; 'zabfs status' says why",
                            escape(&directory)
                        ),
                    ),
                    Health::Running if doomed.contains(&device) => (
                        "MounterTerminating",
                        format!(
                            "the mounter of {} was deleted, and this mount ends with its grace period; delete the pod to get a new mount",
                            escape(&directory)
                        ),
                    ),
                    Health::Running if has_user_namespace(&target) => (
                        "UserNamespaceUnsupported",
                        format!(
                            "the owners of {} cannot be mapped, so a pod with 'hostUsers: false' cannot use it; remove that field",
                            escape(&directory)
                        ),
                    ),
                    Health::Running | Health::Unknown(_) => continue,
                };
                let key = (target, reason);
                let recently = self.reported.get(&key).copied().filter(|at| at.elapsed() < REMINDER_INTERVAL);
                if recently.is_none() {
                    self.plugin.warn_of_pod(pod.as_ref(), reason, &message).await;
                    // Any other stop waits for a person, who may want to resume the mount.
                    let is_ousted = matches!(health, Health::Stopped(_)) && exclusive.contains(&device);
                    if let Some(pod) = pod.filter(|_| health == Health::Dead || is_ousted) {
                        self.evict(&pod).await;
                    }
                }
                reported.insert(key, recently.unwrap_or_else(Instant::now));
            }
        }
        self.broken.set(reported.len() as i64);
        self.reported = reported;
        Ok(())
    }

    /// Only a pod with a controller, which replaces it. Disruption budgets count.
    async fn evict(&self, pod: &Pod) {
        let Some(client) = &self.evictor else { return };
        let api = Api::<core::Pod>::namespaced(client.clone(), &pod.namespace);
        let evicting = async {
            let is_replaced = |found: core::Pod| {
                found.uid().as_ref() == Some(&pod.uid)
                    && found.owner_references().iter().any(|owner| owner.controller == Some(true))
            };
            if api.get_opt(&pod.name).await?.is_some_and(is_replaced) {
                let same = Preconditions { uid: Some(pod.uid.clone()), resource_version: None };
                let parameters = EvictParams {
                    delete_options: Some(DeleteParams::default().preconditions(same)),
                    ..EvictParams::default()
                };
                api.evict(&pod.name, &parameters).await?;
            }
            anyhow::Ok(())
        };
        if let Err(error) =
            timeout(PROBE_TIMEOUT, evicting).await.unwrap_or_else(|silence| Err(silence.into()))
        {
            self.plugin
                .warn_of_pod(
                    Some(pod),
                    "EvictionFailed",
                    &format!("{error:#}; this is tried again every minute, or delete the pod"),
                )
                .await;
        }
    }
}
