//! Tells pods that their mount has died or stopped, and evicts them if that was asked for. No new mount heals a running pod.

use super::plugin::{PROBE_TIMEOUT, Plugin, is_abandoned};
use super::probes::{Health, REMOVED};
use super::records::{Pod, Published, Records};
use crate::mounts::Device;
use fs_client::fuse::mountinfo::{self, MountInfo};
use futures_util::future::join_all;
use k8s_openapi::api::core::v1 as core;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, EvictParams, Preconditions};
use prometheus::IntGauge;
use protocol::text::escape;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(3);
/// Between two Events, or attempts to evict, for one target.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Watch {
    plugin: Arc<Plugin>,
    /// Set if pods are to be evicted.
    evictor: Option<kube::Client>,
    /// When each target with a broken mount was last reported.
    reported: BTreeMap<PathBuf, Instant>,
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

impl Watch {
    pub(super) fn new(plugin: Arc<Plugin>, evictor: Option<kube::Client>) -> anyhow::Result<Self> {
        let staged =
            plugin.metrics.gauge("zabfs_csi_staged_volumes", "Volumes that are staged on this node")?;
        let broken = plugin
            .metrics
            .gauge("zabfs_csi_broken_mounts", "Volumes of pods whose mount has died or stopped")?;
        Ok(Self { plugin, evictor, reported: BTreeMap::new(), bound: BTreeSet::new(), staged, broken })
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
        let were_bound = std::mem::take(&mut self.bound);
        for records in volumes {
            let Ok(Some(staged)) = records.staged() else { continue };
            let mut is_used = false;
            for published in records.published().unwrap_or_default() {
                let top = mounts.iter().rfind(|mount| mount.mountpoint == published.target);
                if let Some(MountInfo { major, minor, .. }) = top {
                    self.bound.insert(published.target.clone());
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
        let healths =
            join_all(users.values().map(|users| probes.health(&users[0].1.target, PROBE_TIMEOUT))).await;
        let mut reported = BTreeMap::new();
        for (users, health) in users.into_values().zip(healths) {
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
                    Health::Running | Health::Unknown(_) => continue,
                };
                let recently =
                    self.reported.get(&target).copied().filter(|at| at.elapsed() < REMINDER_INTERVAL);
                if recently.is_none() {
                    self.plugin.warn_of_pod(pod.as_ref(), reason, &message).await;
                    // A stop after a loss waits for a person, who may want the saved work.
                    if let Some(pod) = pod.filter(|_| health == Health::Dead) {
                        self.evict(&pod).await;
                    }
                }
                reported.insert(target, recently.unwrap_or_else(Instant::now));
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
                found.owner_references().iter().any(|owner| owner.controller == Some(true))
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
            self.plugin.warn_of_pod(Some(pod), "EvictionFailed", &format!("{error:#}")).await;
        }
    }
}
