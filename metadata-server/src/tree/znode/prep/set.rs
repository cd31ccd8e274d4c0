//! Changing a znode's data, ACL or counters, and checking its version.

use super::create::{add_data_file, next_sequence};
use super::log::{note_data, note_if_exported};
use super::opening::{self, note_opened};
use super::sweep::schedule_sweep_of;
use super::{Caller, Result, check_version, mode_for, put_znode, served_tree};
use crate::state::{self, Inode, encode, key};
use crate::tree::Prep;
use crate::tree::znode::record::Access;
use crate::tree::znode::system;
use crate::tree::znode::tree::Node;
use bytes::Bytes;
use protocol::znode::{Acl, Error, Outcome, Stat, ZXID_MAX, acl, path};
use protocol::{SessionId, Timestamp};

/// A session that has no lease.
const NO_SESSION: SessionId = SessionId(0);

/// The znode to change, on which the caller has `right`.
fn target(prep: &Prep<'_>, caller: Caller<'_>, path: &str, right: u32) -> Result<(Node, Stat)> {
    if system::is_builtin(path) {
        return Err(Error::NoAuth.into());
    }
    let tree = served_tree(prep)?;
    let node = tree.resolve(path)?;
    tree.rights(&node)?.check(right, caller.ids)?;
    let stat = tree.stat(&node)?;
    Ok((node, stat))
}

fn changed(prep: &Prep<'_>, node: &Node) -> Result<Outcome> {
    Ok(Outcome::Changed(served_tree(prep)?.stat(node)?))
}

pub(super) fn check_znode(prep: &Prep<'_>, caller: Caller<'_>, path: &str, version: i32) -> Result<Outcome> {
    check_path(path)?;
    let found = if system::is_builtin(path) { 0 } else { target(prep, caller, path, acl::READ)?.1.version };
    check_version(version, found).map(|()| Outcome::Checked)
}

pub(super) fn set_data(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    path: &str,
    data: Option<&Bytes>,
    version: i32,
) -> Result<Outcome> {
    check_path(path)?;
    let (mut node, stat) = target(prep, caller, path, acl::WRITE)?;
    check_version(version, stat.version)?;
    let bytes = data.cloned().unwrap_or_default();
    if !node.is_regular() {
        return Err(Error::SpecialFile.into());
    }
    served_tree(prep)?.check_size(bytes.len())?;
    let was_null = std::mem::replace(&mut node.znode.is_null, data.is_none());
    if node.inode.is_directory() {
        match served_tree(prep)?.data_file(&node.inode)? {
            Some(mut file) => overwrite(prep, &mut file, bytes)?,
            None if bytes.is_empty() => {}
            None => {
                let is_public = node.inode.attr.mode & libc::S_IROTH != 0;
                let access = if is_public { Access::Open } else { Access::Inherited };
                add_data_file(prep, &mut node.inode, &access, bytes)?;
            }
        }
        directory_data_changed(prep, &mut node, path)?;
    } else {
        overwrite(prep, &mut node.inode, bytes)?;
        if was_null != node.znode.is_null {
            put_znode(prep, &node);
        }
        note_data(prep, path.into(), &node)?;
    }
    changed(prep, &node)
}

/// Counts a change of a directory's `.znode` as one of the directory.
pub(super) fn directory_data_changed(prep: &mut Prep<'_>, directory: &mut Node, path: &str) -> Result<()> {
    directory.inode.modified = prep.revision;
    directory.inode.data_version += 1;
    directory.znode.data_time = Some(prep.time);
    prep.put_inode(&directory.inode);
    put_znode(prep, directory);
    note_data(prep, path.into(), directory)
}

/// Replaces a file's contents, as one version.
fn overwrite(prep: &mut Prep<'_>, file: &mut Inode, data: Bytes) -> Result<()> {
    clear_contents(prep, file)?;
    put_contents(prep, file, data);
    prep.kill_privileges(file)?;
    prep.touch(file);
    prep.put_inode(file);
    Ok(())
}

/// Replaces the contents of a file anywhere in the tree, as one version.
pub(crate) fn replace_contents(prep: &mut Prep<'_>, file: &mut Inode, data: Bytes) -> state::Result<()> {
    overwrite(prep, file, data)?;
    note_if_exported(prep, file)
}

/// Empties a file without counting that as a change. Write leases are recalled.
pub(super) fn clear_contents(prep: &mut Prep<'_>, file: &mut Inode) -> Result<()> {
    // Any other file never had a write lease or an object.
    if file.chunked || !file.truncations.is_empty() {
        let counted = (file.attr.mtime, file.modified, file.data_version);
        prep.resize(NO_SESSION, file, 0)?;
        (file.attr.mtime, file.modified, file.data_version) = counted;
    }
    if file.attr.size > 0 {
        prep.draft.delete(key::inline(file.attr.inode));
        file.attr.size = 0;
    }
    Ok(())
}

/// Fills an empty file. The caller writes its inode.
pub(super) fn put_contents(prep: &mut Prep<'_>, file: &mut Inode, data: Bytes) {
    assert!(!file.chunked && file.attr.size == 0, "the file is empty");
    (file.attr.size, file.data_revision) = (data.len() as u64, prep.revision);
    file.set_allocated(file.attr.size);
    if !data.is_empty() {
        prep.draft.put(key::inline(file.attr.inode), data);
    }
}

pub(super) fn set_acl(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    path: &str,
    list: &[Acl],
    version: i32,
) -> Result<Outcome> {
    check_path(path)?;
    let access = Access::of(acl::normalize(list, caller.ids)?);
    let (mut node, stat) = target(prep, caller, path, acl::ADMIN)?;
    check_version(version, stat.aversion)?;
    if !node.is_regular() {
        return Err(Error::SpecialFile.into());
    }
    let veil = opening::veil(prep, &node)?;
    if let Some(mut file) = served_tree(prep)?.data_file(&node.inode)? {
        set_mode(prep, &mut file, &access);
    }
    node.inode.acl_version += 1;
    set_mode(prep, &mut node.inode, &access);
    node.znode.access = access;
    put_znode(prep, &node);
    note_opened(prep, &node, path, veil)?;
    changed(prep, &node)
}

fn set_mode(prep: &mut Prep<'_>, inode: &mut Inode, access: &Access) {
    let kept = if inode.is_directory() { inode.attr.mode & (libc::S_ISGID | libc::S_ISVTX) } else { 0 };
    (inode.attr.mode, inode.attr.ctime) = (kept | mode_for(access, inode.is_directory()), prep.time);
    prep.put_inode(inode);
}

pub(super) fn restore_stat(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    path: &str,
    original: &Stat,
) -> Result<Outcome> {
    check_path(path)?;
    if !acl::is_superuser(caller.ids) {
        return Err(Error::NoAuth.into());
    }
    let (mut node, stat) = target(prep, caller, path, acl::ADMIN)?;
    let (inode, counter) = (&mut node.inode, |version: i32| u64::from(version as u32 & 0x7fff_ffff));
    // Sequence numbers never go back, whatever the original says.
    inode.children_version += 2 * (next_sequence(original) - next_sequence(&stat)).max(0) as u64;
    (inode.data_version, inode.acl_version) = (counter(original.version), counter(original.aversion));
    inode.attr.btime = timestamp(original.ctime);
    match inode.is_directory() {
        true => node.znode.data_time = Some(timestamp(original.mtime)),
        false => inode.attr.mtime = timestamp(original.mtime),
    }
    schedule_sweep_of(prep, &mut node);
    prep.put_inode(&node.inode);
    put_znode(prep, &node);
    changed(prep, &node)
}

fn check_import(caller: Caller<'_>) -> Result<()> {
    if acl::is_superuser(caller.ids) { Ok(()) } else { Err(Error::NoAuth.into()) }
}

/// Gives this transaction, which has changed nothing yet, a revision above `zxid`.
pub(super) fn advance(prep: &mut Prep<'_>, caller: Caller<'_>, zxid: u64) -> Result<Outcome> {
    check_import(caller)?;
    if zxid > ZXID_MAX {
        return Err(Error::TooLarge.into());
    }
    if zxid >= prep.revision {
        prep.draft.put(vec![key::SKIP], encode(&(prep.revision - 1)));
        prep.revision = zxid + 1;
    }
    Ok(Outcome::Checked)
}

pub(super) fn restore_zxids(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    path: &str,
    original: &Stat,
) -> Result<Outcome> {
    check_path(path)?;
    check_import(caller)?;
    let (mut node, _) = target(prep, caller, path, acl::ADMIN)?;
    let zxids = [original.czxid, original.mzxid, original.pzxid];
    if zxids.iter().any(|zxid| *zxid >= prep.revision) {
        return Err(Error::BadVersion.into());
    }
    [node.inode.created, node.inode.modified, node.inode.children] = zxids;
    prep.put_inode(&node.inode);
    changed(prep, &node)
}

fn check_path(path: &str) -> Result<()> {
    if path::is_legal(path) { Ok(()) } else { Err(Error::BadPath.into()) }
}

fn timestamp(ms: i64) -> Timestamp {
    Timestamp { seconds: ms.div_euclid(1000), nanoseconds: ms.rem_euclid(1000) as u32 * 1_000_000 }
}
