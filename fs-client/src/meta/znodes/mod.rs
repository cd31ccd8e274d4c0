//! Znodes through a zabfs session: the exported directory as ZooKeeper's data model shows it (`docs/use/ZOOKEEPER.md`).
//!
//! * Calls act as the superuser, whom no ACL restricts. A read-only certificate can change nothing.
//! * Reads are linearizable, and changes are applied exactly once. Both wait while there is no leader.
//! * Ephemeral znodes end with the session. After an expiry the client opens a new one, which
//!   [`MetaClient::generations`] reports.
//!
//! ```no_run
//! use fs_client::meta::znodes::{CreateOptions, Watched, Znodes};
//! use protocol::identity::Identity;
//! use protocol::znode::Lifetime;
//!
//! // Within a `LocalSet`:
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let servers = vec!["127.0.0.1:7101".parse()?];
//! let endpoint = fs_client::mount::bind(&servers, Identity::load("cluster/client/tls".as_ref())?)?;
//! let znodes = Znodes::connect(endpoint, servers).await?;
//!
//! let options = CreateOptions::default().lifetime(Lifetime::Ephemeral).sequential(true);
//! let (path, stat) = znodes.create("/workers/w-", Some("starting".into()), options).await?;
//! znodes.set(&path, Some("ready".into()), stat.version).await?;
//!
//! // Start the watch before reading, so that no change falls between the two.
//! let mut watch = znodes.watch(None).await?;
//! println!("{:?}", znodes.children("/workers").await?.0);
//! while let Watched::Event { revision, event, .. } = watch.next().await? {
//!     println!("{revision} {:?} {}", event.kind, event.path);
//! }
//! znodes.close().await;
//! # Ok(())
//! # }
//! ```

mod watch;

pub use watch::{Watch, Watched};

use super::{Attempt, MetaClient, MetaFailure};
use crate::backoff::Backoff;
use crate::connection;
use crate::core::cache::Targets;
use crate::map_holder::MapHolder;
use bytes::Bytes;
use protocol::call::{Call, Reply, Request};
use protocol::transport::Endpoint;
use protocol::znode::export::{Export, Step};
use protocol::znode::{self, Acl, Lifetime, Op, Outcome, Read, Reading, Stat};
use protocol::{Errno, InodeId};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

/// How long [`Znodes::close`] waits for the leader.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const WRONG_REPLY: ZnodeFailure = ZnodeFailure::Session(MetaFailure::Unexpected("a znode request"));

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ZnodeFailure {
    /// The operation was refused, and nothing was changed.
    #[error("{}: {error}", protocol::text::escape(path))]
    #[non_exhaustive]
    Refused {
        /// Its position in a [multi](Znodes::multi); otherwise 0.
        index: usize,
        /// Its path.
        path: String,
        /// The cause.
        error: znode::Error,
    },
    /// The session failed. After [`MetaFailure::SessionLost`] a change may or may not have been applied.
    #[error(transparent)]
    Session(#[from] MetaFailure),
    /// No session could be opened.
    #[error("cannot reach the cluster: {0}")]
    Unreachable(String),
}

impl ZnodeFailure {
    /// The cause of a refusal.
    pub fn refusal(&self) -> Option<znode::Error> {
        if let Self::Refused { error, .. } = self { Some(*error) } else { None }
    }

    fn refused(index: usize, path: &str, error: znode::Error) -> Self {
        Self::Refused { index, path: path.to_owned(), error }
    }
}

/// The mode and ACL of a new znode. By default it is persistent, and everyone has every right.
#[derive(Clone, Debug)]
pub struct CreateOptions {
    acl: Vec<Acl>,
    lifetime: Lifetime,
    is_sequential: bool,
}

impl Default for CreateOptions {
    fn default() -> Self {
        Self { acl: Acl::open(), lifetime: Lifetime::Persistent, is_sequential: false }
    }
}

impl CreateOptions {
    /// Sets the ACL that ZooKeeper clients are checked against.
    pub fn acl(self, acl: Vec<Acl>) -> Self {
        Self { acl, ..self }
    }

    /// Sets when the znode is deleted without a request.
    pub fn lifetime(self, lifetime: Lifetime) -> Self {
        Self { lifetime, ..self }
    }

    /// Sets whether the parent's next sequence number is appended to the path.
    pub fn sequential(self, is_sequential: bool) -> Self {
        Self { is_sequential, ..self }
    }

    /// The creation as part of a [multi](Znodes::multi).
    pub fn op(self, path: &str, data: Option<Bytes>) -> Op {
        let Self { acl, lifetime, is_sequential } = self;
        Op::Create { path: path.to_owned(), data, acl, lifetime, is_sequential }
    }
}

/// The znode operations of one session. Clones share it.
///
/// Data of `None` is ZooKeeper's null. A `version` is the one that the znode must have, or
/// [`ANY_VERSION`](znode::ANY_VERSION).
#[derive(Clone)]
pub struct Znodes {
    meta: Rc<MetaClient>,
}

impl Znodes {
    /// Uses an existing session.
    pub fn new(meta: Rc<MetaClient>) -> Self {
        Self { meta }
    }

    /// Opens a session with the default timeout. Must be called within a `LocalSet`.
    pub async fn connect(endpoint: Endpoint, servers: Vec<SocketAddr>) -> Result<Self, ZnodeFailure> {
        Self::connect_as(endpoint, servers, "(znodes)").await
    }

    /// As [`connect`](Self::connect). Listings of sessions show `name` in the place of a mountpoint.
    pub async fn connect_as(
        endpoint: Endpoint,
        servers: Vec<SocketAddr>,
        name: &str,
    ) -> Result<Self, ZnodeFailure> {
        let data = connection::open(&endpoint, connection::config(servers, name)).await;
        Ok(Self { meta: data.map_err(ZnodeFailure::Unreachable)?.meta().clone() })
    }

    /// The session.
    pub fn session(&self) -> &Rc<MetaClient> {
        &self.meta
    }

    /// The session's cluster map, for a [`DataClient`](crate::data::DataClient).
    pub fn map(&self) -> &Rc<MapHolder> {
        &self.meta.map
    }

    /// Ends the session, which deletes its ephemeral znodes. If no leader answers, the session expires instead.
    pub async fn close(self) {
        self.meta.close(CLOSE_TIMEOUT).await;
    }

    /// Creates a znode. Returns its path, which differs from `path` if it is sequential.
    pub async fn create(
        &self,
        path: &str,
        data: Option<Bytes>,
        options: CreateOptions,
    ) -> Result<(String, Stat), ZnodeFailure> {
        match self.change(options.op(path, data)).await? {
            Outcome::Created(path, stat) => Ok((path, stat)),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Replaces a znode's data.
    pub async fn set(&self, path: &str, data: Option<Bytes>, version: i32) -> Result<Stat, ZnodeFailure> {
        match self.change(Op::SetData { path: path.to_owned(), data, version }).await? {
            Outcome::Changed(stat) => Ok(stat),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Replaces a znode's ACL. `version` is compared with [`Stat::aversion`].
    pub async fn set_acl(&self, path: &str, acl: Vec<Acl>, version: i32) -> Result<Stat, ZnodeFailure> {
        match self.change(Op::SetAcl { path: path.to_owned(), acl, version }).await? {
            Outcome::Changed(stat) => Ok(stat),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Deletes a znode that has no children.
    pub async fn delete(&self, path: &str, version: i32) -> Result<(), ZnodeFailure> {
        self.change(Op::Delete { path: path.to_owned(), version }).await.map(drop)
    }

    /// Applies all of `ops` in one transaction, or none. Together they may be a little over 1 MiB.
    pub async fn multi(&self, ops: &[Op]) -> Result<Vec<Outcome>, ZnodeFailure> {
        let refused =
            |index: usize, error| ZnodeFailure::refused(index, ops.get(index).map_or("", path_of), error);
        let (mut backoff, mut ticket) = (Backoff::short(), None);
        loop {
            let call = move |sequence, low_water| {
                Call::new(Request::ChangeZnodes { sequence, low_water, ops: ops.to_vec() }, ticket)
            };
            let done = |reply| if let Reply::ZnodesChanged(outcomes) = reply { Some(outcomes) } else { None };
            // No targets: the leader recalls this session's read leases like any other's.
            match self.meta.attempt(None, Targets::default(), call, done).await {
                Ok(Attempt::Done(outcomes)) => {
                    return outcomes.map_err(|failure| refused(failure.index as usize, failure.error));
                }
                Ok(Attempt::Queued(wait)) => {
                    ticket = Some(wait.ticket);
                    wait.woken().await;
                }
                Ok(Attempt::Busy) => {
                    ticket = None;
                    backoff.wait().await;
                }
                Err(MetaFailure::Errno(Errno::E2BIG)) => return Err(refused(0, znode::Error::TooLarge)),
                Err(failure) => return Err(failure.into()),
            }
        }
    }

    /// A znode's metadata.
    pub async fn stat(&self, path: &str) -> Result<Stat, ZnodeFailure> {
        match self.read(Read::Stat(path.to_owned())).await?.0 {
            Reading::Stat(stat) => Ok(stat),
            _ => Err(WRONG_REPLY),
        }
    }

    /// A znode's data.
    pub async fn get(&self, path: &str) -> Result<(Option<Bytes>, Stat), ZnodeFailure> {
        match self.read(Read::Data(path.to_owned())).await?.0 {
            Reading::Data(data, stat) => Ok((data, stat)),
            _ => Err(WRONG_REPLY),
        }
    }

    /// The names of a znode's children, in byte order. More than 1 MiB of them are read in pages: then a child that is created or
    /// deleted meanwhile may or may not be listed.
    pub async fn children(&self, path: &str) -> Result<(Vec<String>, Stat), ZnodeFailure> {
        match self.read(Read::Children(path.to_owned())).await {
            Ok((Reading::Children(names, stat), _)) => Ok((names, stat)),
            Ok(_) => Err(WRONG_REPLY),
            Err(failure) if failure.refusal() == Some(znode::Error::TooLarge) => {
                self.children_in_pages(path).await
            }
            Err(failure) => Err(failure),
        }
    }

    async fn children_in_pages(&self, path: &str) -> Result<(Vec<String>, Stat), ZnodeFailure> {
        let (mut all, mut position) = (Vec::new(), String::new());
        loop {
            let (names, next, stat) = match self.read(Read::Page(path.to_owned(), position)).await?.0 {
                Reading::Page(names, next, stat) => (names, next, stat),
                Reading::Children(names, stat) => (names, None, stat),
                _ => return Err(WRONG_REPLY),
            };
            all.extend(names);
            let Some(next) = next else {
                all.sort_unstable();
                return Ok((all, stat));
            };
            position = next;
        }
    }

    /// A znode's ACL.
    pub async fn acl(&self, path: &str) -> Result<(Vec<Acl>, Stat), ZnodeFailure> {
        match self.read(Read::Acl(path.to_owned())).await?.0 {
            Reading::Acl(acl, stat) => Ok((acl, stat)),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Any read, with the revision that it saw. A [watch](Self::watch) from there yields every later change.
    pub async fn read(&self, read: Read) -> Result<(Reading, u64), ZnodeFailure> {
        match self.meta.call(Request::ReadZnode(read.clone()), InodeId(0)).await?.1 {
            Reply::ZnodeRead(Ok(reading), revision) => Ok((reading, revision)),
            Reply::ZnodeRead(Err(error), _) => Err(ZnodeFailure::refused(0, path_read_by(&read), error)),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Follows the changes of all znodes after a revision, or from now on.
    pub async fn watch(&self, after: Option<u64>) -> Result<Watch, ZnodeFailure> {
        Watch::start(self.meta.clone(), after).await
    }

    /// Takes a step in exporting a directory, and returns the export after it.
    pub async fn export(&self, step: Step) -> Result<Option<Export>, MetaFailure> {
        match self.meta.call(Request::Export(step), InodeId(0)).await?.1 {
            Reply::Export(export) => Ok(export),
            _ => Err(MetaFailure::Unexpected("an export")),
        }
    }

    async fn change(&self, op: Op) -> Result<Outcome, ZnodeFailure> {
        self.multi(&[op]).await?.pop().ok_or(WRONG_REPLY)
    }
}

fn path_of(op: &Op) -> &str {
    match op {
        Op::Create { path, .. }
        | Op::Delete { path, .. }
        | Op::SetData { path, .. }
        | Op::SetAcl { path, .. }
        | Op::Check { path, .. }
        | Op::Restore { path, .. }
        | Op::RestoreZxids { path, .. } => path,
        _ => "",
    }
}

fn path_read_by(read: &Read) -> &str {
    match read {
        Read::Stat(path)
        | Read::Data(path)
        | Read::Children(path)
        | Read::Acl(path)
        | Read::Descendants(path)
        | Read::Ephemerals(path)
        | Read::Page(path, _) => path,
        _ => "",
    }
}
