//! A directory's files as [objects](protocol::object), for the S3 gateway. No call checks a permission.

use super::error::Context as _;
use super::thread::Caller;
use super::vfs::{Call, Order};
use super::{Dir, Error, File, OpenOptions};
use crate::meta::MetaFailure;
use protocol::meta::{LockRequest, LockResource, MetaReply, WriteOp};
use protocol::object::{AccessKey, Context, KeyTerms, Op, Outcome, Read, Reading, Refusal};
use protocol::{EntryName, Errno, InodeId};

/// Why a call on objects failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The leader has changed nothing.
    Refused(Refusal),
    /// As for any other call.
    Failed(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// The buckets in one directory.
#[derive(Clone, Debug)]
pub struct Objects(Caller);

impl Objects {
    /// The buckets in `root`, with calls made as the superuser.
    pub fn new(root: &Dir) -> Self {
        Self(root.with_credentials(super::Credentials::new(0, 0)).caller().clone())
    }

    /// The directory, for a [`Context`].
    pub fn root(&self) -> InodeId {
        self.0.directory
    }

    async fn call<T: Send + 'static>(
        &self,
        order: Order,
        work: impl AsyncFnOnce(Call<'_>) -> Result<T, MetaFailure> + Send + 'static,
    ) -> Result<T, Error> {
        const VERB: &str = "reach the objects";
        match self.0.call(order, 0, async |call| Ok(work(call).await)).await.context(VERB)? {
            Err(MetaFailure::Refused(why)) => Err(Error::new(Errno::EACCES, why)),
            result => result.map_err(Errno::from).context(VERB),
        }
    }

    /// Makes one change, which is durable when this returns.
    pub async fn change(&self, context: Context, op: Op) -> Result<Outcome, Failure> {
        let change = async move |call: Call<'_>| call.meta().change_objects(&context, &op).await;
        Ok(self.call(Order::Tree { changes: true }, change).await??)
    }

    /// Reads, with every change that has returned anywhere.
    pub async fn read(&self, context: Context, read: Read) -> Result<Reading, Failure> {
        Ok(self
            .call(Order::Tree { changes: false }, async move |call| {
                call.meta().read_objects(context, read).await
            })
            .await??)
    }

    /// The access key with this id, and its terms.
    pub async fn access_key(&self, id: String) -> Result<Option<(AccessKey, Option<KeyTerms>)>, Error> {
        self.call(Order::Tree { changes: false }, async move |call| call.meta().access_key(id).await).await
    }

    /// Takes or releases the lock under which one gateway of this root expires objects. Returns whether this session has it.
    pub async fn lock_expiry(&self, is_wanted: bool) -> Result<bool, Error> {
        let name = EntryName::new(format!("zabfs-s3-expiry-{}", self.root())).expect("a legal name");
        let (resource, owner, start, end) = (LockResource::Named(name), 1, 0, u64::MAX);
        let request = LockRequest { owner, exclusive: true, start, end, pid: std::process::id() };
        let holder =
            protocol::meta::LockHolderInfo { host: crate::os::host_name(), command: "zabfs".to_owned() };
        let op = match is_wanted {
            true => WriteOp::Lock { resource, request, wait: false, holder },
            false => WriteOp::Unlock { resource, owner, start, end },
        };
        let change = async move |call: Call<'_>| match call.meta().write_in(None, op).await {
            Err(MetaFailure::Errno(Errno::EAGAIN)) => Ok(false),
            reply => Ok(matches!(reply?, MetaReply::Granted { .. })),
        };
        self.call(Order::Tree { changes: false }, change).await
    }

    /// Opens the file of a [`Reading::InSnapshot`].
    pub async fn open_in_snapshot(&self, inode: InodeId, within: (u64, InodeId)) -> Result<File, Error> {
        let alias = self
            .call(Order::Tree { changes: false }, async move |call| Ok(call.alias(within, inode)))
            .await?;
        self.open(alias, false).await
    }

    /// Opens a regular file that a read has named. `ENOENT` if it has lost its last name since.
    pub async fn open(&self, inode: InodeId, writes: bool) -> Result<File, Error> {
        let options = OpenOptions::new().read(true).write(writes);
        let open = async move |call: Call<'_>| {
            Ok(File::new(
                call.from,
                &*call.open_inode(inode, writes).await?,
                options,
                format!("#{inode}").into(),
            ))
        };
        self.0.call(Order::Tree { changes: false }, 0, open).await.context("open an object")
    }

    /// Creates a file without a name, which inherits from `directory` and ends with its handle or the session.
    pub async fn create_unnamed(&self, directory: InodeId, owner: (u32, u32)) -> Result<File, Error> {
        let options = OpenOptions::new().read(true).write(true);
        let create = async move |call: Call<'_>| {
            Ok(File::new(
                call.from,
                &*call.create_unnamed_in(directory, owner).await?,
                options,
                "(unnamed)".into(),
            ))
        };
        // No other call can meet the file.
        self.0.call(Order::Tree { changes: false }, 0, create).await.context("create an object")
    }
}
