//! Allowances: room below a quota that is set aside for the work which a session defers.
//!
//! Invariant: a quota's usage, its append reservations and all allowances below it fit into its limits. So deferred work is never
//! refused, and any other change that needs the room waits until the allowances are returned.

use crate::state::key;
use crate::state::layers::{StoreError, View};
use crate::state::prep::batch::holder;
use crate::state::prep::{Prep, Result, load};
use crate::state::record::{Inode, encode};
use crate::state::usage::{Ancestors, Ledger, Quota, Usage, nearest_quotas, row};
use bytes::Bytes;
use protocol::meta::{MetaError, Push, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::terms::{ALLOWANCES_MAX, Amount};
use protocol::{InodeId, SessionId};
use serde::{Deserialize, Serialize};

/// An allowance is at most this, and at most a [`SHARE`]th of the room that nobody else has.
const MOST: Amount = Amount::new(128 << 20, 8192);
const SHARE: u64 = 4;
/// A smaller one is not granted.
const LEAST: Amount = Amount::new(4096, 1);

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
    Amount::new(clamp(gain.charged()), clamp(gain.inodes()))
}

impl Prep<'_> {
    /// The sum of the allowances below a quota.
    pub(super) fn allowed(&self, quota: InodeId) -> Result<Amount> {
        Ok(self.load(&key::allowed(quota))?.unwrap_or_default())
    }

    fn set_allowance(
        &mut self,
        (session, nearest): (SessionId, InodeId),
        old: AllowanceRow,
        new: Option<Amount>,
    ) -> Result<()> {
        for quota in &old.quotas {
            match self.allowed(*quota)?.minus(old.amount).plus(new.unwrap_or_default()) {
                Amount::ZERO => self.draft.delete(key::allowed(*quota)),
                sum => self.draft.put(key::allowed(*quota), encode(&sum)),
            }
            if new.is_none() {
                self.draft.delete(key::allowance_below(*quota, session, nearest));
            }
        }
        match new {
            Some(amount) => {
                self.draft.put(key::allowance(session, nearest), encode(&AllowanceRow { amount, ..old }))
            }
            None => self.draft.delete(key::allowance(session, nearest)),
        }
        Ok(())
    }

    /// Takes what the changes so far add from the session's allowances. `false`, and nothing is taken, if those do not cover it.
    pub(in crate::state::prep) fn draw_allowances(&mut self, session: SessionId) -> Result<bool> {
        let mut drawn = Vec::new();
        for (quota, gain) in self.gains(1)? {
            match self.load::<AllowanceRow>(&key::allowance(session, quota))? {
                _ if growth(gain) == Amount::ZERO => {}
                Some(old) if old.amount.covers(growth(gain)) => drawn.push((quota, growth(gain), old)),
                _ => return Ok(false),
            }
        }
        for (quota, growth, old) in drawn {
            let left = old.amount.minus(growth);
            self.set_allowance((session, quota), old, Some(left))?;
        }
        Ok(true)
    }

    /// Whether the change commits writes that have returned under a write-behind lease.
    pub(in crate::state::prep) fn is_buffered(&self, session: SessionId, op: &WriteOp) -> Result<bool> {
        match (op, self.qualifier) {
            (
                WriteOp::WriteInline { inode, .. } | WriteOp::CommitWrite { inode, .. },
                Some(Qualifier::Written(_)),
            ) => Ok(holder(&self.draft, *inode)? == Some(session)),
            _ => Ok(false),
        }
    }

    /// Ends the session's allowances except those in `kept`, and tops these up.
    pub(in crate::state::prep) fn renew_allowances(
        &mut self,
        session: SessionId,
        kept: &[InodeId],
    ) -> Result<()> {
        for (quota, old) in rows_of(&self.draft, session)? {
            let renewed = kept.contains(&quota).then(|| self.share(&old)).transpose()?;
            let renewed = renewed.map(|share| share.zip(old.amount, u64::max));
            if renewed != Some(old.amount) {
                self.set_allowance((session, quota), old, renewed)?;
            }
        }
        Ok(())
    }

    /// What the holder of this allowance would get if it had none.
    fn share(&self, own: &AllowanceRow) -> Result<Amount> {
        let (gains, mut share) = (self.gains(usize::MAX)?, MOST);
        for directory in &own.quotas {
            let Some(Quota { limits, used }) = row(&self.draft, &key::quota(*directory))? else {
                return Ok(Amount::ZERO);
            };
            let limits = Amount::new(limits.bytes.unwrap_or(u64::MAX), limits.inodes.unwrap_or(u64::MAX));
            let used = growth(used + gains.get(directory).copied().unwrap_or_default());
            let room = limits.minus(used).minus(self.allowed(*directory)?.minus(own.amount));
            share = share.zip(room, |share, room| share.min(room / SHARE));
        }
        Ok(share)
    }

    /// Gives the session the allowance that a write-behind lease on an inode needs, if any. `false` if it cannot have one.
    pub(in crate::state::prep) fn allow_lease(&mut self, session: SessionId, id: InodeId) -> Result<bool> {
        let ledger = Ledger::load(&self.draft)?;
        let inode = if ledger.quotas > 0 { row::<Inode>(&self.draft, &key::inode(id))? } else { None };
        let Some(inode) = inode else { return Ok(true) };
        let nearest = match nearest_quotas(&self.draft, ledger, &inode)?[..] {
            [] | [None] => return Ok(true),
            [Some(nearest)] => nearest,
            // Removing a name would move its charge.
            _ => return Ok(false),
        };
        if self.draft.get(&key::allowance(session, nearest))?.is_some() {
            return Ok(true);
        }
        let none =
            AllowanceRow { amount: Amount::ZERO, quotas: Ancestors::with_quota(&self.draft).all(nearest)? };
        let share = self.share(&none)?;
        let is_allowed = share.covers(LEAST) && allowances_of(&self.draft, session)?.len() < ALLOWANCES_MAX;
        if is_allowed {
            for quota in &none.quotas {
                self.draft.put(key::allowance_below(*quota, session, nearest), Bytes::new());
            }
            self.set_allowance((session, nearest), none, Some(share))?;
            self.raise_format();
        }
        Ok(is_allowed)
    }

    /// *Busy*, with recalls, while a session has an allowance that counts against the quota.
    pub(super) fn recall_allowances(&mut self, quota: InodeId) -> Result<()> {
        let below = key::prefix1(key::ALLOWANCE_BELOW, quota.0);
        let (mut from, end, mut recalled) = (below.clone(), key::prefix_end(&below), 0);
        // One row for each session, however many allowances it has there.
        while recalled < RECALLED_MAX
            && let Some((row, _)) = self.draft.scan(&from, &end, 1)?.pop()
        {
            let session = SessionId(key::number_at(&row, below.len()).unwrap_or_default());
            self.pushes.push((session, Push::Settle(quota)));
            (from, recalled) = (key::prefix_end(&row[..row.len() - size_of::<u64>()]), recalled + 1);
        }
        if recalled > 0 { Err(MetaError::Busy.into()) } else { Ok(()) }
    }
}
