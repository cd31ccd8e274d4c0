//! Setting quotas, and refusing what exceeds them.

use super::allowance::{self, recall_allowances};
use super::{gains, put_ledger};
use crate::state::{Found, Inode, Result, View, encode, find, key, row};
use crate::tree::Prep;
use crate::tree::quota::pending::fold;
use crate::tree::quota::read::reservations;
use crate::tree::quota::tree::{Ancestors, oldest_link, quotas_above};
use crate::tree::quota::{Ledger, Phase, Quota};
use protocol::lease::RESERVATION_BYTES;
use protocol::meta::{MetaError, Push};
use protocol::quota::{Limits, LimitsChange, QUOTAS_MAX};
use protocol::{Errno, InodeId};

/// Changes a directory's limits. A new quota needs that no lease below it lets a mount defer anything.
pub(crate) fn set_quota(prep: &mut Prep<'_>, directory: InodeId, change: LimitsChange) -> Result<()> {
    let mut inode = prep.directory(directory)?;
    let old = row::<Quota>(&prep.draft, &key::quota(directory))?;
    let limits = change.apply(old.map_or_else(Limits::default, |quota| quota.limits));
    if limits == Limits::default() {
        recall_allowances(prep, directory)?;
        return put_quota(prep, directory, None);
    }
    if let Some(old) = old {
        return put_quota(prep, directory, Some(Quota { limits, ..old }));
    }
    let ledger = Ledger::load(&prep.draft)?;
    if ledger.phase != Phase::Complete {
        return Err(Errno::EAGAIN.into());
    }
    if ledger.quotas >= QUOTAS_MAX {
        return Err(MetaError::Refused(format!("a cluster has at most {QUOTAS_MAX} quotas")).into());
    }
    let fold = Some(fold(&prep.draft)?).filter(|fold| fold.is_complete).ok_or(MetaError::Busy)?;
    let used = fold.usage(&prep.draft, directory)?.ok_or(Errno::EIO)?;
    // That recalls the directory's leases, under which mounts remember that there is no quota.
    inode.attr.ctime = prep.time;
    prep.put_inode(&inode);
    put_quota(prep, directory, Some(Quota { limits, used }))
}

pub(crate) fn put_quota(prep: &mut Prep<'_>, directory: InodeId, quota: Option<Quota>) -> Result<()> {
    let (existed, mut ledger) =
        (prep.draft.get(&key::quota(directory))?.is_some(), Ledger::load(&prep.draft)?);
    match quota {
        Some(quota) => prep.draft.put(key::quota(directory), encode(&quota)),
        None if existed => prep.draft.delete(key::quota(directory)),
        None => {}
    }
    if existed != quota.is_some() {
        ledger.quotas = ledger.quotas.saturating_add_signed(if existed { -1 } else { 1 });
        put_ledger(prep, ledger);
    }
    Ok(())
}

/// EDQUOT if the changes so far add to a quota and leave it exceeded. If only append reservations or allowances
/// are in the way, they are recalled and the result is *busy*.
pub(crate) fn check_quotas(prep: &mut Prep<'_>) -> Result<()> {
    let mut crowded = None;
    for (directory, gain) in gains(prep, usize::MAX)? {
        let Quota { limits, used } = match find(&prep.draft, &key::quota(directory))? {
            Found::Value(quota) => quota,
            Found::Broken if gain.inodes() > 0 || gain.charged() > 0 => return Err(Errno::EIO.into()),
            _ => continue,
        };
        let exceeds = |limit: Option<u64>, count: i128| limit.is_some_and(|limit| count > limit.into());
        let (used, adds_bytes) = (used + gain, gain.charged() > 0);
        if (gain.inodes() > 0 && exceeds(limits.inodes, used.inodes()))
            || (adds_bytes && exceeds(limits.bytes, used.bytes))
        {
            // Deferred removals may have made room.
            recall_allowances(prep, directory)?;
            return Err(Errno::EDQUOT.into());
        }
        let allowed = allowance::allowed(prep, directory)?;
        if (adds_bytes && exceeds(limits.bytes, used.charged().saturating_add(allowed.bytes.into())))
            || (gain.inodes() > 0 && exceeds(limits.inodes, used.inodes() + i128::from(allowed.inodes)))
        {
            crowded = Some(directory);
        }
    }
    crowded.map_or(Ok(()), |directory| recall_reservations(prep, directory))
}

/// Always fails.
fn recall_reservations(prep: &mut Prep<'_>, directory: InodeId) -> Result<()> {
    recall_allowances(prep, directory)?;
    let mut error = MetaError::from(Errno::EDQUOT);
    for (session, id) in reservations(&prep.draft, directory)? {
        // One that this transaction would grant cannot be recalled.
        if row::<Inode>(prep.draft.base(), &key::inode(id))?.is_some_and(|old| old.open_end().is_some()) {
            prep.pushes.push((session, Push::Settle(id)));
            error = MetaError::Busy;
        }
    }
    Err(error.into())
}

/// Whether the quotas above a file have space for a reservation, and as much again for the writes of others.
pub(crate) fn fits_reservation(prep: &Prep<'_>, file: &Inode) -> Result<bool> {
    for (directory, quota) in quotas_above(&prep.draft, file)? {
        let wanted = allowance::allowed(prep, directory)?.bytes.saturating_add(2 * RESERVATION_BYTES);
        if quota
            .limits
            .bytes
            .is_some_and(|limit| quota.used.charged().saturating_add(wanted.into()) > limit.into())
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// EXDEV unless the entries of both directories count against the same quotas.
fn check_same_quota(prep: &Prep<'_>, one: InodeId, other: InodeId) -> Result<()> {
    if one == other || Ledger::load(&prep.draft)?.quotas == 0 {
        return Ok(());
    }
    let mut ancestors = Ancestors::with_quota(&prep.draft);
    if ancestors.nearest(one)? == ancestors.nearest(other)? { Ok(()) } else { Err(Errno::EXDEV.into()) }
}

/// Likewise for a rename, unless it moves a file with its only name.
pub(crate) fn check_move_quota(prep: &Prep<'_>, inode: &Inode, from: InodeId, to: InodeId) -> Result<()> {
    if inode.is_directory() || inode.attr.nlink > 1 { check_same_quota(prep, from, to) } else { Ok(()) }
}

/// Likewise for a further link: removing the older ones would charge the file to a quota, and that cannot be refused.
pub(crate) fn check_link_quota(prep: &Prep<'_>, inode: &Inode, parent: InodeId) -> Result<()> {
    let ledger = Ledger::load(&prep.draft)?;
    let home = if ledger.quotas > 0 { oldest_link(&prep.draft, inode)? } else { None };
    home.map_or(Ok(()), |home| check_same_quota(prep, home, parent))
}
