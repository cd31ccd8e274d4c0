//! Keeps totals and quotas up to date. What a transaction charges is derived from its keys, so no kind of request can bypass it.
//!
//! | module | job |
//! |---|---|
//! | `quota` | setting quotas, and refusing what exceeds them |
//! | `allowance` | room that is set aside for deferred work |
//! | `background` | moving pending rows up the tree, and counting a tree that has no totals |

pub(crate) mod allowance;
mod background;
mod quota;

use super::{Prep, Result};
use crate::state::examine::{Found, find};
use crate::state::key::{self, Key};
use crate::state::record::{Inode, encode_row};
use crate::state::usage::{Ancestors, Ledger, Quota, Usage, home, oldest_link, row};
use protocol::{EntryName, InodeId};
use std::collections::{BTreeMap, BTreeSet};

/// How an inode counts in one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Charge {
    home: InodeId,
    usage: Usage,
    /// The inode's `parent` is another directory, so it needs a row of [`key::HOME`].
    is_displaced: bool,
}

impl Charge {
    fn new(inode: &Inode, home: Option<InodeId>) -> Option<Self> {
        home.map(|home| Self { home, usage: Usage::of(inode), is_displaced: home != inode.parent })
    }
}

/// An inode that counts differently after the transaction. One without a name does not count.
struct Recharge {
    id: InodeId,
    is_directory: bool,
    is_destroyed: bool,
    before: Option<Charge>,
    after: Option<Charge>,
}

/// Amounts by directory.
type Amounts = BTreeMap<InodeId, Usage>;

impl Prep<'_> {
    /// The last step of every transaction.
    pub(super) fn account(&mut self) -> Result<()> {
        if !self.changes_inodes() {
            return Ok(());
        }
        let ledger = Ledger::load(self.draft.base())?;
        let recharges = self.recharges(ledger)?;
        if ledger.quotas > 0 {
            self.charge_quotas(&recharges)?;
        }
        // If this transaction restarts the count, these rows are cleared with the others.
        self.charge_totals(ledger, &recharges)
    }

    fn changes_inodes(&self) -> bool {
        self.draft.writes().keys().next().is_some_and(|row| row[0] <= key::LINK)
    }

    fn recharges(&self, ledger: Ledger) -> Result<Vec<Recharge>> {
        // Whether each inode's links changed, and the directory of a new one.
        let mut changed: BTreeMap<InodeId, (bool, Option<InodeId>)> = BTreeMap::new();
        for (row, value) in self.draft.writes().iter().take_while(|(row, _)| row[0] <= key::LINK) {
            let number = |at| key::number_at(row, at).map(InodeId);
            match (row[0], number(1)) {
                (key::INODE, Some(id)) => _ = changed.entry(id).or_default(),
                (key::LINK, Some(id)) => {
                    let (is_relinked, linked_in) = changed.entry(id).or_default();
                    (*is_relinked, *linked_in) = (true, value.as_ref().and(number(9)).or(*linked_in));
                }
                _ => {}
            }
        }
        let recharge = |(id, links)| self.recharge(ledger, id, links).transpose();
        changed.into_iter().filter_map(recharge).collect()
    }

    fn recharge(
        &self,
        ledger: Ledger,
        id: InodeId,
        (is_relinked, linked_in): (bool, Option<InodeId>),
    ) -> Result<Option<Recharge>> {
        let (base, new) = (self.draft.base(), row::<Inode>(&self.draft, &key::inode(id))?);
        if !is_relinked && new.as_ref().is_some_and(Inode::is_directory) {
            return Ok(None);
        }
        let old = if self.created.contains(&id) { None } else { row::<Inode>(base, &key::inode(id))? };
        let counted = |inode: &Inode| (Usage::of(inode), inode.parent);
        if !is_relinked && old.as_ref().map(counted) == new.as_ref().map(counted) {
            return Ok(None);
        }
        let before = match &old {
            Some(old) => Charge::new(old, home(base, ledger, old)?),
            None => None,
        };
        let after = match &new {
            Some(new) if !is_relinked => Charge::new(new, before.map(|charge| charge.home)),
            Some(new) if new.attr.nlink == 1 && linked_in.is_some() => Charge::new(new, linked_in),
            Some(new) => Charge::new(new, oldest_link(&self.draft, new)?),
            None => None,
        };
        let is_directory = old.as_ref().or(new.as_ref()).is_some_and(Inode::is_directory);
        let recharge = Recharge { id, is_directory, is_destroyed: new.is_none(), before, after };
        Ok((before != after || recharge.is_destroyed).then_some(recharge))
    }

    /// What the quotas gain by the changes so far. Each inode counts for so many `levels` of them.
    fn gains(&self, levels: usize) -> Result<Amounts> {
        let ledger = self.changes_inodes().then(|| Ledger::load(self.draft.base())).transpose()?;
        let ledger = ledger.filter(|ledger| ledger.quotas > 0);
        ledger.map_or(Ok(Amounts::new()), |ledger| self.quota_gains(&self.recharges(ledger)?, levels))
    }

    /// What each quota gains. No directory moves from one quota to another, so only inodes that changed matter.
    fn quota_gains(&self, recharges: &[Recharge], levels: usize) -> Result<Amounts> {
        let mut gains = Amounts::new();
        let (mut old, mut new) =
            (Ancestors::with_quota(self.draft.base()), Ancestors::with_quota(&self.draft));
        for Recharge { before, after, .. } in recharges {
            if let Some(Charge { home, usage, .. }) = *before {
                old.all(home)?
                    .into_iter()
                    .take(levels)
                    .for_each(|top| *gains.entry(top).or_default() += -usage);
            }
            if let Some(Charge { home, usage, .. }) = *after {
                new.all(home)?
                    .into_iter()
                    .take(levels)
                    .for_each(|top| *gains.entry(top).or_default() += usage);
            }
        }
        gains.retain(|_, gain| *gain != Usage::ZERO);
        Ok(gains)
    }

    fn charge_quotas(&mut self, recharges: &[Recharge]) -> Result<()> {
        for (directory, gain) in self.quota_gains(recharges, usize::MAX)? {
            if let Some(quota) = row::<Quota>(&self.draft, &key::quota(directory))? {
                self.draft
                    .put(key::quota(directory), encode_row(&Quota { used: quota.used + gain, ..quota }));
            }
        }
        let mut destroyed = recharges.iter().filter(|inode| inode.is_directory && inode.is_destroyed);
        destroyed.try_for_each(|directory| self.put_quota(directory.id, None))
    }

    fn charge_totals(&mut self, ledger: Ledger, recharges: &[Recharge]) -> Result<()> {
        let (mut gains, mut removed) = (Amounts::new(), BTreeSet::new());
        for &Recharge { id, is_directory, before, after, .. } in recharges {
            let mut below = Usage::ZERO;
            if is_directory && before.is_some() {
                below = row(&self.draft, &key::totals(id))?.unwrap_or_default();
                removed.extend(after.is_none().then_some(id));
            }
            let amount = |charge: Charge| if ledger.counts(id) { below + charge.usage } else { below };
            if let Some(before) = before {
                *gains.entry(before.home).or_default() += -amount(before);
            }
            if let Some(after) = after {
                *gains.entry(after.home).or_default() += amount(after);
            }
            let stored = |charge: Option<Charge>| charge.filter(|it| it.is_displaced).map(|it| it.home);
            match stored(after) {
                home if home == stored(before) || !ledger.counts(id) => {}
                Some(home) => self.draft.put(key::home(id), encode_row(&home)),
                None => self.draft.delete(key::home(id)),
            }
        }
        for (directory, gain) in gains.into_iter().filter(|(directory, _)| !removed.contains(directory)) {
            self.add_usage(key::pending(directory), gain)?;
        }
        for row in removed.into_iter().flat_map(|id| [key::totals(id), key::pending(id)]) {
            if let Found::Value(_) = find::<Usage>(&self.draft, &row)? {
                self.draft.delete(row);
            }
        }
        Ok(())
    }

    /// A row with zero is absent. One that does not decode stays as it is, until the tree is counted again.
    fn add_usage(&mut self, at: Key, gain: Usage) -> Result<()> {
        if gain == Usage::ZERO {
            return Ok(());
        }
        match find::<Usage>(&self.draft, &at)? {
            Found::Broken => {}
            Found::Value(old) if old + gain == Usage::ZERO => self.draft.delete(at),
            found => self.draft.put(at, encode_row(&(found.value().unwrap_or_default() + gain))),
        }
        Ok(())
    }

    pub(super) fn put_ledger(&mut self, ledger: Ledger) {
        self.draft.put(key::ledger(), encode_row(&ledger));
        self.raise_format();
    }

    /// The age of a link, which a rename carries along. It only matters beside other links.
    pub(super) fn link_age(&self, inode: &Inode, parent: InodeId, name: &EntryName) -> Result<u64> {
        if inode.is_directory() || inode.attr.nlink < 2 {
            return Ok(0);
        }
        Ok(row(&self.draft, &key::link(inode.attr.inode, parent, name))?.unwrap_or(0))
    }

    /// Dates a link that was just added.
    pub(super) fn set_link_age(&mut self, inode: &Inode, parent: InodeId, name: &EntryName, age: u64) {
        if age > 0 && !inode.is_directory() && inode.attr.nlink > 1 {
            self.draft.put(key::link(inode.attr.inode, parent, name), encode_row(&age));
        }
    }
}
