//! Open files.

use super::dir::bytes_of;
use super::error::Context;
use super::thread::Caller;
use super::vfs::{Call, Order, Subject, XattrCall};
use super::{Dir, Lock, LockOptions, Metadata, Result, SetAttributes, SetXattr};
use crate::engine::{Allocation, OpenFile, Position};
use bytes::{Bytes, BytesMut};
use protocol::{Errno, InodeId};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Bytes that a stream moves in one call. An append of more waits for a commit.
const STREAM_BYTES: usize = protocol::data::IO_MAX as usize;

/// How to open a file: the flags of open(2). At least one of `read`, `write` and `append` has to be set.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct OpenOptions {
    pub(super) read: bool,
    write: bool,
    pub(super) append: bool,
    pub(super) truncate: bool,
    create: bool,
    pub(super) create_new: bool,
    pub(super) follow: bool,
    pub(super) mode: u32,
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self {
            read: false,
            write: false,
            append: false,
            truncate: false,
            create: false,
            create_new: false,
            follow: true,
            mode: 0o666,
        }
    }
}

impl OpenOptions {
    /// No access, and no creation.
    pub fn new() -> Self {
        Self::default()
    }

    /// Allows reading.
    pub fn read(self, read: bool) -> Self {
        Self { read, ..self }
    }

    /// Allows every change of the contents.
    pub fn write(self, write: bool) -> Self {
        Self { write, ..self }
    }

    /// Allows [`File::append`]. Without `write` that is the only change, and append-only files can be opened.
    pub fn append(self, append: bool) -> Self {
        Self { append, ..self }
    }

    /// Empties the file. It needs `write`.
    pub fn truncate(self, truncate: bool) -> Self {
        Self { truncate, ..self }
    }

    /// Creates the file unless it exists.
    pub fn create(self, create: bool) -> Self {
        Self { create, ..self }
    }

    /// Creates the file, and fails with `EEXIST` if the name exists.
    pub fn create_new(self, create_new: bool) -> Self {
        Self { create_new, ..self }
    }

    /// With `false`, a symbolic link at the end of the path gives `ELOOP`.
    pub fn follow_symlink(self, follow: bool) -> Self {
        Self { follow, ..self }
    }

    /// The permissions of a new file, before the umask. The default is 0666.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode: mode & 0o7777, ..self }
    }

    pub(super) fn writes(self) -> bool {
        self.write || self.append
    }

    pub(super) fn only_appends(self) -> bool {
        self.append && !self.write
    }

    pub(super) fn creates(self) -> bool {
        self.create || self.create_new
    }

    pub(super) fn changes(self) -> bool {
        self.creates() || self.truncate
    }

    pub(super) fn is_valid(self) -> bool {
        (self.read || self.writes()) && (self.write || !self.truncate)
    }
}

/// The engine's handle, which is closed when the file and its locks are dropped.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) caller: Caller,
    pub(super) number: u64,
    pub(super) inode: InodeId,
    /// As it was opened, for errors.
    pub(super) path: PathBuf,
}

impl Drop for Handle {
    fn drop(&mut self) {
        let number = self.number;
        self.caller.release(Order::Close(self.inode), async move |call| call.close(number));
    }
}

/// An open regular file. It has no position, so tasks can share it.
///
/// Dropping it closes it in the background. A write that fails after it has returned is reported by [`sync`](Self::sync) and
/// [`close`](Self::close), and by those of the [`Client`](super::Client).
#[derive(Debug)]
pub struct File {
    handle: Arc<Handle>,
    options: OpenOptions,
}

/// What a call needs a file to be open for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Inspect,
    Read,
    Append,
    Write,
    Attributes,
}

impl File {
    pub(super) fn new(caller: &Caller, file: &OpenFile, options: OpenOptions, path: PathBuf) -> Self {
        let handle = Handle { caller: caller.clone(), number: file.number(), inode: file.inode(), path };
        Self { handle: Arc::new(handle), options }
    }

    /// Runs `work` on the engine's handle, and names the call and the file in its error.
    async fn on<T: Send + 'static>(
        &self,
        (verb, wanted): (&str, Use),
        bytes: usize,
        work: impl AsyncFnOnce(Call<'_>, &Rc<OpenFile>) -> Result<T, Errno> + Send + 'static,
    ) -> Result<T> {
        let Handle { caller, number, inode, path } = &*self.handle;
        let (is_allowed, changes) = match wanted {
            Use::Inspect => (true, false),
            Use::Read => (self.options.read, false),
            Use::Append => (self.options.writes(), true),
            Use::Write => (self.options.write, true),
            Use::Attributes => (true, true),
        };
        if !is_allowed {
            return Err(Errno::EBADF).at(verb, path);
        }
        // The call keeps the file open, also if its future and the file are dropped.
        let (number, handle) = (*number, self.handle.clone());
        let work = async move |call: Call<'_>| {
            let _open = handle;
            work(call, &call.file(number)?).await
        };
        caller.call(Order::File { inode: *inode, changes }, bytes, work).await.at(verb, path)
    }

    /// Up to `length` bytes from `offset` on; fewer only at the end of the file. Up to 8 MiB are of one moment.
    pub async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes> {
        let mut parts = self.read_parts(offset, length).await?;
        Ok(if parts.len() > 1 { parts.concat().into() } else { parts.pop().unwrap_or_default() })
    }

    async fn read_parts(&self, offset: u64, length: usize) -> Result<Vec<Bytes>> {
        // A request for "everything" must not take the whole queue.
        let charged = length.min(8 * STREAM_BYTES);
        self.on(("read", Use::Read), charged, async move |call, file| {
            call.read(file, offset, length as u64).await
        })
        .await
    }

    /// Writes all of `data` at `offset`. Others see up to 8 MiB whole or not at all.
    pub async fn write_at(&self, offset: u64, data: impl Into<Bytes>) -> Result<()> {
        let data = data.into();
        self.on(("write to", Use::Write), data.len(), async move |call, file| {
            call.write(file, Position::At(offset), data).await
        })
        .await
    }

    /// Writes all of `data` at the end of the file. Up to 8 MiB stay in one piece, whoever else appends.
    pub async fn append(&self, data: impl Into<Bytes>) -> Result<()> {
        let data = data.into();
        self.on(("append to", Use::Append), data.len(), async move |call, file| {
            call.write(file, Position::End, data).await
        })
        .await
    }

    /// Writes everything that `source` gives, from `offset` on. Returns the number of bytes.
    pub async fn write_from(&self, offset: u64, mut source: impl AsyncRead + Unpin) -> io::Result<u64> {
        let (mut written, mut next) = (0, fill(&mut source).await?);
        while !next.is_empty() {
            let length = next.len() as u64;
            let (result, filled) =
                tokio::join!(self.write_at(offset.saturating_add(written), next), fill(&mut source));
            result?;
            (written, next) = (written + length, filled?);
        }
        Ok(written)
    }

    /// Sends the file from `offset` on to `sink`, and flushes that. Returns the number of bytes.
    pub async fn read_into(&self, offset: u64, mut sink: impl AsyncWrite + Unpin) -> io::Result<u64> {
        let (mut read, mut parts) = (0, self.read_parts(offset, STREAM_BYTES).await?);
        loop {
            let length: usize = parts.iter().map(Bytes::len).sum();
            read += length as u64;
            let next = async {
                if length < STREAM_BYTES {
                    Ok(None)
                } else {
                    self.read_parts(offset + read, STREAM_BYTES).await.map(Some)
                }
            };
            let send = async {
                for part in &parts {
                    sink.write_all(part).await?;
                }
                sink.flush().await
            };
            let (next, sent) = tokio::join!(next, send);
            sent?;
            let Some(next) = next? else { return Ok(read) };
            parts = next;
        }
    }

    /// Truncates or extends the file.
    pub async fn set_len(&self, size: u64) -> Result<()> {
        self.on(("truncate", Use::Write), 0, async move |call, file| call.set_len(file, size).await).await
    }

    /// Extends the file to `size` unless it is as long already, whoever else extends it meanwhile.
    pub async fn grow(&self, size: u64) -> Result<()> {
        self.on(("extend", Use::Write), 0, async move |call, file| call.grow(file, size).await).await
    }

    /// Syncs the file and returns its write lease, so that it can become an object.
    #[doc(hidden)]
    pub async fn settle(&self) -> Result<InodeId> {
        self.on(("sync", Use::Inspect), 0, async |call, file| call.settle(file).await.map(|()| file.inode()))
            .await
    }

    /// Changes the file's claim, for an NBD server.
    #[doc(hidden)]
    pub async fn claim(&self, step: protocol::claim::Step) -> Result<()> {
        self.on(("claim", Use::Write), 0, async |call, file| call.claim(file, step).await).await
    }

    /// Writes at most [`IO_MAX`](protocol::data::IO_MAX) bytes that lie within the file. `ENXIO` if it is too short.
    #[doc(hidden)]
    pub async fn overwrite_at(&self, offset: u64, data: Bytes) -> Result<()> {
        self.on(("write to", Use::Write), data.len(), async move |call, file| {
            call.overwrite(file, offset, data).await
        })
        .await
    }

    /// Makes a range zero and frees its space. The size stays.
    pub async fn punch_hole(&self, offset: u64, length: u64) -> Result<()> {
        let punch = Allocation { zero: true, extend: false };
        self.on(("punch a hole in", Use::Write), 0, async move |call, file| {
            call.allocate(file, (offset, length), punch).await
        })
        .await
    }

    /// The first byte from `offset` on that is in no hole; `None` if there is none.
    pub async fn seek_data(&self, offset: u64) -> Result<Option<u64>> {
        self.on(("seek in", Use::Inspect), 0, async move |call, file| call.seek(file, offset, true).await)
            .await
    }

    /// The first byte from `offset` on that is in a hole, or else the size; `None` if `offset` is not below the size.
    pub async fn seek_hole(&self, offset: u64) -> Result<Option<u64>> {
        self.on(("seek in", Use::Inspect), 0, async move |call, file| call.seek(file, offset, false).await)
            .await
    }

    /// Copies `length` bytes of `source`, from `source_offset` on, to `offset`. The data servers move the bytes, and holes stay
    /// holes. Returns how many were copied: fewer at the end of the source, or before an error that the next call meets.
    pub async fn copy_from(
        &self,
        offset: u64,
        source: &Self,
        source_offset: u64,
        length: u64,
    ) -> Result<u64> {
        let (from, may_read) = (source.handle.clone(), source.options.read);
        self.on(("copy into", Use::Write), 0, async move |call, file| {
            if !Arc::ptr_eq(&from.caller.link, &call.from.link) {
                return Err(Errno::EXDEV);
            }
            let source = if may_read { call.file(from.number) } else { Err(Errno::EBADF) }?;
            call.copy((&source, source_offset), (file, offset), length).await
        })
        .await
    }

    /// Returns when the file, and every earlier change of a name by this client, is on stable storage on all replicas.
    pub async fn sync(&self) -> Result<()> {
        self.on(("sync", Use::Inspect), 0, async |call, file| call.sync(file).await).await
    }

    /// Closes the file, and reports writes that have failed since they returned. It does not [`sync`](Self::sync).
    pub async fn close(self) -> Result<()> {
        self.on(("close", Use::Inspect), 0, async |call, file| call.flush(file).await).await
    }

    /// `fstat`
    pub async fn metadata(&self) -> Result<Metadata> {
        self.on(("stat", Use::Inspect), 0, async |call, file| {
            call.stat(Subject::File(file)).await.map(Metadata)
        })
        .await
    }

    /// Changes the permissions, the owner or the times.
    pub async fn set_attributes(&self, changes: SetAttributes) -> Result<()> {
        self.on(("change the attributes of", Use::Attributes), 0, async move |call, file| {
            call.set_attributes(Subject::File(file), changes.0).await
        })
        .await
    }

    /// Gives the file the name `path`, relative to `directory` and as its user, once it has its bytes. `EEXIST` if the name is taken.
    pub async fn link(&self, directory: &Dir, path: impl AsRef<Path>) -> Result<()> {
        let (handle, new, start) =
            (self.handle.clone(), bytes_of(path.as_ref()), directory.inode_for(&self.handle.caller));
        let link = async move |call: Call<'_>| {
            let start = start?;
            call.link(Subject::File(&*call.file(handle.number)?), (start, &new)).await
        };
        directory.caller().call(Order::Tree { changes: true }, 0, link).await.between(
            "link",
            &self.handle.path,
            path.as_ref(),
        )
    }

    /// The value of an extended attribute. `ENODATA` if the file has none of this name.
    pub async fn xattr(&self, name: impl AsRef<OsStr>) -> Result<Vec<u8>> {
        self.on_xattr(name.as_ref(), XattrCall::Get).await
    }

    /// Sets an extended attribute.
    pub async fn set_xattr(
        &self,
        name: impl AsRef<OsStr>,
        value: impl Into<Vec<u8>>,
        mode: SetXattr,
    ) -> Result<()> {
        self.on_xattr(name.as_ref(), XattrCall::Set(value.into(), mode.mode())).await.map(drop)
    }

    /// Removes an extended attribute.
    pub async fn remove_xattr(&self, name: impl AsRef<OsStr>) -> Result<()> {
        self.on_xattr(name.as_ref(), XattrCall::Remove).await.map(drop)
    }

    async fn on_xattr(&self, name: &OsStr, access: XattrCall) -> Result<Vec<u8>> {
        let (name, wanted) =
            (name.as_bytes().to_vec(), if access.changes() { Use::Attributes } else { Use::Inspect });
        self.on((access.verb(), wanted), 0, async move |call, file| {
            call.xattr(Subject::File(file), name, access).await
        })
        .await
    }

    /// The names of the extended attributes.
    pub async fn list_xattrs(&self) -> Result<Vec<OsString>> {
        self.on(("list the extended attributes of", Use::Inspect), 0, async |call, file| {
            call.list_xattrs(Subject::File(file)).await
        })
        .await
    }

    /// Waits for a lock, in the order of arrival over all clients. Dropping the future ends the wait.
    pub async fn lock(&self, options: LockOptions) -> Result<Lock> {
        Lock::take(&self.handle, options, true).await.at("lock", &self.handle.path)
    }

    /// Takes a lock if it is free.
    pub async fn try_lock(&self, options: LockOptions) -> Result<Option<Lock>> {
        match Lock::take(&self.handle, options, false).await {
            Err(Errno::EAGAIN) => Ok(None),
            taken => taken.map(Some).at("lock", &self.handle.path),
        }
    }
}

/// The next [`STREAM_BYTES`] of a source, or what is left of it.
async fn fill(source: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let (mut buffer, mut limited) = (BytesMut::with_capacity(STREAM_BYTES), source.take(STREAM_BYTES as u64));
    while buffer.len() < STREAM_BYTES && limited.read_buf(&mut buffer).await? > 0 {}
    Ok(buffer.freeze())
}
