//! Quotas, snapshots and exclusive mounts of directories. Changing the first two needs an administrator's certificate, or one that manages a subtree.

use super::dir::bytes_of;
use super::error::Context as _;
use super::vfs::{Call, Order};
use super::{Dir, Error, Result};
use crate::exclusive::{Exclusive, Holder};
use crate::meta::{MetaClient, MetaFailure};
use crate::os;
use protocol::coordination::watch::is_within;
use protocol::meta::{MetaReply, ReadOp};
use protocol::quota::{LimitsChange, Report};
use protocol::snapshot::{Reply, Request, Retention, Snapshot};
use protocol::text::escape_path;
use protocol::{EntryName, Errno, InodeId};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Taking a snapshot fails after this time.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two steps towards a snapshot.
const SNAPSHOT_STEP: Duration = Duration::from_millis(10);
const WRONG_REPLY: MetaFailure = MetaFailure::Unexpected("a request about snapshots");

impl Dir {
    /// A directory's limits, and what is below it. `EAGAIN` while the leader counts the tree.
    pub async fn quota(&self, path: impl AsRef<Path>) -> Result<Report> {
        self.manage("read the quota of", path.as_ref(), async |meta, directory| meta.totals(directory).await)
            .await
    }

    /// Changes a directory's limits. `EAGAIN` while the leader counts the tree.
    pub async fn set_quota(&self, path: impl AsRef<Path>, change: LimitsChange) -> Result<()> {
        let set = async move |meta: &Rc<MetaClient>, directory| meta.set_quota(directory, change).await;
        self.manage("set the quota of", path.as_ref(), set).await
    }

    /// Takes a snapshot of a directory, which is on stable storage when this returns. After 30 s the error names what is in
    /// the way; the snapshot may still appear then.
    pub async fn create_snapshot(&self, path: impl AsRef<Path>, name: impl AsRef<OsStr>) -> Result<Snapshot> {
        let name = EntryName::new(name.as_ref().as_bytes());
        let take = async move |meta: &Rc<MetaClient>, directory| {
            let (name, nonce) = (name.map_err(Errno::from)?, os::random_u128());
            let deadline = Instant::now() + SNAPSHOT_TIMEOUT;
            loop {
                match meta
                    .snapshot(Request::Create { directory, name: name.clone(), nonce, is_held: false })
                    .await?
                {
                    Reply::Created(snapshot, _) => return Ok(Ok(snapshot)),
                    Reply::Waiting(why) if Instant::now() >= deadline => return Ok(Err(why)),
                    Reply::Waiting(_) => sleep(SNAPSHOT_STEP).await,
                    _ => return Err(WRONG_REPLY),
                }
            }
        };
        let (verb, path) = ("take a snapshot of", path.as_ref());
        self.manage(verb, path, take)
            .await?
            .map_err(|why| explained(Errno(libc::ETIMEDOUT), verb, path, &why))
    }

    /// The snapshots of a directory and of the directories below it, the oldest first.
    pub async fn snapshots(&self, path: impl AsRef<Path>) -> Result<Vec<Snapshot>> {
        let list = async |meta: &Rc<MetaClient>, directory| {
            let MetaReply::Bytes(top) = meta.read(ReadOp::Path(directory)).await? else {
                return Err(MetaFailure::Unexpected("a path"));
            };
            let (mut found, mut next) = (Vec::new(), Some(0));
            while let Some(after) = next {
                let Reply::Snapshots(page) = meta.snapshot(Request::List { after }).await? else {
                    return Err(WRONG_REPLY);
                };
                let is_below = |one: &Snapshot| {
                    one.directory == directory || (!one.is_orphan && is_within(&one.path, &top))
                };
                found.extend(page.items.into_iter().filter(is_below));
                next = page.next;
            }
            Ok(found)
        };
        self.manage("list the snapshots of", path.as_ref(), list).await
    }

    /// Deletes the snapshot with this id, unless it is held. Deleting one that is gone succeeds.
    pub async fn delete_snapshot(&self, id: u64) -> Result<()> {
        let delete = async move |meta: &Rc<MetaClient>, _| {
            meta.snapshot(Request::Delete { snapshot: id, force: false }).await.map(drop)
        };
        self.manage(&format!("delete snapshot {id} below"), Path::new("/"), delete).await
    }

    /// Sets a directory's schedule of snapshots. An empty retention ends the schedule, and its snapshots stay.
    pub async fn schedule_snapshots(&self, path: impl AsRef<Path>, keep: Retention) -> Result<()> {
        let schedule = async move |meta: &Rc<MetaClient>, directory| {
            meta.snapshot(Request::Schedule { directory, keep }).await.map(drop)
        };
        self.manage("schedule snapshots of", path.as_ref(), schedule).await
    }

    /// A session that keeps [exclusive mounts](crate::exclusive) of this directory and name out, if there is one.
    pub async fn exclusive_holder(&self, path: impl AsRef<Path>, name: &str) -> Result<Option<Holder>> {
        let exclusive = Exclusive::new(name, "");
        let find = async move |meta: &Rc<MetaClient>, directory| {
            Ok(exclusive.holders(meta, directory).await?.into_iter().next())
        };
        self.manage("find the exclusive mount of", path.as_ref(), find).await
    }

    /// Keeps exclusive mounts of this directory out until the client's session ends; a repeated call covers a new session.
    /// Several clients can do so at once. `EAGAIN` while there is such a mount.
    pub async fn block_exclusive_mounts(&self, path: impl AsRef<Path>, exclusive: Exclusive) -> Result<()> {
        let block = async move |meta: &Rc<MetaClient>, directory| exclusive.block(meta, directory).await;
        self.manage("block exclusive mounts of", path.as_ref(), block).await
    }

    /// Runs `work` on the directory at `path`. The error has the leader's reason for a refusal.
    async fn manage<T: Send + 'static>(
        &self,
        verb: &str,
        path: &Path,
        work: impl AsyncFnOnce(&Rc<MetaClient>, InodeId) -> Result<T, MetaFailure> + Send + 'static,
    ) -> Result<T> {
        let bytes = bytes_of(path);
        let length = bytes.len();
        let call = async move |call: Call<'_>| Ok(work(call.meta(), call.inode_at(&bytes).await?).await);
        match self.caller().call(Order::Tree { changes: true }, length, call).await.at(verb, path)? {
            Err(MetaFailure::Refused(why)) => Err(explained(Errno::EACCES, verb, path, &why)),
            result => result.map_err(Errno::from).at(verb, path),
        }
    }
}

fn explained(errno: Errno, verb: &str, path: &Path, why: &str) -> Error {
    Error::new(errno, format!("cannot {verb} '{}': {why}", escape_path(path)))
}
