//! The rules of cp(1) for named links and for permissions.

use super::store::{ACL_XATTR, Info, Kept, Store, parent_of};
use anyhow::{Context as _, Result, bail};
use fs_client::client::FileType;
use protocol::posix_acl::Acl;
use protocol::text::escape_path;
use std::path::{Path, PathBuf};

/// Most symbolic links in a row, as in the kernel.
const LINKS_MAX: usize = 40;

/// The file that a write to `named` would reach.
pub(super) async fn resolve(store: &impl Store, named: &Path) -> Result<PathBuf> {
    // The kernel may refuse to follow another user's link in a sticky directory.
    store.stat(named, true).await?;
    let mut path = named.to_owned();
    for _ in 0..=LINKS_MAX {
        match store.stat(&path, false).await?.map(|found| found.kind) {
            Some(FileType::Symlink) => path = parent_of(&path).join(store.read_link(&path).await?),
            None if path != named => bail!("'{}' is a symbolic link that leads nowhere", escape_path(named)),
            Some(FileType::Special) => bail!("'{}' is a FIFO, a socket or a device", escape_path(named)),
            _ => return Ok(path),
        }
    }
    bail!("'{}' leads through too many symbolic links", escape_path(named))
}

/// Whether a path names an open descriptor, so that its link is of no use as a copy.
pub(super) fn is_descriptor(path: &Path) -> bool {
    ["/dev/stdin", "/dev/stdout", "/dev/stderr"].map(Path::new).contains(&path)
        || ["/dev/fd", "/proc/self/fd"].map(Path::new).contains(&parent_of(path))
}

/// The attributes of a copy of this source.
pub(super) async fn kept(
    store: &impl Store,
    (path, info): (&Path, &Info),
    keeps_owners: bool,
) -> Result<Kept> {
    let mut kept = info.kept;
    // With an ACL, the group bits are its mask. The copy has no ACL, so they must be the group's own rights.
    let favours_group = (kept.permissions >> 3) & !kept.permissions & 0o7 != 0;
    if favours_group && let Some(value) = store.xattr(path, ACL_XATTR).await? {
        let (acl, nobody) = (Acl::decode(&value).context("its ACL is malformed")?, u32::MAX);
        let denied =
            [1, 2, 4].into_iter().filter(|right| !acl.grants(nobody, |gid| gid == nobody, nobody, *right));
        kept.permissions &= !(denied.sum::<u32>() << 3);
    }
    if !keeps_owners {
        kept.owner = None;
        // The new owner must not lend its identity to a program by accident.
        kept.permissions &= !if info.kind == FileType::File { libc::S_ISUID | libc::S_ISGID } else { 0 };
    }
    Ok(kept)
}

/// Gives a new directory its attributes. It keeps an inherited setgid bit, unless it gets its source's owner.
pub(super) async fn finish_directory(
    store: &impl Store,
    path: &Path,
    mut kept: Kept,
    is_marked: bool,
) -> Result<()> {
    if kept.owner.is_none() {
        kept.permissions |=
            store.stat(path, false).await?.map_or(0, |found| found.kept.permissions & libc::S_ISGID);
    }
    if !is_marked {
        return store.finish_dir(path, kept).await;
    }
    // The mark goes last, which takes the right to write.
    store.finish_dir(path, Kept { permissions: kept.permissions | libc::S_IWUSR, ..kept }).await?;
    store.unmark_dir(path).await?;
    if kept.permissions & libc::S_IWUSR == 0 { store.finish_dir(path, kept).await } else { Ok(()) }
}
