//! Keeps totals and quotas up to date. What a transaction charges is derived from its keys, so no kind of request can bypass it.
//!
//! | module | job |
//! |---|---|
//! | `quota` | setting quotas, and refusing what exceeds them |
//! | `allowance` | room that is set aside for deferred work |
//! | `background` | moving pending rows up the tree, and counting a tree that has no totals |

pub(super) mod allowance;
pub(super) mod background;
pub(super) mod quota;

use super::tree::{Ancestors, home, oldest_link};
use super::{Ledger, Quota, Usage};
use crate::state::key::{self, Key};
use crate::state::{Found, Inode, Result, encode_row, find, row};
use crate::tree::Prep;
use protocol::{EntryName, InodeId};
use quota::put_quota;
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

/// The last step of every transaction.
pub(crate) fn account(prep: &mut Prep<'_>) -> Result<()> {
    if !changes_inodes(prep) {
        return Ok(());
    }
    let ledger = Ledger::load(prep.draft.base())?;
    let recharges = recharges(prep, ledger)?;
    if ledger.quotas > 0 {
        charge_quotas(prep, &recharges)?;
    }
    // If this transaction restarts the count, these rows are cleared with the others.
    charge_totals(prep, ledger, &recharges)
}

fn changes_inodes(prep: &Prep<'_>) -> bool {
    prep.draft.writes().keys().next().is_some_and(|row| row[0] <= key::LINK)
}

fn recharges(prep: &Prep<'_>, ledger: Ledger) -> Result<Vec<Recharge>> {
    // Whether each inode's links changed, and the directory of a new one.
    let mut changed: BTreeMap<InodeId, (bool, Option<InodeId>)> = BTreeMap::new();
    for (row, value) in prep.draft.writes().iter().take_while(|(row, _)| row[0] <= key::LINK) {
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
    let recharge = |(id, links)| recharge(prep, ledger, id, links).transpose();
    changed.into_iter().filter_map(recharge).collect()
}

fn recharge(
    prep: &Prep<'_>,
    ledger: Ledger,
    id: InodeId,
    (is_relinked, linked_in): (bool, Option<InodeId>),
) -> Result<Option<Recharge>> {
    let (base, new) = (prep.draft.base(), row::<Inode>(&prep.draft, &key::inode(id))?);
    if !is_relinked && new.as_ref().is_some_and(Inode::is_directory) {
        return Ok(None);
    }
    let old = if prep.created.contains(&id) { None } else { row::<Inode>(base, &key::inode(id))? };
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
        Some(new) => Charge::new(new, oldest_link(&prep.draft, new)?),
        None => None,
    };
    let is_directory = old.as_ref().or(new.as_ref()).is_some_and(Inode::is_directory);
    let recharge = Recharge { id, is_directory, is_destroyed: new.is_none(), before, after };
    Ok((before != after || recharge.is_destroyed).then_some(recharge))
}

/// What the quotas gain by the changes so far. Each inode counts for so many `levels` of them.
fn gains(prep: &Prep<'_>, levels: usize) -> Result<Amounts> {
    let ledger = changes_inodes(prep).then(|| Ledger::load(prep.draft.base())).transpose()?;
    let ledger = ledger.filter(|ledger| ledger.quotas > 0);
    ledger.map_or(Ok(Amounts::new()), |ledger| quota_gains(prep, &recharges(prep, ledger)?, levels))
}

/// What each quota gains. No directory moves from one quota to another, so only inodes that changed matter.
fn quota_gains(prep: &Prep<'_>, recharges: &[Recharge], levels: usize) -> Result<Amounts> {
    let mut gains = Amounts::new();
    let (mut old, mut new) = (Ancestors::with_quota(prep.draft.base()), Ancestors::with_quota(&prep.draft));
    for Recharge { before, after, .. } in recharges {
        if let Some(Charge { home, usage, .. }) = *before {
            old.all(home)?.into_iter().take(levels).for_each(|top| *gains.entry(top).or_default() += -usage);
        }
        if let Some(Charge { home, usage, .. }) = *after {
            new.all(home)?.into_iter().take(levels).for_each(|top| *gains.entry(top).or_default() += usage);
        }
    }
    gains.retain(|_, gain| *gain != Usage::ZERO);
    Ok(gains)
}

fn charge_quotas(prep: &mut Prep<'_>, recharges: &[Recharge]) -> Result<()> {
    for (directory, gain) in quota_gains(prep, recharges, usize::MAX)? {
        if let Some(quota) = row::<Quota>(&prep.draft, &key::quota(directory))? {
            prep.draft.put(key::quota(directory), encode_row(&Quota { used: quota.used + gain, ..quota }));
        }
    }
    let mut destroyed = recharges.iter().filter(|inode| inode.is_directory && inode.is_destroyed);
    destroyed.try_for_each(|directory| put_quota(prep, directory.id, None))
}

fn charge_totals(prep: &mut Prep<'_>, ledger: Ledger, recharges: &[Recharge]) -> Result<()> {
    let (mut gains, mut removed) = (Amounts::new(), BTreeSet::new());
    for &Recharge { id, is_directory, before, after, .. } in recharges {
        let mut below = Usage::ZERO;
        if is_directory && before.is_some() {
            below = row(&prep.draft, &key::totals(id))?.unwrap_or_default();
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
            Some(home) => prep.draft.put(key::home(id), encode_row(&home)),
            None => prep.draft.delete(key::home(id)),
        }
    }
    for (directory, gain) in gains.into_iter().filter(|(directory, _)| !removed.contains(directory)) {
        add_usage(prep, key::pending(directory), gain)?;
    }
    for row in removed.into_iter().flat_map(|id| [key::totals(id), key::pending(id)]) {
        if let Found::Value(_) = find::<Usage>(&prep.draft, &row)? {
            prep.draft.delete(row);
        }
    }
    Ok(())
}

/// A row with zero is absent. One that does not decode stays as it is, until the tree is counted again.
fn add_usage(prep: &mut Prep<'_>, at: Key, gain: Usage) -> Result<()> {
    if gain == Usage::ZERO {
        return Ok(());
    }
    match find::<Usage>(&prep.draft, &at)? {
        Found::Broken => {}
        Found::Value(old) if old + gain == Usage::ZERO => prep.draft.delete(at),
        found => prep.draft.put(at, encode_row(&(found.value().unwrap_or_default() + gain))),
    }
    Ok(())
}

pub(crate) fn put_ledger(prep: &mut Prep<'_>, ledger: Ledger) {
    prep.draft.put(key::ledger(), encode_row(&ledger));
    prep.raise_format();
}

/// The age of a link, which a rename carries along. It only matters beside other links.
pub(crate) fn link_age(prep: &Prep<'_>, inode: &Inode, parent: InodeId, name: &EntryName) -> Result<u64> {
    if inode.is_directory() || inode.attr.nlink < 2 {
        return Ok(0);
    }
    Ok(row(&prep.draft, &key::link(inode.attr.inode, parent, name))?.unwrap_or(0))
}

/// Dates a link that was just added.
pub(crate) fn set_link_age(prep: &mut Prep<'_>, inode: &Inode, parent: InodeId, name: &EntryName, age: u64) {
    if age > 0 && !inode.is_directory() && inode.attr.nlink > 1 {
        prep.draft.put(key::link(inode.attr.inode, parent, name), encode_row(&age));
    }
}
