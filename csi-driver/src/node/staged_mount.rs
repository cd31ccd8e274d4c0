//! Starts, replaces and ends the mount of a staged volume.

use super::plugin::{PROBE_TIMEOUT, Plugin, failed, is_in_use, zabfs_at};
use super::probes::{Health, REMOVED};
use super::records::{Records, Staged};
use crate::access::{Access, IDENTITY_FILES, parse_servers};
use crate::mounter::message::{self, Reply, Request};
use crate::mounts::{self, Device};
use anyhow::Context as _;
use protocol::text::escape;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

/// For the mounter. A mount that reaches no server fails before that, with the cause.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(40);
/// A `fuseblk` mount would make detaching it wait for the servers.
const FIXED_OPTIONS: &str = "nosuid,nodev,nofuseblk,private_names";
const NO_ANSWER: &str = "the cluster does not answer";

impl Plugin {
    /// Sees to it that the volume's mount runs, shows its directory, and takes changes.
    pub(super) async fn mount(&self, records: &Records, staged: &Staged) -> Result<Device, Status> {
        let unusable =
            |why: String| Status::unavailable(format!("cannot mount {}: {why}", escape(&staged.directory)));
        let explain = |error: anyhow::Error| unusable(format!("{error:#}"));
        let (mountpoint, access) = (records.mountpoint(), self.access_of(records, staged).map_err(explain)?);
        // kubelet does not unstage a volume that a new pod waits for, so nothing else would replace such a mount.
        if zabfs_at(&mountpoint)?.is_some()
            && let Some(why) = self.defect(records, staged, &access).await.map_err(explain)?
        {
            if is_in_use(records)? {
                return Err(unusable(format!("delete its other pods on this node first: {why}")));
            }
            self.warn_of_node("VolumeMountFailed", &format!("{}: {why}", escape(&staged.directory))).await;
            self.unmount(records).await?;
        }
        let arguments = arguments(&access, staged);
        match self.ask(&Request::Mount { mountpoint: mountpoint.clone(), arguments }).await {
            Ok(Reply::Done) => {}
            Ok(Reply::Failed(why)) => return Err(unusable(why)),
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                return Err(unusable(NO_ANSWER.into()));
            }
            Err(error) => {
                return Err(unusable(format!("the mounter on node {} does not run: {error}", self.node)));
            }
        }
        let device = zabfs_at(&mountpoint)?
            .ok_or_else(|| unusable("the mounter's mounts do not propagate to the node plugin".into()))?;
        match self.probes.health(&mountpoint, PROBE_TIMEOUT).await {
            Health::Running => Ok(device),
            Health::Dead => Err(unusable("its mount has just ended".into())),
            Health::Removed => Err(unusable(REMOVED.into())),
            Health::Stopped(why) | Health::Unknown(why) => Err(unusable(why)),
        }
    }

    /// Why the running mount must not be given to another pod.
    async fn defect(
        &self,
        records: &Records,
        staged: &Staged,
        access: &Access,
    ) -> anyhow::Result<Option<String>> {
        let mountpoint = records.mountpoint();
        match self.probes.health(&mountpoint, PROBE_TIMEOUT).await {
            Health::Stopped(why) => return Ok(Some(why)),
            Health::Removed => return Ok(Some(REMOVED.into())),
            Health::Dead => return Ok(None),
            Health::Running | Health::Unknown(_) => {}
        }
        let mounted = match self.probes.root(&mountpoint, PROBE_TIMEOUT).await {
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {
                return Ok(Some(REMOVED.into()));
            }
            mounted => mounted?,
        };
        // The library cannot have a snapshot as its root, and nobody can move what is in one.
        if staged.directory.split('/').any(|name| name == ".snap") {
            return Ok(None);
        }
        let named =
            timeout(PROBE_TIMEOUT, inode_at(access, &staged.directory)).await.ok().context(NO_ANSWER)??;
        Ok((named != Some(mounted))
            .then(|| "the directory that was mounted has been moved or replaced".into()))
    }

    /// The certificate is copied each time, so a corrected Secret counts.
    fn access_of(&self, records: &Records, staged: &Staged) -> anyhow::Result<Access> {
        let own = |name: &str| {
            let text = protocol::text::read(&self.access.identity.join(name));
            text.map(|text| (name.to_owned(), text))
                .map_err(|error| anyhow::anyhow!("cannot read {name} of the nodes' Secret: {error}"))
        };
        let (files, servers) = match staged.credentials.clone() {
            Some(credentials) => (credentials.files, credentials.servers),
            None => (IDENTITY_FILES.into_iter().map(own).collect::<Result<_, _>>()?, None),
        };
        records.set_identity(&files)?;
        let servers = servers.map_or_else(|| parse_servers(&self.access.servers), Ok)?;
        Ok(Access { servers: servers.join(","), identity: records.identity() })
    }

    /// Ends the volume's mount, after it has committed or saved its work.
    pub(super) async fn unmount(&self, records: &Records) -> Result<(), Status> {
        let mountpoint = records.mountpoint();
        match self.ask(&Request::Unmount { mountpoint: mountpoint.clone() }).await {
            Ok(Reply::Done) => {}
            Ok(Reply::Failed(why)) => {
                let volume =
                    records.staged().ok().flatten().map(|staged| staged.directory).unwrap_or_default();
                let message = format!(
                    "{}: {why}; 'zabfs rescue list' in this node's plugin pod shows saved work",
                    escape(&volume)
                );
                self.warn_of_node("VolumeMountFailed", &message).await;
            }
            // Its mounts have ended with it.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {}
            Err(error) => {
                return Err(Status::unavailable(format!(
                    "the mount has not committed its last writes yet: {error}"
                )));
            }
        }
        mounts::detach(&mountpoint)
            .and_then(|()| mounts::detach(&records.scratch()))
            .map_err(failed("detach the dead mount"))
    }

    async fn ask(&self, request: &Request) -> io::Result<Reply> {
        timeout(MOUNT_TIMEOUT, message::ask(&self.dir.join(message::SOCKET), request)).await?
    }
}

fn arguments(access: &Access, staged: &Staged) -> Vec<String> {
    let mut arguments = vec![
        format!("--metadata={}", access.servers),
        format!("--identity={}", access.identity.display()),
        format!("--subtree={}", staged.directory),
    ];
    let options = staged.options.iter().map(String::as_str).chain([FIXED_OPTIONS]);
    arguments.extend(options.flat_map(|option| ["-o".to_owned(), option.to_owned()]));
    arguments
}

/// The inode number of the cluster's directory at this path, if there is one.
async fn inode_at(access: &Access, directory: &str) -> anyhow::Result<Option<u64>> {
    let is_missing = |error: &anyhow::Error| {
        error
            .downcast_ref::<fs_client::client::Error>()
            .is_some_and(|error| error.kind() == ErrorKind::NotFound)
    };
    let client = match access.connect(directory).await {
        Err(error) if is_missing(&error) => return Ok(None),
        client => client?,
    };
    Ok(Some(client.metadata(".").await?.ino()))
}
