//! The check of a server's disk before its pod starts. Servers on empty or exchanged disks would begin an empty cluster.

use crate::events::{self, Events};
use crate::updater::{COMPONENT, selector};
use anyhow::{Context as _, bail};
use clap::Args;
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::ResourceExt as _;
use kube::api::{Api, ListParams};
use std::path::PathBuf;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// PersistentVolumes that are fetched at once.
const PAGE_MAX: u32 = 500;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The name of the CSIDriver
    #[arg(long, default_value = crate::DRIVER_DEFAULT)]
    driver: String,
    /// The Helm release
    #[arg(long, value_name = "NAME")]
    release: String,
    /// The disk
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Begin a new cluster although PersistentVolumes of the driver exist
    #[arg(long)]
    allow_new_cluster: bool,
    /// The server's pod, whose name ends with its index
    #[arg(long, env = "POD_NAME")]
    pod: String,
    /// Its UID
    #[arg(long, env = "POD_UID")]
    pod_uid: String,
}

/// Returns when the servers may start. A disk with data needs no API server.
pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let termination = crate::termination()?;
    if arguments.has_own_data()? || arguments.allow_new_cluster {
        return Ok(());
    }
    let client = crate::kubernetes().await?;
    let pod =
        events::reference("Pod", Some(client.default_namespace()), &arguments.pod, Some(&arguments.pod_uid));
    let events = Events::new(Some(client.clone()), "zabfs-disk-check", &arguments.pod);
    let wait = async {
        while let Err(error) = arguments.check_empty_disk(&client).await {
            events.warn(&pod, "EmptyDisk", &format!("{error:#}")).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    tokio::select! {
        () = wait => Ok(()),
        () = termination => bail!("stopped by a signal"),
    }
}

impl Arguments {
    /// Fails if the disk is another server's. Pod N runs the servers N + 1.
    fn has_own_data(&self) -> anyhow::Result<bool> {
        let numbered =
            self.pod.rsplit_once('-').and_then(|(set, index)| Some((set, index.parse::<u64>().ok()?)));
        let ((set, index), mut has_data) = (numbered.context("--pod has no index")?, false);
        for entry in std::fs::read_dir(&self.dir).context("cannot list the disk")? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let id = name.strip_prefix("metadata-").or(name.strip_prefix("data-"));
            match id.and_then(|id| id.parse::<u64>().ok()?.checked_sub(1)) {
                Some(owner) if owner != index => bail!(
                    "this disk has {}; bind its PersistentVolume to the claim state-{set}-{owner}",
                    self.dir.join(&name).display()
                ),
                owner => has_data |= owner.is_some(),
            }
        }
        Ok(has_data)
    }

    /// An empty disk may join servers that have passed this check, or begin a cluster that no volume misses.
    async fn check_empty_disk(&self, client: &kube::Client) -> anyhow::Result<()> {
        let servers =
            ListParams::default().labels(&format!("{},{COMPONENT}=server", selector(&self.release)));
        let is_running = |pod: &Pod| {
            let mut containers =
                pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
            pod.metadata.deletion_timestamp.is_none()
                && pod.name_any() != self.pod
                && containers.any(|one| one.state.as_ref().is_some_and(|state| state.running.is_some()))
        };
        if Api::<Pod>::default_namespaced(client.clone()).list(&servers).await?.iter().any(is_running) {
            return Ok(());
        }
        let is_ours = |volume: &&PersistentVolume| {
            volume.spec.iter().flat_map(|spec| &spec.csi).any(|source| source.driver == self.driver)
        };
        let mut page = ListParams::default().limit(PAGE_MAX);
        loop {
            let volumes = Api::<PersistentVolume>::all(client.clone()).list(&page).await?;
            if let Some(volume) = volumes.iter().find(is_ours) {
                bail!(
                    "this disk is empty and no other server runs, but the PersistentVolume {} has its files in a cluster; \
                     bind the servers' old disks (CHART.md, \"Lost claims\"), or set servers.allowNewCluster=true to begin an empty one, \
                     and delete the old volumes' pods and claims",
                    volume.name_any()
                );
            }
            page.continue_token = volumes.metadata.continue_.filter(|token| !token.is_empty());
            if page.continue_token.is_none() {
                return Ok(());
            }
        }
    }
}
