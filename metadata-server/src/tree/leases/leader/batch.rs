//! Granting write-behind leases, and answering the batches that they allow.
//!
//! A grant recalls nothing: it is made only if no other session uses the inode.

use super::grant::grantee;
use super::subtree::is_paused;
use crate::cluster::interface::Shutdown;
use crate::state::{Dentry, Inode, StoreError, View, key, load};
use crate::tree::Context;
use crate::tree::coordination::has_watcher;
use crate::tree::files::{default_acl, flags};
use crate::tree::leases::prep::batch::{Granted, Outcome, holder};
use crate::tree::leases::prep::writers;
use crate::tree::znode::{Tree, export};
use protocol::batch::{Batch, Batched, GRANTS_MAX, Grant};
use protocol::inode_flags::Flags;
use protocol::lease::Parts;
use protocol::map::{INLINE_LIMIT_DEFAULT, Pool};
use protocol::posix_acl::ACCESS_XATTR;
use protocol::{EntryName, FileKind, InodeId, SessionId};

/// A directory with at most this many entries is granted with all of them.
const LISTING_MAX: u64 = 1024;
/// Bytes of listings and inline contents in one reply; further grants come without.
const CONTENTS_BYTES_MAX: usize = 512 << 10;

type Result<T> = std::result::Result<T, StoreError>;

/// The directory and name of an inode's first link.
fn first_name(state: &dyn View, id: InodeId) -> Result<Option<(InodeId, EntryName)>> {
    let prefix = key::prefix1(key::LINK, id.0);
    Ok(state.scan(&prefix, &key::prefix_end(&prefix), 1)?.first().and_then(|(row, _)| key::parse_link(row)))
}

/// At most `count` entries that follow an inode's own. Beside a file, directories are left out.
fn siblings(state: &dyn View, id: InodeId, count: usize) -> Result<Vec<InodeId>> {
    let Some((parent, name)) = first_name(state, id)? else { return Ok(Vec::new()) };
    let Some(own) = load::<Dentry>(state, &key::dentry(parent, &name))? else { return Ok(Vec::new()) };
    let end = key::prefix_end(&key::prefix1(key::ORDER, parent.0));
    let mut found = Vec::new();
    for (_, name) in state.scan(&key::order(parent, own.cookie.saturating_add(1)), &end, count)? {
        let Ok(name) = EntryName::new(name.to_vec()) else { continue };
        let dentry = load::<Dentry>(state, &key::dentry(parent, &name))?;
        let is_alike =
            |dentry: &Dentry| dentry.kind != FileKind::Directory || own.kind == FileKind::Directory;
        found.extend(dentry.filter(is_alike).map(|dentry| dentry.inode));
    }
    Ok(found)
}

fn is_exported(state: &dyn View, inode: &Inode) -> Result<bool> {
    let Some(export) = export(state)? else { return Ok(false) };
    let id = inode.attr.inode;
    let directory =
        if inode.is_directory() { Some(id) } else { first_name(state, id)?.map(|(parent, _)| parent) };
    directory.map_or(Ok(true), |directory| Tree { state, top: export.directory }.contains(directory))
}

/// Adds a file's inline bytes or a small directory's entries. Returns their size.
fn add_contents(state: &dyn View, inode: &Inode, grant: &mut Grant) -> Result<usize> {
    let id = inode.attr.inode;
    if inode.attr.kind == FileKind::File && !inode.chunked {
        let bytes = state.get(&key::inline(id))?.unwrap_or_default();
        grant.inline = Some(bytes).filter(|bytes| bytes.len() <= grant.inline_limit as usize);
        return Ok(grant.inline.as_ref().map_or(0, |bytes| bytes.len()));
    }
    if !inode.is_directory() || inode.attr.size > LISTING_MAX {
        return Ok(0);
    }
    let prefix = key::prefix1(key::DENTRY, id.0);
    let rows = state.scan(&prefix, &key::prefix_end(&prefix), 2 * LISTING_MAX as usize)?;
    let entry = |(row, value): &(key::Key, bytes::Bytes)| {
        Some((EntryName::new(&row[prefix.len()..]).ok()?, postcard::from_bytes::<Dentry>(value).ok()?.inode))
    };
    // A damaged directory is not said to be complete.
    grant.entries =
        rows.iter().map(entry).collect::<Option<_>>().filter(|_| rows.len() as u64 == inode.attr.size);
    Ok(rows.iter().map(|(row, _)| row.len()).sum())
}

fn may_grant(cx: &Context<'_>, session: SessionId) -> Result<bool> {
    // Without a leader lease clocks are not trusted, and a mount could not tell that its session still lives.
    Ok(cx.quorum.lease_valid()
        && !cx.replica.room.is_short()
        && cx.now.ms >= cx.leases.write_behind_from
        && Shutdown::load(&cx.replica.machine.proposed())?.is_none()
        && cx.leases.table.unknown(cx.now.ms, Some(session)).is_none())
}

/// Whether a file that is created in `parent` can be leased at once, whoever uses that directory.
pub(super) fn may_lease_new_file(cx: &Context<'_>, session: SessionId, parent: InodeId) -> Result<bool> {
    let state = cx.replica.machine.proposed();
    let Some(directory) = load::<Inode>(&state, &key::inode(parent))? else { return Ok(false) };
    Ok(may_grant(cx, session)? && suits_deferring(cx, &state, &directory)?)
}

/// Whether an inode's place and kind allow deferred changes.
fn suits_deferring(cx: &Context<'_>, state: &dyn View, inode: &Inode) -> Result<bool> {
    Ok(inode.attr.nlink > 0
        && !cx.leases.scarcity.has(inode.pool)
        && flags(state, inode.attr.inode)? == Flags::NONE
        && !is_exported(state, inode)?
        && !is_paused(cx, state, inode)?
        && !has_watcher(state, inode, cx.replica.machine.time(cx.now.wall))?)
}

/// Those of the wanted leases that can be granted.
pub(super) fn choose_grants(cx: &Context<'_>, session: SessionId, batch: &Batch) -> Result<Vec<Granted>> {
    let may_grant = !batch.wanted.is_empty() && may_grant(cx, session)?;
    let (state, mut granted) = (cx.replica.machine.proposed(), Vec::<Granted>::new());
    for (id, count) in batch.wanted.iter().take(if may_grant { GRANTS_MAX } else { 0 }) {
        let Some(covers_names) = is_unused(cx, &state, session, *id)? else { continue };
        granted.push(Granted { inode: *id, covers_names, is_named: true });
        let count = (*count as usize).min(GRANTS_MAX.saturating_sub(granted.len()));
        for inode in if count > 0 { siblings(&state, *id, count)? } else { Vec::new() } {
            if is_unused(cx, &state, session, inode)? == Some(true) {
                granted.push(Granted { inode, covers_names: true, is_named: false });
            }
        }
    }
    granted.sort_by_key(|granted| (granted.inode, !granted.is_named));
    granted.dedup_by_key(|granted| granted.inode);
    Ok(granted)
}

/// `None` if the inode cannot be leased; otherwise whether its names can.
fn is_unused(cx: &Context<'_>, state: &dyn View, session: SessionId, id: InodeId) -> Result<Option<bool>> {
    let (leases, now) = (&cx.leases, cx.now.ms);
    let Some(inode) = load::<Inode>(state, &key::inode(id))? else { return Ok(None) };
    let is_unused = leases.table.holders(id, Parts::CONTENTS, Some(session)).is_empty()
        && leases.table.recalled(id, session) == Parts::NONE
        && leases.queues.ahead(id, None).is_none()
        && !leases.contention.is_used_in_turn(now, id)
        && holder(state, id)?.is_none()
        && writers(state, &inode)?.iter().all(|writer| *writer == session)
        && !cx.replica.machine.open.is_running_elsewhere(session, id)
        && !is_passed_through(cx, state, session, &inode)?
        && suits_deferring(cx, state, &inode)?;
    Ok(is_unused.then(|| leases.table.holders(id, Parts::NAME, Some(session)).is_empty()))
}

/// Whether another session uses a directory below this one. If the holder died, every path through it would wait.
fn is_passed_through(cx: &Context<'_>, state: &dyn View, session: SessionId, inode: &Inode) -> Result<bool> {
    let (id, table) = (inode.attr.inode, &cx.leases.table);
    let is_leased = |id| !table.holders(id, Parts::ALL, Some(session)).is_empty();
    let has_directories = inode.is_directory() && inode.attr.nlink > 2;
    if !has_directories || !(id == InodeId::ROOT || is_leased(id)) {
        return Ok(false);
    }
    if inode.attr.size > LISTING_MAX {
        return Ok(true);
    }
    let prefix = key::prefix1(key::DENTRY, id.0);
    let rows = state.scan(&prefix, &key::prefix_end(&prefix), LISTING_MAX as usize)?;
    let mut entries = rows.iter().filter_map(|(_, value)| postcard::from_bytes::<Dentry>(value).ok());
    Ok(entries.any(|entry| entry.kind == FileKind::Directory && is_leased(entry.inode)))
}

/// A batch is about to be proposed. The read leases that it keeps count from now: nobody else could change those inodes.
pub(super) fn keep_read_leases(cx: &mut Context<'_>, session: SessionId, batch: &Batch) -> Result<()> {
    let state = cx.replica.machine.proposed();
    for (id, parts) in batch.returns.iter().filter(|(_, parts)| *parts != Parts::NONE) {
        let is_new = || batch.changes.iter().any(|change| change.created == Some(*id));
        if holder(&state, *id)? == Some(session) || is_new() {
            cx.leases.table.add(session, *id, *parts);
        }
    }
    Ok(())
}

pub(super) fn describe_outcome(
    cx: &mut Context<'_>,
    session: SessionId,
    outcome: Outcome,
) -> Result<Batched> {
    let mut batched = Batched {
        stamp: grantee(cx, session)?.stamp,
        now: cx.replica.machine.time(cx.now.wall),
        must_stop: cx.replica.room.is_short(),
        digest: outcome.digest,
        numbers: outcome.numbers,
        ..Batched::default()
    };
    let (state, mut bytes) = (cx.replica.machine.committed(), 0);
    for Granted { inode: id, covers_names, is_named } in outcome.granted {
        cx.leases.contention.note_grant(id);
        let Some(inode) = load::<Inode>(&state, &key::inode(id))? else {
            batched.gone.push(id);
            continue;
        };
        let pool = load::<Pool>(&state, &key::map_pool(inode.pool))?;
        let limit = pool.map_or(INLINE_LIMIT_DEFAULT, |pool| pool.inline_limit);
        let mut grant = Grant::new(inode.attr, inode.parent, limit);
        let xattrs = key::prefix1(key::XATTR, id.0);
        grant.lacks_xattrs = state.scan(&xattrs, &key::prefix_end(&xattrs), 1)?.is_empty();
        grant.has_rules = !grant.lacks_xattrs
            && (default_acl(&state, id)?.is_some() || state.get(&key::xattr(id, ACCESS_XATTR))?.is_some());
        (grant.covers_names, grant.name) = (covers_names, first_name(&state, id)?);
        if is_named && bytes < CONTENTS_BYTES_MAX {
            bytes += add_contents(&state, &inode, &mut grant)?;
        }
        batched.grants.push(grant);
    }
    Ok(batched)
}
