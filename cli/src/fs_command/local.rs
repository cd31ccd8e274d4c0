//! The local disk as an end of a copy. Every call runs on a thread of its own.

use super::store::{Info, Kept, Reader, Store, TEMPORARY_PREFIX, UNFINISHED_XATTR, Writer, parent_of};
use anyhow::{Context as _, Result};
use bytes::Bytes;
use fs_client::client::FileType;
use protocol::text::escape_path;
use rustix::fs::{AtFlags, CWD, SeekFrom, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use rustix::io::Errno;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Read as _};
use std::ops::Range;
use std::os::unix::fs::{
    DirBuilderExt as _, FileExt as _, MetadataExt as _, PermissionsExt as _, fchown, lchown, symlink,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use tempfile::TempPath;

pub(super) struct Local;

/// Runs a call on a path, and names both in its error.
async fn blocking<T: Send + 'static>(
    verb: &str,
    path: &Path,
    call: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let owned = path.to_owned();
    tokio::task::spawn_blocking(move || call(&owned))
        .await?
        .with_context(|| format!("cannot {verb} '{}'", escape_path(path)))
}

fn info(found: &Metadata) -> io::Result<Info> {
    let kind = match found.file_type() {
        kind if kind.is_file() => FileType::File,
        kind if kind.is_dir() => FileType::Directory,
        kind if kind.is_symlink() => FileType::Symlink,
        _ => FileType::Special,
    };
    Ok(Info {
        kind,
        size: found.len(),
        is_sparse: found.blocks().saturating_mul(512) < found.len(),
        identity: (found.ino(), found.created().ok()),
        kept: Kept {
            permissions: found.mode() & 0o7777,
            modified: found.modified()?,
            owner: Some((found.uid(), found.gid())),
        },
    })
}

/// Sets the attributes of `path` itself. The owner comes first, because a change of it clears setuid.
fn apply(path: &Path, kept: Kept, is_link: bool) -> io::Result<()> {
    kept.owner.map_or(Ok(()), |(uid, gid)| lchown(path, Some(uid), Some(gid)))?;
    if !is_link {
        fs::set_permissions(path, Permissions::from_mode(kept.permissions))?;
    }
    let last_modification = match kept.modified.duration_since(UNIX_EPOCH) {
        Ok(after) => Timespec::try_from(after),
        Err(before) => Timespec::try_from(before.duration()).map(|before| -before),
    };
    let last_access = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    let times = Timestamps { last_access, last_modification: last_modification.map_err(io::Error::other)? };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn temporary() -> tempfile::Builder<'static, 'static> {
    let mut builder = tempfile::Builder::new();
    builder.prefix(TEMPORARY_PREFIX);
    builder
}

impl Store for Local {
    type Reader = Source;
    type Writer = Temporary;

    async fn stat(&self, path: &Path, follows: bool) -> Result<Option<Info>> {
        let stat = move |path: &Path| match if follows { path.metadata() } else { path.symlink_metadata() } {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => info(&found?).map(Some),
        };
        blocking("stat", path, stat).await
    }

    async fn list(&self, path: &Path) -> Result<Vec<(OsString, Option<Info>)>> {
        let described =
            |entry: fs::DirEntry| (entry.file_name(), entry.metadata().and_then(|found| info(&found)).ok());
        blocking("list", path, move |path| path.read_dir()?.map(|entry| entry.map(described)).collect()).await
    }

    async fn read_link(&self, path: &Path) -> Result<PathBuf> {
        blocking("read the link", path, Path::read_link).await
    }

    async fn open(&self, path: &Path) -> Result<Source> {
        Ok(Source {
            file: Arc::new(blocking("open", path, |path| File::open(path)).await?),
            path: path.to_owned(),
            is_stream: false,
        })
    }

    async fn xattr(&self, path: &Path, name: &'static str) -> Result<Option<Vec<u8>>> {
        let read = move |path: &Path| {
            let mut value = Vec::with_capacity(protocol::meta::XATTR_VALUE_MAX);
            match rustix::fs::getxattr(path, name, rustix::buffer::spare_capacity(&mut value)) {
                Err(Errno::NODATA | Errno::NOTSUP | Errno::ACCESS) => Ok(None),
                read => Ok(read.map(|_| Some(value))?),
            }
        };
        blocking("read an attribute of", path, read).await
    }

    async fn create_dir(&self, path: &Path, is_topmost: bool) -> Result<bool> {
        let create = move |path: &Path| match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Ok(()) if is_topmost => {
                // Not every file system has extended attributes.
                _ = rustix::fs::lsetxattr(path, UNFINISHED_XATTR, b"", XattrFlags::empty());
                Ok(true)
            }
            created => created.map(|()| true),
        };
        blocking("create the directory", path, create).await
    }

    async fn unmark_dir(&self, path: &Path) -> Result<()> {
        let remove = |path: &Path| match rustix::fs::lremovexattr(path, UNFINISHED_XATTR) {
            Err(Errno::NODATA | Errno::NOTSUP) => Ok(()),
            removed => Ok(removed?),
        };
        blocking("change the attributes of", path, remove).await
    }

    async fn finish_dir(&self, path: &Path, kept: Kept) -> Result<()> {
        blocking("change the attributes of", path, move |path| apply(path, kept, false)).await
    }

    async fn create_link(&self, path: &Path, target: &Path, kept: Kept) -> Result<()> {
        let target = target.to_owned();
        let create = move |path: &Path| {
            let link = temporary().make_in(parent_of(path), |name| symlink(&target, name))?.into_temp_path();
            apply(&link, kept, true)?;
            Ok(link.persist(path)?)
        };
        blocking("create the link", path, create).await
    }

    async fn create(&self, path: &Path) -> Result<Temporary> {
        let (file, name) =
            blocking("create", path, |path| temporary().tempfile_in(parent_of(path))).await?.into_parts();
        Ok(Temporary { file: Arc::new(file), name, path: path.to_owned() })
    }
}

pub(super) struct Source {
    file: Arc<File>,
    path: PathBuf,
    /// It is read in sequence from its position, as a pipe has to be.
    is_stream: bool,
}

impl Source {
    pub(super) fn stream(file: File, path: &Path) -> Self {
        Self { file: Arc::new(file), path: path.to_owned(), is_stream: true }
    }

    pub(super) fn into_stream(self) -> Self {
        Self { is_stream: true, ..self }
    }
}

impl Reader for Source {
    async fn data_after(&self, offset: u64) -> Result<Range<u64>> {
        let file = self.file.clone();
        let seek = move |_: &Path| match rustix::fs::seek(&file, SeekFrom::Data(offset)) {
            Err(Errno::NXIO) => file.metadata().map(|found| found.len()..found.len()),
            start => Ok(start?..rustix::fs::seek(&file, SeekFrom::Hole(start?))?),
        };
        blocking("seek in", &self.path, seek).await
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Bytes> {
        let (file, is_stream) = (self.file.clone(), self.is_stream);
        let read = move |_: &Path| {
            if !is_stream {
                rustix::fs::seek(&file, SeekFrom::Start(offset))?;
            }
            let mut bytes = Vec::with_capacity(length);
            (&*file).take(length as u64).read_to_end(&mut bytes)?;
            Ok(bytes.into())
        };
        blocking("read", &self.path, read).await
    }
}

pub(super) struct Temporary {
    file: Arc<File>,
    name: TempPath,
    path: PathBuf,
}

impl Writer for Temporary {
    async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        let file = self.file.clone();
        blocking("write", &self.path, move |_| file.write_all_at(&data, offset)).await
    }

    async fn set_len(&self, size: u64) -> Result<()> {
        let file = self.file.clone();
        blocking("extend", &self.path, move |_| file.set_len(size)).await
    }

    async fn publish(self, kept: Option<Kept>) -> Result<()> {
        let Self { file, name, path } = self;
        let publish = move |path: &Path| {
            kept.map_or(Ok(()), |kept| apply(&name, kept, false))?;
            if let Some(old) = path.symlink_metadata().ok().filter(Metadata::is_file)
                && kept.is_none_or(|kept| kept.owner.is_none())
            {
                // Only root can give a file away.
                _ = fchown(&file, Some(old.uid()), Some(old.gid()))
                    .or_else(|_| fchown(&file, None, Some(old.gid())));
            }
            // A power cut must not take the old contents and the new ones.
            if path.symlink_metadata().is_ok() {
                file.sync_data()?;
            }
            Ok(name.persist(path)?)
        };
        blocking("write", &path, publish).await
    }
}
