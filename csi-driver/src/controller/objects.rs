//! Reads Kubernetes' objects for the planner, and builds new ones. Pure.

use super::plan::{Binding, Claim, Volume};
use super::quantity;
use crate::mount_options;
use crate::volumes::Properties;
use anyhow::{Context as _, anyhow, bail, ensure};
use fs_client::mount_options::CacheMode;
use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource as _, ResourceExt as _};
use protocol::coordination::watch::{is_within, normalize};
use protocol::text::escape;

/// Kubernetes sets it on a claim that needs a volume now. With `WaitForFirstConsumer` that is after a pod was scheduled.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// It takes precedence over `storageClassName`.
const BETA_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const MANY_WRITERS: &str = "ReadWriteMany";
const MANY_READERS: &str = "ReadOnlyMany";
pub(super) const STORAGE: &str = "storage";

/// One installation of the driver.
#[derive(Clone, Debug)]
pub(super) struct Driver {
    pub(super) name: String,
    /// The normalized path of the directory of all volumes.
    pub(super) root: String,
}

/// The name of the volume that is made for a claim.
pub(super) fn own_volume(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.uid().unwrap_or_default())
}

pub(super) fn bound_volume(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

pub(super) fn requested(claim: &PersistentVolumeClaim) -> Option<&Quantity> {
    claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?.get(STORAGE)
}

pub(super) fn class_name(claim: &PersistentVolumeClaim) -> Option<&String> {
    claim.annotations().get(BETA_CLASS).or(claim.spec.as_ref()?.storage_class_name.as_ref())
}

/// The access modes of a volume, if its first is too narrow: kubelet tells the node plugin no other.
///
/// As for Kubernetes' attachable volumes, any mode for many nodes lets several nodes mount it.
pub(super) fn reordered_modes(modes: &[String]) -> Option<Vec<String>> {
    let is_shared = |mode: &String| [MANY_WRITERS, MANY_READERS].contains(&mode.as_str());
    let others = modes.iter().map(String::as_str).filter(|mode| *mode != MANY_WRITERS);
    (!is_shared(modes.first()?) && modes.iter().any(is_shared))
        .then(|| [MANY_WRITERS].into_iter().chain(others).map(str::to_owned).collect())
}

pub(super) fn access_modes(volume: &PersistentVolume) -> &[String] {
    volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

fn wants_more(claim: &PersistentVolumeClaim) -> Option<bool> {
    let granted = claim.status.as_ref()?.capacity.as_ref()?.get(STORAGE)?;
    // A request beyond every limit gets its Event from the step.
    Some(quantity::whole(requested(claim)?).unwrap_or(u64::MAX) > quantity::whole(granted).ok()?)
}

impl Driver {
    pub(super) fn finalizer(&self) -> String {
        format!("{}/directory", self.name)
    }

    /// The normalized path of the directory, if the volume is one of this driver.
    fn path_of(&self, volume: &PersistentVolume) -> Option<Vec<u8>> {
        let source = volume.spec.as_ref()?.csi.as_ref().filter(|source| source.driver == self.name)?;
        let path = source.volume_attributes.as_ref().and_then(|attributes| attributes.get("path"));
        normalize(path.unwrap_or(&source.volume_handle).as_bytes())
    }

    /// The volume's name in the directory of all volumes.
    pub(super) fn directory_of(&self, volume: &PersistentVolume) -> anyhow::Result<String> {
        let path = String::from_utf8(self.path_of(volume).unwrap_or_default())?;
        let name = path.strip_prefix(&self.root).and_then(|rest| rest.strip_prefix('/'));
        // With a Secret of its own, it may be in another cluster.
        let has_secret =
            volume.spec.iter().flat_map(|spec| &spec.csi).any(|csi| csi.node_stage_secret_ref.is_some());
        let name = name.filter(|name| !name.contains('/') && !has_secret).with_context(|| {
            format!(
                "the driver has not made {} in {}, and leaves it alone; 'zabfs quota set' changes its size",
                escape(&path),
                self.root
            )
        })?;
        Ok(name.to_owned())
    }

    /// Whether `other` is a different PersistentVolume for the directory of `volume`, or for one below it.
    pub(super) fn shares(&self, volume: &PersistentVolume, other: &PersistentVolume) -> bool {
        let paths = self.path_of(other).zip(self.path_of(volume));
        other.uid() != volume.uid() && paths.is_some_and(|(inner, outer)| is_within(&inner, &outer))
    }

    /// `has_volume` says whether the volume that is named after the claim exists, and `bound` is the one that it names.
    pub(super) fn read_claim(
        &self,
        claim: &PersistentVolumeClaim,
        has_volume: bool,
        bound: Option<&PersistentVolume>,
    ) -> Claim {
        Claim {
            wants_volume: claim.annotations().get(PROVISIONER) == Some(&self.name),
            binding: match bound_volume(claim) {
                None => Binding::None,
                Some(name) if name == own_volume(claim) => Binding::Own,
                Some(_) => Binding::Other,
            },
            has_volume,
            has_finalizer: claim.finalizers().contains(&self.finalizer()),
            is_deleting: claim.metadata.deletion_timestamp.is_some(),
            wants_more: bound.and_then(|volume| self.path_of(volume)).is_some()
                && wants_more(claim) == Some(true),
        }
    }

    pub(super) fn read_volume(&self, volume: &PersistentVolume) -> Volume {
        let spec = volume.spec.as_ref();
        Volume {
            is_disposable: volume.annotations().get(PROVISIONED_BY) == Some(&self.name)
                && spec.and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref()) == Some("Delete"),
            is_claimed: spec
                .and_then(|spec| spec.claim_ref.as_ref())
                .is_some_and(|claim| claim.uid.is_some()),
            is_released: volume.status.as_ref().and_then(|status| status.phase.as_deref())
                == Some("Released"),
            has_finalizer: volume.finalizers().contains(&self.finalizer()),
            is_deleting: volume.metadata.deletion_timestamp.is_some(),
            looks_exclusive: reordered_modes(access_modes(volume)).is_some()
                && self.path_of(volume).is_some(),
        }
    }

    /// The directory's properties and the PersistentVolume for a claim. It refuses whatever it would not honour.
    pub(super) fn design(
        &self,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
    ) -> anyhow::Result<(Properties, PersistentVolume)> {
        let spec = claim.spec.as_ref().context("the claim has no spec")?;
        ensure!(
            spec.data_source.is_none() && spec.data_source_ref.is_none(),
            "zabfs cannot fill a volume from a dataSource; make an empty one, and copy the files in a pod"
        );
        ensure!(
            spec.volume_mode.as_deref() != Some("Block"),
            "zabfs has no block volumes; use volumeMode Filesystem"
        );
        ensure!(spec.selector.is_none(), "a claim with a selector needs an existing PersistentVolume");
        ensure!(
            spec.volume_attributes_class_name.as_deref().unwrap_or_default().is_empty(),
            "zabfs has no VolumeAttributesClasses"
        );
        let in_class = || format!("the StorageClass {} is wrong", escape(&class.name_any()));
        ensure!(class.provisioner == self.name, "{}: its provisioner is not {}", in_class(), self.name);
        ensure!(
            class.allowed_topologies.iter().flatten().next().is_none(),
            "{}: zabfs has no topologies",
            in_class()
        );
        let size = requested(claim).context("the claim requests no storage")?;
        let (mut properties, cache) = parameters(class).with_context(in_class)?;
        properties.bytes = quantity::whole(size)?;
        properties.claim = format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any());
        mount_options::check(class.mount_options.as_deref().unwrap_or_default()).with_context(in_class)?;

        let (name, policy) =
            (own_volume(claim), class.reclaim_policy.clone().unwrap_or_else(|| "Delete".into()));
        let mut access_modes = spec.access_modes.clone().unwrap_or_default();
        access_modes.sort_by_key(|mode| mode == MANY_READERS);
        let access_modes = reordered_modes(&access_modes).unwrap_or(access_modes);
        let volume = PersistentVolume {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                annotations: Some([(PROVISIONED_BY.to_owned(), self.name.clone())].into()),
                finalizers: (policy == "Delete").then(|| vec![self.finalizer()]),
                ..ObjectMeta::default()
            },
            spec: Some(PersistentVolumeSpec {
                access_modes: Some(access_modes),
                capacity: Some([(STORAGE.to_owned(), size.clone())].into()),
                claim_ref: Some(claim.object_ref(&())),
                csi: Some(CSIPersistentVolumeSource {
                    driver: self.name.clone(),
                    volume_handle: format!("{}/{name}", self.root),
                    volume_attributes: cache.map(|mode| [("cache".to_owned(), mode.to_string())].into()),
                    ..CSIPersistentVolumeSource::default()
                }),
                mount_options: class.mount_options.clone(),
                persistent_volume_reclaim_policy: Some(policy),
                storage_class_name: Some(class.name_any()),
                ..PersistentVolumeSpec::default()
            }),
            status: None,
        };
        Ok((properties, volume))
    }
}

fn parameters(class: &StorageClass) -> anyhow::Result<(Properties, Option<CacheMode>)> {
    let (mut properties, mut cache) = (Properties::default(), None);
    for (key, value) in class.parameters.iter().flatten() {
        match (key.as_str(), value.trim()) {
            ("pool" | "cache" | "snapshots" | "inodes", "") => {}
            ("pool", pool) => properties.pool = Some(pool.to_owned()),
            ("cache", mode) => cache = Some(mode.parse()?),
            ("snapshots", keep) => {
                properties.snapshots =
                    keep.parse().map_err(|why| anyhow!("its parameter snapshots: {why}"))?
            }
            ("inodes", count) => {
                properties.inodes =
                    Some(quantity::whole(&Quantity(count.into())).context("its parameter inodes")?);
            }
            _ => bail!(
                "the parameter '{}' is not known; known are pool, cache, snapshots and inodes",
                escape(key)
            ),
        }
    }
    Ok((properties, cache))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    fn driver() -> Driver {
        Driver { name: "csi.zabfs".into(), root: "/volumes".into() }
    }

    fn design(extra_spec: &Value, extra_class: &Value) -> anyhow::Result<(Properties, PersistentVolume)> {
        let mut spec = json!({"accessModes": ["ReadOnlyMany", "ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}});
        let mut class = json!({"metadata": {"name": "shared"}, "provisioner": "csi.zabfs"});
        for (object, extra) in [(&mut spec, extra_spec), (&mut class, extra_class)] {
            object.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        }
        let claim = json!({"metadata": {"name": "a", "namespace": "n", "uid": "17"}, "spec": spec});
        driver().design(&from_value(claim).unwrap(), &from_value(class).unwrap())
    }

    fn volume(uid: &str, csi: &Value) -> PersistentVolume {
        from_value(json!({"metadata": {"uid": uid}, "spec": {"persistentVolumeReclaimPolicy": "Delete", "csi": csi}})).unwrap()
    }

    #[test]
    fn a_class_gives_a_volume_its_properties() {
        let parameters = json!({"pool": "fast", "cache": " Full ", "snapshots": "hourly=2", "inodes": "1k"});
        let (properties, made) = design(&json!({}), &json!({"parameters": parameters})).unwrap();
        let snapshots = "hourly=2".parse().unwrap();
        assert_eq!(
            properties,
            Properties {
                bytes: 1 << 30,
                inodes: Some(1000),
                pool: Some("fast".into()),
                snapshots,
                claim: "n/a".into()
            }
        );
        assert_eq!(driver().directory_of(&made).unwrap(), "pvc-17");
        let facts = driver().read_volume(&made);
        assert!(facts.is_disposable && facts.has_finalizer && facts.is_claimed);
        let spec = made.spec.unwrap();
        assert_eq!(spec.access_modes.unwrap()[0], "ReadWriteMany");
        assert_eq!(spec.csi.unwrap().volume_attributes.unwrap()["cache"], "full");

        let retained =
            driver().read_volume(&design(&json!({}), &json!({"reclaimPolicy": "Retain"})).unwrap().1);
        assert!(!retained.is_disposable && !retained.has_finalizer);
    }

    #[test]
    fn only_a_volume_without_a_mode_for_many_nodes_is_exclusive() {
        let first = |modes: Value| {
            let made = design(&json!({"accessModes": modes}), &json!({})).unwrap().1;
            assert!(!driver().read_volume(&made).looks_exclusive);
            access_modes(&made)[0].clone()
        };
        assert_eq!(first(json!(["ReadWriteOnce", "ReadWriteMany"])), MANY_WRITERS);
        assert_eq!(first(json!(["ReadOnlyMany", "ReadWriteOnce"])), MANY_WRITERS);
        for alone in ["ReadWriteOnce", "ReadWriteOncePod", MANY_READERS] {
            assert_eq!(first(json!([alone])), alone);
        }
        let step = |driver_name: &str, modes: Value| {
            let spec = json!({"accessModes": modes, "csi": {"driver": driver_name, "volumeHandle": "/a"}});
            driver().read_volume(&from_value(json!({"metadata": {}, "spec": spec})).unwrap()).next_step()
        };
        assert!(step("csi.zabfs", json!(["ReadWriteOnce", "ReadWriteMany"])).is_some());
        assert!(step("other", json!(["ReadWriteOnce", "ReadWriteMany"])).is_none());
        assert!(step("csi.zabfs", json!(["ReadOnlyMany", "ReadWriteMany"])).is_none());
    }

    #[test]
    fn the_beta_annotation_names_a_class() {
        let claim =
            from_value(json!({"metadata": {"annotations": {BETA_CLASS: "old"}}, "spec": {}})).unwrap();
        assert_eq!(class_name(&claim).unwrap(), "old");
    }

    #[test]
    fn a_refusal_names_its_cause() {
        let none = json!({});
        let wrong = [
            (
                json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "b"}}),
                none.clone(),
                "dataSource",
            ),
            (json!({"dataSourceRef": {"kind": "Other", "name": "b"}}), none.clone(), "dataSource"),
            (json!({"volumeMode": "Block"}), none.clone(), "block"),
            (json!({"selector": {}}), none.clone(), "selector"),
            (none.clone(), json!({"parameters": {"Pool": "a"}}), "'Pool' is not known"),
            (none.clone(), json!({"parameters": {"cache": "full,subtree=/"}}), "not a cache mode"),
            (none.clone(), json!({"parameters": {"snapshots": "often"}}), "snapshots"),
            (none.clone(), json!({"mountOptions": ["subtree=/"]}), "not allowed"),
        ];
        for (spec, class, cause) in wrong {
            let error = format!("{:#}", design(&spec, &class).unwrap_err());
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn static_volumes_are_left_alone_and_protect_their_directory() {
        let at = |uid, handle: &str| volume(uid, &json!({"driver": "csi.zabfs", "volumeHandle": handle}));
        let made = at("1", "/volumes/a");
        assert!(!driver().read_volume(&made).is_disposable, "it lacks the provisioner's annotation");
        for handle in ["/volumes", "/volumes/a/b", "/volumes2/a", "/volumes/../etc", "a"] {
            assert!(driver().directory_of(&at("2", handle)).is_err(), "{handle}");
        }
        let alias = volume(
            "2",
            &json!({"driver": "csi.zabfs", "volumeHandle": "x", "volumeAttributes": {"path": "/volumes//a/"}}),
        );
        assert!(driver().shares(&made, &alias) && driver().shares(&made, &at("2", "/volumes/a/b")));
        assert!(!driver().shares(&made, &made) && !driver().shares(&made, &at("2", "/volumes/ab")));
    }
}
