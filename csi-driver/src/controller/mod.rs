//! The controller: watches claims and PersistentVolumes, and takes the steps that [`plan`] chooses.

mod cluster;
mod election;
mod objects;
mod plan;
mod quantity;
#[cfg(test)]
mod simulation;
mod steps;

use crate::access::Access;
use crate::events::{self, Events};
use crate::monitoring::{Metrics, MonitoringFlags};
use anyhow::{Context as _, anyhow};
use clap::Args;
use cluster::Cluster;
use election::Election;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use kube::runtime::reflector::{self, ObjectRef, Store};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, Resource, ResourceExt as _};
use objects::{Driver, bound_volume, own_volume};
use protocol::access::Scope;
use protocol::backoff::Backoff;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;
use steps::Steps;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// Steps that run at once.
const STEPS_MAX: usize = 16;
/// The pauses after an object's failed steps.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The least and the most time between two scans of the cached objects.
const SCAN_PAUSE: Duration = Duration::from_millis(100);
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A step whose API calls hang gives its place up after this time.
const API_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The name of the CSIDriver, and of the Lease
    #[arg(long, default_value = crate::DRIVER_DEFAULT)]
    driver: String,
    /// This controller's name in the Lease
    #[arg(long, env = "POD_NAME")]
    name: String,
    /// The cluster's directory that has the volumes
    #[arg(long, value_name = "PATH", default_value = "/volumes")]
    root: String,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    monitoring: MonitoringFlags,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    /// Namespace and name.
    Claim(String, String),
    Volume(String),
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let mut termination = std::pin::pin!(crate::termination()?);
    let root = Scope::new(Some(&arguments.root), false).map_err(|why| anyhow!(why))?.subtree;
    let driver = Driver { name: arguments.driver, root: root.context("--root must be a directory below /")? };
    let (client, metrics) = (crate::kubernetes().await?, Metrics::start(&arguments.monitoring).await?);
    let leads = metrics.gauge("zabfs_csi_leader", "1 in the controller that has the Lease")?;
    let failing =
        metrics.gauge("zabfs_csi_failing_objects", "Claims and volumes whose last step has failed")?;
    let mut election = Election::new(client.clone(), driver.name.clone(), arguments.name.clone());
    tokio::select! {
        () = election.win() => leads.set(1),
        () = &mut termination => return Ok(()),
    }
    tracing::info!("this controller leads");

    let (events, changed) =
        (Events::new(Some(client.clone()), &driver.name, &arguments.name), Arc::<Notify>::default());
    let own = ObjectReference {
        api_version: Some("storage.k8s.io/v1".into()),
        ..events::reference("CSIDriver", None, &driver.name, None)
    };
    let cluster = Cluster::start(arguments.access, driver.root.clone(), events.clone(), own);
    let (claims, known_volumes) = (follow(&client, &changed), follow(&client, &changed));
    let steps = Steps { driver, client, cluster, known_volumes, events, metrics };
    let result = tokio::select! {
        error = election.lost() => return Err(error),
        ended = work(&steps, &claims, &changed, &failing) => ended.map(|never| match never {}),
        () = termination => Ok(()),
    };
    election.resign().await;
    result
}

/// A cache of all objects of one kind.
fn follow<K>(client: &kube::Client, changed: &Arc<Notify>) -> Store<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    let ((store, writer), changed) = (reflector::store(), changed.clone());
    let changes = watcher(Api::<K>::all(client.clone()), watcher::Config::default()).default_backoff();
    let changes = changes.modify(|object| object.managed_fields_mut().clear()).reflect(writer);
    tokio::spawn(changes.for_each(move |change| {
        match change {
            Ok(_) => changed.notify_one(),
            Err(error) => tracing::warn!("cannot watch the objects of kind {}: {error}", K::kind(&())),
        }
        std::future::ready(())
    }));
    store
}

/// The objects that have a step to take, as far as the caches know.
fn due(steps: &Steps, claims: &Store<PersistentVolumeClaim>) -> BTreeSet<Key> {
    let volume = |name: &str| steps.known_volumes.get(&ObjectRef::<PersistentVolume>::new(name));
    let claims = claims.state_filter(|claim| {
        let (has_volume, bound) =
            (volume(&own_volume(claim)).is_some(), bound_volume(claim).and_then(volume));
        steps.driver.read_claim(claim, has_volume, bound.as_deref()).next_step().is_some()
    });
    let volumes =
        steps.known_volumes.state_filter(|volume| steps.driver.read_volume(volume).next_step().is_some());
    let claims =
        claims.iter().map(|claim| Key::Claim(claim.namespace().unwrap_or_default(), claim.name_any()));
    claims.chain(volumes.iter().map(|volume| Key::Volume(volume.name_any()))).collect()
}

/// Returns whether the step has succeeded.
async fn advance(steps: &Steps, key: Key) -> (Key, bool) {
    let step = async {
        match &key {
            Key::Claim(namespace, name) => steps.advance_claim(namespace, name).await,
            Key::Volume(name) => steps.advance_volume(name).await,
        }
    };
    let result =
        timeout(API_TIMEOUT, step).await.unwrap_or_else(|_| Err(anyhow!("the API server does not answer")));
    let is_success = result.inspect_err(|error| tracing::info!("{key:?} is tried again: {error:#}")).is_ok();
    (key, is_success)
}

async fn work(
    steps: &Steps,
    claims: &Store<PersistentVolumeClaim>,
    changed: &Notify,
    failing: &prometheus::IntGauge,
) -> anyhow::Result<Infallible> {
    claims.wait_until_ready().await?;
    steps.known_volumes.wait_until_ready().await?;
    let (mut running, mut busy) = (FuturesUnordered::new(), BTreeSet::new());
    let mut failed = BTreeMap::<Key, (Backoff, Instant)>::new();
    loop {
        let mut due = Vec::from_iter(due(steps, claims));
        failed.retain(|key, _| due.binary_search(key).is_ok());
        failing.set(failed.len() as i64);
        due.retain(|key| {
            !busy.contains(key) && failed.get(key).is_none_or(|(_, retry_at)| *retry_at <= Instant::now())
        });
        // Objects that keep failing do not starve the others.
        due.sort_by_key(|key| failed.get(key).map(|(_, retry_at)| *retry_at));
        for key in due.into_iter().take(STEPS_MAX - busy.len()) {
            busy.insert(key.clone());
            running.push(advance(steps, key));
        }
        let mut next_scan = std::pin::pin!(async {
            sleep(SCAN_PAUSE).await;
            _ = timeout(SCAN_INTERVAL, changed.notified()).await;
        });
        loop {
            let (key, is_success) = tokio::select! {
                Some(ended) = running.next() => ended,
                () = &mut next_scan => break,
            };
            busy.remove(&key);
            changed.notify_one();
            let mut retries = failed.remove(&key).map_or(RETRIES, |(retries, _)| retries);
            if !is_success {
                let retry_at = Instant::now() + retries.step();
                failed.insert(key, (retries, retry_at));
            }
        }
    }
}
