//! CSI's Node service. Every call can be repeated, and ends within its deadline with a cause.
//!
//! Staging mounts the volume in the driver's own directory, where kubelet never looks at it. Publishing is a bind mount.

use super::messages::{Publish, Stage, VolumeAt, VolumeCondition, VolumeStats, VolumeUsage, unit};
use super::probes::{Health, Probes, REMOVED};
use super::records::{Pod, Published, Records, Staged, missing_is_none};
use super::requests::{self, Settings};
use crate::access::Access;
use crate::events::{self, Events};
use crate::monitoring::Metrics;
use crate::mounts::{self, Device};
use fs_client::fuse::mountinfo;
use protocol::text::escape;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;
use tonic::Status;

/// For an earlier call on the same volume or target. With the other timeouts it stays below kubelet's two minutes.
const TURN_TIMEOUT: Duration = Duration::from_secs(55);
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Plugin {
    pub(super) driver: String,
    pub(super) node: String,
    /// The driver's directory on the node, without symbolic links.
    pub(super) dir: PathBuf,
    pub(super) endpoint: PathBuf,
    pub(super) access: Access,
    pub(super) probes: Probes,
    pub(super) events: Events,
    pub(super) metrics: Metrics,
    /// The mountpoints and targets that a call is changing.
    pub(super) turns: Mutex<BTreeMap<PathBuf, Weak<tokio::sync::Mutex<()>>>>,
}

/// Names the action in an error of the node.
pub(super) fn failed(action: &str) -> impl Fn(io::Error) -> Status {
    move |error| Status::internal(format!("cannot {action}: {error}"))
}

/// The path as `mountinfo` has it. Only its parent is looked at, because it may be a mount itself.
fn resolve(path: &Path) -> Result<Option<PathBuf>, Status> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    Ok(missing_is_none(parent.canonicalize())
        .map_err(failed("resolve the path"))?
        .map(|parent| parent.join(name)))
}

pub(super) fn zabfs_at(path: &Path) -> Result<Option<Device>, Status> {
    mounts::zabfs_at(path).map_err(failed("list the mounts"))
}

/// The publications that a pod may still use.
fn users(records: &Records) -> Result<Vec<Published>, Status> {
    let (all, published) = (mountinfo::all().map_err(failed("list the mounts"))?, records.published());
    let mut published = published.map_err(failed("read the volume's records"))?;
    published.retain(|one| all.iter().any(|mount| mount.mountpoint == one.target));
    Ok(published)
}

pub(super) fn is_in_use(records: &Records) -> Result<bool, Status> {
    Ok(!users(records)?.is_empty())
}

/// Refuses a second target of a volume for one pod.
fn check_single_pod(records: &Records, wanted: &Published) -> Result<(), Status> {
    let is_rival =
        |other: &Published| other.target != wanted.target && (wanted.is_for_one_pod || other.is_for_one_pod);
    let Some(Published { pod, target, .. }) = users(records)?.into_iter().find(is_rival) else {
        return Ok(());
    };
    let user = pod.map_or(target.display().to_string(), |pod| format!("pod {}/{}", pod.namespace, pod.name));
    Err(Status::failed_precondition(format!("the volume is for one pod, and {} has it", escape(&user))))
}

/// After a reboot or a failed mount, kubelet can remove the staging directory without a call.
pub(super) fn is_abandoned(staged: &Staged) -> bool {
    staged.staging.try_exists().is_ok_and(|exists| !exists)
}

impl Plugin {
    pub(super) async fn stage(self: Arc<Self>, request: Stage) -> Result<(), Status> {
        let staged = requests::staged(&request)?;
        if !staged.staging.is_dir() {
            return Err(Status::failed_precondition("staging_target_path is no directory"));
        }
        let records = Records::of(&self.dir, &staged.id);
        let _turn = self.turn(&records.mountpoint()).await?;
        let old = records.staged().map_err(failed("read the volume's records"))?;
        let differs = |old: Staged| {
            (old.staging, old.directory, old.options)
                != (staged.staging.clone(), staged.directory.clone(), staged.options.clone())
        };
        if old.is_some_and(differs) {
            if zabfs_at(&records.mountpoint())?.is_some() {
                return Err(Status::already_exists(
                    "the volume is staged on this node with another path or other options",
                ));
            }
            // An earlier mount with the old options may still be starting.
            self.unmount(&records).await?;
        }
        records.stage(&staged).map_err(failed("record the volume"))?;
        self.mount(&records, &staged).await.map(drop)
    }

    pub(super) async fn unstage(self: Arc<Self>, request: VolumeAt) -> Result<(), Status> {
        let records = Records::of(&self.dir, requests::volume_id(&request.volume_id)?);
        let staging = requests::absolute("staging_target_path", &request.path)?;
        let _turn = self.turn(&records.mountpoint()).await?;
        let staged = records.staged().map_err(failed("read the volume's records"))?;
        if staged.is_some_and(|staged| staged.staging != staging) {
            return Ok(());
        }
        if is_in_use(&records)? {
            return Err(Status::failed_precondition("the volume is still published on this node"));
        }
        self.unmount(&records).await?;
        records.unstage().map_err(failed("remove the volume's records"))
    }

    /// Unstages a volume that kubelet has [abandoned](is_abandoned), unless it has come back for it.
    pub(super) async fn forget(self: Arc<Self>, records: Records) -> Result<(), Status> {
        let _turn = self.turn(&records.mountpoint()).await?;
        if records.staged()?.is_some_and(|staged| is_abandoned(&staged)) && !is_in_use(&records)? {
            self.unmount(&records).await?;
            records.unstage()?;
        }
        Ok(())
    }

    pub(super) async fn publish(self: Arc<Self>, request: Publish) -> Result<(), Status> {
        let records = Records::of(&self.dir, requests::volume_id(&request.volume_id)?);
        let mut wanted = requests::publication(&request)?;
        let settings = requests::settings(
            &request.volume_id,
            request.volume_capability.as_ref(),
            &request.volume_context,
        )?;
        wanted.target = resolve(&wanted.target)?
            .ok_or_else(|| Status::failed_precondition("the parent of target_path does not exist"))?;
        let (target, is_read_only) = (wanted.target.clone(), wanted.is_read_only);
        let _turns = (self.turn(&records.mountpoint()).await?, self.turn(&target).await?);
        let staged = records.staged().map_err(failed("read the volume's records"))?;
        let staged = staged.filter(|staged| staged.staging == Path::new(&request.staging_target_path));
        let staged = staged
            .ok_or_else(|| Status::failed_precondition("the volume is not staged at staging_target_path"))?;

        let present = mountinfo::top_at(&target).map_err(failed("list the mounts"))?;
        let old = records.published_at(&target).map_err(failed("read the volume's records"))?;
        if let Some(present) = present {
            if !present.is_zabfs() || old.is_none_or(|old| old.is_read_only != is_read_only) {
                return Err(Status::already_exists("target_path has another mount"));
            }
            if self.probes.health(&target, PROBE_TIMEOUT).await != Health::Dead {
                return match (&staged.directory, &staged.options) == (&settings.directory, &settings.options)
                {
                    true => Ok(()),
                    false => Err(Status::already_exists(
                        "target_path has the volume with another path or other options",
                    )),
                };
            }
            let notice = super::watch::death_notice(&staged.directory);
            self.warn_of_pod(wanted.pod.as_ref(), "VolumeMountDied", &notice).await;
        }
        check_single_pod(&records, &wanted)?;
        // kubelet does not stage again while another pod has the volume, although its settings or its mount have changed.
        let staged = self.restage(&records, staged, settings).await?;
        let device = self.mount(&records, &staged).await?;
        records.publish(&wanted).map_err(failed("record the target"))?;
        bind(&records, &staged, &target, is_read_only).map_err(failed("bind the volume"))?;
        // The mount may have ended meanwhile, and left an empty directory of the node.
        if zabfs_at(&target)? != Some(device) {
            _ = rustix::mount::unmount(&target, rustix::mount::UnmountFlags::DETACH);
            return Err(Status::unavailable("the volume's mount has just ended"));
        }
        Ok(())
    }

    /// Gives the staged volume the settings of a publication, unless that is another volume with the same handle.
    async fn restage(
        &self,
        records: &Records,
        staged: Staged,
        Settings { directory, options, is_exclusive }: Settings,
    ) -> Result<Staged, Status> {
        let handle = escape(&staged.id);
        if directory != staged.directory {
            return Err(Status::failed_precondition(format!(
                "the volumeHandle '{handle}' is mounted on this node with the path {}; give each PersistentVolume its own handle",
                escape(&staged.directory)
            )));
        }
        if (&options, is_exclusive) == (&staged.options, staged.is_exclusive) {
            return Ok(staged);
        }
        if options != staged.options && is_in_use(records)? {
            return Err(Status::failed_precondition(format!(
                "the volumeHandle '{handle}' is mounted on this node with other options ('{}'); \
                 delete its other pods on this node, or give each PersistentVolume its own handle",
                staged.options.join(",")
            )));
        }
        if options != staged.options {
            self.unmount(records).await?;
        }
        let staged = Staged { options, is_exclusive, ..staged };
        records.stage(&staged).map_err(failed("record the volume"))?;
        Ok(staged)
    }

    /// Binds a target again that somebody else has unmounted. A container that restarts would get the node's directory.
    pub(super) async fn rebind(self: Arc<Self>, records: Records, target: PathBuf) -> Result<(), Status> {
        let _turns = (self.turn(&records.mountpoint()).await?, self.turn(&target).await?);
        let (Some(staged), Some(published)) = (records.staged()?, records.published_at(&target)?) else {
            return Ok(());
        };
        if mountinfo::top_at(&target)?.is_some() || !target.is_dir() {
            return Ok(());
        }
        let bound = async {
            self.mount(&records, &staged).await?;
            bind(&records, &staged, &target, published.is_read_only).map_err(failed("bind the volume"))
        };
        let outcome = match bound.await {
            Ok(()) => "it is mounted again; delete the pod if a container has restarted meanwhile".to_owned(),
            Err(status) => format!("delete the pod: {}", status.message()),
        };
        let message = format!("another program has unmounted {}; {outcome}", escape(&staged.directory));
        self.warn_of_pod(published.pod.as_ref(), "VolumeUnmounted", &message).await;
        Ok(())
    }

    /// It needs neither the servers nor the mounter.
    pub(super) async fn unpublish(self: Arc<Self>, request: VolumeAt) -> Result<(), Status> {
        let records = Records::of(&self.dir, requests::volume_id(&request.volume_id)?);
        let Some(target) = resolve(&requests::absolute("target_path", &request.path)?)? else {
            return Ok(());
        };
        let _turn = self.turn(&target).await?;
        let published = records.published_at(&target).map_err(failed("read the volume's records"))?;
        mounts::detach(&target).map_err(failed("unmount target_path"))?;
        missing_is_none(std::fs::remove_dir(&target)).map_err(failed("remove target_path"))?;
        // A drain ends with the pods, before the volume is unstaged.
        let (mountpoint, is_last) = (records.mountpoint(), is_in_use(&records).is_ok_and(|is_used| !is_used));
        if let Some(published) = published.filter(|published| is_last || !published.is_read_only)
            && zabfs_at(&mountpoint)?.is_some()
            && let Err(error) = match is_last {
                true => self.probes.sync(&mountpoint, PROBE_TIMEOUT).await,
                false => self.probes.commit(&mountpoint, PROBE_TIMEOUT).await,
            }
        {
            let message = format!(
                "the last writes to {} may not be on stable storage: {error}",
                escape(&request.volume_id)
            );
            self.warn_of_pod(published.pod.as_ref(), "VolumeNotSynced", &message).await;
        }
        records.unpublish(&target).map_err(failed("remove the target's record"))
    }

    pub(super) async fn stats(self: Arc<Self>, request: VolumeAt) -> Result<VolumeStats, Status> {
        let records = Records::of(&self.dir, requests::volume_id(&request.volume_id)?);
        if request.path.is_empty() {
            return Err(Status::invalid_argument("volume_path is missing"));
        }
        let is_staging = records
            .staged()
            .is_ok_and(|staged| staged.is_some_and(|staged| staged.staging == Path::new(&request.path)));
        let is_target =
            |path: &PathBuf| records.published_at(path).is_ok_and(|published| published.is_some());
        let path = if is_staging {
            Some(records.mountpoint())
        } else {
            resolve(Path::new(&request.path))?.filter(is_target)
        };
        let path = path.filter(|path| mounts::zabfs_at(path).is_ok_and(|device| device.is_some()));
        let path = path.ok_or_else(|| Status::not_found("the volume is not mounted at volume_path"))?;

        let (health, space) =
            tokio::join!(self.probes.health(&path, PROBE_TIMEOUT), self.probes.space(&path, PROBE_TIMEOUT));
        let problem = match health {
            Health::Running => space.as_ref().err().map(ToString::to_string),
            Health::Dead => Some("the mount's process has ended".to_owned()),
            Health::Removed => Some(REMOVED.to_owned()),
            Health::Stopped(why) | Health::Unknown(why) => Some(why),
        };
        let usage = |unit, size: u64, [total, free, available]: [u64; 3]| {
            let scaled = |count: u64| i64::try_from(count.saturating_mul(size)).unwrap_or(i64::MAX);
            VolumeUsage {
                available: scaled(available),
                total: scaled(total),
                used: scaled(total.saturating_sub(free)),
                unit,
            }
        };
        let both = |space: Arc<rustix::fs::StatVfs>| {
            vec![
                usage(unit::BYTES, space.f_frsize, [space.f_blocks, space.f_bfree, space.f_bavail]),
                usage(unit::INODES, 1, [space.f_files, space.f_ffree, space.f_ffree]),
            ]
        };
        let condition = VolumeCondition {
            abnormal: problem.is_some(),
            message: problem.unwrap_or_else(|| "the mount runs".into()),
        };
        Ok(VolumeStats { usage: space.map(both).unwrap_or_default(), volume_condition: Some(condition) })
    }

    /// Waits until no other call changes the mount at `path`.
    async fn turn(&self, path: &Path) -> Result<OwnedMutexGuard<()>, Status> {
        let turn = {
            let mut all = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
            all.retain(|_, turn| turn.strong_count() > 0);
            let turn = all.get(path).and_then(Weak::upgrade).unwrap_or_default();
            all.insert(path.to_owned(), Arc::downgrade(&turn));
            turn
        };
        let busy = |_| Status::aborted("earlier calls for this volume still wait for the cluster");
        timeout(TURN_TIMEOUT, turn.lock_owned()).await.map_err(busy)
    }

    pub(super) async fn warn_of_node(&self, reason: &str, message: &str) {
        // `kubectl describe node` looks for the name in place of the UID.
        self.events
            .warn(&events::reference("Node", None, &self.node, Some(&self.node)), reason, message)
            .await;
    }

    pub(super) async fn warn_of_pod(&self, pod: Option<&Pod>, reason: &str, message: &str) {
        let Some(Pod { namespace, name, uid }) = pod else { return self.warn_of_node(reason, message).await };
        self.events.warn(&events::reference("Pod", Some(namespace), name, Some(uid)), reason, message).await;
    }
}

fn bind(records: &Records, staged: &Staged, target: &Path, is_read_only: bool) -> io::Result<()> {
    mounts::detach(target)?;
    // Without the mount, only root can use it.
    match std::fs::DirBuilder::new().mode(0o000).create(target) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ if !target.symlink_metadata()?.is_dir() => return Err(ErrorKind::NotADirectory.into()),
        _ => {}
    }
    match is_read_only {
        true => mounts::bind_read_only(
            &records.mountpoint(),
            staged.options.contains(&"noexec".to_owned()),
            &records.scratch(),
            target,
        ),
        false => mounts::bind(&records.mountpoint(), target),
    }
}
