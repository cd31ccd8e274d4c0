//! File operations on names in the export: what they may not do, and what they mean for its znodes.
//!
//! Nothing crosses the export's border, so an inode is inside or outside for its whole life.

use super::Result;
use crate::state::key;
use crate::state::layers::{StoreError, View};
use crate::state::prep::{self, Prep, PrepError};
use crate::state::record::{Dentry, Inode};
use crate::state::znode::{Access, ExportRow, Fault, Node, Tree, Znode, export, system};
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
        let is_system = path::is_within(&self.path, system::PATH);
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
    let limit = || Ok(data_bytes_max(prep::settings::buffer_bytes(state)?) as u32);
    tree.contains(file.parent)?.then(limit).transpose()
}

impl Prep<'_> {
    /// Executes `op`, under the export's rules if it concerns that.
    pub(in crate::state::prep) fn execute_mounted(
        &mut self,
        session: SessionId,
        op: &WriteOp,
    ) -> prep::Result<MetaReply> {
        match self.export()? {
            Some(export) => Ok(self.execute_beside(export, session, op)?),
            None => self.execute_plain(session, op),
        }
    }

    fn execute_beside(&mut self, export: ExportRow, session: SessionId, op: &WriteOp) -> Result<MetaReply> {
        let plain = |prep: &mut Self| Ok(prep.execute_plain(session, op)?);
        match op {
            WriteOp::Create { parent, name, node, .. } => match self.place(export, *parent, name)? {
                Some(place) => self.add_name(export, &place, node.kind, plain),
                None => plain(self),
            },
            WriteOp::Link { inode, parent, name } => {
                let (tree, inode) = (self.tree_at(export.directory), self.inode(*inode)?);
                let is_inside = match inode.attr.nlink {
                    0 => tree.contains(inode.parent)?,
                    _ => tree.locate(&inode)?.is_some(),
                };
                match (is_inside, self.place(export, *parent, name)?) {
                    (false, None) => plain(self),
                    (true, Some(_)) if inode.attr.nlink > 0 => refuse(Errno::EPERM),
                    (true, Some(place)) => self.add_name(export, &place, inode.attr.kind, plain),
                    _ => refuse(Errno::EXDEV),
                }
            }
            WriteOp::Unlink { parent, name } | WriteOp::Rmdir { parent, name } => {
                match self.place(export, *parent, name)? {
                    Some(place) if export.is_served => self.remove_name(export, &place, plain),
                    _ if matches!(op, WriteOp::Rmdir { .. }) => {
                        self.check_not_top(export, *parent, name).and_then(|()| plain(self))
                    }
                    _ => plain(self),
                }
            }
            WriteOp::Rename { parent, name, new_parent, new_name, mode } => {
                match (self.place(export, *parent, name)?, self.place(export, *new_parent, new_name)?) {
                    (None, None)
                        if *mode != RenameMode::Replace || (parent, name) == (new_parent, new_name) =>
                    {
                        plain(self)
                    }
                    (None, None) => {
                        self.check_not_top(export, *new_parent, new_name).and_then(|()| plain(self))
                    }
                    (Some(_), Some(_)) if *mode == RenameMode::Exchange => refuse(Errno::EINVAL),
                    (Some(from), Some(to)) => self.move_name(export, &from, &to, plain),
                    _ => refuse(Errno::EXDEV),
                }
            }
            WriteOp::Setattr { inode, change } if change.mode.is_some() && export.is_served => {
                self.change_mode(*inode, plain)
            }
            WriteOp::Setxattr { inode, name, .. } if name == ACCESS_XATTR && export.is_served => {
                self.change_mode(*inode, plain)
            }
            _ => plain(self),
        }
    }

    /// `None` outside the export.
    pub(super) fn place<'a>(
        &self,
        export: ExportRow,
        directory: InodeId,
        name: &'a EntryName,
    ) -> Result<Option<Place<'a>>> {
        let tree = self.tree_at(export.directory);
        let (found, text) = (tree.directory_path(directory)?, tree.name_of(directory, name.as_bytes())?);
        Ok(found.map(|parent| Place { directory, name, path: path::join(&parent, &text) }))
    }

    fn entry_at(&self, place: &Place<'_>) -> Result<Option<Dentry>> {
        Ok(self.dentry(place.directory, place.name)?)
    }

    fn check_not_top(&self, export: ExportRow, parent: InodeId, name: &EntryName) -> Result<()> {
        match self.dentry(parent, name)? {
            Some(entry) if entry.inode == export.directory => refuse(Errno::EBUSY),
            _ => Ok(()),
        }
    }

    fn add_name(
        &mut self,
        export: ExportRow,
        place: &Place<'_>,
        kind: FileKind,
        add: impl FnOnce(&mut Self) -> Result<MetaReply>,
    ) -> Result<MetaReply> {
        place.check_new(kind)?;
        let reply = self.uncounted(place.directory, add)?;
        let inode = self.arrive(export, place, None)?;
        Ok(if let MetaReply::Entry(_) = reply { MetaReply::Entry(inode.attr) } else { reply })
    }

    pub(super) fn remove_name(
        &mut self,
        export: ExportRow,
        place: &Place<'_>,
        remove: impl FnOnce(&mut Self) -> Result<MetaReply>,
    ) -> Result<MetaReply> {
        let Some(entry) = self.entry_at(place)? else { return remove(self) };
        let node = self.tree()?.node(entry.inode, place.directory)?;
        let reply = self.uncounted(place.directory, remove)?;
        self.forget_znode(&node);
        node.inode.ephemeral_owner.map_or(Ok(()), |owner| self.count_ephemeral(owner, &place.path, false))?;
        self.depart(export, place, &node)?;
        Ok(reply)
    }

    fn move_name(
        &mut self,
        export: ExportRow,
        from: &Place<'_>,
        to: &Place<'_>,
        rename: impl FnOnce(&mut Self) -> Result<MetaReply>,
    ) -> Result<MetaReply> {
        let (tree, target) = (self.tree_at(export.directory), self.entry_at(to)?);
        let source =
            self.entry_at(from)?.filter(|source| target.is_none_or(|target| target.inode != source.inode));
        let Some(source) = source else { return rename(self) };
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
        let reply = self.uncounted(from.directory, |prep| prep.uncounted(to.directory, rename))?;
        if export.is_served {
            self.depart(export, from, &source)?;
        }
        self.arrive(export, to, target)?;
        Ok(reply)
    }

    /// The entry at `place`, which was `node`, is gone.
    fn depart(&mut self, export: ExportRow, place: &Place<'_>, node: &Node) -> Result<()> {
        if place.is_data() {
            return self.data_file_changed(place);
        }
        if place.is_child() {
            let parent = self.count_child(export, place.directory)?;
            self.note_child(EventKind::Deleted, place.path.clone(), node, &parent)?;
            self.child_removed(&parent)?;
            self.leave_former(place, node)?;
        }
        Ok(())
    }

    fn leave_former(&mut self, place: &Place<'_>, node: &Node) -> Result<()> {
        let tree = self.tree()?;
        let long_name = tree.long_name(place.directory, place.name.as_bytes())?;
        let is_own = node.znode.access != Access::Open || tree.inherited(place.directory)? != Access::Open;
        if long_name.is_some() {
            self.draft.delete(key::long_name(place.directory, place.name));
        }
        self.put_former(
            &place.path,
            if is_own { node.znode.access.clone() } else { Access::Inherited },
            long_name,
        )
    }

    /// Gives a new znode what the last one at its place had, unless it brings an ACL. Returns its path.
    fn take_over_former(&mut self, place: &Place<'_>, node: &mut Node) -> Result<String> {
        let Some(former) = self.take_former(&place.path)? else { return Ok(place.path.clone()) };
        if node.znode.access == Access::Inherited {
            node.znode.access = former.access;
        }
        let Some(name) = former.long_name else { return Ok(place.path.clone()) };
        let path = path::join(path::split(&place.path).expect("a place has a directory").0, &name);
        self.draft.put(key::long_name(place.directory, place.name), name.into());
        Ok(path)
    }

    /// An inode was given the name at `place`. It is a new znode, or a new version of the one that it has `replaced`.
    fn arrive(&mut self, export: ExportRow, place: &Place<'_>, replaced: Option<Node>) -> Result<Inode> {
        let entry = self.entry_at(place)?.expect("the entry was just made");
        let mut node = self.tree_at(export.directory).node(entry.inode, place.directory)?;
        node.inode.parent = place.directory;
        self.forget_znode(&node);
        if !export.is_served || place.is_data() {
            self.put_inode(&node.inode);
            if export.is_served {
                self.data_file_changed(place)?;
            } else if !place.is_data() && replaced.is_none() {
                self.count_child(export, place.directory)?;
            }
            return Ok(node.inode);
        }
        let path = match replaced {
            Some(_) => place.path.clone(),
            None => self.take_over_former(place, &mut node)?,
        };
        let inode = &mut node.inode;
        inode.modified = self.revision;
        if let Some(old) = &replaced {
            (inode.created, inode.children, inode.attr.btime) =
                (old.inode.created, old.inode.children, old.inode.attr.btime);
            (inode.data_version, inode.children_version, inode.acl_version) =
                (old.inode.data_version + 1, old.inode.children_version, old.inode.acl_version);
            let data_time = inode.is_directory().then_some(self.time);
            let access =
                if old.znode.access == Access::Inherited { &node.znode.access } else { &old.znode.access };
            node.znode = Znode { access: access.clone(), is_null: false, data_time, ..old.znode.clone() };
            self.forget_znode(old);
        } else {
            (inode.created, inode.children, inode.attr.btime) = (self.revision, self.revision, self.time);
            (inode.data_version, inode.children_version, inode.acl_version) = (0, 0, 0);
            node.znode.data_time = None;
        }
        node.znode.sweep_at = None;
        self.schedule_sweep_of(&mut node);
        self.put_inode(&node.inode);
        if node.znode != Znode::default() {
            self.put_znode(&node);
        }
        if replaced.is_some() {
            self.note_data(path, &node)?;
        } else {
            let parent = self.count_child(export, place.directory)?;
            self.note_child(EventKind::Created, path, &node, &parent)?;
        }
        Ok(node.inode)
    }

    pub(super) fn count_child(&mut self, export: ExportRow, directory: InodeId) -> Result<Node> {
        let mut parent = self.tree_at(export.directory).directory(directory)?;
        parent.inode.children = self.revision;
        parent.inode.children_version += 1;
        self.put_inode(&parent.inode);
        Ok(parent)
    }

    pub(super) fn data_file_changed(&mut self, place: &Place<'_>) -> Result<()> {
        let (path, _) = path::split(&place.path).expect("a place has a directory");
        let mut directory = self.tree()?.directory(place.directory)?;
        directory.znode.is_null = false;
        self.directory_data_changed(&mut directory, path)
    }
}
