//! The updater: replaces the pods of servers and mounters after an upgrade, which Kubernetes' controllers would do unsafely.
//!
//! A StatefulSet stops a server although another is down, so the servers' has `OnDelete`. A DaemonSet deletes the old
//! mounter when the new one is ready, so that waits behind a readiness gate until the old one is *retired*: it no longer
//! belongs to the DaemonSet, and runs until the node plugin deletes it.

mod plan;
#[cfg(test)]
mod simulation;

use crate::events::Events;
use anyhow::{Context as _, anyhow};
use clap::Args;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, ServiceAccount};
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, Preconditions};
use kube::{Resource as _, ResourceExt as _};
use plan::{Mounter, MounterStep, Server, ServerStep, Share};
use protocol::version::Versions;
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

pub(crate) const COMPONENT: &str = "app.kubernetes.io/component";
pub(crate) const RETIRED_MOUNTER: &str = "retired-mounter";
/// The readiness gate of a mounter.
const GATE: &str = "zabfs/predecessor-retired";
/// Between two rounds: while pods change, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const ROUND_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The Helm release
    #[arg(long, value_name = "NAME")]
    release: String,
    /// The ServiceAccount that owns retired mounters, so that they are uninstalled with it
    #[arg(long, value_name = "NAME")]
    owner: String,
    /// The StatefulSet of the chart's own servers
    #[arg(long, value_name = "NAME")]
    servers: Option<String>,
    /// A file that exists while every server is up to date and ready
    #[arg(long, value_name = "FILE")]
    ready_file: PathBuf,
}

/// The labels of all pods of a release.
pub(crate) fn selector(release: &str) -> String {
    format!("app.kubernetes.io/name=zabfs,app.kubernetes.io/instance={release}")
}

struct Updater {
    arguments: Arguments,
    client: kube::Client,
    pods: Api<Pod>,
    events: Events,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let (termination, client) = (crate::termination()?, crate::kubernetes().await?);
    let events = Events::new(Some(client.clone()), "zabfs-updater", &arguments.release);
    let updater = Updater { arguments, pods: Api::default_namespaced(client.clone()), client, events };
    let rounds = async {
        loop {
            let (mounters, servers) = tokio::join!(
                settle("mounters", updater.update_mounters()),
                settle("servers", updater.update_servers())
            );
            match servers {
                true => {
                    std::fs::write(&updater.arguments.ready_file, "").context("cannot write --ready-file")?
                }
                false => drop(std::fs::remove_file(&updater.arguments.ready_file)),
            }
            sleep(if mounters && servers { IDLE_INTERVAL } else { BUSY_INTERVAL }).await;
        }
    };
    tokio::select! {
        failed = rounds => failed,
        () = termination => Ok(()),
    }
}

/// Runs one round, and returns whether nothing was left to do.
async fn settle(what: &str, round: impl Future<Output = anyhow::Result<bool>>) -> bool {
    let result =
        timeout(ROUND_TIMEOUT, round).await.unwrap_or_else(|_| Err(anyhow!("the round has timed out")));
    result.inspect_err(|error| tracing::warn!("cannot update the {what}: {error:#}")).unwrap_or(false)
}

impl Updater {
    async fn list(&self, component: &str) -> anyhow::Result<Vec<Pod>> {
        let labels = format!("{},{COMPONENT}={component}", selector(&self.arguments.release));
        Ok(self.pods.list(&ListParams::default().labels(&labels)).await?.items)
    }

    async fn update_mounters(&self) -> anyhow::Result<bool> {
        let scheduled = |pod: Pod| Some((read_mounter(&pod)?, pod));
        let (mounters, pods): (Vec<_>, Vec<_>) =
            self.list("mounter").await?.into_iter().filter_map(scheduled).unzip();
        let steps = plan::next_mounter_steps(&mounters);
        for step in &steps {
            match *step {
                MounterStep::Retire(index) => self.retire(&pods[index]).await?,
                MounterStep::OpenGate(index) => {
                    let patch = json!({"status": {"conditions": [{"type": GATE, "status": "True"}]}});
                    let name = pods[index].name_any();
                    self.pods.patch_status(&name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
                }
            }
        }
        Ok(steps.is_empty())
    }

    /// The pod keeps a controller, because `kubectl drain` refuses one without.
    async fn retire(&self, pod: &Pod) -> anyhow::Result<()> {
        let accounts = Api::<ServiceAccount>::default_namespaced(self.client.clone());
        let owner = accounts.get(&self.arguments.owner).await?;
        let owner = json!({
            "apiVersion": "v1", "kind": "ServiceAccount", "name": owner.name_any(), "uid": owner.uid(), "controller": true,
        });
        let metadata =
            json!({"uid": pod.uid(), "labels": {COMPONENT: RETIRED_MOUNTER}, "ownerReferences": [owner]});
        let patch = Patch::Merge(json!({"metadata": metadata}));
        self.pods.patch(&pod.name_any(), &PatchParams::default(), &patch).await?;
        let message =
            "a newer mounter takes this node's new volumes; this one runs until its mounts have ended";
        self.events.tell(&pod.object_ref(&()), "Retired", message).await;
        Ok(())
    }

    async fn update_servers(&self) -> anyhow::Result<bool> {
        let Some(name) = &self.arguments.servers else { return Ok(true) };
        let set = Api::<StatefulSet>::default_namespaced(self.client.clone()).get(name).await?;
        let status = set.status.filter(|status| status.observed_generation == set.metadata.generation);
        let Some(revision) = status.and_then(|status| status.update_revision) else { return Ok(false) };
        let (all, count) = (self.list("server").await?, set.spec.and_then(|spec| spec.replicas).unwrap_or(0));
        let named = |index| all.iter().find(|pod| pod.name_any() == format!("{name}-{index}"));
        let pods = Vec::from_iter((0..count).map(named));
        let servers = Vec::from_iter(pods.iter().map(|pod| pod.map(|pod| read_server(pod, &revision))));
        let index = match plan::next_server_step(&servers) {
            ServerStep::Done => return Ok(true),
            ServerStep::Replace(index) => index,
            ServerStep::ReplaceAfterCheck(index) if may_stop_a_server().await? => index,
            ServerStep::Wait | ServerStep::ReplaceAfterCheck(_) => return Ok(false),
        };
        let pod = pods[index].expect("only a pod that exists is replaced");
        let unchanged = Preconditions { resource_version: pod.resource_version(), uid: pod.uid() };
        self.pods.delete(&pod.name_any(), &DeleteParams::default().preconditions(unchanged)).await?;
        self.events
            .tell(&pod.object_ref(&()), "Updating", "it is replaced by a pod with the new template")
            .await;
        Ok(false)
    }
}

/// The pods' readiness is some seconds old. It is an error if a new server would refuse the cluster or one of its mounts.
async fn may_stop_a_server() -> anyhow::Result<bool> {
    let status = Command::new("zabfs").args(["upgrade", "status", "--json"]).kill_on_drop(true).output();
    let status = status.await.context("cannot run zabfs")?;
    anyhow::ensure!(status.status.success(), "{}", String::from_utf8_lossy(&status.stderr).trim());
    let versions: Versions = serde_json::from_slice(&status.stdout).context("cannot read the versions")?;
    versions.check_window().map_err(anyhow::Error::msg)?;
    let check = Command::new("zabfs").args(["recovery", "check"]).kill_on_drop(true).status();
    Ok(check.await.context("cannot run zabfs")?.success())
}

fn has_condition(pod: &Pod, kind: &str) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == kind && condition.status == "True")
}

fn read_mounter(pod: &Pod) -> Option<Mounter> {
    let spec = pod.spec.as_ref()?;
    Some(Mounter {
        node: spec.node_name.clone()?,
        generation: pod
            .labels()
            .get("pod-template-generation")
            .and_then(|text| text.parse().ok())
            .unwrap_or(0),
        is_deleting: pod.metadata.deletion_timestamp.is_some(),
        is_gated: spec.readiness_gates.iter().flatten().any(|gate| gate.condition_type == GATE)
            && !has_condition(pod, GATE),
    })
}

fn read_server(pod: &Pod, revision: &str) -> Server {
    let containers =
        pod.status.as_ref().and_then(|status| status.container_statuses.as_deref()).unwrap_or_default();
    let share = |test: fn(&ContainerStatus) -> bool| match containers.iter().filter(|one| test(one)).count() {
        0 => Share::None,
        count if count == containers.len() => Share::All,
        _ => Share::Some,
    };
    let is_stopped = |one: &ContainerStatus| one.state.as_ref().is_none_or(|state| state.running.is_none());
    Server {
        is_outdated: pod.labels().get("controller-revision-hash").is_none_or(|hash| hash != revision),
        is_deleting: pod.metadata.deletion_timestamp.is_some(),
        // The statuses of a node that has fallen silent stay as they were; only the pod's `Ready` is reset.
        running: match has_condition(pod, "ContainersReady") && !has_condition(pod, "Ready") {
            true => Share::None,
            false => share(|one| one.started == Some(true)),
        },
        stopped: if containers.is_empty() { Share::All } else { share(is_stopped) },
        is_ready: has_condition(pod, "Ready"),
    }
}
