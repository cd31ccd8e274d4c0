//! The cluster as an end of a copy.

use super::store::{
    ACL_XATTR, Info, Kept, Reader, Store, TEMPORARY_PREFIX, UNFINISHED_XATTR, Writer, parent_of,
};
use anyhow::Result;
use bytes::Bytes;
use fs_client::client::{self, Client, File, Metadata, OpenOptions, SetAttributes, SetXattr};
use std::ffi::OsString;
use std::hash::{BuildHasher as _, RandomState};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Locked while a directory is created and marked. An interrupted command waits for it before it closes its session.
pub(super) static MARKING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

fn info(found: Metadata) -> Info {
    Info {
        kind: found.file_type(),
        size: found.size(),
        is_sparse: found.blocks().saturating_mul(512) < found.size(),
        identity: (found.ino(), Some(found.created())),
        kept: Kept {
            permissions: found.permissions(),
            modified: found.modified(),
            owner: Some((found.uid(), found.gid())),
        },
    }
}

/// All but the permissions, which a symbolic link cannot be given.
fn changes(kept: Kept) -> SetAttributes {
    let changes = SetAttributes::new().modified(kept.modified);
    kept.owner.map_or(changes.clone(), |(uid, gid)| changes.uid(uid).gid(gid))
}

/// Accepts the removal of an extended attribute that did not exist.
fn unless_absent(removed: client::Result<()>) -> client::Result<()> {
    removed.or_else(|error| if error.errno() == libc::ENODATA { Ok(()) } else { Err(error) })
}

/// Has `create` make the name `path`. If that exists it makes another name, which then replaces it.
async fn create_or_replace(
    client: &Client,
    path: &Path,
    create: impl AsyncFn(&Path) -> client::Result<()>,
) -> Result<()> {
    match create(path).await {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => return Ok(created?),
    }
    let temporary =
        parent_of(path).join(format!("{TEMPORARY_PREFIX}{:016x}", RandomState::new().hash_one(path)));
    create(&temporary).await?;
    let renamed = client.rename(&temporary, path).await;
    if renamed.is_err() {
        let _ = client.remove_file(&temporary).await;
    }
    Ok(renamed?)
}

impl Store for Client {
    type Reader = File;
    type Writer = Unnamed;

    async fn stat(&self, path: &Path, follows: bool) -> Result<Option<Info>> {
        match if follows { self.metadata(path).await } else { self.symlink_metadata(path).await } {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => Ok(Some(info(found?))),
        }
    }

    async fn list(&self, path: &Path) -> Result<Vec<(OsString, Option<Info>)>> {
        let (mut listing, mut entries) = (self.read_dir(path).await?, Vec::new());
        while let Some(entry) = listing.next_entry().await? {
            entries.push((entry.file_name().to_owned(), entry.metadata().map(info)));
        }
        Ok(entries)
    }

    async fn read_link(&self, path: &Path) -> Result<PathBuf> {
        Ok(client::Dir::read_link(self, path).await?)
    }

    async fn open(&self, path: &Path) -> Result<File> {
        Ok(client::Dir::open(self, path, OpenOptions::new().read(true)).await?)
    }

    async fn xattr(&self, path: &Path, name: &'static str) -> Result<Option<Vec<u8>>> {
        match client::Dir::xattr(self, path, name).await {
            Err(error) if matches!(error.errno(), libc::ENODATA | libc::EOPNOTSUPP | libc::EACCES) => {
                Ok(None)
            }
            value => Ok(Some(value?)),
        }
    }

    async fn create_dir(&self, path: &Path, is_topmost: bool) -> Result<bool> {
        let (client, path, marking) = (self.clone(), path.to_owned(), MARKING.lock().await);
        let create = async move {
            let _marking = marking;
            match client.create_dir_with_mode(&path, 0o700).await {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
                Ok(()) if is_topmost => {
                    client.set_xattr(&path, UNFINISHED_XATTR, [], SetXattr::Either).await.map(|()| true)
                }
                created => created.map(|()| true),
            }
        };
        Ok(tokio::task::spawn_local(create).await??)
    }

    async fn unmark_dir(&self, path: &Path) -> Result<()> {
        Ok(unless_absent(self.remove_xattr(path, UNFINISHED_XATTR).await)?)
    }

    async fn finish_dir(&self, path: &Path, kept: Kept) -> Result<()> {
        Ok(self.set_attributes(path, changes(kept).permissions(kept.permissions)).await?)
    }

    async fn create_link(&self, path: &Path, target: &Path, kept: Kept) -> Result<()> {
        create_or_replace(self, path, async |path| self.symlink(target, path).await).await?;
        Ok(self.set_symlink_attributes(path, changes(kept)).await?)
    }

    async fn create(&self, path: &Path) -> Result<Unnamed> {
        Ok(Unnamed {
            file: self.create_unnamed(parent_of(path), 0o666).await?,
            client: self.clone(),
            path: path.to_owned(),
        })
    }
}

impl Reader for File {
    async fn data_after(&self, offset: u64) -> Result<Range<u64>> {
        if let Some(start) = self.seek_data(offset).await?
            && let Some(end) = self.seek_hole(start).await?
        {
            return Ok(start..end);
        }
        Ok(self.metadata().await.map(|found| found.size()..found.size())?)
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Bytes> {
        Ok(self.read_at(offset, length).await?)
    }
}

pub(super) struct Unnamed {
    client: Client,
    file: File,
    path: PathBuf,
}

impl Unnamed {
    /// Takes over the owner and the group of the file that this one replaces, as far as the user may.
    async fn inherit(&self, with_permissions: bool) -> client::Result<()> {
        let old = match self.client.symlink_metadata(&self.path).await {
            Ok(old) if old.is_file() => old,
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => return Ok(()),
        };
        let new = self.file.metadata().await?;
        let attempt = async |change| match self.file.set_attributes(change).await {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
            changed => changed.map(|()| true),
        };
        let has_group = new.gid() == old.gid() || attempt(SetAttributes::new().gid(old.gid())).await?;
        if with_permissions {
            match client::Dir::xattr(&self.client, &self.path, ACL_XATTR).await {
                Err(error) if error.errno() == libc::ENODATA => {
                    unless_absent(self.file.remove_xattr(ACL_XATTR).await)?
                }
                acl => self.file.set_xattr(ACL_XATTR, acl?, SetXattr::Either).await?,
            }
            // Another group gets no more than all users had.
            let allowed = if has_group { 0o777 } else { 0o707 | (old.permissions() & 0o7) << 3 };
            self.file.set_attributes(SetAttributes::new().permissions(old.permissions() & allowed)).await?;
        }
        if new.uid() != old.uid() {
            attempt(SetAttributes::new().uid(old.uid())).await?;
        }
        Ok(())
    }
}

impl Writer for Unnamed {
    async fn write(&self, offset: u64, data: Bytes) -> Result<()> {
        Ok(self.file.write_at(offset, data).await?)
    }

    async fn set_len(&self, size: u64) -> Result<()> {
        Ok(self.file.set_len(size).await?)
    }

    async fn publish(self, kept: Option<Kept>) -> Result<()> {
        if let Some(kept) = kept {
            self.file.set_attributes(changes(kept).permissions(kept.permissions)).await?;
        }
        let link = async |path: &Path| {
            if path != self.path && kept.is_none_or(|kept| kept.owner.is_none()) {
                self.inherit(kept.is_none()).await?;
            }
            self.file.link(&self.client, path).await
        };
        create_or_replace(&self.client, &self.path, link).await?;
        Ok(self.file.close().await?)
    }
}
