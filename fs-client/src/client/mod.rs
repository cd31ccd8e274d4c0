//! Files without a mount: an interface like that of tokio's file functions, which needs neither FUSE nor root.
//!
//! ```no_run
//! use fs_client::client::{Client, OpenOptions};
//!
//! # async fn example() -> Result<(), fs_client::client::Error> {
//! let client = Client::builder("/etc/zabfs").connect().await?;
//! let file = client.open("/a/part", OpenOptions::new().write(true).create(true)).await?;
//! file.write_at(0, "hello").await?;
//! file.sync().await?;
//! client.rename("/a/part", "/a/object").await?;
//! client.close().await
//! # }
//! ```
//!
//! Every handle is `Send + Sync`, and works on any runtime. A call waits while the cluster is unavailable. A change that has
//! begun finishes even if its future is dropped, and later calls that conflict with it wait for it. `docs/use/LIBRARY.md` has the
//! guarantees and the limits.

#[doc(hidden)]
pub mod adoption;
mod builder;
mod dir;
mod error;
mod file;
mod lock;
mod management;
mod metadata;
#[doc(hidden)]
pub mod objects;
#[doc(hidden)]
pub mod path;
mod read_dir;
mod thread;
mod vfs;

pub use crate::engine::permissions::Credentials;
pub use crate::mount_options::CacheMode;
pub use builder::Builder;
pub use dir::{Dir, Rename};
pub use error::{Error, Result};
pub use file::{File, OpenOptions};
pub use lock::{Lock, LockOptions};
pub use metadata::{FileType, Metadata, SetAttributes, SetXattr, Space};
pub use read_dir::{DirEntry, ReadDir};

use crate::data::DataClient;
use error::Context;
use protocol::meta::{MetaReply, ReadOp};
use protocol::{Errno, InodeId};
use std::ffi::OsString;
use std::ops::Deref;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::rc::Rc;
use thread::Link;
use tokio::runtime::Handle;
use vfs::{Order, Vfs};

/// A session with a cluster. It dereferences to its root [`Dir`], which has the calls on paths.
///
/// Clones share the session. End it with [`close`](Self::close): dropping the last handle does that in the background, where
/// the end of the process cuts it short.
#[derive(Clone, Debug)]
pub struct Client {
    root: Dir,
}

impl Client {
    /// Prepares a client of the cluster in `directory`, which `zabfs join`, `zabfs init` or `zabfs dev` has made.
    pub fn builder(directory: impl Into<PathBuf>) -> Builder {
        Builder::new(directory.into())
    }

    /// A client for root whose engine runs in this thread's `LocalSet`, for the simulation.
    pub(crate) fn start_here(data: Rc<DataClient>, cache: CacheMode) -> Self {
        let (link, queue) = Link::new();
        let settings = vfs::Settings {
            root: InodeId::ROOT,
            read_only: false,
            name: String::new(),
            cache,
            outlasts_silence: true,
        };
        tokio::task::spawn_local(queue.serve(Vfs::new(
            data,
            settings,
            crate::engine::permissions::Policy::default(),
        )));
        Self { root: Dir::new(link, InodeId::ROOT, Credentials::new(0, 0).umask(0)) }
    }

    /// The same session, with calls made as another user. The servers trust these ids, as they trust those of a mount.
    #[must_use]
    pub fn with_credentials(&self, credentials: Credentials) -> Self {
        Self { root: self.root.with_credentials(credentials) }
    }

    /// Returns when every change of the session is on stable storage. Fails once if some were lost since the last call.
    pub async fn sync_all(&self) -> Result<()> {
        self.root.caller().call(Order::Barrier, 0, async |call| call.sync_all().await).await.context("sync")
    }

    /// Accepts changes again after deferred work was lost with a session ([`CacheMode::Full`] only).
    pub async fn resume(&self) -> Result<()> {
        let resume = async |call: vfs::Call<'_>| {
            call.resume();
            Ok(())
        };
        self.root.caller().call(Order::Tree { changes: false }, 0, resume).await.context("resume")
    }

    /// One path of an inode from the client's root; `None` if it has none there.
    pub(crate) async fn path_of(&self, inode: InodeId) -> Result<Option<PathBuf>> {
        let root = self.root.caller().directory;
        let find = async move |call: vfs::Call<'_>| {
            let path = async |inode| match call.meta().read(ReadOp::Path(inode)).await.map_err(Errno::from) {
                Ok(MetaReply::Bytes(path)) => Ok(Some(PathBuf::from(OsString::from_vec(path)))),
                Ok(_) | Err(Errno::ENOENT | Errno::ESTALE) => Ok(None),
                Err(errno) => Err(errno),
            };
            let paths = path(inode).await?.zip(path(root).await?);
            Ok(paths.and_then(|(path, root)| Some(PathBuf::from("/").join(path.strip_prefix(root).ok()?))))
        };
        self.root.caller().call(Order::Tree { changes: false }, 0, find).await.context("find a path")
    }

    /// The truncations of a regular file that still count.
    pub(crate) async fn truncations_of(&self, inode: InodeId) -> Result<Vec<protocol::Truncation>> {
        let ask = async move |call: vfs::Call<'_>| match call
            .meta()
            .read(ReadOp::View { inode, known: 0 })
            .await?
        {
            MetaReply::View(view) => Ok(view.truncations),
            _ => Err(Errno::EIO),
        };
        self.root.caller().call(Order::Tree { changes: false }, 0, ask).await.context("inspect a file")
    }

    /// The runtime of the engine's thread. Calls of its tasks wake no other thread. They must not block it.
    #[doc(hidden)]
    pub async fn runtime(&self) -> Result<Handle> {
        let current = async |_: vfs::Call<'_>| Ok(Handle::current());
        self.root.caller().call(Order::Tree { changes: false }, 0, current).await.context("reach the engine")
    }

    /// Makes every change durable and ends the session, for all clones and handles. It gives up after about a minute and a
    /// half without servers.
    ///
    /// # Errors
    /// Some change was lost and no [`sync_all`](Self::sync_all) has said so, or the servers have not confirmed the last ones.
    pub async fn close(self) -> Result<()> {
        self.root.caller().link.close().await
    }
}

impl Deref for Client {
    type Target = Dir;

    fn deref(&self) -> &Dir {
        &self.root
    }
}
