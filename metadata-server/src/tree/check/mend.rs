//! Repairs of `zabfs fsck`: each inode is looked at again and mended in one transaction.

use super::examine::examine;
use crate::state::history::Reprieve;
use crate::state::{
    Counters, DEFAULT_POOL, Dentry, Found, Inode, PrepError, Purge, Result, View, encode, find, key,
};
use crate::tree::{Prep, leases, quota};
use protocol::meta::{FSCK_ROWS_MAX, FsckFile, FsckMend, FsckProblem, MetaError};
use protocol::{Attr, EntryName, FileKind, InodeId, PoolId, Revision, SessionId, Truncation};
use std::collections::BTreeSet;

/// Directory below the root that gets what nothing names.
const LOST_AND_FOUND: &[u8] = b"lost+found";
/// What one repair shows may need another.
const ROUNDS_MAX: usize = 4;

/// What became of an inode that was looked at.
#[derive(Debug, Default)]
pub struct Mended {
    /// What was wrong.
    pub found: BTreeSet<FsckProblem>,
    /// What still is.
    pub left: BTreeSet<FsckProblem>,
    /// Other inodes that were concerned.
    pub also: BTreeSet<InodeId>,
}

/// Mends what is wrong with `id`.
pub fn mend(prep: &mut Prep<'_>, id: InodeId, names: &[(InodeId, EntryName)]) -> Result<Mended> {
    let mut mended = Mended::default();
    for _ in 0..ROUNDS_MAX {
        mended.left = examine(&prep.draft, id, names)?;
        let new: Vec<FsckProblem> = mended.left.difference(&mended.found).cloned().collect();
        mended.found.extend(new.iter().cloned());
        // What cannot be read is not touched.
        if mended.left.iter().any(|problem| matches!(problem, FsckProblem::Undecodable { .. })) {
            break;
        }
        let before = mended.left.clone();
        for problem in &before {
            mend_one(prep, id, problem, &mut mended.also)?;
        }
        mended.left = examine(&prep.draft, id, names)?;
        if mended.left.is_empty() || mended.left == before {
            break;
        }
    }
    mended.also.remove(&id);
    if mended.found != mended.left {
        // Totals follow changes correctly only in a sound tree.
        quota::restart_count(prep)?;
    }
    Ok(mended)
}

fn mend_one(
    prep: &mut Prep<'_>,
    id: InodeId,
    problem: &FsckProblem,
    also: &mut BTreeSet<InodeId>,
) -> Result<()> {
    match problem {
        FsckProblem::EntryWithoutInode { parent, name }
        | FsckProblem::EntryWithoutDirectory { parent, name }
        | FsckProblem::SecondName { parent, name } => {
            also.extend(strike_entry(prep, *parent, name)?);
            also.insert(*parent);
        }
        FsckProblem::EntryKind { parent, name } => {
            if let (Some(entry), Some(inode)) = (entry(prep, *parent, name)?, known(prep, id)?) {
                let entry = Dentry { kind: inode.attr.kind, ..entry };
                prep.draft.put(key::dentry(*parent, name), encode(&entry));
                also.insert(*parent);
            }
        }
        FsckProblem::EntryWithoutPlace { parent, name } => place_entry(prep, *parent, name)?,
        FsckProblem::PlaceWithoutEntry { parent, cookie } => {
            prep.draft.delete(key::order(*parent, *cookie));
        }
        FsckProblem::EntryWithoutLink { parent, name } => {
            prep.draft.put(key::link(id, *parent, name), bytes::Bytes::new());
        }
        FsckProblem::LinkWithoutEntry { parent, name } => {
            prep.draft.delete(key::link(id, *parent, name));
        }
        FsckProblem::LinkCount { counted, .. } => {
            with_inode(prep, id, |inode| inode.attr.nlink = *counted)?;
        }
        FsckProblem::EntryCount { counted, .. } => {
            with_inode(prep, id, |inode| inode.attr.size = *counted)?;
        }
        FsckProblem::Parent { counted, .. } => with_inode(prep, id, |inode| inode.parent = *counted)?,
        FsckProblem::Unreferenced => reconnect(prep, id, also)?,
        FsckProblem::Unreachable => {
            let prefix = key::prefix1(key::LINK, id.0);
            for (link, _) in prep.draft.scan(&prefix, &key::prefix_end(&prefix), FSCK_ROWS_MAX)? {
                if let Some((parent, name)) = key::parse_link(&link) {
                    strike_entry(prep, parent, &name)?;
                    also.insert(parent);
                }
            }
            reconnect(prep, id, also)?;
        }
        FsckProblem::NotDeleted => {
            if let Some(inode) = known(prep, id)? {
                prep.destroy(inode)?;
            }
        }
        FsckProblem::StrayPin { session } => {
            prep.draft.delete(key::pin(id, *session));
            prep.draft.delete(key::owned_pin(*session, id));
        }
        FsckProblem::StrayHold { session } => strike_hold(prep, id, *session)?,
        FsckProblem::RowsWithoutInode { .. } => strike_leftovers(prep, id)?,
        FsckProblem::SweepMissing => {
            if let Some(inode) = known(prep, id)? {
                prep.schedule_sweep(&inode);
            }
        }
        FsckProblem::ChunkBound { counted, .. } => {
            with_inode(prep, id, |inode| inode.chunks_high = *counted)?;
        }
        FsckProblem::InlineLength { .. } => cut_inline_rows(prep, id)?,
        FsckProblem::PurgeOfLiving => prep.draft.delete(key::purge(id)),
        _ => {}
    }
    Ok(())
}

/// Like [`Prep::find_inode`], but a row that does not decode is none.
fn known(prep: &Prep<'_>, id: InodeId) -> Result<Option<Inode>> {
    Ok(find::<Inode>(&prep.draft, &key::inode(id))?.value())
}

fn entry(prep: &Prep<'_>, parent: InodeId, name: &EntryName) -> Result<Option<Dentry>> {
    Ok(find::<Dentry>(&prep.draft, &key::dentry(parent, name))?.value())
}

fn with_inode(prep: &mut Prep<'_>, id: InodeId, change: impl FnOnce(&mut Inode)) -> Result<()> {
    if let Some(mut inode) = known(prep, id)? {
        change(&mut inode);
        inode.attr.ctime = prep.time;
        prep.put_inode(&inode);
    }
    Ok(())
}

/// Removes an entry with its place and link. Says what it named.
fn strike_entry(prep: &mut Prep<'_>, parent: InodeId, name: &EntryName) -> Result<Option<InodeId>> {
    let Some(entry) = entry(prep, parent, name)? else { return Ok(None) };
    prep.draft.delete(key::dentry(parent, name));
    let place = key::order(parent, entry.cookie);
    if prep.draft.get(&place)?.is_some_and(|place| place[..] == *name.as_bytes()) {
        prep.draft.delete(place);
    }
    prep.draft.delete(key::link(entry.inode, parent, name));
    Ok(Some(entry.inode))
}

fn place_entry(prep: &mut Prep<'_>, parent: InodeId, name: &EntryName) -> Result<()> {
    let Some(mut entry) = entry(prep, parent, name)? else { return Ok(()) };
    let place = prep.draft.get(&key::order(parent, entry.cookie))?;
    if place.is_some_and(|place| place[..] == *name.as_bytes()) {
        return Ok(());
    }
    // Positions are handed out a few per transaction; what is too much for this one waits for the next.
    if prep.cookies >= 7 {
        return Ok(());
    }
    entry.cookie = prep.next_cookie()?;
    prep.draft.put(key::dentry(parent, name), encode(&entry));
    prep.draft.put(key::order(parent, entry.cookie), name.as_bytes().to_vec().into());
    Ok(())
}

/// Names it in `/lost+found`, by its number.
fn reconnect(prep: &mut Prep<'_>, id: InodeId, also: &mut BTreeSet<InodeId>) -> Result<()> {
    let name = EntryName::new(format!("#{}", id.0)).map_err(|_| PrepError::from(protocol::Errno::EIO))?;
    let Some(mut directory) = lost_and_found(prep, also)? else { return Ok(()) };
    let (Some(mut inode), None) = (known(prep, id)?, entry(prep, directory.attr.inode, &name)?) else {
        return Ok(());
    };
    if prep.cookies >= 7 {
        return Ok(());
    }
    inode.linkable = false;
    inode.attr.ctime = prep.time;
    if inode.is_directory() {
        inode.parent = directory.attr.inode;
        directory.attr.nlink += 1;
        // Counted when it is looked at again.
        inode.attr.nlink = 2;
    } else {
        inode.attr.nlink = 1;
    }
    let cookie = prep.next_cookie()?;
    prep.add_entry(&mut directory, &name, &inode, cookie);
    prep.put_inode(&directory);
    prep.put_inode(&inode);
    also.insert(directory.attr.inode);
    Ok(())
}

/// `/lost+found`, made if it is not there; `None` if that cannot be: something else has the name.
fn lost_and_found(prep: &mut Prep<'_>, also: &mut BTreeSet<InodeId>) -> Result<Option<Inode>> {
    let Ok(name) = EntryName::new(LOST_AND_FOUND) else { return Ok(None) };
    if let Some(entry) = entry(prep, InodeId::ROOT, &name)? {
        return Ok(known(prep, entry.inode)?.filter(Inode::is_directory));
    }
    if prep.cookies >= 7 {
        return Ok(None);
    }
    let Some(mut root) = known(prep, InodeId::ROOT)?.filter(Inode::is_directory) else { return Ok(None) };
    let mut counters: Counters = prep.counters()?;
    let number = InodeId(counters.next_inode);
    (counters.next_inode, counters.inodes) = (counters.next_inode + 1, counters.inodes + 1);
    prep.put_counters(&counters);
    let attr = Attr {
        inode: number,
        kind: FileKind::Directory,
        mode: 0o700,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        size: 0,
        blocks: 0,
        atime: prep.time,
        mtime: prep.time,
        ctime: prep.time,
        btime: prep.time,
    };
    let mut made = prep.inode_record(attr, InodeId::ROOT);
    made.pool = root.pool;
    prep.count_in_pool(&made, true)?;
    let cookie = prep.next_cookie()?;
    root.attr.nlink += 1;
    prep.add_entry(&mut root, &name, &made, cookie);
    prep.put_inode(&root);
    prep.put_inode(&made);
    also.insert(InodeId::ROOT);
    Ok(Some(made))
}

fn strike_hold(prep: &mut Prep<'_>, id: InodeId, session: SessionId) -> Result<()> {
    prep.draft.delete(key::hold(id));
    prep.draft.delete(key::owned_hold(session, id));
    let Some(mut inode) = known(prep, id)? else { return Ok(()) };
    prep.unseal(session, &mut inode);
    if inode.open_end().is_some() {
        prep.draft.put(key::measure(id), bytes::Bytes::new());
        prep.put_inode(&inode);
        return Ok(());
    }
    prep.end_deferral(session, &mut inode);
    inode.strays = true;
    if inode.chunked {
        prep.cut_objects(&mut inode);
    }
    prep.put_inode(&inode);
    Ok(())
}

fn strike_leftovers(prep: &mut Prep<'_>, id: InodeId) -> Result<()> {
    if prep.draft.get(&key::inode(id))?.is_some() {
        return Ok(());
    }
    for table in [key::XATTR, key::INLINE, key::HOLD, key::PIN] {
        let prefix = key::prefix1(table, id.0);
        for (row, value) in prep.draft.scan(&prefix, &key::prefix_end(&prefix), FSCK_ROWS_MAX)? {
            if table == key::PIN {
                let session = SessionId(key::number_at(&row, 9).unwrap_or_default());
                prep.draft.delete(key::owned_pin(session, id));
            } else if table == key::HOLD
                && let Ok(session) = postcard::from_bytes::<SessionId>(&value)
            {
                prep.draft.delete(key::owned_hold(session, id));
            }
            prep.draft.delete(row);
        }
    }
    Ok(())
}

fn cut_inline_rows(prep: &mut Prep<'_>, id: InodeId) -> Result<()> {
    let Some(inode) = known(prep, id)? else { return Ok(()) };
    let key = key::inline(id);
    if inode.chunked {
        prep.draft.delete(key);
    } else if let Some(bytes) = prep.draft.get(&key)? {
        let kept = bytes.len().min(usize::try_from(inode.attr.size).unwrap_or(usize::MAX));
        prep.draft.put(key, bytes.slice(..kept));
    }
    Ok(())
}

/// Mends what objects say otherwise than the namespace, if the file is as it was when they were compared.
pub fn mend_objects(prep: &mut Prep<'_>, id: InodeId, seen: Option<FsckFile>, mend: &FsckMend) -> Result<()> {
    let busy = || PrepError::Refused(MetaError::Busy);
    let inode = match find::<Inode>(&prep.draft, &key::inode(id))? {
        Found::Absent => None,
        Found::Value(inode) => Some(inode),
        Found::Broken => return Err(busy()),
    };
    let now = inode.as_ref().and_then(fsck_file);
    if now != seen
        || Reprieve::is_sweep_due(&prep.draft, id)?
        || prep.draft.get(&key::hold(id))?.is_some()
        || (now.is_none_or(|file| !file.chunked) && leases::may_be_staged(&prep.draft, id)?)
    {
        return Err(busy());
    }
    match (inode, mend) {
        (None, FsckMend::Purge(pool)) => {
            let purge = Purge {
                pool: *pool,
                chunks_high: 0,
                strays: true,
                truncations: vec![Truncation { seq: prep.revision, size: 0 }],
                deleted: true,
                chunk_size: 0,
            };
            prep.draft.put(key::purge(id), encode(&purge));
        }
        (Some(mut inode), FsckMend::Cut) if inode.chunked => {
            prep.cut_objects(&mut inode);
            prep.put_inode(&inode);
        }
        (Some(mut inode), FsckMend::Cut) => {
            prep.sweep_strays(&mut inode);
            prep.put_inode(&inode);
        }
        (Some(mut inode), FsckMend::Allocated(bytes)) if inode.chunked => {
            if !prep.open.holders(id).is_empty() {
                return Err(busy());
            }
            inode.set_allocated(*bytes);
            prep.put_inode(&inode);
        }
        _ => return Err(busy()),
    }
    Ok(())
}

/// Corrects counts that were found wrong at `seen`, once: whoever counted before that repair counts again. The
/// recursive totals are computed anew.
pub(crate) fn mend_counts(
    prep: &mut Prep<'_>,
    seen: Revision,
    inodes: i64,
    pools: &[(PoolId, i64)],
    next_inode: u64,
) -> Result<()> {
    let repaired: Revision = prep.load(&key::system("counts_repaired"))?.unwrap_or_default();
    if repaired > seen || seen.0 >= prep.revision {
        return Err(MetaError::Busy.into());
    }
    prep.draft.put(key::system("counts_repaired"), encode(&Revision(prep.revision)));
    let mut counters = prep.counters()?;
    counters.inodes = counters.inodes.saturating_add_signed(inodes);
    counters.next_inode = counters.next_inode.max(next_inode);
    prep.put_counters(&counters);
    for (pool, delta) in pools.iter().filter(|(pool, _)| *pool != DEFAULT_POOL) {
        let row = key::pool_inodes(*pool);
        let count: u64 = prep.load(&row)?.unwrap_or(0);
        prep.draft.put(row, encode(&count.saturating_add_signed(*delta)));
    }
    quota::restart_count(prep)
}

/// The file as its objects concern it; `None` for what has none.
pub(crate) fn fsck_file(inode: &Inode) -> Option<FsckFile> {
    (inode.attr.kind == FileKind::File).then(|| FsckFile {
        pool: inode.pool,
        chunk_size: inode.chunk_size,
        chunked: inode.chunked,
        size: inode.attr.size,
        allocated: inode.allocated,
        exact: inode.is_counted_exactly(),
        data_version: inode.data_version,
        data_revision: inode.data_revision,
    })
}
