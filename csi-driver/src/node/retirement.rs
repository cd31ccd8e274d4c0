//! Deletes this node's retired mounters when they have no volume left. The [updater](crate::updater) retires them.

use super::plugin::Plugin;
use super::records::Records;
use crate::mounter::address::Address;
use crate::updater::{COMPONENT, RETIRED_MOUNTER, selector};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(5);
const API_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn run(plugin: Arc<Plugin>, client: kube::Client, release: String) {
    let api = Api::default_namespaced(client);
    loop {
        sleep(INTERVAL).await;
        if let Ok(Err(error)) = timeout(API_TIMEOUT, delete_idle(&plugin, &api, &release)).await {
            tracing::warn!("cannot delete the retired mounters: {error:#}");
        }
    }
}

async fn delete_idle(plugin: &Plugin, api: &Api<Pod>, release: &str) -> anyhow::Result<()> {
    let running = Address::running(&plugin.dir).await;
    // No volume moves to any but the newest, so an idle one stays idle.
    let mut idle = BTreeSet::from_iter(running.iter().rev().skip(1));
    if !idle.is_empty() {
        for records in Records::all(&plugin.dir)? {
            idle.remove(&records.started()?.unwrap_or_default().mounter);
        }
    }
    if idle.is_empty() {
        return Ok(());
    }
    let retired = ListParams::default()
        .labels(&format!("{},{COMPONENT}={RETIRED_MOUNTER}", selector(release)))
        .fields(&format!("spec.nodeName={}", plugin.node));
    for pod in api.list(&retired).await? {
        if pod.metadata.deletion_timestamp.is_none() && idle.contains(&address_of(&pod)) {
            api.delete(&pod.name_any(), &DeleteParams::default()).await?;
            tracing::info!("deleted the mounter {}, which has no volume left", pod.name_any());
        }
    }
    Ok(())
}

fn address_of(pod: &Pod) -> Address {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut words = containers.flat_map(|container| container.command.iter().flatten());
    let uid = pod.uid().filter(|_| words.any(|word| word.starts_with("--pod-uid")));
    uid.as_deref().map(Address::of_pod).unwrap_or_default()
}
