//! Finding, taking and deleting a cluster's snapshots.

use crate::admin_client::WRONG_KIND;
use crate::tree_command::path;
use anyhow::{Context as _, Result, bail};
use backup::step::Label;
use fs_client::data::DataClient;
use fs_client::meta::znodes::Znodes;
use fs_client::meta::{MetaClient, MetaFailure};
use fs_client::snapshot::SnapshotReader;
use protocol::identity::ClusterId;
use protocol::snapshot::{Holder, Reply, Request, Retention, Schedule, Snapshot, State};
use protocol::text::{escape, escape_path};
use protocol::transport::Endpoint;
use protocol::{EntryName, Errno, InodeId};
use std::ffi::OsStr;
use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Taking a snapshot fails after this time.
const PATIENCE: Duration = Duration::from_secs(30);
/// It asks again after a millisecond, and then ever less often, down to this.
const ASK_EVERY: Duration = Duration::from_millis(20);
/// For the calls after that.
const GRACE: Duration = Duration::from_secs(2);
const NO_LEADER: &str = "no metadata leader answers";

pub(super) struct Catalog {
    pub(super) meta: Rc<MetaClient>,
    pub(super) reader: SnapshotReader,
    pub(super) cluster: ClusterId,
    pub(super) znodes: Znodes,
}

/// The time in UTC, as a part of a name.
pub(super) fn now() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string().replace(':', "-").replace('Z', "")
}

impl Catalog {
    pub(super) fn new(znodes: &Znodes, endpoint: &Endpoint) -> Self {
        let data = DataClient::new(endpoint.clone(), znodes.session().clone(), znodes.map().clone());
        Self {
            meta: znodes.session().clone(),
            reader: SnapshotReader::new(data),
            cluster: endpoint.identity().me().cluster,
            znodes: znodes.clone(),
        }
    }

    pub(super) fn label(&self, snapshot: &Snapshot) -> Label {
        Label::new(self.cluster, snapshot)
    }

    /// The oldest first.
    pub(super) async fn all(&self) -> Result<Vec<Snapshot>> {
        let (mut all, mut next) = (Vec::new(), Some(0));
        while let Some(after) = next {
            let reply =
                self.meta.snapshot(Request::List { after }).await.context("cannot list the snapshots")?;
            let Reply::Snapshots(page) = reply else { bail!(WRONG_KIND) };
            all.extend(page.items);
            next = page.next;
        }
        Ok(all)
    }

    pub(super) async fn schedules(&self) -> Result<Vec<Schedule>> {
        let (mut all, mut next) = (Vec::new(), Some(InodeId(0)));
        while let Some(after) = next {
            let Reply::Schedules(page) = self.meta.snapshot(Request::Schedules { after }).await? else {
                bail!(WRONG_KIND)
            };
            all.extend(page.items);
            next = page.next;
        }
        Ok(all)
    }

    /// A directory's path in the file system, and the snapshots of the directory that is there and of removed ones that were.
    pub(super) async fn of(&self, given: &Path) -> Result<(Vec<u8>, Vec<Snapshot>)> {
        let path = path::in_tree(&self.meta, given).await?;
        let mut snapshots = self.all().await?;
        snapshots.retain(|snapshot| snapshot.path == path);
        if snapshots.is_empty() {
            path::directory(&self.meta, given).await?;
        }
        Ok((path, snapshots))
    }

    /// A name wins over an id, and the directory that is there over removed ones.
    pub(super) async fn find(&self, given: &Path, name: &OsStr) -> Result<Snapshot> {
        let ((path, mut snapshots), name) = (self.of(given).await?, name.as_encoded_bytes());
        snapshots.retain(|snapshot| snapshot.state != State::Deleting);
        let named = snapshots.iter().filter(|snapshot| snapshot.name.as_bytes() == name);
        let found = named.max_by_key(|snapshot| (!snapshot.is_orphan, snapshot.id));
        let found = found.or_else(|| {
            snapshots.iter().find(|snapshot| snapshot.id.to_string().as_bytes() == name.trim_ascii())
        });
        found.cloned().with_context(|| {
            format!("{} has no snapshot '{}'; see 'zabfs snapshot list'", escape(&path), escape(name))
        })
    }

    /// As `find`, for a snapshot that is to be read. It is held until this command ends.
    pub(super) async fn ready(&self, given: &Path, name: &OsStr) -> Result<Snapshot> {
        match self.find(given, name).await? {
            snapshot if snapshot.state == State::Ready => {
                self.hold(&snapshot, Holder::Session, true).await.map(|()| snapshot)
            }
            snapshot => bail!("snapshot {} is not ready yet: see 'zabfs status'", self.label(&snapshot)),
        }
    }

    /// Adds or releases a hold.
    pub(super) async fn hold(&self, snapshot: &Snapshot, holder: Holder, is_held: bool) -> Result<()> {
        let reply = self.meta.snapshot(Request::HoldFor { snapshot: snapshot.id, holder, is_held }).await;
        reply.map(drop).with_context(|| format!("cannot use snapshot {}", self.label(snapshot)))
    }

    /// Sets the hold that has no holder.
    pub(super) async fn set_held(&self, snapshot: &Snapshot, is_held: bool) -> Result<()> {
        let reply = self.meta.snapshot(Request::Hold { snapshot: snapshot.id, is_held }).await;
        reply.map(drop).with_context(|| format!("cannot use snapshot {}", self.label(snapshot)))
    }

    /// Sets a directory's schedule, and ends those of removed directories that had its path. `None` only ends those.
    pub(super) async fn set_schedule(
        &self,
        path: &[u8],
        directory: Option<InodeId>,
        keep: &Retention,
    ) -> Result<()> {
        let removed = self
            .schedules()
            .await?
            .into_iter()
            .filter(|old| old.path == path && Some(old.directory) != directory);
        let changes = directory
            .map(|directory| (directory, keep.clone()))
            .into_iter()
            .chain(removed.map(|old| (old.directory, Retention::default())));
        for (directory, keep) in changes {
            let changed = self.meta.snapshot(Request::Schedule { directory, keep }).await;
            changed.with_context(|| format!("cannot change the schedule of {}", escape(path)))?;
        }
        Ok(())
    }

    pub(super) async fn take(&self, given: &Path, name: &[u8], is_held: bool) -> Result<Snapshot> {
        let name =
            EntryName::new(name).with_context(|| format!("'{}' cannot name a snapshot", escape(name)))?;
        let deadline = Instant::now() + PATIENCE;
        // A lookup waits for a mount that has deferred changes of its directory.
        let Ok(found) = timeout_at(deadline, path::directory(&self.meta, given)).await else {
            let status = self.meta.cluster_status(GRACE).await;
            let cause = status.map_or(NO_LEADER.to_owned(), |status| status.warnings.join("; "));
            bail!(
                "cannot take a snapshot of {}: after {} s it is not looked up yet: {cause}",
                escape_path(given),
                PATIENCE.as_secs()
            );
        };
        let (path, directory) = found?;
        let taken = self.take_of((directory, name), is_held, deadline).await;
        taken.with_context(|| format!("cannot take a snapshot of {}", escape(&path)))
    }

    async fn take_of(
        &self,
        (directory, name): (InodeId, EntryName),
        is_held: bool,
        deadline: Instant,
    ) -> Result<Snapshot> {
        let random = || u128::from(RandomState::new().hash_one(&name));
        let request =
            Request::Create { directory, name: name.clone(), nonce: (random() << 64) | random(), is_held };
        let (mut obstacle, mut pause) = (NO_LEADER.to_owned(), Duration::from_millis(1));
        while Instant::now() < deadline
            && let Ok(reply) = timeout_at(deadline, self.meta.snapshot(request.clone())).await
        {
            match reply {
                Ok(Reply::Created(snapshot, silent)) => {
                    for mount in silent {
                        eprintln!(
                            "zabfs: warning: {} is silent; the snapshot lacks what it has not sent",
                            protocol::text::escape_message(&mount)
                        );
                    }
                    return Ok(snapshot);
                }
                Ok(Reply::Waiting(why)) => obstacle = why,
                Ok(_) => bail!(WRONG_KIND),
                Err(MetaFailure::SessionLost) => {}
                Err(MetaFailure::Errno(Errno::ENOSPC)) => bail!("the metadata servers are full"),
                Err(failure) => return Err(failure.into()),
            }
            sleep(pause).await;
            pause = ASK_EVERY.min(pause * 2);
        }
        let withdraw = async {
            let is_own = |snapshot: &Snapshot| {
                (snapshot.directory, &snapshot.name, snapshot.state) == (directory, &name, State::Pending)
            };
            match self.all().await?.into_iter().find(is_own) {
                Some(pending) => self.delete(&pending, true).await,
                None => Ok(()),
            }
        };
        let is_withdrawn = timeout(GRACE, withdraw).await.is_ok_and(|withdrawn| withdrawn.is_ok());
        bail!(
            "after {} s, {obstacle}{}",
            PATIENCE.as_secs(),
            if is_withdrawn { "" } else { "; it may still appear" }
        )
    }

    pub(super) async fn delete(&self, snapshot: &Snapshot, force: bool) -> Result<()> {
        let deleted = self.meta.snapshot(Request::Delete { snapshot: snapshot.id, force }).await;
        deleted.map(drop).with_context(|| format!("cannot delete snapshot {}", self.label(snapshot)))
    }
}
