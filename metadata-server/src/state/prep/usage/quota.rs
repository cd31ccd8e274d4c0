//! Setting quotas, and refusing what exceeds them.

use crate::state::examine::{Found, find};
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::{Prep, Result};
use crate::state::record::{Inode, encode};
use crate::state::usage::read::reservations;
use crate::state::usage::{Ancestors, Ledger, Phase, Quota, fold, oldest_link, quotas_above, row};
use protocol::lease::RESERVATION_BYTES;
use protocol::meta::{MetaError, Push};
use protocol::quota::{Limits, LimitsChange, QUOTAS_MAX};
use protocol::{Errno, InodeId};

impl Prep<'_> {
    /// Changes a directory's limits. A new quota needs that no lease below it lets a mount defer anything.
    pub(crate) fn set_quota(&mut self, directory: InodeId, change: LimitsChange) -> Result<()> {
        self.directory(directory)?;
        let old = row::<Quota>(&self.draft, &key::quota(directory))?;
        let limits = change.apply(old.map_or_else(Limits::default, |quota| quota.limits));
        if limits == Limits::default() {
            self.recall_allowances(directory)?;
            return self.put_quota(directory, None);
        }
        if let Some(old) = old {
            return self.put_quota(directory, Some(Quota { limits, ..old }));
        }
        let ledger = Ledger::load(&self.draft)?;
        if ledger.phase != Phase::Complete {
            return Err(Errno::EAGAIN.into());
        }
        if ledger.quotas >= QUOTAS_MAX {
            return Err(MetaError::Refused(format!("a cluster has at most {QUOTAS_MAX} quotas")).into());
        }
        let fold = Some(fold(&self.draft)?).filter(|fold| fold.is_complete).ok_or(MetaError::Busy)?;
        let used = fold.usage(&self.draft, directory)?.ok_or(Errno::EIO)?;
        self.put_quota(directory, Some(Quota { limits, used }))
    }

    pub(in crate::state::prep) fn put_quota(
        &mut self,
        directory: InodeId,
        quota: Option<Quota>,
    ) -> Result<()> {
        let (existed, mut ledger) =
            (self.draft.get(&key::quota(directory))?.is_some(), Ledger::load(&self.draft)?);
        match quota {
            Some(quota) => self.draft.put(key::quota(directory), encode(&quota)),
            None if existed => self.draft.delete(key::quota(directory)),
            None => {}
        }
        if existed != quota.is_some() {
            ledger.quotas = ledger.quotas.saturating_add_signed(if existed { -1 } else { 1 });
            self.put_ledger(ledger);
        }
        Ok(())
    }

    /// EDQUOT if the changes so far add to a quota and leave it exceeded. If only append reservations or allowances
    /// are in the way, they are recalled and the result is *busy*.
    pub(in crate::state::prep) fn check_quotas(&mut self) -> Result<()> {
        let mut crowded = None;
        for (directory, gain) in self.gains(usize::MAX)? {
            let Quota { limits, used } = match find(&self.draft, &key::quota(directory))? {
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
                self.recall_allowances(directory)?;
                return Err(Errno::EDQUOT.into());
            }
            let allowed = self.allowed(directory)?;
            if (adds_bytes && exceeds(limits.bytes, used.charged().saturating_add(allowed.bytes.into())))
                || (gain.inodes() > 0 && exceeds(limits.inodes, used.inodes() + i128::from(allowed.inodes)))
            {
                crowded = Some(directory);
            }
        }
        crowded.map_or(Ok(()), |directory| self.recall_reservations(directory))
    }

    /// Always fails.
    fn recall_reservations(&mut self, directory: InodeId) -> Result<()> {
        self.recall_allowances(directory)?;
        let mut error = MetaError::from(Errno::EDQUOT);
        for (session, id) in reservations(&self.draft, directory)? {
            // One that this transaction would grant cannot be recalled.
            if row::<Inode>(self.draft.base(), &key::inode(id))?.is_some_and(|old| old.open_end().is_some()) {
                self.pushes.push((session, Push::Settle(id)));
                error = MetaError::Busy;
            }
        }
        Err(error.into())
    }

    /// Whether the quotas above a file have space for a reservation, and as much again for the writes of others.
    pub(in crate::state::prep) fn fits_reservation(&self, file: &Inode) -> Result<bool> {
        for (directory, quota) in quotas_above(&self.draft, file)? {
            let wanted = self.allowed(directory)?.bytes.saturating_add(2 * RESERVATION_BYTES);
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
    fn check_same_quota(&self, one: InodeId, other: InodeId) -> Result<()> {
        if one == other || Ledger::load(&self.draft)?.quotas == 0 {
            return Ok(());
        }
        let mut ancestors = Ancestors::with_quota(&self.draft);
        if ancestors.nearest(one)? == ancestors.nearest(other)? { Ok(()) } else { Err(Errno::EXDEV.into()) }
    }

    /// Likewise for a rename, unless it moves a file with its only name.
    pub(in crate::state::prep) fn check_move_quota(
        &self,
        inode: &Inode,
        from: InodeId,
        to: InodeId,
    ) -> Result<()> {
        if inode.is_directory() || inode.attr.nlink > 1 { self.check_same_quota(from, to) } else { Ok(()) }
    }

    /// Likewise for a further link: removing the older ones would charge the file to a quota, and that cannot be refused.
    pub(in crate::state::prep) fn check_link_quota(&self, inode: &Inode, parent: InodeId) -> Result<()> {
        let ledger = Ledger::load(&self.draft)?;
        let home = if ledger.quotas > 0 { oldest_link(&self.draft, inode)? } else { None };
        home.map_or(Ok(()), |home| self.check_same_quota(home, parent))
    }
}
