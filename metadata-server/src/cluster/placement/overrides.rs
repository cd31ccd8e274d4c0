//! Overrides of what CRUSH says, as the leader's balancer and planner want them.

use super::balance::{OVERRIDES_MAX, OverrideUpdate};
use crate::cluster::{Transaction, pools};
use crate::state::{Result, View, encode, key};
use protocol::PgId;
use protocol::map::Overrides;
use protocol::meta::MetaError;

/// Name of the setting that has the leader balance by itself.
pub(super) const AUTO: &str = "balance_auto";

/// Carries out an administrator's order, once per nonce. Says whether it did.
pub fn balance_once(txn: &mut dyn Transaction, nonce: u128, updates: &[OverrideUpdate]) -> Result<bool> {
    let is_new = pools::is_new_order(txn, nonce)?;
    if is_new && set_overrides(txn, updates)? < updates.len() {
        let why = "the overrides were changed meanwhile; give the order again".to_owned();
        return Err(MetaError::Refused(why).into());
    }
    Ok(is_new)
}

/// Drops all overrides.
pub fn clear_overrides(txn: &mut dyn Transaction) -> Result<()> {
    for pg in overridden(txn)? {
        txn.delete(key::map_override(pg));
    }
    Ok(())
}

/// Has the leader balance by itself, or not.
pub(crate) fn set_auto_balance(txn: &mut dyn Transaction, auto: bool) {
    txn.put(key::system(AUTO), encode(&auto));
}

/// Carries out what was decided, except what came too late. Says how much it carried out.
pub fn set_overrides(txn: &mut dyn Transaction, updates: &[OverrideUpdate]) -> Result<usize> {
    let mut done = 0;
    for OverrideUpdate { pg, based_on, to } in updates {
        let row = key::map_override(*pg);
        if txn.load::<Overrides>(&row)?.unwrap_or_default() == *based_on {
            match to.is_empty() {
                true => txn.delete(row),
                false => txn.put(row, encode(to)),
            }
            done += 1;
        }
    }
    // Whoever decided kept to the bound, but did not see what was decided at the same time.
    let rows = overridden(txn)?.len();
    if rows > OVERRIDES_MAX {
        let why = format!("{rows} groups would have overrides, and {OVERRIDES_MAX} may");
        return Err(MetaError::Refused(why).into());
    }
    Ok(done)
}

fn overridden(txn: &dyn Transaction) -> Result<Vec<PgId>> {
    let prefix = [key::MAP, key::MAP_OVERRIDE];
    let rows = txn.draft().scan(&prefix, &key::prefix_end(&prefix), usize::MAX)?;
    Ok(rows.iter().filter_map(|(row, _)| key::number_at(row, 2).map(PgId::from_u64)).collect())
}
