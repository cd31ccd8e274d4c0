//! Calls on paths.

use super::error::Context;
use super::path::LastLink;
use super::thread::{Caller, Link};
use super::vfs::{Call, Order, Subject, XattrCall};
use super::{
    Credentials, File, FileType, Metadata, OpenOptions, ReadDir, Result, SetAttributes, SetXattr, Space,
};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use protocol::meta::RenameMode;
use protocol::{Errno, InodeId};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Files that [`Dir::remove_dir_all`] removes at once.
const REMOVALS_MAX: usize = 64;
/// Numbers the calls of [`Dir::remove_dir_all`] for the trash, apart from the numbers of other removals.
static TREE_REMOVALS: AtomicU64 = AtomicU64::new(1 << 62);

const READS: Order = Order::Tree { changes: false };
const CHANGES: Order = Order::Tree { changes: true };

/// What a rename does if the new name exists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rename {
    /// Replaces it in one step. After a power cut the name has the old contents or the new ones.
    #[default]
    Replace,
    /// Fails with `EEXIST`. Of several clients that race for one name, exactly one succeeds.
    NoReplace,
    /// Swaps the two files. Fails with `ENOENT` unless both exist.
    Exchange,
}

/// A directory, wherever it is moved. Relative paths begin here, and absolute ones at the client's root.
///
/// Each call gives the result and the errors of the system call that it names.
#[derive(Clone, Debug)]
pub struct Dir(Caller);

pub(super) fn bytes_of(path: &Path) -> Vec<u8> {
    path.as_os_str().as_bytes().to_vec()
}

impl Dir {
    pub(super) fn new(link: Arc<Link>, directory: InodeId, credentials: Credentials) -> Self {
        Self(Caller { link, who: Arc::new(credentials), directory })
    }

    pub(super) fn caller(&self) -> &Caller {
        &self.0
    }

    /// This directory, for a call that `caller` makes. EXDEV if the two belong to different clients.
    pub(super) fn inode_for(&self, caller: &Caller) -> Result<InodeId, Errno> {
        if Arc::ptr_eq(&self.0.link, &caller.link) { Ok(self.0.directory) } else { Err(Errno::EXDEV) }
    }

    /// The same directory, with calls made as another user.
    #[must_use]
    pub fn with_credentials(&self, credentials: Credentials) -> Self {
        Self::new(self.0.link.clone(), self.0.directory, credentials)
    }

    /// Runs `work` on a path, and names both in its error.
    async fn on<T: Send + 'static>(
        &self,
        (verb, order): (&str, Order),
        path: &Path,
        work: impl AsyncFnOnce(Call<'_>, &[u8]) -> Result<T, Errno> + Send + 'static,
    ) -> Result<T> {
        let bytes = bytes_of(path);
        self.0.call(order, bytes.len(), async move |call| work(call, &bytes).await).await.at(verb, path)
    }

    /// Opens a regular file, as `openat` does. A directory gives `EISDIR`, and a special file `ENXIO`.
    pub async fn open(&self, path: impl AsRef<Path>, options: OpenOptions) -> Result<File> {
        let (path, order) = (path.as_ref(), Order::Tree { changes: options.changes() });
        let name = path.to_owned();
        self.on(("open", order), path, async move |call, path| {
            Ok(File::new(call.from, &*call.open(path, options).await?, options, name))
        })
        .await
    }

    /// Creates a file without a name in the directory `path`, as `O_TMPFILE` does, and opens it for reading and writing. It ends
    /// with its handle or the session, unless [`File::link`] names it first.
    pub async fn create_unnamed(&self, path: impl AsRef<Path>, mode: u32) -> Result<File> {
        let (path, options) = (path.as_ref(), OpenOptions::new().read(true).write(true));
        let name = path.join("(unnamed)");
        self.on(("create a file in", CHANGES), path, async move |call, path| {
            Ok(File::new(call.from, &*call.create_unnamed(path, mode).await?, options, name))
        })
        .await
    }

    /// The contents of a file.
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Bytes> {
        self.open(path, OpenOptions::new().read(true)).await?.read_at(0, usize::MAX).await
    }

    /// Creates or empties a file, and writes `data` into it.
    pub async fn write(&self, path: impl AsRef<Path>, data: impl Into<Bytes>) -> Result<()> {
        let (data, bytes) = (data.into(), bytes_of(path.as_ref()));
        let written = self.0.call(CHANGES, data.len(), async move |call| call.write_file(&bytes, data).await);
        written.await.at("write", path.as_ref())
    }

    /// Opens a directory for calls that are relative to it. This needs no read permission, as with `O_PATH`.
    pub async fn open_dir(&self, path: impl AsRef<Path>) -> Result<Self> {
        let found = self.on(("open the directory", READS), path.as_ref(), async |call, path| {
            call.find_directory(path).await
        });
        Ok(Self(Caller { directory: found.await?, ..self.0.clone() }))
    }

    /// Lists a directory, without `.` and `..`, in the order in which the names were made.
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> Result<ReadDir> {
        let name = path.as_ref().to_owned();
        self.on(("list", READS), path.as_ref(), async move |call, path| {
            Ok(ReadDir::new(call.from, call.open_listing(path).await?, name))
        })
        .await
    }

    /// Returns when the session's changes of names and attributes so far are on stable storage.
    pub async fn sync(&self) -> Result<()> {
        self.0.call(READS, 0, async |call| call.sync_directory().await).await.context("sync a directory")
    }

    /// Creates a directory with the permissions that the umask leaves.
    pub async fn create_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        self.create_dir_with_mode(path, 0o777).await
    }

    /// `mkdirat`
    pub async fn create_dir_with_mode(&self, path: impl AsRef<Path>, mode: u32) -> Result<()> {
        self.on(("create the directory", CHANGES), path.as_ref(), async move |call, path| {
            call.create_directory(path, mode).await
        })
        .await
    }

    /// `mknodat`, for a FIFO, a socket or a device. `mode` has the bits of `S_IFMT`, and `device` is what `makedev` gives.
    pub async fn create_special(&self, path: impl AsRef<Path>, mode: u32, device: u32) -> Result<()> {
        self.on(("create", CHANGES), path.as_ref(), async move |call, path| {
            call.create_special(path, mode, device).await
        })
        .await
    }

    /// Creates a directory and its missing parents. Those that exist are no error.
    pub async fn create_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let mut missing: Vec<&Path> = vec![path.as_ref()];
        let mut may_ascend = true;
        while let Some(&path) = missing.last() {
            let parent = path.parent().filter(|parent| may_ascend && !parent.as_os_str().is_empty());
            match (self.create_dir(path).await, parent) {
                (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => missing.push(parent),
                (Err(error), _) if !self.metadata(path).await.is_ok_and(|found| found.is_dir()) => {
                    return Err(error);
                }
                _ => (may_ascend, _) = (false, missing.pop()),
            }
        }
        Ok(())
    }

    /// Creates the symbolic link `path`, which points to `target`.
    pub async fn symlink(&self, target: impl AsRef<Path>, path: impl AsRef<Path>) -> Result<()> {
        let target = bytes_of(target.as_ref());
        self.on(("create the link", CHANGES), path.as_ref(), async move |call, path| {
            call.create_symlink(path, target).await
        })
        .await
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, path: impl AsRef<Path>) -> Result<PathBuf> {
        let target =
            self.on(("read the link", READS), path.as_ref(), async |call, path| call.read_link(path).await);
        Ok(OsString::from_vec(target.await?).into())
    }

    /// Gives the file `from` the further name `to`. It does not follow a symbolic link.
    pub async fn hard_link(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        self.hard_link_to(from, self, to).await
    }

    /// `linkat`: as [`hard_link`](Self::hard_link), with `to` relative to `target`.
    pub async fn hard_link_to(
        &self,
        from: impl AsRef<Path>,
        target: &Self,
        to: impl AsRef<Path>,
    ) -> Result<()> {
        let (old, new, directory) =
            (bytes_of(from.as_ref()), bytes_of(to.as_ref()), target.inode_for(&self.0));
        let link = async move |call: Call<'_>| {
            call.link(Subject::Path(&old, LastLink::Keep), (directory?, &new)).await
        };
        self.0.call(CHANGES, 0, link).await.between("link", from.as_ref(), to.as_ref())
    }

    /// Moves a name, and replaces what has the new one.
    pub async fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        self.rename_with(from, self, to, Rename::Replace).await
    }

    /// `renameat2`: moves a name to the path `to`, which is relative to `target`.
    pub async fn rename_with(
        &self,
        from: impl AsRef<Path>,
        target: &Self,
        to: impl AsRef<Path>,
        mode: Rename,
    ) -> Result<()> {
        let (old, new, directory) =
            (bytes_of(from.as_ref()), bytes_of(to.as_ref()), target.inode_for(&self.0));
        let mode = match mode {
            Rename::Replace => RenameMode::Replace,
            Rename::NoReplace => RenameMode::NoReplace,
            Rename::Exchange => RenameMode::Exchange,
        };
        let rename = async move |call: Call<'_>| call.rename(&old, (directory?, &new), mode).await;
        self.0.call(CHANGES, 0, rename).await.between("rename", from.as_ref(), to.as_ref())
    }

    /// Removes the name of anything but a directory.
    pub async fn remove_file(&self, path: impl AsRef<Path>) -> Result<()> {
        self.remove(path.as_ref(), false, None).await
    }

    /// Removes an empty directory.
    pub async fn remove_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        self.remove(path.as_ref(), true, None).await
    }

    async fn remove(&self, path: &Path, is_directory: bool, tree: Option<u64>) -> Result<()> {
        self.on(("remove", CHANGES), path, async move |call, path| {
            call.remove(path, is_directory, tree).await
        })
        .await
    }

    /// Removes a directory and everything below it, as one removal in the trash. It follows no symbolic link, and stops at the
    /// first error. `/`, `.` and `..` are refused with `EINVAL`.
    pub async fn remove_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let (path, tree) = (path.as_ref(), Some(TREE_REMOVALS.fetch_add(1, Ordering::Relaxed)));
        // Each directory with its parent, its name there, its path for errors, and whether it has been emptied.
        let mut pending = vec![(self.clone(), path.to_owned(), path.to_owned(), false)];
        while let Some((parent, name, shown, is_emptied)) = pending.pop() {
            let named = |error: super::Error| Err::<(), _>(Errno(error.errno())).at("remove", &shown);
            if is_emptied {
                parent.remove(&name, true, tree).await.or_else(named)?;
                continue;
            }
            let entered =
                parent.on(("remove", READS), &name, async |call, path| call.enter(path).await).await;
            let directory = match entered {
                Ok(directory) => Self(Caller { directory, ..self.0.clone() }),
                Err(error) => return named(error),
            };
            let below = directory.remove_files(&shown, tree).await?;
            pending.push((parent, name, shown.clone(), true));
            pending.extend(
                below.into_iter().map(|name| (directory.clone(), name.clone(), shown.join(name), false)),
            );
        }
        Ok(())
    }

    /// Removes every entry but the directories, and returns those. `shown` is this directory's path for errors.
    async fn remove_files(&self, shown: &Path, tree: Option<u64>) -> Result<Vec<PathBuf>> {
        let renamed = |verb, path: PathBuf, error: super::Error| Err(Errno(error.errno())).at(verb, &path);
        let mut listing = match self.read_dir(".").await {
            Ok(listing) => listing,
            Err(error) => return renamed("list", shown.to_owned(), error).map(|()| Vec::new()),
        };
        let mut directories = Vec::new();
        loop {
            let batch = listing.next_batch().await?;
            if batch.is_empty() {
                return Ok(directories);
            }
            let (below, files): (Vec<_>, Vec<_>) =
                batch.into_iter().partition(|entry| entry.file_type() == FileType::Directory);
            directories.extend(below.into_iter().map(|entry| PathBuf::from(entry.file_name())));
            let remove = |entry: super::DirEntry| async move {
                match self.remove(entry.file_name().as_ref(), false, tree).await {
                    Err(error) if error.kind() != ErrorKind::NotFound => {
                        renamed("remove", shown.join(entry.file_name()), error)
                    }
                    _ => Ok(()),
                }
            };
            stream::iter(files).map(remove).buffer_unordered(REMOVALS_MAX).try_collect::<()>().await?;
        }
    }

    /// `stat`
    pub async fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        self.stat(path.as_ref(), LastLink::Follow).await
    }

    /// `lstat`
    pub async fn symlink_metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        self.stat(path.as_ref(), LastLink::Keep).await
    }

    /// The inode number of a file outside snapshots. Unlike [`Self::metadata`], this commits none of its writes.
    #[doc(hidden)]
    pub async fn inode_at(&self, path: &Path) -> Result<u64> {
        self.on(("find", READS), path, async |call, path| Ok(call.inode_at(path).await?.0)).await
    }

    async fn stat(&self, path: &Path, link: LastLink) -> Result<Metadata> {
        self.on(("stat", READS), path, async move |call, path| {
            call.stat(Subject::Path(path, link)).await.map(Metadata)
        })
        .await
    }

    /// Changes the permissions, the owner or the times of a file.
    pub async fn set_attributes(&self, path: impl AsRef<Path>, changes: SetAttributes) -> Result<()> {
        self.change(path.as_ref(), LastLink::Follow, changes).await
    }

    /// As [`set_attributes`](Self::set_attributes), for a symbolic link itself.
    pub async fn set_symlink_attributes(&self, path: impl AsRef<Path>, changes: SetAttributes) -> Result<()> {
        self.change(path.as_ref(), LastLink::Keep, changes).await
    }

    async fn change(&self, path: &Path, link: LastLink, changes: SetAttributes) -> Result<()> {
        self.on(("change the attributes of", CHANGES), path, async move |call, path| {
            call.set_attributes(Subject::Path(path, link), changes.0).await
        })
        .await
    }

    /// The value of an extended attribute. `ENODATA` if the file has none of this name.
    pub async fn xattr(&self, path: impl AsRef<Path>, name: impl AsRef<OsStr>) -> Result<Vec<u8>> {
        self.on_xattr(path.as_ref(), name.as_ref(), XattrCall::Get).await
    }

    /// Sets an extended attribute. ACLs are the attributes `system.posix_acl_access` and `system.posix_acl_default`.
    pub async fn set_xattr(
        &self,
        path: impl AsRef<Path>,
        name: impl AsRef<OsStr>,
        value: impl Into<Vec<u8>>,
        mode: SetXattr,
    ) -> Result<()> {
        self.on_xattr(path.as_ref(), name.as_ref(), XattrCall::Set(value.into(), mode.mode())).await.map(drop)
    }

    /// Removes an extended attribute.
    pub async fn remove_xattr(&self, path: impl AsRef<Path>, name: impl AsRef<OsStr>) -> Result<()> {
        self.on_xattr(path.as_ref(), name.as_ref(), XattrCall::Remove).await.map(drop)
    }

    async fn on_xattr(&self, path: &Path, name: &OsStr, access: XattrCall) -> Result<Vec<u8>> {
        let (name, order) = (name.as_bytes().to_vec(), Order::Tree { changes: access.changes() });
        self.on((access.verb(), order), path, async move |call, path| {
            call.xattr(Subject::Path(path, LastLink::Follow), name, access).await
        })
        .await
    }

    /// The names of a file's extended attributes.
    pub async fn list_xattrs(&self, path: impl AsRef<Path>) -> Result<Vec<OsString>> {
        self.on(("list the extended attributes of", READS), path.as_ref(), async |call, path| {
            call.list_xattrs(Subject::Path(path, LastLink::Follow)).await
        })
        .await
    }

    /// The space for files in this directory.
    pub async fn space(&self) -> Result<Space> {
        self.0
            .call(READS, 0, async |call| call.capacity().await.map(Space::of))
            .await
            .context("find the free space")
    }
}
