//! Paths as users give them: on a mount of this machine, or from the root of the file system.

use anyhow::{Context as _, bail};
use fs_client::client::path::descend;
use fs_client::fuse::mountinfo;
use fs_client::meta::{MetaClient, MetaFailure};
use protocol::coordination::watch::{PATH_BYTES_MAX, join, normalize};
use protocol::meta::{MetaReply, ReadOp};
use protocol::text::{escape, escape_path};
use protocol::{EntryName, Errno, FileKind, InodeId, snapshot};
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// The normalized path from the root of the file system. It need not exist.
pub(crate) async fn in_tree(meta: &MetaClient, given: &Path) -> anyhow::Result<Vec<u8>> {
    let path = match on_mount(given) {
        Some((directory, rest)) => {
            // The mount of a snapshot shows the inode numbers of live directories.
            if std::path::absolute(given)?.ancestors().nth(rest.iter().count()).is_some_and(is_in_snapshot) {
                bail!("{} is in a snapshot; name the live directory", escape_path(given));
            }
            let above = mounted_path(meta, &directory).await;
            let context = || format!("{} is on a zabfs mount, but not in this cluster", escape_path(given));
            join(&above.with_context(context)?, rest.as_os_str().as_bytes())
        }
        None => given.as_os_str().as_bytes().to_vec(),
    };
    normalize(&path).with_context(|| {
        format!(
            "{} is neither on a zabfs mount nor a path from the root of the file system: that starts with '/', and has no \
             '..' and at most {PATH_BYTES_MAX} bytes",
            escape_path(given)
        )
    })
}

/// Where a local path is in the file system, if it is on a mount of this cluster.
pub(crate) async fn on_this_cluster(meta: &MetaClient, local: &Path) -> Option<Vec<u8>> {
    on_mount(local)?;
    in_tree(meta, local).await.ok()
}

pub(crate) fn is_in_snapshot(local: &Path) -> bool {
    rustix::fs::getxattr(local, fs_client::snapshot::MARK_XATTR, &mut [0u8; 0]).is_ok()
}

/// As [`in_tree`], for a path whose missing directories will be made. It warns if the user may mean a local one.
pub(crate) async fn new_in_tree(meta: &MetaClient, given: &Path) -> anyhow::Result<Vec<u8>> {
    let path = in_tree(meta, given).await?;
    if let Some((above, _)) =
        split(&path).filter(|_| !is_on_mount(given) && given.parent().is_some_and(Path::is_dir))
        && directory_at(meta, above).await.is_err()
    {
        eprintln!(
            "zabfs: warning: {} is on no zabfs mount, so it is made inside the cluster, not on this machine",
            escape(&path)
        );
    }
    Ok(path)
}

pub(crate) fn is_on_mount(local: &Path) -> bool {
    on_mount(local).is_some()
}

/// The deepest existing directory of a local path if that is on a zabfs mount, and the rest of the path.
fn on_mount(given: &Path) -> Option<(Metadata, PathBuf)> {
    let path = std::path::absolute(given).ok()?;
    let (above, directory) = path.ancestors().enumerate().find_map(|(index, above)| {
        // The directories of a snapshot have numbers that only their mount knows.
        if above.iter().any(|name| name == ".snap") {
            return None;
        }
        // A symbolic link at the end is meant itself.
        let found = if index == 0 { above.symlink_metadata() } else { above.metadata() };
        Some((above, found.ok().filter(Metadata::is_dir)?))
    })?;
    let is_its_mount = |mount: &mountinfo::MountInfo| {
        mount.is_zabfs() && rustix::fs::makedev(mount.major, mount.minor) == directory.dev()
    };
    let rest = path.strip_prefix(above).ok()?.to_owned();
    mountinfo::all().ok()?.iter().any(is_its_mount).then_some((directory, rest))
}

/// The mount may be another cluster's, so the directory is recognized by number and times.
async fn mounted_path(meta: &MetaClient, local: &Metadata) -> anyhow::Result<Vec<u8>> {
    let inode = InodeId(local.ino());
    let (MetaReply::Attr(attr), MetaReply::Bytes(path)) =
        (meta.read(ReadOp::Getattr(inode)).await?, meta.read(ReadOp::Path(inode)).await?)
    else {
        bail!(crate::admin_client::WRONG_KIND)
    };
    let is_same = match local.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok()) {
        Some(born) => {
            (born.as_secs() as i64, born.subsec_nanos()) == (attr.btime.seconds, attr.btime.nanoseconds)
        }
        // Kernels before 6.6 do not ask FUSE for the birth time.
        None => (local.atime(), local.atime_nsec()) == (attr.atime.seconds, attr.atime.nanoseconds.into()),
    };
    if !is_same || attr.kind != FileKind::Directory {
        bail!("inode {inode} is another one there");
    }
    Ok(path)
}

/// The directory and last name of a normalized path; `None` for the root.
pub(crate) fn split(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let slash = path.iter().rposition(|byte| *byte == b'/').filter(|_| path != b"/")?;
    Some((&path[..slash.max(1)], &path[slash + 1..]))
}

/// The directory at a normalized path. Symbolic links are not followed.
pub(crate) async fn directory_at(meta: &MetaClient, path: &[u8]) -> Result<InodeId, MetaFailure> {
    let lookup = async |parent: &InodeId, name: &EntryName| {
        let op = ReadOp::Lookup { parent: *parent, name: name.clone() };
        match meta.read(op).await? {
            MetaReply::Entry(attr) if attr.kind == FileKind::Directory => Ok(attr.inode),
            MetaReply::Entry(_) => Err(Errno::ENOTDIR.into()),
            _ => Err(MetaFailure::Unexpected("a lookup")),
        }
    };
    descend(InodeId::ROOT, path, lookup, |_, error| Errno::from(error).into()).await
}

/// The same for administrators. It does not end the session of a silent mount that has deferred changes on the way.
async fn locate(meta: &MetaClient, path: &[u8]) -> Result<InodeId, MetaFailure> {
    let lookup = async |parent: &InodeId, name: &EntryName| match meta
        .snapshot(snapshot::Request::Locate { parent: *parent, name: name.clone() })
        .await?
    {
        snapshot::Reply::Located(directory) => Ok(directory),
        _ => Err(MetaFailure::Unexpected("a lookup")),
    };
    descend(InodeId::ROOT, path, lookup, |_, error| Errno::from(error).into()).await
}

/// The directory that a user names, with its path from the root of the file system.
pub(crate) async fn directory(meta: &MetaClient, given: &Path) -> anyhow::Result<(Vec<u8>, InodeId)> {
    let path = in_tree(meta, given).await?;
    let found = match meta.is_administrator() {
        true => locate(meta, &path).await,
        false => directory_at(meta, &path).await,
    };
    let directory = found.with_context(|| format!("the file system has no directory {}", escape(&path)))?;
    Ok((path, directory))
}
