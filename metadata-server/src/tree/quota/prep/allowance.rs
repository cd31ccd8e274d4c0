//! Allowances: room below a quota that is set aside for the work which a session defers.
//!
//! Invariant: a quota's usage, its append reservations and all allowances below it fit into its limits. So deferred work is never
//! refused, and any other change that needs the room waits until the allowances are returned.

use crate::state::{Inode, Result, StoreError, View, encode, key, load, row};
use crate::tree::Prep;
use crate::tree::leases::holder;
use crate::tree::quota::tree::{Ancestors, nearest_quotas};
use crate::tree::quota::{Ledger, Quota, Usage};
use bytes::Bytes;
use protocol::meta::{MetaError, Push, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::terms::{ALLOWANCES_MAX, Amount};
use protocol::{InodeId, SessionId};
use serde::{Deserialize, Serialize};

/// An allowance is at most this, and at most a [`SHARE`]th of the room that nobody else has.
const MOST: Amount = Amount { bytes: 128 << 20, inodes: 8192 };
const SHARE: u64 = 4;
/// A smaller one is not granted.
const LEAST: Amount = Amount { bytes: 4096, inodes: 1 };

/// Sessions that one attempt of a change recalls. The next attempt finds the others.
const RECALLED_MAX: usize = 1024;

/// The value of [`key::ALLOWANCE`].
#[derive(Debug, Serialize, Deserialize)]
struct AllowanceRow {
    amount: Amount,
    /// The quotas that it counts against, nearest first.
    quotas: Vec<InodeId>,
}

/// A session's rows, by their nearest quota.
fn rows_of(
    state: &dyn View,
    session: SessionId,
) -> std::result::Result<Vec<(InodeId, AllowanceRow)>, StoreError> {
    let (prefix, mut found) = (key::prefix1(key::ALLOWANCE, session.0), Vec::new());
    for (at, _) in state.scan(&prefix, &key::prefix_end(&prefix), ALLOWANCES_MAX)? {
        let nearest = InodeId(key::number_at(&at, prefix.len()).unwrap_or_default());
        found.extend(load(state, &at)?.map(|allowance| (nearest, allowance)));
    }
    Ok(found)
}

/// A session's allowances, by their nearest quota.
pub(crate) fn allowances_of(
    state: &dyn View,
    session: SessionId,
) -> std::result::Result<Vec<(InodeId, Amount)>, StoreError> {
    Ok(rows_of(state, session)?.into_iter().map(|(quota, allowance)| (quota, allowance.amount)).collect())
}

/// What a gain adds, without what it frees.
fn growth(gain: Usage) -> Amount {
    let clamp = |count: i128| u64::try_from(count.max(0)).unwrap_or(u64::MAX);
    Amount { bytes: clamp(gain.charged()), inodes: clamp(gain.inodes()) }
}

/// The sum of the allowances below a quota.
pub(super) fn allowed(prep: &Prep<'_>, quota: InodeId) -> Result<Amount> {
    Ok(prep.load(&key::allowed(quota))?.unwrap_or_default())
}

fn set_allowance(
    prep: &mut Prep<'_>,
    (session, nearest): (SessionId, InodeId),
    old: AllowanceRow,
    new: Option<Amount>,
) -> Result<()> {
    for quota in &old.quotas {
        match allowed(prep, *quota)?.minus(old.amount).plus(new.unwrap_or_default()) {
            Amount::ZERO => prep.draft.delete(key::allowed(*quota)),
            sum => prep.draft.put(key::allowed(*quota), encode(&sum)),
        }
        if new.is_none() {
            prep.draft.delete(key::allowance_below(*quota, session, nearest));
        }
    }
    match new {
        Some(amount) => {
            prep.draft.put(key::allowance(session, nearest), encode(&AllowanceRow { amount, ..old }))
        }
        None => prep.draft.delete(key::allowance(session, nearest)),
    }
    Ok(())
}

/// Takes what the changes so far add from the session's allowances. `false`, and nothing is taken, if those do not cover it.
pub(crate) fn draw_allowances(prep: &mut Prep<'_>, session: SessionId) -> Result<bool> {
    let mut drawn = Vec::new();
    for (quota, gain) in super::gains(prep, 1)? {
        match prep.load::<AllowanceRow>(&key::allowance(session, quota))? {
            _ if growth(gain) == Amount::ZERO => {}
            Some(old) if old.amount.covers(growth(gain)) => drawn.push((quota, growth(gain), old)),
            _ => return Ok(false),
        }
    }
    for (quota, growth, old) in drawn {
        let left = old.amount.minus(growth);
        set_allowance(prep, (session, quota), old, Some(left))?;
    }
    Ok(true)
}

/// Whether the change commits writes that have returned under a write-behind lease.
pub(crate) fn is_buffered(prep: &Prep<'_>, session: SessionId, op: &WriteOp) -> Result<bool> {
    match (op, prep.qualifier) {
        (
            WriteOp::WriteInline { inode, .. } | WriteOp::CommitWrite { inode, .. },
            Some(Qualifier::Written(_)),
        ) => Ok(holder(&prep.draft, *inode)? == Some(session)),
        _ => Ok(false),
    }
}

/// Ends the session's allowances except those in `kept`, and tops these up.
pub(crate) fn renew_allowances(prep: &mut Prep<'_>, session: SessionId, kept: &[InodeId]) -> Result<()> {
    for (quota, old) in rows_of(&prep.draft, session)? {
        let renewed = kept.contains(&quota).then(|| share(prep, &old)).transpose()?;
        let renewed = renewed.map(|share| share.zip(old.amount, u64::max));
        if renewed != Some(old.amount) {
            set_allowance(prep, (session, quota), old, renewed)?;
        }
    }
    Ok(())
}

/// What the holder of this allowance would get if it had none.
fn share(prep: &Prep<'_>, own: &AllowanceRow) -> Result<Amount> {
    let (gains, mut share) = (super::gains(prep, usize::MAX)?, MOST);
    for directory in &own.quotas {
        let Some(Quota { limits, used }) = row(&prep.draft, &key::quota(*directory))? else {
            return Ok(Amount::ZERO);
        };
        let limits =
            Amount { bytes: limits.bytes.unwrap_or(u64::MAX), inodes: limits.inodes.unwrap_or(u64::MAX) };
        let used = growth(used + gains.get(directory).copied().unwrap_or_default());
        let room = limits.minus(used).minus(allowed(prep, *directory)?.minus(own.amount));
        share = share.zip(room, |share, room| share.min(room / SHARE));
    }
    Ok(share)
}

/// Gives the session the allowance that a write-behind lease on an inode needs, if any. `false` if it cannot have one.
pub(crate) fn allow_lease(prep: &mut Prep<'_>, session: SessionId, id: InodeId) -> Result<bool> {
    let ledger = Ledger::load(&prep.draft)?;
    let inode = if ledger.quotas > 0 { row::<Inode>(&prep.draft, &key::inode(id))? } else { None };
    let Some(inode) = inode else { return Ok(true) };
    let nearest = match nearest_quotas(&prep.draft, ledger, &inode)?[..] {
        [] | [None] => return Ok(true),
        [Some(nearest)] => nearest,
        // Removing a name would move its charge.
        _ => return Ok(false),
    };
    if prep.draft.get(&key::allowance(session, nearest))?.is_some() {
        return Ok(true);
    }
    let none =
        AllowanceRow { amount: Amount::ZERO, quotas: Ancestors::with_quota(&prep.draft).all(nearest)? };
    let share = share(prep, &none)?;
    let is_allowed = share.covers(LEAST) && allowances_of(&prep.draft, session)?.len() < ALLOWANCES_MAX;
    if is_allowed {
        for quota in &none.quotas {
            prep.draft.put(key::allowance_below(*quota, session, nearest), Bytes::new());
        }
        set_allowance(prep, (session, nearest), none, Some(share))?;
        prep.raise_format();
    }
    Ok(is_allowed)
}

/// *Busy*, with recalls, while a session has an allowance that counts against the quota.
pub(super) fn recall_allowances(prep: &mut Prep<'_>, quota: InodeId) -> Result<()> {
    let below = key::prefix1(key::ALLOWANCE_BELOW, quota.0);
    let (mut from, end, mut recalled) = (below.clone(), key::prefix_end(&below), 0);
    // One row for each session, however many allowances it has there.
    while recalled < RECALLED_MAX
        && let Some((row, _)) = prep.draft.scan(&from, &end, 1)?.pop()
    {
        let session = SessionId(key::number_at(&row, below.len()).unwrap_or_default());
        prep.pushes.push((session, Push::Settle(quota)));
        (from, recalled) = (key::prefix_end(&row[..row.len() - size_of::<u64>()]), recalled + 1);
    }
    if recalled > 0 { Err(MetaError::Busy.into()) } else { Ok(()) }
}
