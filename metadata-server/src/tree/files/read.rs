//! Answers to what changes nothing, from committed state.

use super::data;
use super::protection::access_acl;
use crate::state::{Counters, Dentry, Inode, Patience, StoreError, View, key, load};
use crate::tree::description::is_internal_xattr;
use crate::tree::locks::is_broken;
use protocol::inode_flags::FLAGS_XATTR;
use protocol::locks::{LockTable, conflict};
use protocol::map::Pool;
use protocol::meta::{
    DirEntry, LockEntry, LockHolderInfo, LockResource, MetaReply, POOL_XATTR, ReadOp, Space,
};
use protocol::posix_acl::ACCESS_XATTR;
use protocol::{EntryName, Errno, FileKind, FileView, InodeId, MapEpoch, SessionId, Timestamp};

/// Most entries of one `Readdir`.
const READDIR_MAX: usize = 1024;
/// Most names of one `NamedLocks`.
const NAMED_LOCKS_MAX: usize = 10_000;
/// Deepest path that `Path` follows.
const PATH_DEPTH_MAX: usize = 4096;

/// Why a read has no answer.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The client's answer.
    #[error("{0}")]
    Errno(#[from] Errno),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Another session may have written to the file and not committed times or size.
    #[error("{holder} has deferred the times or the size of {inode}")]
    Deferred {
        /// Who.
        holder: SessionId,
        /// Of which file.
        inode: InodeId,
        /// The answer without what was deferred.
        committed: Box<MetaReply>,
    },
    /// Another session is writing what is to be seen as a whole.
    #[error("{writer} is writing {inode}")]
    Sealed {
        /// Who.
        writer: SessionId,
        /// Which file.
        inode: InodeId,
    },
    /// Another session keeps the locks to itself.
    #[error("{keeper} keeps the locks of {resource:?}")]
    Kept {
        /// Who.
        keeper: SessionId,
        /// Which.
        resource: LockResource,
    },
}

type Result<T> = std::result::Result<T, ReadError>;

/// Answers `op` for `session`. `space` is what data servers last reported.
pub fn read(state: &dyn View, session: SessionId, op: &ReadOp, space: Space) -> Result<MetaReply> {
    match op {
        ReadOp::Lookup { parent, name } => lookup(state, session, *parent, name),
        ReadOp::Getattr(id) => {
            let inode = inode(state, *id)?;
            settled(&inode, session, MetaReply::Attr(inode.attr))
        }
        ReadOp::View { inode, known } => view(state, session, *inode, *known),
        ReadOp::Confirm { inode, known } => confirm(state, session, *inode, *known),
        ReadOp::Readlink(id) => readlink(state, *id),
        ReadOp::Readdir { inode, cookie, limit } => {
            let (entries, end) = readdir(state, *inode, *cookie, *limit)?;
            Ok(MetaReply::Entries { entries, end })
        }
        ReadOp::Parent(id) => Ok(MetaReply::Entry(inode(state, inode(state, *id)?.parent)?.attr)),
        ReadOp::Getxattr { inode: id, name } => {
            let inode = inode(state, *id)?;
            if name == POOL_XATTR {
                return pool_name(state, &inode);
            }
            if is_internal_xattr(name) {
                return Err(Errno::ENODATA.into());
            }
            if name == ACCESS_XATTR {
                return Ok(MetaReply::Bytes(access_acl(state, &inode.attr)?.ok_or(Errno::ENODATA)?.encode()));
            }
            Ok(MetaReply::Bytes(state.get(&key::xattr(*id, name))?.ok_or(Errno::ENODATA)?.to_vec()))
        }
        ReadOp::Listxattr(id) => {
            inode(state, *id)?;
            let prefix = key::prefix1(key::XATTR, id.0);
            let keys = state.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)?;
            let names = keys.into_iter().map(|(k, _)| k[prefix.len()..].to_vec());
            Ok(MetaReply::Names(
                names.filter(|name| name != FLAGS_XATTR && !is_internal_xattr(name)).collect(),
            ))
        }
        ReadOp::StatfsAt(_) => {
            let counters: Counters = load(state, &key::system("counters"))?.unwrap_or_default();
            Ok(MetaReply::Statfs(Space { inodes: counters.inodes, ..space }))
        }
        ReadOp::TestLock { resource, request } => {
            let table: LockTable = load(state, &key::lock(resource))?.unwrap_or_default();
            if let Some(keeper) = table.kept_by {
                return Err(ReadError::Kept { keeper, resource: resource.clone() });
            }
            let wish = LockEntry {
                session,
                request: *request,
                holder: LockHolderInfo::default(),
                token: 0,
                waiter: 0,
                since: Timestamp::default(),
            };
            Ok(MetaReply::Conflict(conflict(&table, &wish).cloned()))
        }
        ReadOp::LockState(resource) => {
            let table: LockTable = load(state, &key::lock(resource))?.unwrap_or_default();
            let holders = if is_broken(resource, &table) { Vec::new() } else { table.holders };
            Ok(MetaReply::LockState { holders, waiters: table.waiters })
        }
        ReadOp::NamedLocks => {
            let prefix = [key::LOCK, key::LOCK_NAMED];
            let keys = state.scan(&prefix, &key::prefix_end(&prefix), NAMED_LOCKS_MAX)?;
            Ok(MetaReply::Names(keys.into_iter().map(|(k, _)| k[prefix.len()..].to_vec()).collect()))
        }
        ReadOp::WaitState { resource, waiter } => {
            let table: LockTable = load(state, &key::lock(resource))?.unwrap_or_default();
            if let Some(held) = table.holders.iter().find(|e| e.session == session && e.waiter == *waiter) {
                let fence: MapEpoch = load(state, &key::system("fence"))?.unwrap_or_default();
                return Ok(MetaReply::Granted { token: held.token, fence });
            }
            let waits = table.waiters.iter().any(|e| e.session == session && e.token == *waiter);
            match table.kept_by {
                _ if !waits => Err(Errno::ENOENT.into()),
                // It waits for a broken lock, whose holder may not have heard.
                Some(keeper) => Err(ReadError::Kept { keeper, resource: resource.clone() }),
                None => Ok(MetaReply::Queued { waiter: *waiter }),
            }
        }
        ReadOp::Path(id) => path(state, *id),
        ReadOp::RetiredStatfs(never) => match *never {},
    }
}

pub(crate) fn inode(state: &dyn View, id: InodeId) -> Result<Inode> {
    Ok(load(state, &key::inode(id))?.ok_or(Errno::ENOENT)?)
}

pub(crate) fn directory(state: &dyn View, id: InodeId) -> Result<Inode> {
    Ok(Some(inode(state, id)?).filter(Inode::is_directory).ok_or(Errno::ENOTDIR)?)
}

/// Refuses attributes that another session may have changed under its exclusive lease.
pub(crate) fn check_settled(inode: &Inode, session: SessionId) -> Result<()> {
    settled(inode, session, MetaReply::Done).map(drop)
}

/// Refuses to confirm bytes of which another session may be writing parts.
pub(crate) fn check_readable(inode: &Inode, session: SessionId) -> Result<()> {
    if let Some(writer) = inode.sealed_by.filter(|writer| *writer != session) {
        return Err(ReadError::Sealed { writer, inode: inode.attr.inode });
    }
    check_settled(inode, session)
}

/// Files and directories name a pool, nothing else has bytes in one.
fn pool_name(state: &dyn View, inode: &Inode) -> Result<MetaReply> {
    let pool: Option<Pool> = load(state, &key::map_pool(inode.pool))?;
    match (inode.attr.kind, pool) {
        (FileKind::File | FileKind::Directory, Some(pool)) => Ok(MetaReply::Bytes(pool.name.into_bytes())),
        _ => Err(Errno::ENODATA.into()),
    }
}

/// Its own session commits what it deferred before it asks.
fn settled(inode: &Inode, session: SessionId, reply: MetaReply) -> Result<MetaReply> {
    match inode.deferred_by {
        Some(holder) if holder != session => {
            Err(ReadError::Deferred { holder, inode: inode.attr.inode, committed: Box::new(reply) })
        }
        _ => Ok(reply),
    }
}

fn lookup(state: &dyn View, session: SessionId, parent: InodeId, name: &EntryName) -> Result<MetaReply> {
    let inode = entry(state, parent, name)?.ok_or(Errno::ENOENT)?;
    settled(&inode, session, MetaReply::Entry(inode.attr))
}

/// What a directory has under a name.
fn entry(state: &dyn View, parent: InodeId, name: &EntryName) -> Result<Option<Inode>> {
    directory(state, parent)?;
    let dentry: Option<Dentry> = load(state, &key::dentry(parent, name))?;
    dentry.map(|dentry| inode(state, dentry.inode)).transpose()
}

fn view(state: &dyn View, session: SessionId, id: InodeId, known: u64) -> Result<MetaReply> {
    let inode = inode(state, id)?;
    let view = newer_view(state, &inode, known)?;
    ended(&inode, session, view.map_or(MetaReply::Unchanged, MetaReply::View))
}

/// Nobody reads up to an end that only another session knows.
fn ended(inode: &Inode, session: SessionId, reply: MetaReply) -> Result<MetaReply> {
    match inode.open_end() {
        Some(_) => settled(inode, session, reply),
        _ => Ok(reply),
    }
}

/// The view, and how new a map has to be to have everything that was acknowledged before.
fn confirm(state: &dyn View, session: SessionId, id: InodeId, known: u64) -> Result<MetaReply> {
    let inode = inode(state, id)?;
    check_readable(&inode, session)?;
    Ok(confirmed(state, newer_view(state, &inode, known)?)?)
}

/// Whether a session may open the inode. One that lost its last name stays for those alone who had it open then: whoever else still
/// comes for it has looked the name up before.
pub fn may_open(state: &dyn View, session: SessionId, id: InodeId) -> std::result::Result<bool, StoreError> {
    match load::<Inode>(state, &key::inode(id))? {
        Some(inode) if inode.attr.nlink == 0 => Ok(state.get(&key::pin(id, session))?.is_some()),
        inode => Ok(inode.is_some()),
    }
}

/// The view for who opens it, whoever writes it; `None` if it is gone, at least for this session.
pub fn opened(
    state: &dyn View,
    session: SessionId,
    id: InodeId,
) -> std::result::Result<Option<MetaReply>, StoreError> {
    if !may_open(state, session, id)? {
        return Ok(None);
    }
    let Some(inode) = load::<Inode>(state, &key::inode(id))? else { return Ok(None) };
    let view = data::view(state, &inode)?;
    confirmed(state, Some(view)).map(Some)
}

fn confirmed(state: &dyn View, view: Option<FileView>) -> std::result::Result<MetaReply, StoreError> {
    let map_epoch = load(state, &key::system("map_epoch"))?.unwrap_or_default();
    Ok(MetaReply::Confirmed { view, is_leased: false, map_epoch })
}

/// The view, if it has another number than `known`.
fn newer_view(state: &dyn View, inode: &Inode, known: u64) -> Result<Option<FileView>> {
    let is_known = known != 0 && inode.data_revision == known;
    if is_known { Ok(None) } else { Ok(Some(data::view(state, inode)?)) }
}

fn readlink(state: &dyn View, id: InodeId) -> Result<MetaReply> {
    if inode(state, id)?.attr.kind != FileKind::Symlink {
        return Err(Errno::EINVAL.into());
    }
    Ok(MetaReply::Bytes(state.get(&key::inline(id))?.unwrap_or_default().to_vec()))
}

fn readdir(state: &dyn View, id: InodeId, cookie: u64, limit: u32) -> Result<(Vec<DirEntry>, bool)> {
    directory(state, id)?;
    let (found, end) = entries(state, id, cookie, limit)?;
    Ok((
        found.into_iter().map(|(name, cookie, inode)| DirEntry { name, cookie, attr: inode.attr }).collect(),
        end,
    ))
}

/// Name, cookie and inode of a directory entry.
pub(crate) type Listed = (EntryName, u64, Inode);

/// A directory's entries after `cookie`, and whether they are the last.
pub(crate) fn entries(state: &dyn View, id: InodeId, cookie: u64, limit: u32) -> Result<(Vec<Listed>, bool)> {
    let limit = (limit as usize).clamp(1, READDIR_MAX);
    let from = key::order(id, cookie.saturating_add(1));
    let end = key::prefix_end(&key::prefix1(key::ORDER, id.0));
    let patience = Patience::begin(state);
    let rows = state.scan(&from, &end, limit)?;
    let complete = rows.len() < limit;
    let mut entries = Vec::with_capacity(rows.len());
    for (row, name) in rows {
        if !entries.is_empty() && patience.is_over(state) {
            return Ok((entries, false));
        }
        let name = EntryName::new(name.to_vec()).map_err(|_| Errno::EIO)?;
        let dentry: Dentry = load(state, &key::dentry(id, &name))?.ok_or(Errno::EIO)?;
        let cookie = key::number_at(&row, 9).ok_or(Errno::EIO)?;
        entries.push((name, cookie, inode(state, dentry.inode)?));
    }
    Ok((entries, complete))
}

fn path(state: &dyn View, mut id: InodeId) -> Result<MetaReply> {
    let mut names: Vec<Vec<u8>> = Vec::new();
    while id != InodeId::ROOT && names.len() < PATH_DEPTH_MAX {
        let prefix = key::prefix1(key::LINK, id.0);
        let links = state.scan(&prefix, &key::prefix_end(&prefix), 1)?;
        let (parent, name) = links.first().and_then(|(k, _)| key::parse_link(k)).ok_or(Errno::ENOENT)?;
        names.push(name.as_bytes().to_vec());
        id = parent;
    }
    names.reverse();
    Ok(MetaReply::Bytes([b"/".as_slice(), &names.join(&b'/')].concat()))
}
