//! Creating a znode, and turning a file into a directory for its first child.

use super::ephemerals::count_ephemeral;
use super::former::take_former;
use super::log::note_child;
use super::set::put_contents;
use super::sweep::schedule_sweep_of;
use super::{Caller, Result, forget_znode, mode_for, put_znode, served_tree, uncounted};
use crate::state::{Inode, RESERVED_NAME, key};
use crate::tree::Prep;
use crate::tree::znode::constant_name;
use crate::tree::znode::record::{Access, Znode};
use crate::tree::znode::system::{self, QUOTA_NAME, QUOTA_PATH};
use crate::tree::znode::tree::Node;
use bytes::Bytes;
use protocol::meta::NewNode;
use protocol::znode::path::{self, DATA_NAME, NAME_BYTES_MAX, SYSTEM_NAME};
use protocol::znode::{Acl, Error, EventKind, LISTING_BYTES_MAX, Lifetime, Outcome, Stat, TTL_MS_MAX, acl};
use protocol::{EntryName, FileKind};

/// The fields of [`Op::Create`](protocol::znode::Op::Create).
pub(super) struct New<'a> {
    pub(super) path: &'a str,
    pub(super) data: &'a Option<Bytes>,
    pub(super) acl: &'a [Acl],
    pub(super) lifetime: Lifetime,
    pub(super) is_sequential: bool,
}

pub(super) fn create_znode(prep: &mut Prep<'_>, caller: Caller<'_>, new: &New<'_>) -> Result<Outcome> {
    if matches!(new.lifetime, Lifetime::Ttl(ms) if !(1..=TTL_MS_MAX).contains(&ms)) {
        return Err(Error::BadTtl.into());
    }
    let (parent_path, prefix) = path::split(new.path).ok_or(Error::BadPath)?;
    let access =
        if acl::is_open(new.acl) { Access::Open } else { Access::of(acl::normalize(new.acl, caller.ids)?) };
    if !new.is_sequential && (new.path == "/" || system::is_builtin(new.path)) {
        return Err(Error::NodeExists.into());
    }
    match parent_path {
        QUOTA_PATH => make_quota_directory(prep)?,
        builtin if system::is_builtin(builtin) => return Err(Error::NoAuth.into()),
        _ => {}
    }
    let tree = served_tree(prep)?;
    let mut parent = tree.resolve(parent_path)?;
    tree.rights(&parent)?.check(acl::CREATE, caller.ids)?;
    let path = match new.is_sequential {
        true => format!("{}{:010}", new.path, next_sequence(&tree.stat(&parent)?)),
        false => new.path.to_owned(),
    };
    let name = &path[new.path.len() - prefix.len()..];
    let is_reserved = parent.id() == tree.top && name.as_bytes() == RESERVED_NAME;
    let is_long = name.len() > NAME_BYTES_MAX;
    if !path::is_legal(&path) || name == DATA_NAME || !path::fits(&path) || is_reserved {
        return Err(Error::BadPath.into());
    }
    let entry = entry_of(&path)?;
    if tree.entry(parent.id(), &entry)?.is_some() {
        return Err(Error::NodeExists.into());
    }
    if parent.inode.ephemeral_owner.is_some() {
        return Err(Error::NoChildrenForEphemerals.into());
    }
    if !parent.is_regular() {
        return Err(Error::SpecialFile.into());
    }
    if !parent.inode.is_directory() {
        parent = promote_file(prep, parent, parent_path)?;
    }
    // Whoever cannot list children cannot remove them.
    if parent.inode.attr.size.saturating_mul((name.len() as u64 + 4).max(32)) >= LISTING_BYTES_MAX as u64 {
        return Err(Error::TooLarge.into());
    }
    if is_long {
        prep.draft.put(key::long_name(parent.id(), &entry), name.to_owned().into());
    }
    take_former(prep, &path)?;
    let node = add_znode(prep, caller, &mut parent, (&entry, &path), access, new)?;
    note_child(prep, EventKind::Created, path.clone(), &node, &parent)?;
    Ok(Outcome::Created(path, served_tree(prep)?.stat(&node)?))
}

fn add_znode(
    prep: &mut Prep<'_>,
    caller: Caller<'_>,
    parent: &mut Node,
    (name, path): (&EntryName, &str),
    access: Access,
    new: &New<'_>,
) -> Result<Node> {
    let data = new.data.clone().unwrap_or_default();
    served_tree(prep)?.check_size(data.len())?;
    let mut inode = if new.lifetime == Lifetime::Container {
        let mut directory = add_inode(prep, &mut parent.inode, name, FileKind::Directory, &access)?;
        if !data.is_empty() {
            add_data_file(prep, &mut directory, &access, data)?;
        }
        directory
    } else {
        let mut file = add_inode(prep, &mut parent.inode, name, FileKind::File, &access)?;
        put_contents(prep, &mut file, data);
        file
    };
    if new.lifetime == Lifetime::Ephemeral {
        inode.ephemeral_owner = Some(caller.session);
        count_ephemeral(prep, caller.session, path, true)?;
        // An ephemeral znode is never renamed, and neither is a directory with entries.
        prep.draft.put(key::ephemeral(caller.session, inode.attr.inode), path.to_owned().into());
    }
    let znode = Znode { access, lifetime: new.lifetime, is_null: new.data.is_none(), ..Znode::default() };
    let mut node = Node { inode, znode, parent: parent.id() };
    schedule_sweep_of(prep, &mut node);
    prep.put_inode(&parent.inode);
    prep.put_inode(&node.inode);
    put_znode(prep, &node);
    Ok(node)
}

/// An inode with the directory's owner and group.
fn owned_inode(prep: &mut Prep<'_>, directory: &Inode, kind: FileKind, mode: u32) -> Result<Inode> {
    let (uid, gid) = (directory.attr.uid, directory.attr.gid);
    Ok(prep.new_inode(directory, &NewNode { kind, mode, uid, gid, rdev: 0, target: Vec::new() })?)
}

/// Makes an inode and its entry. The caller writes both inodes.
fn add_inode(
    prep: &mut Prep<'_>,
    directory: &mut Inode,
    name: &EntryName,
    kind: FileKind,
    access: &Access,
) -> Result<Inode> {
    let inode = owned_inode(prep, directory, kind, mode_for(access, kind == FileKind::Directory))?;
    directory.attr.nlink =
        directory.attr.nlink.checked_add(inode.is_directory().into()).ok_or(Error::TooLarge)?;
    let cookie = prep.next_cookie()?;
    prep.add_entry(directory, name, &inode, cookie);
    Ok(inode)
}

/// Gives a directory its `.znode`. The caller writes the directory.
pub(super) fn add_data_file(
    prep: &mut Prep<'_>,
    directory: &mut Inode,
    access: &Access,
    data: Bytes,
) -> Result<()> {
    let counted = (directory.children, directory.children_version);
    let mut file = add_inode(prep, directory, &constant_name(DATA_NAME), FileKind::File, access)?;
    (directory.children, directory.children_version) = counted;
    put_contents(prep, &mut file, data);
    prep.put_inode(&file);
    Ok(())
}

/// Replaces a file by a directory that is the same znode. The file becomes its `.znode`, unless it is empty.
fn promote_file(prep: &mut Prep<'_>, file: Node, path: &str) -> Result<Node> {
    let name = entry_of(path)?;
    let entry = served_tree(prep)?.entry(file.parent, &name)?.ok_or(Error::Damaged)?;
    let (mut above, old) = (prep.inode(file.parent)?, &file.inode);
    let searchable = old.attr.mode & 0o777 | (old.attr.mode & 0o444) >> 2;
    let mut directory = owned_inode(prep, &above, FileKind::Directory, searchable)?;
    (directory.attr.uid, directory.attr.gid, directory.attr.btime) =
        (old.attr.uid, old.attr.gid, old.attr.btime);

    let counted = (above.children, above.children_version);
    prep.remove_entry(&mut above, &name, entry);
    prep.add_entry(&mut above, &name, &directory, entry.cookie);
    (above.children, above.children_version) = counted;
    above.attr.nlink = above.attr.nlink.checked_add(1).ok_or(Error::TooLarge)?;
    prep.put_inode(&above);

    forget_znode(prep, &file);
    // A file that a mount may be writing is kept, although its committed size is 0.
    if old.attr.size == 0 && old.truncations.is_empty() && prep.open.holders(file.id()).is_empty() {
        prep.drop_link(file.id())?;
    } else {
        let cookie = prep.next_cookie()?;
        prep.add_entry(&mut directory, &constant_name(DATA_NAME), old, cookie);
        prep.put_inode(&Inode { parent: directory.attr.inode, ..old.clone() });
    }
    (directory.created, directory.modified, directory.children) = (old.created, old.modified, old.children);
    (directory.data_version, directory.children_version, directory.acl_version) =
        (old.data_version, old.children_version, old.acl_version);
    let znode = Znode { data_time: Some(old.attr.mtime), sweep_at: None, ..file.znode.clone() };
    let node = Node { inode: directory, znode, parent: file.parent };
    put_znode(prep, &node);
    Ok(node)
}

/// Makes `/zookeeper/quota` real, so that it can have children.
fn make_quota_directory(prep: &mut Prep<'_>) -> Result<()> {
    let mut id = served_tree(prep)?.top;
    for name in [SYSTEM_NAME, QUOTA_NAME].map(constant_name) {
        id = match served_tree(prep)?.entry(id, &name)? {
            Some(entry) => entry.inode,
            None => uncounted(prep, id, |prep| {
                let mut above = prep.directory(id)?;
                let inode = add_inode(prep, &mut above, &name, FileKind::Directory, &Access::Open)?;
                let made =
                    Node { inode, znode: Znode { access: Access::Open, ..Znode::default() }, parent: id };
                prep.put_inode(&above);
                prep.put_inode(&made.inode);
                put_znode(prep, &made);
                Ok(made.id())
            })?,
        };
    }
    Ok(())
}

/// The directory entry of the znode at `path`.
pub(super) fn entry_of(path: &str) -> Result<EntryName> {
    let (_, name) = path::split(path).ok_or(Error::BadPath)?;
    Ok(EntryName::new(path::entry_name(name).as_bytes()).map_err(|_| Error::BadPath)?)
}

/// The number of children that were ever created: `cversion` counts each of the deleted ones twice.
pub(super) fn next_sequence(parent: &Stat) -> i64 {
    i64::from(parent.cversion.wrapping_add(parent.num_children).cast_unsigned() / 2)
}
