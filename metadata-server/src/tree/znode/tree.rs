//! The exported directory as a tree of znodes. Symbolic links are never followed, so no path leaves it.

use super::record::{Access, Znode};
use super::{Fault, constant_name, milliseconds, system};
use crate::cluster::interface::buffer_bytes;
use crate::state::{Dentry, Inode, StoreError, View, find, key, load};
use bytes::Bytes;
use protocol::znode::path::{self, DATA_NAME, PATH_BYTES_MAX, SYSTEM_NAME};
use protocol::znode::{Acl, DATA_BYTES_MAX, Error, Id, Stat, acl, data_bytes_max};
use protocol::{EntryName, FileKind, InodeId};

/// No directory in the export lies deeper.
const DEPTH_MAX: usize = PATH_BYTES_MAX / 2;

/// One znode.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) inode: Inode,
    pub(crate) znode: Znode,
    /// The directory that names it. Meaningless for the top.
    pub(crate) parent: InodeId,
}

impl Node {
    pub(crate) fn id(&self) -> InodeId {
        self.inode.attr.inode
    }

    /// Whether it can have data of any size, and children.
    pub(crate) fn is_regular(&self) -> bool {
        matches!(self.inode.attr.kind, FileKind::File | FileKind::Directory)
    }
}

/// The ACL that applies to a znode.
#[derive(Clone, Debug)]
pub(crate) struct Rights {
    /// Never inherited.
    access: Access,
    /// It has no ACL of its own, and its mode hides it from other users.
    is_closed: bool,
    /// A directory above it is closed, so that not even its name shows.
    is_hidden: bool,
}

impl Rights {
    pub(crate) fn permits(&self, rights: u32, caller: &[Id]) -> bool {
        match &self.access {
            Access::Open if !self.is_closed => true,
            Access::List(list) if !self.is_closed => acl::permits(list, rights, caller),
            _ => acl::is_superuser(caller),
        }
    }

    pub(crate) fn check(&self, rights: u32, caller: &[Id]) -> Result<(), Error> {
        if self.permits(rights, caller) { Ok(()) } else { Err(Error::NoAuth) }
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) fn into_list(self) -> Vec<Acl> {
        match self.access {
            Access::List(list) => list,
            Access::Open | Access::Inherited => Acl::open(),
        }
    }

    /// The list that an event carries.
    pub(crate) fn into_listeners(self) -> Option<Vec<Acl>> {
        if self.is_hidden {
            Some(Vec::new())
        } else {
            (!self.access.is_world_readable()).then(|| self.into_list())
        }
    }
}

/// See the module.
#[derive(Clone, Copy)]
pub(crate) struct Tree<'a> {
    pub(crate) state: &'a dyn View,
    pub(crate) top: InodeId,
}

impl Tree<'_> {
    pub(crate) fn entry(&self, directory: InodeId, name: &EntryName) -> Result<Option<Dentry>, StoreError> {
        load(self.state, &key::dentry(directory, name))
    }

    fn inode(&self, id: InodeId) -> Result<Inode, Fault> {
        Ok(load(self.state, &key::inode(id))?.ok_or(Error::Damaged)?)
    }

    /// The znode of an inode that `parent` names.
    pub(crate) fn node(&self, id: InodeId, parent: InodeId) -> Result<Node, Fault> {
        let znode = load(self.state, &key::znode(id))?.unwrap_or_default();
        Ok(Node { inode: self.inode(id)?, znode, parent })
    }

    /// The znode of a directory in the export.
    pub(crate) fn directory(&self, id: InodeId) -> Result<Node, Fault> {
        let node = self.node(id, id)?;
        Ok(Node { parent: node.inode.parent, ..node })
    }

    /// The long name that an entry is the alias of.
    pub(crate) fn long_name(&self, directory: InodeId, entry: &[u8]) -> Result<Option<String>, StoreError> {
        let Some(alias) = path::may_be_alias(entry).then(|| EntryName::new(entry).ok()).flatten() else {
            return Ok(None);
        };
        let name = self.state.get(&key::long_name(directory, &alias))?;
        Ok(name.map(|name| String::from_utf8_lossy(&name).into_owned()))
    }

    /// The name of the znode that an entry is, or would be.
    pub(crate) fn name_of(&self, directory: InodeId, entry: &[u8]) -> Result<String, StoreError> {
        Ok(self.long_name(directory, entry)?.unwrap_or_else(|| String::from_utf8_lossy(entry).into_owned()))
    }

    fn child_entry(&self, directory: InodeId, name: &str) -> Result<Option<Dentry>, StoreError> {
        let entry = path::entry_name(name);
        // Clients cannot use an alias.
        if !path::is_legal_name(name)
            || name == DATA_NAME
            || self.long_name(directory, entry.as_bytes())?.as_deref().unwrap_or(&entry) != name
        {
            return Ok(None);
        }
        let mut row = key::prefix1(key::DENTRY, directory.0);
        row.extend_from_slice(entry.as_bytes());
        load(self.state, &row)
    }

    pub(crate) fn child(&self, parent: &Node, name: &str) -> Result<Option<Node>, Fault> {
        self.child_entry(parent.id(), name)?.map(|entry| self.node(entry.inode, parent.id())).transpose()
    }

    /// The znode at `path`. An illegal path names none.
    pub(crate) fn resolve(&self, path: &str) -> Result<Node, Fault> {
        let names = path.strip_prefix('/').ok_or(Error::NoNode)?;
        let (mut id, mut parent) = (self.top, self.top);
        for name in names.split('/').filter(|_| !names.is_empty()) {
            // Only directories have entries.
            (id, parent) = (self.child_entry(id, name)?.ok_or(Error::NoNode)?.inode, id);
        }
        self.node(id, parent)
    }

    /// The file that holds a directory's data.
    pub(crate) fn data_file(&self, directory: &Inode) -> Result<Option<Inode>, Fault> {
        if !directory.is_directory() || directory.attr.size == 0 {
            return Ok(None);
        }
        let entry = self.entry(directory.attr.inode, &constant_name(DATA_NAME))?;
        entry.map(|entry| self.inode(entry.inode)).transpose()
    }

    pub(crate) fn stat(&self, node: &Node) -> Result<Stat, Fault> {
        let (inode, attr) = (&node.inode, &node.inode.attr);
        let (mut mtime, mut length, mut children) = (attr.mtime, attr.size, 0);
        if inode.is_directory() {
            let file = self.data_file(inode)?;
            mtime = node.znode.data_time.unwrap_or(attr.btime);
            children = attr.size - u64::from(file.is_some());
            length = file.map_or(0, |file| file.attr.size);
        }
        let mut stat = Stat {
            czxid: inode.created,
            mzxid: inode.modified,
            ctime: milliseconds(attr.btime),
            mtime: milliseconds(mtime),
            version: wrapped(inode.data_version),
            cversion: inode.children_version as i32,
            aversion: wrapped(inode.acl_version),
            ephemeral_owner: inode.ephemeral_owner.map_or(0, |session| session.0),
            data_length: i32::try_from(length).unwrap_or(i32::MAX),
            num_children: i32::try_from(children).unwrap_or(i32::MAX),
            pzxid: inode.children,
        };
        if node.id() == self.top {
            system::count_in(&mut stat, self.entry(self.top, &constant_name(SYSTEM_NAME))?.is_some());
        }
        Ok(stat)
    }

    pub(crate) fn data(&self, node: &Node) -> Result<Option<Bytes>, Fault> {
        let data_file = self.data_file(&node.inode)?;
        let file = data_file.as_ref().or(Some(&node.inode).filter(|inode| !inode.is_directory()));
        let Some(file) = file.filter(|file| file.attr.size > 0) else {
            return Ok((!node.znode.is_null).then(Bytes::new));
        };
        let size = usize::try_from(file.attr.size).ok().filter(|_| !file.chunked).ok_or(Error::TooLarge)?;
        let bytes = self.state.get(&key::inline(file.attr.inode))?.unwrap_or_default();
        if bytes.len() == size {
            return Ok(Some(bytes));
        }
        self.check_size(size)?;
        // A file that was extended by truncation ends in a hole.
        let mut padded = bytes.to_vec();
        padded.resize(size, 0);
        Ok(Some(padded.into()))
    }

    /// Refuses more data than a znode may get.
    pub(crate) fn check_size(&self, bytes: usize) -> Result<(), Fault> {
        let fits = bytes <= DATA_BYTES_MAX || bytes <= data_bytes_max(buffer_bytes(self.state)?);
        if fits { Ok(()) } else { Err(Error::TooLarge.into()) }
    }

    /// The ACL that a child of `directory` has without one of its own.
    pub(crate) fn inherited(&self, directory: InodeId) -> Result<Access, Fault> {
        Ok(self.rights(&self.directory(directory)?)?.access)
    }

    /// Whether modes close the children of `node` that have no ACL.
    pub(crate) fn hides_children(&self, node: &Node) -> Result<bool, Fault> {
        Ok(node.znode.access == Access::Inherited
            && (is_private(&node.inode) || self.rights(node)?.is_hidden))
    }

    pub(crate) fn rights(&self, node: &Node) -> Result<Rights, Fault> {
        let (mut ancestor, mut is_closed, mut is_hidden) = (None, false, false);
        for _ in 0..=DEPTH_MAX {
            let node: &Node = ancestor.as_ref().unwrap_or(node);
            if node.znode.access != Access::Inherited {
                return Ok(Rights { access: node.znode.access.clone(), is_closed, is_hidden });
            }
            if node.id() == self.top {
                break;
            }
            let is_private = is_private(&node.inode);
            is_closed |= is_private;
            is_hidden |= is_private && ancestor.is_some();
            if ancestor.is_none() {
                is_closed |=
                    self.data_file(&node.inode)?.is_some_and(|file| file.attr.mode & libc::S_IROTH == 0);
            }
            ancestor = Some(self.directory(node.parent)?);
        }
        Err(Error::Damaged.into())
    }

    /// The directories from `directory` up to the top, without that; `None` outside the export.
    fn ancestry(&self, mut directory: InodeId) -> Result<Option<Vec<InodeId>>, StoreError> {
        let mut chain = Vec::new();
        while directory != self.top {
            let found = find::<Inode>(self.state, &key::inode(directory))?.value();
            match found.filter(|_| directory != InodeId::ROOT && chain.len() < DEPTH_MAX) {
                Some(inode) => chain.push(std::mem::replace(&mut directory, inode.parent)),
                None => return Ok(None),
            }
        }
        Ok(Some(chain))
    }

    /// Whether a directory is the export or lies in it.
    pub(crate) fn contains(&self, directory: InodeId) -> Result<bool, StoreError> {
        Ok(self.ancestry(directory)?.is_some())
    }

    /// The directory and name of an inode's first link.
    pub(crate) fn link(&self, id: InodeId) -> Result<Option<(InodeId, EntryName)>, StoreError> {
        let prefix = key::prefix1(key::LINK, id.0);
        let rows = self.state.scan(&prefix, &key::prefix_end(&prefix), 1)?;
        Ok(rows.first().and_then(|(row, _)| key::parse_link(row)))
    }

    /// The path of a directory; `None` if it is outside the export or has been removed.
    pub(crate) fn directory_path(&self, directory: InodeId) -> Result<Option<String>, StoreError> {
        let Some(chain) = self.ancestry(directory)? else { return Ok(None) };
        let mut found = String::from("/");
        for id in chain.into_iter().rev() {
            let Some((parent, name)) = self.link(id)? else { return Ok(None) };
            found = path::join(&found, &self.name_of(parent, name.as_bytes())?);
        }
        Ok(Some(found))
    }

    /// The directory that names an inode of the export, and the inode's path.
    pub(crate) fn locate(&self, inode: &Inode) -> Result<Option<(InodeId, String)>, StoreError> {
        // In the export every inode's `parent` is kept current, which spares all others the search for their link.
        if inode.attr.nlink == 0 || !self.contains(inode.parent)? {
            return Ok(None);
        }
        let Some((parent, name)) = self.link(inode.attr.inode)? else { return Ok(None) };
        let name = self.name_of(parent, name.as_bytes())?;
        Ok(self.directory_path(parent)?.map(|directory| (parent, path::join(&directory, &name))))
    }
}

/// Whether its mode keeps other users from reading it.
fn is_private(inode: &Inode) -> bool {
    let needed = if inode.is_directory() { libc::S_IROTH | libc::S_IXOTH } else { libc::S_IROTH };
    inode.attr.mode & needed != needed
}

/// A counter as ZooKeeper shows it. It is never negative, which would mean "any version".
fn wrapped(counter: u64) -> i32 {
    (counter & 0x7fff_ffff) as i32
}
