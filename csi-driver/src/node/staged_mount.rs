//! Starts, replaces and ends the mount of a staged volume.

use super::plugin::{PROBE_TIMEOUT, Plugin, failed, is_in_use, zabfs_at};
use super::probes::{Health, REMOVED};
use super::records::{Records, Staged, Started};
use crate::access::{Access, IDENTITY_FILES, parse_servers};
use crate::mounter::address::Address;
use crate::mounter::message::{self, Reply, Request};
use crate::mounts::{self, Device};
use anyhow::Context as _;
use fs_client::client::Client;
use protocol::Errno;
use protocol::identity::Trust;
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
        let started = self.choose_mounter(records, staged).await?;
        let arguments = arguments(&access, staged, started.is_exclusive.then_some(&self.node));
        match self.ask(&started.mounter, &Request::Mount { mountpoint: mountpoint.clone(), arguments }).await
        {
            Ok(Reply::Done) => {}
            Ok(Reply::Failed(why)) => {
                let obstacle = timeout(PROBE_TIMEOUT, obstacle(&access, staged, &why)).await;
                return Err(obstacle.ok().and_then(Result::ok).flatten().unwrap_or_else(|| unusable(why)));
            }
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

    /// A mount that pods use stays as it is. Any other moves to the newest mounter, and gets the volume's access mode.
    async fn choose_mounter(&self, records: &Records, staged: &Staged) -> Result<Started, Status> {
        let recorded = records.started().map_err(failed("read the volume's records"))?;
        let (old, mountpoint) = (recorded.clone().unwrap_or_default(), records.mountpoint());
        let mounter = Address::running(&self.dir).await.pop().unwrap_or_else(|| old.mounter.clone());
        let wanted = Started { mounter, is_exclusive: staged.is_exclusive };
        if recorded.as_ref() == Some(&wanted)
            || (zabfs_at(&mountpoint)?.is_some()
                && is_in_use(records)?
                && self.probes.health(&mountpoint, PROBE_TIMEOUT).await != Health::Dead)
        {
            return Ok(old);
        }
        self.unmount(records).await?;
        records.start(&wanted).map_err(failed("record the mount"))?;
        Ok(wanted)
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
        if staged.is_snapshot() {
            return Ok(None);
        }
        let named =
            timeout(PROBE_TIMEOUT, inode_at(access, &staged.directory)).await.ok().context(NO_ANSWER)??;
        Ok((named != Some(mounted))
            .then(|| "the directory that was mounted has been moved or replaced".into()))
    }

    /// The certificate is copied each time, so a corrected Secret counts.
    pub(super) fn access_of(&self, records: &Records, staged: &Staged) -> anyhow::Result<Access> {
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

    /// Gives a running mount the files of the nodes' Secret, if that has a later `ca.pem`.
    pub(super) fn follow_rotation(&self, records: &Records, staged: &Staged) -> anyhow::Result<()> {
        let read = |dir: &std::path::Path| protocol::text::read(&dir.join("ca.pem")).ok();
        let Some((own, copy)) = read(&self.access.identity).zip(read(&records.identity())) else {
            return Ok(());
        };
        if staged.credentials.is_none()
            && own != copy
            && Trust::from_pem(&own)?.succeeds(&Trust::from_pem(&copy)?)
        {
            self.access_of(records, staged)?;
        }
        Ok(())
    }

    /// Ends the volume's mount, after it has committed or saved its work.
    pub(super) async fn unmount(&self, records: &Records) -> Result<(), Status> {
        let mountpoint = records.mountpoint();
        let started = records.started().map_err(failed("read the volume's records"))?.unwrap_or_default();
        match self.ask(&started.mounter, &Request::Unmount { mountpoint: mountpoint.clone() }).await {
            Ok(Reply::Done) => {}
            Ok(Reply::Failed(why)) => {
                let volume =
                    records.staged().ok().flatten().map(|staged| staged.directory).unwrap_or_default();
                let message = format!(
                    "{}: {why}; 'zabfs rescue list' in this node's plugin pod shows any saved work",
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
            .map_err(failed("detach the dead mount"))?;
        Ok(())
    }

    async fn ask(&self, mounter: &Address, request: &Request) -> io::Result<Reply> {
        timeout(MOUNT_TIMEOUT, message::ask(&mounter.socket(&self.dir), request)).await?
    }
}

/// With a `node`, the mount is exclusive.
fn arguments(access: &Access, staged: &Staged, node: Option<&String>) -> Vec<String> {
    let mut arguments = vec![
        format!("--metadata={}", access.servers),
        format!("--identity={}", access.identity.display()),
        format!("--subtree={}", staged.directory),
    ];
    let exclusive = node.map(|node| format!("exclusive={},holder=node {node}", staged.lock_name()));
    let options = staged.options.iter().chain(&exclusive).map(String::as_str).chain([FIXED_OPTIONS]);
    arguments.extend(options.flat_map(|option| ["-o".to_owned(), option.to_owned()]));
    arguments
}

/// What in the cluster has kept the volume from being mounted. `why` is what the mount said.
async fn obstacle(access: &Access, staged: &Staged, why: &str) -> anyhow::Result<Option<Status>> {
    let directory = escape(&staged.directory);
    let Some(client) = connect(access, &staged.directory).await? else {
        // The library does not find a snapshot either, nor what is outside the certificate's subtree.
        let is_missing = why.contains(&Errno::ENOENT.to_string());
        return Ok(is_missing.then(|| Status::not_found(format!("cannot mount {directory}: {why}"))));
    };
    let holder = client.exclusive_holder(".", &staged.lock_name()).await?.filter(|_| staged.is_exclusive);
    Ok(holder.map(|holder| {
        let session = holder.session();
        Status::failed_precondition(format!(
            "{directory} is a volume for one node, and {holder} has it. This pod starts when the pods there have ended; \
             if that node hangs, run 'zabfs session evict {session}'"
        ))
    }))
}

/// The inode number of the cluster's directory at this path, if there is one.
async fn inode_at(access: &Access, directory: &str) -> anyhow::Result<Option<u64>> {
    let Some(client) = connect(access, directory).await? else { return Ok(None) };
    Ok(Some(client.metadata(".").await?.ino()))
}

/// A client with this root, if that exists.
async fn connect(access: &Access, directory: &str) -> anyhow::Result<Option<Client>> {
    let is_missing = |error: &anyhow::Error| {
        error
            .downcast_ref::<fs_client::client::Error>()
            .is_some_and(|error| error.kind() == ErrorKind::NotFound)
    };
    match access.connect(directory).await {
        Err(error) if is_missing(&error) => Ok(None),
        client => client.map(Some),
    }
}
