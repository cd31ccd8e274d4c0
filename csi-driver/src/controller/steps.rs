//! Takes one step for an object. The step is chosen from the API server's present state, never from a cache.

use super::cluster::Cluster;
use super::objects::{
    Driver, STORAGE, access_modes, bound_volume, class_name, own_volume, reordered_modes, requested,
};
use super::plan::{ClaimStep, VolumeStep};
use super::quantity;
use crate::events::Events;
use crate::monitoring::Metrics;
use crate::volumes::Properties;
use anyhow::{Context as _, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::runtime::reflector::Store;
use kube::{Resource, ResourceExt as _};
use protocol::text::escape;
use serde::de::DeserializeOwned;
use serde_json::json;
use std::fmt::Debug;
use std::time::Duration;

/// The library waits for the cluster without end. This is above the time in which a first connection fails with its cause.
const STEP_TIMEOUT: Duration = Duration::from_secs(40);

pub(super) struct Steps {
    pub(super) driver: Driver,
    pub(super) client: kube::Client,
    pub(super) cluster: Cluster,
    pub(super) known_volumes: Store<PersistentVolume>,
    pub(super) events: Events,
    pub(super) metrics: Metrics,
}

/// The object has changed or gone since it was read, so the step is chosen again.
fn is_race(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if [404, 409].contains(&status.code))
}

impl Steps {
    fn volumes(&self) -> Api<PersistentVolume> {
        Api::all(self.client.clone())
    }

    fn claims(&self, namespace: &str) -> Api<PersistentVolumeClaim> {
        Api::namespaced(self.client.clone(), namespace)
    }

    pub(super) async fn advance_claim(&self, namespace: &str, name: &str) -> anyhow::Result<()> {
        let api = self.claims(namespace);
        let Some(claim) = api.get_opt(name).await? else { return Ok(()) };
        let own = self.volumes().get_opt(&own_volume(&claim)).await?;
        let bound = match bound_volume(&claim) {
            Some(name) if name == own_volume(&claim) => own.clone(),
            Some(name) => self.volumes().get_opt(name).await?,
            None => None,
        };
        let Some(step) = self.driver.read_claim(&claim, own.is_some(), bound.as_ref()).next_step() else {
            return Ok(());
        };
        let work = async {
            match step {
                ClaimStep::AddFinalizer => {
                    // A claim that cannot be served stays free to be deleted.
                    self.design(&claim).await?;
                    self.cluster.volumes().await?;
                    self.set_finalizer(&api, &claim, true).await
                }
                ClaimStep::Provision => self.provision(&claim).await,
                ClaimStep::Abandon => {
                    self.abandon(&claim).await?;
                    self.set_finalizer(&api, &claim, false).await
                }
                ClaimStep::RemoveFinalizer => self.set_finalizer(&api, &claim, false).await,
                ClaimStep::Grow => self.grow(&api, &claim, bound.as_ref().expect("it is bound")).await,
            }
        };
        let names = if step == ClaimStep::Grow {
            ("grow", "VolumeResizeFailed")
        } else {
            ("provision", "ProvisioningFailed")
        };
        self.report(&claim.object_ref(&()), names, work).await
    }

    pub(super) async fn advance_volume(&self, name: &str) -> anyhow::Result<()> {
        let api = self.volumes();
        let Some(volume) = api.get_opt(name).await? else { return Ok(()) };
        let Some(step) = self.driver.read_volume(&volume).next_step() else { return Ok(()) };
        let work = async {
            match step {
                VolumeStep::ReorderModes => {
                    let spec = json!({"accessModes": reordered_modes(access_modes(&volume))});
                    let patch =
                        json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": spec});
                    Ok(api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)?)
                }
                VolumeStep::AddFinalizer => self.set_finalizer(&api, &volume, true).await,
                VolumeStep::RemoveFinalizer => self.set_finalizer(&api, &volume, false).await,
                VolumeStep::Condemn => {
                    self.check_unused(&volume).await?;
                    let unchanged =
                        Preconditions { resource_version: volume.resource_version(), uid: volume.uid() };
                    Ok(api.delete(name, &DeleteParams::default().preconditions(unchanged)).await.map(drop)?)
                }
                VolumeStep::Retire => {
                    let directory = self.check_unused(&volume).await?;
                    self.cluster.volumes().await?.retire(&directory).await?;
                    self.cluster.purge_soon();
                    self.set_finalizer(&api, &volume, false).await
                }
            }
        };
        let names = match step {
            VolumeStep::ReorderModes => ("provision", "ProvisioningFailed"),
            _ => ("delete", "VolumeFailedDelete"),
        };
        self.report(&volume.object_ref(&()), names, work).await
    }

    /// Runs a step. Its failure becomes an Event with this reason.
    async fn report(
        &self,
        object: &ObjectReference,
        (operation, reason): (&str, &str),
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let silence = || {
            anyhow!(
                "the cluster at {} has not answered for {} s",
                self.cluster.servers(),
                STEP_TIMEOUT.as_secs()
            )
        };
        let result = tokio::time::timeout(STEP_TIMEOUT, work).await.unwrap_or_else(|_| Err(silence()));
        match &result {
            Err(error) if is_race(error) => return Ok(()),
            Err(error) => self.events.warn(object, reason, &format!("{error:#}")).await,
            Ok(()) => {}
        }
        self.metrics.count(operation, result.is_ok());
        result
    }

    async fn design(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<(Properties, PersistentVolume)> {
        let name = class_name(claim).context("the claim has no storageClassName")?;
        let class = Api::<StorageClass>::all(self.client.clone()).get_opt(name).await?;
        self.driver
            .design(claim, &class.with_context(|| format!("there is no StorageClass {}", escape(name)))?)
    }

    async fn provision(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let ((properties, volume), name) = (self.design(claim).await?, own_volume(claim));
        self.cluster.volumes().await?.create(&name, &properties).await?;
        self.volumes().create(&PostParams::default(), &volume).await?;
        let message = format!("the volume is the directory {}/{name}", self.driver.root);
        self.events.tell(&claim.object_ref(&()), "ProvisioningSucceeded", &message).await;
        Ok(())
    }

    async fn abandon(&self, claim: &PersistentVolumeClaim) -> anyhow::Result<()> {
        let name = own_volume(claim);
        if !self.cluster.volumes().await?.abandon(&name).await? {
            let message = format!("{}/{name} has files but no PersistentVolume, and stays", self.driver.root);
            self.events.warn(&claim.object_ref(&()), "DirectoryKept", &message).await;
        }
        self.cluster.purge_soon();
        Ok(())
    }

    async fn grow(
        &self,
        api: &Api<PersistentVolumeClaim>,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
    ) -> anyhow::Result<()> {
        let size = requested(claim).context("the claim requests no storage")?;
        let (directory, bytes) = (self.driver.directory_of(volume)?, quantity::whole(size)?);
        self.cluster.volumes().await?.grow(&directory, bytes).await?;
        let (capacity, parameters) = (json!({"capacity": {STORAGE: size}}), PatchParams::default());
        let patch = json!({"metadata": {"resourceVersion": volume.resource_version()}, "spec": capacity});
        self.volumes().patch(&volume.name_any(), &parameters, &Patch::Merge(patch)).await?;
        let patch = json!({"metadata": {"resourceVersion": claim.resource_version()}, "status": capacity});
        api.patch_status(&claim.name_any(), &parameters, &Patch::Merge(patch)).await?;
        self.events
            .tell(&claim.object_ref(&()), "VolumeResizeSuccessful", &format!("the quota is {}", size.0))
            .await;
        Ok(())
    }

    /// Returns the name of the volume's directory, if nothing else uses that.
    async fn check_unused(&self, volume: &PersistentVolume) -> anyhow::Result<String> {
        let named =
            volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()).context("it names no claim")?;
        let claims = self.claims(named.namespace.as_deref().unwrap_or_default());
        let claim = claims.get_opt(named.name.as_deref().unwrap_or_default()).await?;
        let is_used = |claim: PersistentVolumeClaim| bound_volume(&claim) == volume.metadata.name.as_deref();
        ensure!(!claim.is_some_and(is_used), "a claim still names this volume, so its directory stays");
        if let Some(other) = self.known_volumes.find(|other| self.driver.shares(volume, other)) {
            bail!("the PersistentVolume {} uses this directory too, so it stays", escape(&other.name_any()));
        }
        self.driver.directory_of(volume)
    }

    /// It fails if the object has changed since it was read.
    async fn set_finalizer<K>(&self, api: &Api<K>, object: &K, is_set: bool) -> anyhow::Result<()>
    where
        K: Resource + Clone + Debug + DeserializeOwned,
    {
        let (own, mut all) = (self.driver.finalizer(), object.finalizers().to_vec());
        all.retain(|finalizer| *finalizer != own);
        all.extend(is_set.then_some(own));
        let patch = json!({"metadata": {"resourceVersion": object.resource_version(), "finalizers": all}});
        Ok(api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)?)
    }
}
