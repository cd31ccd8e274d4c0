//! The pools' policies: one row of the system table.

use crate::cluster::space::PoolSpace;
use crate::cluster::{Transaction, placement, pools};
use crate::state::key::{self, Key};
use crate::state::{Result, StoreError, View, encode, load, refused};
use crush::CrushMap;
use protocol::PoolId;
use protocol::cold::{Code, Disks, Policy, Reply, STRIPE_BYTES_MIN, Setting};
use protocol::map::Pool;
use protocol::meta::PoolChange;
use protocol::text::escape;
use std::collections::{BTreeMap, BTreeSet};

/// Most pools with a policy. Every data server gets all of them once a second.
const POLICIES_MAX: usize = 1024;

fn row() -> Key {
    key::system("cold_policies")
}

/// It may include pools that were removed since its last change.
pub(crate) fn all(view: &dyn View) -> std::result::Result<BTreeMap<PoolId, Policy>, StoreError> {
    Ok(load(view, &row())?.unwrap_or_default())
}

/// Creates or changes a pool and its policy, once per nonce. `striped` are the pools that have stripes.
pub(super) fn change(
    txn: &mut dyn Transaction,
    nonce: u128,
    change: &PoolChange,
    settings: &[Setting],
    (striped, space): (&BTreeSet<PoolId>, &PoolSpace),
) -> Result<Reply> {
    let (name, is_new) = pools::apply_change(txn, nonce, change)?;
    let (id, pool) = pools::known_pool(txn, name)?;
    let mut policies = all(txn.draft())?;
    let names_form = settings.iter().any(|one| matches!(one, Setting::Erasure(_) | Setting::Compression(_)));
    if striped.contains(&id) && !policies.contains_key(&id) && !names_form {
        return refused(format!(
            "pool '{name}' has coded data and has lost its settings: give erasure and compression too"
        ));
    }
    let mut policy = policies.remove(&id).unwrap_or_default();
    if is_new {
        apply(txn, &pool, &mut policy, settings)?;
        let existing: BTreeMap<_, _> = pools::all_pools(txn)?.into_iter().collect();
        policies.retain(|id, _| existing.contains_key(id));
        if policies.len() >= POLICIES_MAX {
            return refused(format!("at most {POLICIES_MAX} pools can have settings for cold data"));
        }
        policies.insert(id, policy.clone());
        txn.put(row(), encode(&policies));
        // This raises the map's epoch, which tells the reports under the new policy from older ones.
        txn.put(key::map_pool(id), encode(&pool));
    }
    let disks = disks_of(txn, &pool, &policy)?;
    let warnings = [pools::pool_warnings(txn, id, &pool)?, warnings(&pool, &policy, &disks)].concat();
    let effect =
        Vec::from_iter([effect(&pool, &policy, &disks)].into_iter().chain(space.judge(txn)?)).join("; ");
    Ok(Reply::Changed { effect, warnings })
}

fn apply(txn: &dyn Transaction, pool: &Pool, policy: &mut Policy, settings: &[Setting]) -> Result<()> {
    let (before, mut given) = (policy.clone(), None);
    for setting in settings.iter().cloned() {
        match setting {
            Setting::Erasure(code) => policy.erasure = code.map(Code::check).transpose().or_else(refused)?,
            Setting::Compression(is_on) => policy.is_compressed = is_on,
            Setting::PerDomain(most) => given = Some(most),
            Setting::After(seconds) => policy.after_s = seconds,
            Setting::Class(class) => policy.class = class,
        }
    }
    let disks = disks_of(txn, pool, policy)?;
    if let Some(class) =
        policy.class.as_ref().filter(|_| policy.class != before.class && disks.places(1) == 0)
    {
        return refused(format!(
            "no data server of the pool has a device of class '{}': 'zabfs data class' says which do",
            escape(class)
        ));
    }
    policy.per_domain = match (policy.erasure, given) {
        (None, Some(Some(_))) => return refused("per_domain needs an erasure code".to_owned()),
        (None, _) => 1,
        (Some(code), Some(Some(most))) if (1..=code.m).contains(&most) => most,
        (Some(code), Some(Some(most))) => {
            let domain = disks.domain_type();
            return refused(format!(
                "per_domain={most} is impossible: to survive the loss of a {domain}, erasure={code} allows 1 to {}",
                code.m
            ));
        }
        (Some(_), None) if (policy.erasure, &policy.class) == (before.erasure, &before.class) => {
            before.per_domain
        }
        (Some(code), _) => disks.per_domain_for(code).unwrap_or(code.m),
    };
    check_size(pool, policy)?;
    policy.code(pool.size).map_or(Ok(()), |code| disks.check(code, policy.per_domain).or_else(refused))
}

fn disks_of(txn: &dyn Transaction, pool: &Pool, policy: &Policy) -> Result<Disks> {
    disks_under(txn, &placement::placing_crush(txn)?, pool, policy)
}

fn disks_under(txn: &dyn Transaction, crush: &CrushMap, pool: &Pool, policy: &Policy) -> Result<Disks> {
    let servers: BTreeMap<_, _> = pools::all_servers(txn)?.into_iter().collect();
    let is_in = |server| servers.get(&server).is_some_and(|info| info.reweight > 0);
    Ok(Disks::new(crush, pool.rule, policy.class.as_deref(), is_in))
}

fn check_size(Pool { name, size, .. }: &Pool, policy: &Policy) -> Result<()> {
    match policy.erasure.map(|code| (code, u32::from(code.m.min(2)) + 1)) {
        Some((code, least)) if *size < least => refused(format!(
            "pool '{name}' needs a size of at least {least} for erasure={code}, since its replicas record where the fragments are"
        )),
        _ => Ok(()),
    }
}

/// Makes a change, unless a pool would then lack more places for fragments than before, or have too few replicas.
pub(crate) fn keep_places<V>(
    txn: &mut dyn Transaction,
    change: impl FnOnce(&mut dyn Transaction) -> Result<V>,
) -> Result<V> {
    let before = shortages(txn, None)?;
    let value = change(txn)?;
    refuse_worse(&before, shortages(txn, None)?).map(|()| value)
}

/// Refuses a CRUSH map under which a pool would lack more places for fragments than now.
pub(crate) fn check_crush(txn: &dyn Transaction, crush: &CrushMap) -> Result<()> {
    refuse_worse(&shortages(txn, None)?, shortages(txn, Some(crush))?)
}

fn refuse_worse(before: &Shortages, after: Shortages) -> Result<()> {
    let is_worse = |id: &PoolId, lacking: usize| before.get(id).is_none_or(|(lacked, _)| lacking > *lacked);
    match after.into_iter().find(|(id, (lacking, _))| is_worse(id, *lacking)) {
        Some((_, (_, why))) => refused(why),
        None => Ok(()),
    }
}

/// For each pool that lacks places: how many, and a refusal.
type Shortages = BTreeMap<PoolId, (usize, String)>;

fn shortages(txn: &dyn Transaction, crush: Option<&CrushMap>) -> Result<Shortages> {
    let mut found = BTreeMap::new();
    for (id, policy) in all(txn.draft())? {
        let Some(pool) = txn.load::<Pool>(&key::map_pool(id))? else { continue };
        let Some(code) = policy.code(pool.size) else { continue };
        check_size(&pool, &policy)?;
        let disks = match crush {
            Some(crush) => disks_under(txn, crush, &pool, &policy)?,
            None => disks_of(txn, &pool, &policy)?,
        };
        if let Err(why) = disks.check(code, policy.per_domain) {
            let why = format!("pool '{}' could not place its cold data after this change: {why}", pool.name);
            found.insert(id, (code.width() - disks.places(policy.per_domain), why));
        }
    }
    Ok(found)
}

fn effect(pool: &Pool, policy: &Policy, disks: &Disks) -> String {
    let Some(code) = policy.erasure else {
        return match policy.is_compressed {
            true => format!("cold data is compressed, and keeps {} copies", pool.size),
            false => format!("all data gets {} plain replicas", pool.size),
        };
    };
    let (space, domain) = (code.width() as f64 / f64::from(code.k), disks.domain_type());
    format!(
        "cold data takes {space:.2} times its {}size, with at most {} per {domain}, and survives the loss of {}",
        if policy.is_compressed { "compressed " } else { "" },
        counted(policy.per_domain, "fragment"),
        tolerance(code, policy.per_domain, pool.size as u8, domain)
    )
}

/// The losses that leave `k` fragments and one of `size` replicas.
fn tolerance(code: Code, per_domain: u8, size: u8, domain: &str) -> String {
    let (domains, disks) = ((code.m / per_domain).min(size - 1), code.m.min(size - 1));
    let whole = counted(domains, domain);
    match (code.m - domains * per_domain).min(size - 1 - domains) {
        0 if disks > domains => format!("{whole}, or any {disks} disks"),
        0 => whole,
        more => format!("{whole} and {}", counted(more, "more disk")),
    }
}

fn counted(number: u8, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

fn warnings(pool: &Pool, policy: &Policy, disks: &Disks) -> Vec<String> {
    let all = [
        (
            policy.erasure.is_some_and(|code| code.m == 1),
            "with one parity fragment, a second failure or a bad block during a rebuild loses data",
        ),
        (
            policy.erasure.is_some_and(|code| code.m > 1 && code.m == policy.per_domain),
            "while a whole failure domain is down no fragment is spare, so a bad block makes data unreadable until it is back",
        ),
        (
            policy.erasure.is_some_and(|code| !disks.has_spare(code)),
            "there is no spare disk: the fragments of a dead one are rebuilt only when it is replaced",
        ),
        (
            !policy.is_off() && pool.chunk_size < STRIPE_BYTES_MIN,
            "chunks below 256 KiB stay replicated, so new files save nothing until chunk_size is raised",
        ),
    ];
    all.into_iter().filter(|(applies, _)| *applies).map(|(_, warning)| warning.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tolerance_counts_fragments_and_replicas() {
        for (code, per_domain, expected) in [
            ("2+1", 1, "1 host"),
            ("4+2", 2, "1 host, or any 2 disks"),
            ("5+4", 3, "1 host and 1 more disk"),
            ("5+3", 2, "1 host and 1 more disk"),
            ("3+2", 1, "2 hosts"),
            ("8+4", 1, "2 hosts"),
        ] {
            assert_eq!(tolerance(code.parse().unwrap(), per_domain, 3, "host"), expected);
        }
    }
}
