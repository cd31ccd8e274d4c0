//! Reads of znodes, from committed state.

use super::Fault;
use super::record::export;
use super::system::{self, CONFIG_PATH, PATH, QUOTA_NAME, QUOTA_PATH};
use super::tree::{Node, Tree};
use crate::state::{Dentry, Inode, PrepError, StoreError, View, key, load};
use crate::tree::coordination::znodes;
use bytes::Bytes;
use protocol::znode::path::{self, DATA_NAME, SYSTEM_NAME};
use protocol::znode::{Acl, Error, Id, LISTED_MAX, Read, Reading, Stat, acl};
use protocol::{FileKind, InodeId, SessionId};

/// Most long names of a page.
const PAGE_ALIASES_MAX: usize = 128;

/// The client of a read.
pub(crate) struct Reader<'a> {
    pub(crate) session: SessionId,
    pub(crate) caller: &'a [Id],
    /// Most names of a page.
    pub(crate) page_names: usize,
    /// Makes the data of `/zookeeper/config`.
    pub(crate) config: &'a dyn Fn() -> String,
}

/// The outer error is the store's, the inner one the client's answer.
pub(super) fn read(
    state: &dyn View,
    reader: &Reader<'_>,
    read: &Read,
) -> Result<Result<Reading, Error>, StoreError> {
    let Some(export) = export(state)?.filter(|export| export.is_served) else {
        return Ok(Err(Error::NotExported));
    };
    match reader.read(Tree { state, top: export.directory }, read) {
        Ok(reading) => Ok(Ok(reading)),
        Err(Fault::Znode(error)) => Ok(Err(error)),
        Err(Fault::Prep(PrepError::Store(error))) => Err(error),
        Err(Fault::Prep(PrepError::Refused(_))) => Ok(Err(Error::Damaged)),
    }
}

/// Whether `path` is a znode that modes close to all but the superuser.
pub(super) fn is_closed(state: &dyn View, path: &str) -> Result<bool, StoreError> {
    let Some(export) = export(state)? else { return Ok(false) };
    let tree = Tree { state, top: export.directory };
    match tree.resolve(path).and_then(|node| tree.rights(&node)) {
        Err(Fault::Prep(PrepError::Store(error))) => Err(error),
        rights => Ok(rights.is_ok_and(|rights| rights.is_closed())),
    }
}

impl Reader<'_> {
    fn read(&self, tree: Tree<'_>, read: &Read) -> Result<Reading, Fault> {
        let (path, needed) = match read {
            Read::Ephemerals(prefix) => return self.ephemerals(tree, prefix),
            Read::Page(path, _) if path::is_within(path, PATH) || path::is_within(path, "/.zabfs") => {
                return self.read(tree, &Read::Children(path.clone()));
            }
            Read::Page(path, _) => (path, acl::READ),
            Read::Acl(path) => (path, acl::READ | acl::ADMIN),
            Read::Stat(path) | Read::Data(path) | Read::Children(path) | Read::Descendants(path) => {
                (path, acl::READ)
            }
            _ => return Err(Error::BadPath.into()),
        };
        if let Some(reading) = znodes::read(tree.state, path, read)? {
            return Ok(reading);
        }
        if system::is_builtin(path) && (path != QUOTA_PATH || quotas(tree)?.is_none()) {
            return self.read_builtin(tree, path, read);
        }
        let node = tree.resolve(path)?;
        let rights = tree.rights(&node)?;
        rights.check(needed, self.caller)?;
        let stat = tree.stat(&node)?;
        Ok(match read {
            Read::Data(_) => match system::measured_by(path) {
                Some(measured) => {
                    let usage = self.usage(tree, measured)?;
                    Reading::Data(Some(usage.clone()), Stat { data_length: usage.len() as i32, ..stat })
                }
                None => Reading::Data(tree.data(&node)?, stat),
            },
            Read::Page(_, position)
                if !position.is_empty() || stat.num_children as usize > self.page_names =>
            {
                let (names, next) = page(tree, &node, position, self.page_names)?;
                Reading::Page(names, next, stat)
            }
            Read::Children(_) | Read::Page(..) => Reading::Children(children(tree, &node, &stat)?, stat),
            Read::Descendants(_) => {
                let builtin = if node.id() == tree.top { 1 + builtin_descendants(tree)? } else { 0 };
                Reading::Descendants(builtin + descendants(tree, &node)?)
            }
            Read::Acl(_) => {
                let is_admin = rights.permits(acl::ADMIN, self.caller);
                let mut list = rights.into_list();
                if !is_admin {
                    acl::hide_digests(&mut list);
                }
                Reading::Acl(list, stat)
            }
            _ => Reading::Stat(stat),
        })
    }

    fn read_builtin(&self, tree: Tree<'_>, path: &str, read: &Read) -> Result<Reading, Fault> {
        let data = if path == CONFIG_PATH { (self.config)() } else { String::new() };
        let names = if path == PATH { &["config", QUOTA_NAME][..] } else { &[] };
        let stat =
            Stat { data_length: data.len() as i32, num_children: names.len() as i32, ..Stat::default() };
        Ok(match read {
            Read::Data(_) => Reading::Data(Some(data.into()), stat),
            Read::Children(_) => Reading::Children(names.iter().map(|name| (*name).into()).collect(), stat),
            Read::Descendants(_) if names.is_empty() => Reading::Descendants(0),
            Read::Descendants(_) => Reading::Descendants(builtin_descendants(tree)?),
            Read::Acl(_) if path == QUOTA_PATH => Reading::Acl(Acl::open(), stat),
            Read::Acl(_) => {
                Reading::Acl(vec![Acl { rights: acl::READ, id: Id::new("world", "anyone") }], stat)
            }
            _ => Reading::Stat(stat),
        })
    }

    fn ephemerals(&self, tree: Tree<'_>, prefix: &str) -> Result<Reading, Fault> {
        let owned = key::prefix1(key::EPHEMERAL, self.session.0);
        let rows = tree.state.scan(&owned, &key::prefix_end(&owned), LISTED_MAX + 1)?;
        if rows.len() > LISTED_MAX {
            return Err(Error::TooLarge.into());
        }
        let paths = rows.iter().map(|(_, path)| String::from_utf8_lossy(path).into_owned());
        Ok(Reading::Paths(paths.filter(|path| path.starts_with(prefix)).collect()))
    }

    /// The statistics of a quota on `path`, as ZooKeeper words them.
    fn usage(&self, tree: Tree<'_>, path: &str) -> Result<Bytes, Fault> {
        let node = match tree.resolve(path) {
            Err(Fault::Znode(Error::NoNode)) => return Ok("count=0,bytes=0".into()),
            node => node?,
        };
        tree.rights(&node)?.check(acl::READ, self.caller)?;
        let (mut count, mut bytes) = (1, if node.inode.is_directory() { 0 } else { node.inode.attr.size });
        walk(tree, &node, |name, entry| {
            count += u32::from(name != DATA_NAME.as_bytes());
            if entry.kind != FileKind::Directory {
                let file = load::<Inode>(tree.state, &key::inode(entry.inode))?;
                bytes = bytes.saturating_add(file.map_or(0, |file| file.attr.size));
            }
            Ok(())
        })?;
        Ok(format!("count={count},bytes={bytes}").into())
    }
}

fn quotas(tree: Tree<'_>) -> Result<Option<Node>, Fault> {
    match tree.resolve(QUOTA_PATH) {
        Err(Fault::Znode(Error::NoNode)) => Ok(None),
        node => node.map(Some),
    }
}

fn builtin_descendants(tree: Tree<'_>) -> Result<u32, Fault> {
    Ok(2 + quotas(tree)?.map_or(Ok(0), |quotas| descendants(tree, &quotas))?)
}

fn entries(tree: Tree<'_>, directory: InodeId, limit: usize) -> Result<Vec<(key::Key, Bytes)>, StoreError> {
    let prefix = key::prefix1(key::DENTRY, directory.0);
    tree.state.scan(&prefix, &key::prefix_end(&prefix), limit)
}

fn children(tree: Tree<'_>, node: &Node, stat: &Stat) -> Result<Vec<String>, Fault> {
    match stat.num_children as usize {
        0 => return Ok(Vec::new()),
        1..=LISTED_MAX => {}
        _ => return Err(Error::TooLarge.into()),
    }
    let rows = entries(tree, node.id(), node.inode.attr.size as usize)?;
    let mut names = names(tree, node, &rows, true)?;
    names.sort_unstable();
    Ok(names)
}

/// The children among these entries. `/zookeeper` belongs to the first ones.
fn names(
    tree: Tree<'_>,
    node: &Node,
    rows: &[(key::Key, Bytes)],
    are_first: bool,
) -> Result<Vec<String>, StoreError> {
    let is_top = node.id() == tree.top;
    let is_child =
        |name: &&[u8]| *name != DATA_NAME.as_bytes() && !(is_top && *name == SYSTEM_NAME.as_bytes());
    let entries = rows.iter().map(|(row, _)| &row[9..]).filter(is_child);
    let system = (is_top && are_first).then(|| Ok(SYSTEM_NAME.into()));
    entries.map(|entry| tree.name_of(node.id(), entry)).chain(system).collect()
}

/// The children behind the entry `after`, and the entry to go on behind.
fn page(
    tree: Tree<'_>,
    node: &Node,
    after: &str,
    most: usize,
) -> Result<(Vec<String>, Option<String>), StoreError> {
    let prefix = key::prefix1(key::DENTRY, node.id().0);
    let mut rows =
        tree.state.scan(&[&prefix, after.as_bytes(), &[0]].concat(), &key::prefix_end(&prefix), most)?;
    // Long names are far longer than their entries, and the page has to fit a frame.
    let aliases = rows.iter().enumerate().filter(|(_, (row, _))| path::may_be_alias(&row[9..]));
    let end = aliases.map(|(index, _)| index + 1).nth(PAGE_ALIASES_MAX - 1).unwrap_or(most);
    let next = rows.get(end - 1).map(|(row, _)| String::from_utf8_lossy(&row[9..]).into_owned());
    rows.truncate(end);
    Ok((names(tree, node, &rows, after.is_empty())?, next))
}

fn descendants(tree: Tree<'_>, node: &Node) -> Result<u32, Fault> {
    // Without subdirectories.
    if node.inode.attr.nlink == 2 && node.id() != tree.top {
        return Ok(tree.stat(node)?.num_children.cast_unsigned());
    }
    let mut count = 0;
    walk(tree, node, |name, _| {
        count += u32::from(name != DATA_NAME.as_bytes());
        Ok(())
    })?;
    Ok(count)
}

/// Visits every directory entry below `node`, apart from `/zookeeper`.
fn walk(
    tree: Tree<'_>,
    node: &Node,
    mut visit: impl FnMut(&[u8], Dentry) -> Result<(), StoreError>,
) -> Result<(), Fault> {
    let (mut directories, mut left) = (vec![node.id()], LISTED_MAX);
    while let Some(directory) = directories.pop() {
        let rows = entries(tree, directory, left + 1)?;
        left = left.checked_sub(rows.len()).ok_or(Error::TooLarge)?;
        for (row, value) in rows {
            let entry: Dentry = postcard::from_bytes(&value).map_err(|_| Error::Damaged)?;
            if directory != tree.top || &row[9..] != SYSTEM_NAME.as_bytes() {
                directories.extend((entry.kind == FileKind::Directory).then_some(entry.inode));
                visit(&row[9..], entry)?;
            }
        }
    }
    Ok(())
}
