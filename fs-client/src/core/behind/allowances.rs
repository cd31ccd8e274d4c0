//! Room below quotas for deferred work.
//!
//! Invariant: below each quota, what has been acknowledged and is not committed fits into the allowance that the leader keeps.

use protocol::InodeId;
use protocol::terms::Amount;
use std::collections::BTreeMap;

/// More is asked for when this part of an allowance has been spent.
const RENEW_SHARE: u64 = 4;

#[derive(Debug, Default)]
struct Allowance {
    /// Leases below the quota.
    leases: usize,
    /// As the leader told it last.
    size: Amount,
    /// What may be acknowledged beside all that has been.
    credit: Amount,
    /// Since the last batch left; and what was uncommitted then, without that batch.
    spent: Amount,
    owed: Amount,
}

/// Why an amount cannot be spent now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shortage {
    /// The answer to another batch may allow it.
    UntilRenewed,
    /// It exceeds the whole allowance.
    Lasting,
}

/// By the directory of the nearest quota.
#[derive(Debug, Default)]
pub(super) struct Allowances(BTreeMap<InodeId, Allowance>);

impl Allowances {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add_lease(&mut self, quota: InodeId) {
        self.0.entry(quota).or_default().leases += 1;
    }

    pub(super) fn remove_lease(&mut self, quota: InodeId) {
        self.0.get_mut(&quota).expect("its leases are counted").leases -= 1;
    }

    /// Returns whether it is time to ask for more.
    pub(super) fn spend(&mut self, quota: InodeId, amount: Amount) -> Result<bool, Shortage> {
        let allowance = self.0.get_mut(&quota).expect("its leases are counted");
        if !allowance.credit.covers(amount) {
            return Err(if allowance.size.covers(amount) {
                Shortage::UntilRenewed
            } else {
                Shortage::Lasting
            });
        }
        (allowance.credit, allowance.spent) = (allowance.credit.minus(amount), allowance.spent.plus(amount));
        Ok(!allowance.size.zip(Amount::ZERO, |size, _| size / RENEW_SHARE).covers(allowance.spent))
    }

    /// A batch leaves, which returns leases below the quotas `returned`. `later` is all uncommitted work that it does not
    /// carry. Returns the quotas whose allowances are kept.
    pub(super) fn send(
        &mut self,
        returned: impl Iterator<Item = InodeId>,
        later: impl Iterator<Item = (InodeId, Amount)>,
    ) -> Vec<InodeId> {
        let mut left: BTreeMap<_, _> =
            self.0.iter().map(|(quota, allowance)| (*quota, allowance.leases)).collect();
        returned.for_each(|quota| *left.get_mut(&quota).expect("its leases are counted") -= 1);
        self.0.values_mut().for_each(|allowance| (allowance.spent, allowance.owed) = Default::default());
        for (quota, amount) in later {
            assert!(left[&quota] > 0, "uncommitted work has a lease");
            self.0.entry(quota).and_modify(|allowance| allowance.owed = allowance.owed.plus(amount));
        }
        left.into_iter().filter(|(_, leases)| *leases > 0).map(|(quota, _)| quota).collect()
    }

    /// The batch is committed, and its returns and grants are counted.
    pub(super) fn renew(&mut self, sizes: &[(InodeId, Amount)]) {
        self.0.retain(|_, allowance| allowance.leases > 0);
        for (quota, allowance) in &mut self.0 {
            allowance.size = sizes.iter().find(|(of, _)| of == quota).map_or(Amount::ZERO, |(_, size)| *size);
            allowance.credit = allowance.size.minus(allowance.owed).minus(allowance.spent);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: InodeId = InodeId(7);

    fn bytes(count: u64) -> Amount {
        Amount { bytes: count, inodes: 0 }
    }

    #[test]
    fn a_renewal_counts_what_was_not_in_its_batch() {
        let mut allowances = Allowances::default();
        allowances.add_lease(QUOTA);
        allowances.renew(&[(QUOTA, bytes(100))]);
        assert_eq!([20, 40].map(|count| allowances.spend(QUOTA, bytes(count))), [Ok(false), Ok(true)]);
        assert_eq!(allowances.spend(QUOTA, bytes(41)), Err(Shortage::UntilRenewed));
        assert_eq!(allowances.spend(QUOTA, Amount { bytes: 0, inodes: 1 }), Err(Shortage::Lasting));
        assert_eq!(allowances.send([].into_iter(), [(QUOTA, bytes(40))].into_iter()), [QUOTA]);
        allowances.spend(QUOTA, bytes(10)).expect("it has credit");
        allowances.renew(&[(QUOTA, bytes(100))]);
        assert_eq!(allowances.spend(QUOTA, bytes(51)), Err(Shortage::UntilRenewed));
        assert_eq!(allowances.spend(QUOTA, bytes(50)), Ok(true));
    }

    #[test]
    fn an_allowance_goes_with_the_last_lease() {
        let mut allowances = Allowances::default();
        allowances.add_lease(QUOTA);
        assert_eq!(allowances.send([QUOTA].into_iter(), [].into_iter()), []);
        allowances.remove_lease(QUOTA);
        allowances.renew(&[]);
        assert!(allowances.is_empty());
    }
}
