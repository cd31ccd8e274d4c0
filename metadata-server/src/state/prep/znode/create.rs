//! Creating a znode, and turning a file into a directory for its first child.

use super::{Caller, Result, mode_for};
use crate::state::key;
use crate::state::prep::Prep;
use crate::state::record::Inode;
use crate::state::znode::{Access, Node, Znode, constant_name, system};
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

impl Prep<'_> {
    pub(super) fn create_znode(&mut self, caller: Caller<'_>, new: &New<'_>) -> Result<Outcome> {
        if matches!(new.lifetime, Lifetime::Ttl(ms) if !(1..=TTL_MS_MAX).contains(&ms)) {
            return Err(Error::BadTtl.into());
        }
        let (parent_path, prefix) = path::split(new.path).ok_or(Error::BadPath)?;
        let access = if acl::is_open(new.acl) {
            Access::Open
        } else {
            Access::of(acl::normalize(new.acl, caller.ids)?)
        };
        if !new.is_sequential && (new.path == "/" || system::is_builtin(new.path)) {
            return Err(Error::NodeExists.into());
        }
        match parent_path {
            system::QUOTA_PATH => self.make_quota_directory()?,
            builtin if system::is_builtin(builtin) => return Err(Error::NoAuth.into()),
            _ => {}
        }
        let tree = self.tree()?;
        let mut parent = tree.resolve(parent_path)?;
        tree.rights(&parent)?.check(acl::CREATE, caller.ids)?;
        let path = match new.is_sequential {
            true => format!("{}{:010}", new.path, next_sequence(&tree.stat(&parent)?)),
            false => new.path.to_owned(),
        };
        let name = &path[new.path.len() - prefix.len()..];
        let is_reserved = parent.id() == tree.top && name.as_bytes() == super::super::RESERVED_NAME;
        let is_long = name.len() > NAME_BYTES_MAX;
        if !path::is_legal(&path) || name == DATA_NAME || !path::fits(&path) || is_reserved {
            return Err(Error::BadPath.into());
        }
        if is_long && !self.is_full_zookeeper()? {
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
            parent = self.promote_file(parent, parent_path)?;
        }
        // Whoever cannot list children cannot remove them.
        if parent.inode.attr.size.saturating_mul((name.len() as u64 + 4).max(32)) >= LISTING_BYTES_MAX as u64
        {
            return Err(Error::TooLarge.into());
        }
        if is_long {
            self.draft.put(key::long_name(parent.id(), &entry), name.to_owned().into());
        }
        self.take_former(&path)?;
        let node = self.add_znode(caller, &mut parent, (&entry, &path), access, new)?;
        self.note_child(EventKind::Created, path.clone(), &node, &parent)?;
        Ok(Outcome::Created(path, self.tree()?.stat(&node)?))
    }

    fn add_znode(
        &mut self,
        caller: Caller<'_>,
        parent: &mut Node,
        (name, path): (&EntryName, &str),
        access: Access,
        new: &New<'_>,
    ) -> Result<Node> {
        let data = new.data.clone().unwrap_or_default();
        self.tree()?.check_size(data.len())?;
        let mut inode = if new.lifetime == Lifetime::Container {
            let mut directory = self.add_inode(&mut parent.inode, name, FileKind::Directory, &access)?;
            if !data.is_empty() {
                self.add_data_file(&mut directory, &access, data)?;
            }
            directory
        } else {
            let mut file = self.add_inode(&mut parent.inode, name, FileKind::File, &access)?;
            self.put_contents(&mut file, data);
            file
        };
        if new.lifetime == Lifetime::Ephemeral {
            inode.ephemeral_owner = Some(caller.session);
            self.count_ephemeral(caller.session, path, true)?;
            // An ephemeral znode is never renamed, and neither is a directory with entries.
            self.draft.put(key::ephemeral(caller.session, inode.attr.inode), path.to_owned().into());
        }
        let znode = Znode { access, lifetime: new.lifetime, is_null: new.data.is_none(), ..Znode::default() };
        let mut node = Node { inode, znode, parent: parent.id() };
        self.schedule_sweep_of(&mut node);
        self.put_inode(&parent.inode);
        self.put_inode(&node.inode);
        self.put_znode(&node);
        Ok(node)
    }

    /// An inode with the directory's owner and group.
    fn owned_inode(&mut self, directory: &Inode, kind: FileKind, mode: u32) -> Result<Inode> {
        let (uid, gid) = (directory.attr.uid, directory.attr.gid);
        Ok(self.new_inode(directory, &NewNode { kind, mode, uid, gid, rdev: 0, target: Vec::new() })?)
    }

    /// Makes an inode and its entry. The caller writes both inodes.
    fn add_inode(
        &mut self,
        directory: &mut Inode,
        name: &EntryName,
        kind: FileKind,
        access: &Access,
    ) -> Result<Inode> {
        let inode = self.owned_inode(directory, kind, mode_for(access, kind == FileKind::Directory))?;
        directory.attr.nlink =
            directory.attr.nlink.checked_add(inode.is_directory().into()).ok_or(Error::TooLarge)?;
        let cookie = self.next_cookie()?;
        self.add_entry(directory, name, &inode, cookie);
        Ok(inode)
    }

    /// Gives a directory its `.znode`. The caller writes the directory.
    pub(super) fn add_data_file(
        &mut self,
        directory: &mut Inode,
        access: &Access,
        data: Bytes,
    ) -> Result<()> {
        let counted = (directory.children, directory.children_version);
        let mut file = self.add_inode(directory, &constant_name(DATA_NAME), FileKind::File, access)?;
        (directory.children, directory.children_version) = counted;
        self.put_contents(&mut file, data);
        self.put_inode(&file);
        Ok(())
    }

    /// Replaces a file by a directory that is the same znode. The file becomes its `.znode`, unless it is empty.
    fn promote_file(&mut self, file: Node, path: &str) -> Result<Node> {
        let name = entry_of(path)?;
        let entry = self.tree()?.entry(file.parent, &name)?.ok_or(Error::Damaged)?;
        let (mut above, old) = (self.inode(file.parent)?, &file.inode);
        let searchable = old.attr.mode & 0o777 | (old.attr.mode & 0o444) >> 2;
        let mut directory = self.owned_inode(&above, FileKind::Directory, searchable)?;
        (directory.attr.uid, directory.attr.gid, directory.attr.btime) =
            (old.attr.uid, old.attr.gid, old.attr.btime);

        let counted = (above.children, above.children_version);
        self.remove_entry(&mut above, &name, entry);
        self.add_entry(&mut above, &name, &directory, entry.cookie);
        (above.children, above.children_version) = counted;
        above.attr.nlink = above.attr.nlink.checked_add(1).ok_or(Error::TooLarge)?;
        self.put_inode(&above);

        self.forget_znode(&file);
        // A file that a mount may be writing is kept, although its committed size is 0.
        if old.attr.size == 0 && old.truncations.is_empty() && self.open.holders(file.id()).is_empty() {
            self.drop_link(file.id())?;
        } else {
            let cookie = self.next_cookie()?;
            self.add_entry(&mut directory, &constant_name(DATA_NAME), old, cookie);
            self.put_inode(&Inode { parent: directory.attr.inode, ..old.clone() });
        }
        (directory.created, directory.modified, directory.children) =
            (old.created, old.modified, old.children);
        (directory.data_version, directory.children_version, directory.acl_version) =
            (old.data_version, old.children_version, old.acl_version);
        let znode = Znode { data_time: Some(old.attr.mtime), sweep_at: None, ..file.znode.clone() };
        let node = Node { inode: directory, znode, parent: file.parent };
        self.put_znode(&node);
        Ok(node)
    }

    /// Makes `/zookeeper/quota` real, so that it can have children.
    fn make_quota_directory(&mut self) -> Result<()> {
        let mut id = self.tree()?.top;
        for name in [SYSTEM_NAME, system::QUOTA_NAME].map(constant_name) {
            id = match self.tree()?.entry(id, &name)? {
                Some(entry) => entry.inode,
                None => self.uncounted(id, |prep| {
                    let mut above = prep.directory(id)?;
                    let inode = prep.add_inode(&mut above, &name, FileKind::Directory, &Access::Open)?;
                    let made =
                        Node { inode, znode: Znode { access: Access::Open, ..Znode::default() }, parent: id };
                    prep.put_inode(&above);
                    prep.put_inode(&made.inode);
                    prep.put_znode(&made);
                    Ok(made.id())
                })?,
            };
        }
        Ok(())
    }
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
