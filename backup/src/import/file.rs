//! Writing the contents and attributes of one inode through the client library.

use super::entry::Entry;
use crate::send::contents::PIECE_BYTES;
use crate::step::{Attributes, Node};
use anyhow::{Result, ensure};
use fs_client::client::{Dir, Metadata, OpenOptions, SetAttributes, SetXattr};
use protocol::Timestamp;
use rustix::fs::{self, OFlags, SeekFrom};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(super) const CHANGED: &str = "it was changed in the cluster since the import began, and stays";

pub(super) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// A stream's time as the client library takes it.
#[doc(hidden)]
pub fn system_time(time: Timestamp) -> SystemTime {
    let seconds = Duration::from_secs(time.seconds.unsigned_abs());
    let whole =
        if time.seconds < 0 { UNIX_EPOCH.checked_sub(seconds) } else { UNIX_EPOCH.checked_add(seconds) };
    whole
        .and_then(|whole| whole.checked_add(Duration::from_nanos(time.nanoseconds.into())))
        .unwrap_or(UNIX_EPOCH)
}

pub(super) async fn find(parent: &Dir, name: &Path) -> Result<Option<Metadata>> {
    match parent.symlink_metadata(name).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Creates an empty inode, unless an earlier run has. A regular file has the mode 0 until it is whole.
pub(super) async fn create(parent: &Dir, entry: &Entry) -> Result<Metadata> {
    let name = entry.name();
    if let Some(found) = find(parent, name).await? {
        let is_own = match &entry.node {
            Node::File => {
                found.is_file()
                    && (found.permissions() == 0
                        || (found.size(), found.modified())
                            == (entry.size(), system_time(entry.attributes.mtime)))
            }
            Node::Directory => found.is_dir(),
            Node::Symlink(target) => parent.read_link(name).await.is_ok_and(|found| found == as_path(target)),
            Node::Special { .. } => !found.is_file() && !found.is_dir() && !found.is_symlink(),
        };
        ensure!(is_own, CHANGED);
        return Ok(found);
    }
    match &entry.node {
        Node::File => {
            parent.open(name, OpenOptions::new().write(true).create_new(true).mode(0)).await?.close().await?
        }
        Node::Directory => parent.create_dir_with_mode(name, 0o700).await?,
        Node::Symlink(target) => parent.symlink(as_path(target), name).await?,
        Node::Special { format, device } => parent.create_special(name, *format, *device).await?,
    }
    Ok(parent.symlink_metadata(name).await?)
}

/// Whether an earlier run has written all of a file. Fails if it has bytes that are not the mirror's.
pub(super) async fn is_whole(parent: &Dir, entry: &Entry, found: &Metadata) -> Result<bool> {
    ensure!(found.size() <= entry.size(), CHANGED);
    let (mut is_whole, mut offset) = (found.size() == entry.size(), 0);
    // A small file was not synced, and may have met a power failure.
    if found.size() == 0 || (found.permissions() != 0 && entry.size() > PIECE_BYTES) {
        return Ok(is_whole);
    }
    let (source, file) =
        (entry.handle.open(OFlags::RDONLY)?, parent.open(entry.name(), OpenOptions::new().read(true)).await?);
    while let Some(start) = file.seek_data(offset).await? {
        let bytes = file.read_at(start, PIECE_BYTES as usize).await?;
        let mut wanted = vec![0; bytes.len()];
        source.read_exact_at(&mut wanted, start)?;
        ensure!(bytes.iter().zip(&wanted).all(|(found, wanted)| found == wanted || *found == 0), CHANGED);
        is_whole &= start == offset && bytes == wanted;
        offset = start + PIECE_BYTES;
    }
    Ok(is_whole && offset >= entry.size() && found.permissions() != 0)
}

/// Holes stay holes.
pub(super) async fn write(parent: &Dir, entry: &Entry) -> Result<()> {
    parent.set_symlink_attributes(entry.name(), SetAttributes::new().permissions(0)).await?;
    let (source, mut end) = (Arc::new(entry.handle.open(OFlags::RDONLY)?), 0);
    let file = parent
        .open(entry.name(), OpenOptions::new().write(true).truncate(true).follow_symlink(false))
        .await?;
    while end < entry.size() {
        let source = source.clone();
        let Some((start, bytes)) = tokio::task::spawn_blocking(move || read_piece(&source, end)).await??
        else {
            file.set_len(entry.size()).await?;
            break;
        };
        end = start + bytes.len() as u64;
        file.write_at(start, bytes).await?;
    }
    // A run that finds its mode trusts its bytes.
    if entry.size() > PIECE_BYTES {
        file.sync().await?;
    }
    Ok(file.close().await?)
}

/// The next data from an offset on, and where it begins.
fn read_piece(file: &std::fs::File, offset: u64) -> Result<Option<(u64, Vec<u8>)>> {
    let start = match fs::seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => return Ok(None),
        found => found?,
    };
    let mut bytes = vec![0; (fs::seek(file, SeekFrom::Hole(start))? - start).min(PIECE_BYTES) as usize];
    file.read_exact_at(&mut bytes, start)?;
    Ok(Some((start, bytes)))
}

/// In this order, since a change of the owner drops capabilities and setuid, and an ACL changes the mode. Returns false if a
/// symbolic link has extended attributes, which the library cannot set.
#[doc(hidden)]
pub async fn set_attributes(parent: &Dir, name: &Path, wanted: &Attributes) -> Result<bool> {
    let found = parent.symlink_metadata(name).await?;
    let mut first =
        SetAttributes::new().accessed(system_time(wanted.atime)).modified(system_time(wanted.mtime));
    if (found.uid(), found.gid()) != (wanted.uid, wanted.gid) {
        first = first.uid(wanted.uid).gid(wanted.gid);
    }
    parent.set_symlink_attributes(name, first).await?;
    if found.is_symlink() {
        return Ok(wanted.xattrs.is_empty());
    }
    for old in parent.list_xattrs(name).await? {
        if old != super::MARK && wanted.xattrs.iter().all(|(wanted, _)| wanted != old.as_bytes()) {
            parent.remove_xattr(name, old).await?;
        }
    }
    for (key, value) in &wanted.xattrs {
        parent.set_xattr(name, OsStr::from_bytes(key), value.clone(), SetXattr::Either).await?;
    }
    parent.set_symlink_attributes(name, SetAttributes::new().permissions(wanted.mode)).await?;
    Ok(true)
}
