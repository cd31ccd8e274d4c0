//! Checks CSI's requests. Pure.

use super::messages::{Publish, Stage, VolumeCapability, access_mode};
use super::records::{Credentials, Pod, Published, Staged};
use crate::access::{IDENTITY_FILES, parse_servers};
use crate::mount_options;
use fs_client::mount_options::CacheMode;
use protocol::coordination::watch::normalize;
use protocol::text::escape;
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use tonic::Status;

/// The prefixes of the attributes that kubelet and provisioners add.
const KUBERNETES_KEYS: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];

fn invalid(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

pub(super) fn volume_id(id: &str) -> Result<&str, Status> {
    Some(id).filter(|id| !id.is_empty()).ok_or_else(|| invalid("volume_id is missing"))
}

pub(super) fn absolute(field: &str, text: &str) -> Result<PathBuf, Status> {
    let path = Path::new(text);
    let is_plain = path.file_name().is_some()
        && !text.contains('\0')
        && !path.components().any(|part| part == Component::ParentDir);
    match path.is_absolute() && is_plain {
        true => Ok(path.components().collect()),
        false => {
            Err(invalid(format!("{field} must be an absolute path without '..', not '{}'", escape(text))))
        }
    }
}

/// The mount options, and the access mode.
fn capability(capability: Option<&VolumeCapability>) -> Result<(Vec<String>, i32), Status> {
    let capability = capability.ok_or_else(|| invalid("volume_capability is missing"))?;
    if capability.block.is_some() {
        return Err(Status::failed_precondition("zabfs has no block volumes; use volumeMode Filesystem"));
    }
    let mount = capability.mount.as_ref().ok_or_else(|| invalid("volume_capability has no access type"))?;
    let mode = capability
        .access_mode
        .as_ref()
        .map(|mode| mode.value)
        .filter(|mode| access_mode::KNOWN.contains(mode));
    let mode = mode.ok_or_else(|| invalid("volume_capability has no known access mode"))?;
    if !["", "zabfs"].contains(&mount.fs_type.as_str()) {
        return Err(Status::failed_precondition(format!(
            "a volume of zabfs cannot have the fsType '{}'",
            escape(&mount.fs_type)
        )));
    }
    Ok((mount_options::check(&mount.mount_flags).map_err(invalid)?, mode))
}

pub(super) fn staged(request: &Stage) -> Result<Staged, Status> {
    let id = volume_id(&request.volume_id)?;
    let staging = absolute("staging_target_path", &request.staging_target_path)?;
    let Settings { directory, options, is_exclusive } =
        settings(id, request.volume_capability.as_ref(), &request.volume_context)?;
    let credentials = credentials(&request.secrets)?;
    Ok(Staged { id: id.to_owned(), staging, directory, options, credentials, is_exclusive })
}

/// What staging and publishing both say of a volume. The fields are those of [`Staged`].
pub(super) struct Settings {
    pub(super) directory: String,
    pub(super) options: Vec<String>,
    pub(super) is_exclusive: bool,
}

pub(super) fn settings(
    id: &str,
    wanted: Option<&VolumeCapability>,
    context: &BTreeMap<String, String>,
) -> Result<Settings, Status> {
    let (flags, mode) = capability(wanted)?;
    let (mut path, mut options) = (id, Vec::new());
    for (key, value) in context {
        match key.as_str() {
            "path" => path = value,
            "cache" => options.push(format!("cache={}", value.parse::<CacheMode>().map_err(invalid)?)),
            _ if KUBERNETES_KEYS.iter().any(|prefix| key.starts_with(prefix)) => {}
            _ => {
                return Err(invalid(format!(
                    "the volume attribute '{}' is not known; known are path and cache",
                    escape(key)
                )));
            }
        }
    }
    options.extend(flags);
    let directory =
        normalize(path.as_bytes()).and_then(|path| String::from_utf8(path).ok()).ok_or_else(|| {
            Status::not_found(format!(
                "'{}' is no directory of the cluster: a volumeHandle is an absolute path without '..'",
                escape(path)
            ))
        })?;
    Ok(Settings { directory, options, is_exclusive: access_mode::SINGLE_NODE.contains(&mode) })
}

fn credentials(secret: &BTreeMap<String, String>) -> Result<Option<Credentials>, Status> {
    if secret.is_empty() {
        return Ok(None);
    }
    let file = |name: &str| {
        let text =
            secret.get(name).ok_or_else(|| invalid(format!("the volume's Secret lacks the key {name}")))?;
        Ok::<_, Status>((name.to_owned(), text.clone()))
    };
    let servers = secret.get("servers").map(|text| parse_servers(text)).transpose();
    let servers = servers
        .map_err(|error| invalid(format!("the key 'servers' of the volume's Secret is wrong: {error}")))?;
    Ok(Some(Credentials { servers, files: IDENTITY_FILES.into_iter().map(file).collect::<Result<_, _>>()? }))
}

pub(super) fn publication(request: &Publish) -> Result<Published, Status> {
    let target = absolute("target_path", &request.target_path)?;
    let (_, mode) = capability(request.volume_capability.as_ref())?;
    let about = |key: &str| request.volume_context.get(&format!("csi.storage.k8s.io/pod.{key}")).cloned();
    let pod = || Some(Pod { namespace: about("namespace")?, name: about("name")?, uid: about("uid")? });
    let is_read_only = request.readonly || access_mode::READER_ONLY.contains(&mode);
    Ok(Published { target, is_read_only, pod: pod(), is_for_one_pod: mode == access_mode::SINGLE_POD })
}
