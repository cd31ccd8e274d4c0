//! File operations on names in the export: what they may not do, and what they mean for its znodes.
//!
//! Nothing crosses the export's border, so an inode is inside or outside for its whole life.

use super::ephemerals::count_ephemeral;
use super::former::{put_former, take_former};
use super::log::{note_child, note_data};
use super::opening::change_mode;
use super::set::directory_data_changed;
use super::sweep::{child_removed, schedule_sweep_of};
use super::{Result, current_export, forget_znode, put_znode, served_tree, tree_at, uncounted};
use crate::cluster::interface::buffer_bytes;
use crate::state::{self, Dentry, Inode, PrepError, StoreError, View, key};
use crate::tree::Prep;
use crate::tree::znode::Fault;
use crate::tree::znode::record::{Access, ExportRow, Znode, export};
use crate::tree::znode::system::{self, PATH};
use crate::tree::znode::tree::{Node, Tree};
use protocol::meta::{MetaReply, RenameMode, WriteOp};
use protocol::posix_acl::ACCESS_XATTR;
use protocol::znode::path::{self, DATA_NAME};
use protocol::znode::{EventKind, data_bytes_max};
use protocol::{EntryName, Errno, FileKind, InodeId, SessionId};

/// A name in a directory of the export.
pub(super) struct Place<'a> {
    directory: InodeId,
    name: &'a EntryName,
    pub(super) path: String,
}

impl Place<'_> {
    pub(super) fn is_data(&self) -> bool {
        self.name.as_bytes() == DATA_NAME.as_bytes()
    }

    /// Whether its entry is a child that was created, unlike `.znode` and `/zookeeper`.
    pub(super) fn is_child(&self) -> bool {
        !self.is_data() && !system::is_builtin(&self.path)
    }

    /// Refuses a new entry that no ZooKeeper client could name.
    fn check_new(&self, kind: FileKind) -> Result<()> {
        let is_legal = std::str::from_utf8(self.name.as_bytes()).is_ok_and(path::is_legal_name);
        let is_system = path::is_within(&self.path, PATH);
        if !is_legal || is_system || (self.is_data() && kind != FileKind::File) {
            return refuse(Errno::EINVAL);
        }
        if !path::fits(&self.path) && !self.is_data() { refuse(Errno::ENAMETOOLONG) } else { Ok(()) }
    }
}

fn refuse<T>(errno: Errno) -> Result<T> {
    Err(Fault::Prep(PrepError::from(errno)))
}

/// The inline limit of a file in the export; `None` outside.
pub(crate) fn inline_limit(state: &dyn View, file: &Inode) -> std::result::Result<Option<u32>, StoreError> {
    let Some(export) = export(state)? else { return Ok(None) };
    let tree = Tree { state, top: export.directory };
    let limit = || Ok(data_bytes_max(buffer_bytes(state)?) as u32);
    tree.contains(file.parent)?.then(limit).transpose()
}

/// Executes `op`, under the export's rules if it concerns that.
pub(crate) fn execute_mounted(
    prep: &mut Prep<'_>,
    session: SessionId,
    op: &WriteOp,
) -> state::Result<MetaReply> {
    match current_export(prep)? {
        Some(export) => Ok(execute_beside(prep, export, session, op)?),
        None => prep.execute_plain(session, op),
    }
}

fn execute_beside(
    prep: &mut Prep<'_>,
    export: ExportRow,
    session: SessionId,
    op: &WriteOp,
) -> Result<MetaReply> {
    let plain = |prep: &mut Prep<'_>| Ok(prep.execute_plain(session, op)?);
    match op {
        WriteOp::Create { parent, name, node, .. } => match place(prep, export, *parent, name)? {
            Some(place) => add_name(prep, export, &place, node.kind, plain),
            None => plain(prep),
        },
        WriteOp::Link { inode, parent, name } => {
            let (tree, inode) = (tree_at(prep, export.directory), prep.inode(*inode)?);
            let is_inside = match inode.attr.nlink {
                0 => tree.contains(inode.parent)?,
                _ => tree.locate(&inode)?.is_some(),
            };
            match (is_inside, place(prep, export, *parent, name)?) {
                (false, None) => plain(prep),
                (true, Some(_)) if inode.attr.nlink > 0 => refuse(Errno::EPERM),
                (true, Some(place)) => add_name(prep, export, &place, inode.attr.kind, plain),
                _ => refuse(Errno::EXDEV),
            }
        }
        WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => {
            match place(prep, export, *parent, name)? {
                Some(place) if export.is_served => remove_name(prep, export, &place, plain),
                _ if matches!(op, WriteOp::Rmdir { .. }) => {
                    check_not_top(prep, export, *parent, name).and_then(|()| plain(prep))
                }
                _ => plain(prep),
            }
        }
        WriteOp::Rename { parent, name, new_parent, new_name, mode } => {
            match (place(prep, export, *parent, name)?, place(prep, export, *new_parent, new_name)?) {
                (None, None) if *mode != RenameMode::Replace || (parent, name) == (new_parent, new_name) => {
                    plain(prep)
                }
                (None, None) => check_not_top(prep, export, *new_parent, new_name).and_then(|()| plain(prep)),
                (Some(_), Some(_)) if *mode == RenameMode::Exchange => refuse(Errno::EINVAL),
                (Some(from), Some(to)) => move_name(prep, export, &from, &to, plain),
                _ => refuse(Errno::EXDEV),
            }
        }
        WriteOp::Setattr { inode, change } if change.mode.is_some() && export.is_served => {
            change_mode(prep, *inode, plain)
        }
        WriteOp::Setxattr { inode, name, .. } if name == ACCESS_XATTR && export.is_served => {
            change_mode(prep, *inode, plain)
        }
        _ => plain(prep),
    }
}

/// `None` outside the export.
pub(super) fn place<'a>(
    prep: &Prep<'_>,
    export: ExportRow,
    directory: InodeId,
    name: &'a EntryName,
) -> Result<Option<Place<'a>>> {
    let tree = tree_at(prep, export.directory);
    let (found, text) = (tree.directory_path(directory)?, tree.name_of(directory, name.as_bytes())?);
    Ok(found.map(|parent| Place { directory, name, path: path::join(&parent, &text) }))
}

fn entry_at(prep: &Prep<'_>, place: &Place<'_>) -> Result<Option<Dentry>> {
    Ok(prep.dentry(place.directory, place.name)?)
}

fn check_not_top(prep: &Prep<'_>, export: ExportRow, parent: InodeId, name: &EntryName) -> Result<()> {
    match prep.dentry(parent, name)? {
        Some(entry) if entry.inode == export.directory => refuse(Errno::EBUSY),
        _ => Ok(()),
    }
}

fn add_name(
    prep: &mut Prep<'_>,
    export: ExportRow,
    place: &Place<'_>,
    kind: FileKind,
    add: impl FnOnce(&mut Prep<'_>) -> Result<MetaReply>,
) -> Result<MetaReply> {
    place.check_new(kind)?;
    let reply = uncounted(prep, place.directory, add)?;
    let inode = arrive(prep, export, place, None)?;
    Ok(if let MetaReply::Entry(_) = reply { MetaReply::Entry(inode.attr) } else { reply })
}

pub(super) fn remove_name(
    prep: &mut Prep<'_>,
    export: ExportRow,
    place: &Place<'_>,
    remove: impl FnOnce(&mut Prep<'_>) -> Result<MetaReply>,
) -> Result<MetaReply> {
    let Some(entry) = entry_at(prep, place)? else { return remove(prep) };
    let node = served_tree(prep)?.node(entry.inode, place.directory)?;
    let reply = uncounted(prep, place.directory, remove)?;
    forget_znode(prep, &node);
    node.inode.ephemeral_owner.map_or(Ok(()), |owner| count_ephemeral(prep, owner, &place.path, false))?;
    depart(prep, export, place, &node)?;
    Ok(reply)
}

fn move_name(
    prep: &mut Prep<'_>,
    export: ExportRow,
    from: &Place<'_>,
    to: &Place<'_>,
    rename: impl FnOnce(&mut Prep<'_>) -> Result<MetaReply>,
) -> Result<MetaReply> {
    let (tree, target) = (tree_at(prep, export.directory), entry_at(prep, to)?);
    let source =
        entry_at(prep, from)?.filter(|source| target.is_none_or(|target| target.inode != source.inode));
    let Some(source) = source else { return rename(prep) };
    let source = tree.node(source.inode, from.directory)?;
    let target = target.map(|target| tree.node(target.inode, to.directory)).transpose()?;
    to.check_new(source.inode.attr.kind)?;
    if source.inode.ephemeral_owner.is_some()
        || target.as_ref().is_some_and(|t| t.inode.ephemeral_owner.is_some())
    {
        return refuse(Errno::EPERM);
    }
    if (source.inode.is_directory() && source.inode.attr.size > 0) || system::is_builtin(&from.path) {
        // Every descendant would need events. `mv` copies instead.
        return refuse(Errno::EXDEV);
    }
    let reply = uncounted(prep, from.directory, |prep| uncounted(prep, to.directory, rename))?;
    if export.is_served {
        depart(prep, export, from, &source)?;
    }
    arrive(prep, export, to, target)?;
    Ok(reply)
}

/// The entry at `place`, which was `node`, is gone.
fn depart(prep: &mut Prep<'_>, export: ExportRow, place: &Place<'_>, node: &Node) -> Result<()> {
    if place.is_data() {
        return data_file_changed(prep, place);
    }
    if place.is_child() {
        let parent = count_child(prep, export, place.directory)?;
        note_child(prep, EventKind::Deleted, place.path.clone(), node, &parent)?;
        child_removed(prep, &parent)?;
        leave_former(prep, place, node)?;
    }
    Ok(())
}

fn leave_former(prep: &mut Prep<'_>, place: &Place<'_>, node: &Node) -> Result<()> {
    let tree = served_tree(prep)?;
    let long_name = tree.long_name(place.directory, place.name.as_bytes())?;
    let is_own = node.znode.access != Access::Open || tree.inherited(place.directory)? != Access::Open;
    if long_name.is_some() {
        prep.draft.delete(key::long_name(place.directory, place.name));
    }
    put_former(
        prep,
        &place.path,
        if is_own { node.znode.access.clone() } else { Access::Inherited },
        long_name,
    )
}

/// Gives a new znode what the last one at its place had, unless it brings an ACL. Returns its path.
fn take_over_former(prep: &mut Prep<'_>, place: &Place<'_>, node: &mut Node) -> Result<String> {
    let Some(former) = take_former(prep, &place.path)? else { return Ok(place.path.clone()) };
    if node.znode.access == Access::Inherited {
        node.znode.access = former.access;
    }
    let Some(name) = former.long_name else { return Ok(place.path.clone()) };
    let path = path::join(path::split(&place.path).expect("a place has a directory").0, &name);
    prep.draft.put(key::long_name(place.directory, place.name), name.into());
    Ok(path)
}

/// An inode was given the name at `place`. It is a new znode, or a new version of the one that it has `replaced`.
fn arrive(
    prep: &mut Prep<'_>,
    export: ExportRow,
    place: &Place<'_>,
    replaced: Option<Node>,
) -> Result<Inode> {
    let entry = entry_at(prep, place)?.expect("the entry was just made");
    let mut node = tree_at(prep, export.directory).node(entry.inode, place.directory)?;
    node.inode.parent = place.directory;
    forget_znode(prep, &node);
    if !export.is_served || place.is_data() {
        prep.put_inode(&node.inode);
        if export.is_served {
            data_file_changed(prep, place)?;
        } else if !place.is_data() && replaced.is_none() {
            count_child(prep, export, place.directory)?;
        }
        return Ok(node.inode);
    }
    let path = match replaced {
        Some(_) => place.path.clone(),
        None => take_over_former(prep, place, &mut node)?,
    };
    let inode = &mut node.inode;
    inode.modified = prep.revision;
    if let Some(old) = &replaced {
        (inode.created, inode.children, inode.attr.btime) =
            (old.inode.created, old.inode.children, old.inode.attr.btime);
        (inode.data_version, inode.children_version, inode.acl_version) =
            (old.inode.data_version + 1, old.inode.children_version, old.inode.acl_version);
        let data_time = inode.is_directory().then_some(prep.time);
        let access =
            if old.znode.access == Access::Inherited { &node.znode.access } else { &old.znode.access };
        node.znode = Znode { access: access.clone(), is_null: false, data_time, ..old.znode.clone() };
        forget_znode(prep, old);
    } else {
        (inode.created, inode.children, inode.attr.btime) = (prep.revision, prep.revision, prep.time);
        (inode.data_version, inode.children_version, inode.acl_version) = (0, 0, 0);
        node.znode.data_time = None;
    }
    node.znode.sweep_at = None;
    schedule_sweep_of(prep, &mut node);
    prep.put_inode(&node.inode);
    if node.znode != Znode::default() {
        put_znode(prep, &node);
    }
    if replaced.is_some() {
        note_data(prep, path, &node)?;
    } else {
        let parent = count_child(prep, export, place.directory)?;
        note_child(prep, EventKind::Created, path, &node, &parent)?;
    }
    Ok(node.inode)
}

pub(super) fn count_child(prep: &mut Prep<'_>, export: ExportRow, directory: InodeId) -> Result<Node> {
    let mut parent = tree_at(prep, export.directory).directory(directory)?;
    parent.inode.children = prep.revision;
    parent.inode.children_version += 1;
    prep.put_inode(&parent.inode);
    Ok(parent)
}

pub(super) fn data_file_changed(prep: &mut Prep<'_>, place: &Place<'_>) -> Result<()> {
    let (path, _) = path::split(&place.path).expect("a place has a directory");
    let mut directory = served_tree(prep)?.directory(place.directory)?;
    directory.znode.is_null = false;
    directory_data_changed(prep, &mut directory, path)
}
