//! Pools: made, changed and removed by administrators, and chosen by directories.

use crate::cluster::placement::{self, places};
use crate::cluster::{Transaction, cold, map};
use crate::state::{DEFAULT_POOL, Result, View, encode, key, refused};
use crush::{CrushMap, Spread};
use protocol::map::{
    CHUNK_SIZE_DEFAULT, CHUNK_SIZE_MAX, DataServerInfo, INLINE_LIMIT_DEFAULT, PgConfig, Pool,
};
use protocol::meta::{PoolChange, PoolSettings, SERVER_DOMAIN};
use protocol::{DataServerId, PgId, PoolId};

/// Most replicas.
const SIZE_MAX: u32 = 7;
/// Most placement groups of one pool: about a hundred replicas for each of 1,000 servers.
pub(crate) const PG_NUM_MAX: u32 = 32_768;
/// Most groups for which CRUSH is asked in one go.
pub(crate) const PLACED_AT_ONCE: usize = 4096;
/// Placement groups of a pool for which nobody says how many: enough for six servers.
const PG_NUM_DEFAULT: u32 = 32;
/// Bounds of the chunk size in bytes.
const CHUNK_SIZES: std::ops::RangeInclusive<u32> = 64 << 10..=CHUNK_SIZE_MAX;
/// Largest inline limit in bytes: such a file travels in one transaction and in every reply that shows it.
pub(crate) const INLINE_LIMIT_MAX: u32 = 64 << 10;
/// Most copies of all groups of all pools, one more for each group: the whole map has to fit into one message of 8 MiB, with a learner
/// beside every copy.
pub(super) const COPIES_MAX: u64 = 150_000;
/// Placement groups that one server carries with ease, copies counted.
pub(super) const GROUPS_PER_SERVER: u32 = 300;
/// Longest name of a pool in bytes.
const NAME_MAX: usize = 64;
/// Groups that are placed to see whether a rule finds enough servers.
const SAMPLE_GROUPS: usize = 32;
/// Changes that a repetition is recognised of.
const NONCES_MAX: usize = 16;

/// What two replicas do not share under a rule, in the words of pools' settings.
pub(crate) fn failure_domain(spread: Spread<'_>) -> &str {
    spread.failure_domain.unwrap_or(SERVER_DOMAIN)
}

/// A rule's name, or its number if it has none.
pub(crate) fn rule_name(crush: &CrushMap, rule: u32) -> String {
    crush.rule(rule).and_then(|rule| rule.name.clone()).unwrap_or_else(|| rule.to_string())
}

/// Carries out an administrator's wish, once per nonce. Says what may not be expected.
pub fn change_pool(txn: &mut dyn Transaction, nonce: u128, change: &PoolChange) -> Result<Vec<String>> {
    let (name, _) = cold::keep_places(txn, |txn| apply_change(txn, nonce, change))?;
    match pool_named(txn, name)? {
        Some((id, pool)) => pool_warnings(txn, id, &pool),
        None => Ok(Vec::new()),
    }
}

/// Returns the pool's name, and whether the nonce is new.
pub(crate) fn apply_change<'a>(
    txn: &mut dyn Transaction,
    nonce: u128,
    change: &'a PoolChange,
) -> Result<(&'a str, bool)> {
    let (PoolChange::Create { name, .. } | PoolChange::Set { name, .. } | PoolChange::Remove { name }) =
        change;
    let is_new = is_new_order(txn, nonce)?;
    if is_new {
        match change {
            PoolChange::Create { settings, .. } => create_pool(txn, name, settings)?,
            PoolChange::Set { settings, .. } => set_pool(txn, name, settings)?,
            PoolChange::Remove { .. } => remove_pool(txn, name)?,
        }
    }
    Ok((name, is_new))
}

/// Whether an administrator's order is none that was carried out before; from now on it is one.
pub(crate) fn is_new_order(txn: &mut dyn Transaction, nonce: u128) -> Result<bool> {
    let mut done: Vec<u128> = txn.load(&key::system("pool_changes"))?.unwrap_or_default();
    if done.contains(&nonce) {
        return Ok(false);
    }
    done.push(nonce);
    let forgotten = done.len().saturating_sub(NONCES_MAX);
    done.drain(..forgotten);
    txn.put(key::system("pool_changes"), encode(&done));
    Ok(true)
}

/// Makes the first pool of a new cluster.
pub(crate) fn create_default_pool(txn: &mut dyn Transaction, size: u32) {
    let pool = Pool {
        name: "data".into(),
        size,
        min_size: size.saturating_sub(1).max(1),
        pg_num: PG_NUM_DEFAULT,
        rule: 0,
        chunk_size: CHUNK_SIZE_DEFAULT,
        inline_limit: INLINE_LIMIT_DEFAULT,
        first_chunk_size: None,
    };
    txn.put(key::map_pool(DEFAULT_POOL), encode(&pool));
}

fn create_pool(txn: &mut dyn Transaction, name: &str, settings: &PoolSettings) -> Result<()> {
    let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if name.is_empty() || name.len() > NAME_MAX || !name.chars().all(legal) {
        return refused(format!(
            "'{name}' is no name for a pool: 1 to {NAME_MAX} letters, digits, '-', '_' and '.' are"
        ));
    }
    if pool_named(txn, name)?.is_some() {
        return refused(format!("there is a pool '{name}' already"));
    }
    let default: Option<Pool> = txn.load(&key::map_pool(DEFAULT_POOL))?;
    let size = settings.size.or(default.as_ref().map(|pool| pool.size)).unwrap_or(1);
    let pool = Pool {
        name: name.to_owned(),
        size,
        min_size: settings.min_size.unwrap_or(size.saturating_sub(1).max(1)),
        pg_num: settings.pg_num.unwrap_or(PG_NUM_DEFAULT),
        rule: rule_of(txn, settings, default.as_ref().map_or(0, |pool| pool.rule))?,
        chunk_size: settings.chunk_size.unwrap_or(CHUNK_SIZE_DEFAULT),
        inline_limit: settings.inline_limit.unwrap_or(INLINE_LIMIT_DEFAULT),
        first_chunk_size: None,
    };
    check_pool(&pool)?;
    check_copies(txn, name, &pool)?;
    let last = all_pools(txn)?.into_iter().map(|(id, _)| id.0).max().unwrap_or(0);
    let used: u32 = txn.load(&key::system("last_pool"))?.unwrap_or(0);
    let id = PoolId(last.max(used) + 1);
    txn.put(key::system("last_pool"), encode(&id.0));
    txn.put(key::map_pool(id), encode(&pool));
    Ok(())
}

fn set_pool(txn: &mut dyn Transaction, name: &str, settings: &PoolSettings) -> Result<()> {
    let (id, old) = known_pool(txn, name)?;
    if settings.pg_num.is_some_and(|number| number < old.pg_num) {
        return refused(format!(
            "pool '{name}' has {} placement groups, and groups are split but never merged: make another pool \
             with fewer of them and copy the files there",
            old.pg_num
        ));
    }
    if settings.min_size.is_some_and(|min_size| min_size < old.min_size) {
        map::forget_absences_in(txn, id)?;
    }
    let copies_before = copies(&old);
    let chunk_size = settings.chunk_size.unwrap_or(old.chunk_size);
    let is_resized = chunk_size != old.chunk_size;
    if is_resized {
        txn.raise_format();
    }
    let pool = Pool {
        chunk_size,
        first_chunk_size: old.first_chunk_size.or(is_resized.then_some(old.chunk_size)),
        size: settings.size.unwrap_or(old.size),
        min_size: settings.min_size.unwrap_or(old.min_size),
        pg_num: settings.pg_num.unwrap_or(old.pg_num),
        rule: rule_of(txn, settings, old.rule)?,
        inline_limit: settings.inline_limit.unwrap_or(old.inline_limit),
        ..old
    };
    check_pool(&pool)?;
    if copies(&pool) > copies_before {
        check_copies(txn, name, &pool)?;
    }
    txn.put(key::map_pool(id), encode(&pool));
    Ok(())
}

/// Gives a pool at least so many groups.
pub(super) fn split_pool(txn: &mut dyn Transaction, id: PoolId, pg_num: u32) -> Result<()> {
    let Some(pool) = txn.load::<Pool>(&key::map_pool(id))? else { return Ok(()) };
    set_pool(
        txn,
        &pool.name,
        &PoolSettings { pg_num: Some(pg_num.max(pool.pg_num)), ..PoolSettings::default() },
    )
}

/// Whether the map has room for the pool beside the others.
fn check_copies(txn: &dyn Transaction, name: &str, pool: &Pool) -> Result<()> {
    let others = all_pools(txn)?.into_iter().map(|(_, other)| other).filter(|other| other.name != name);
    if others.map(|other| copies(&other)).sum::<u64>() + copies(pool) > COPIES_MAX {
        return refused(format!(
            "pool '{name}' would have {} placement groups of {} replicas, more than the cluster has room for beside \
             the other pools: give it fewer, or remove a pool",
            pool.pg_num, pool.size
        ));
    }
    Ok(())
}

/// The groups go with the pool; what data servers hold of them goes when they learn of it.
fn remove_pool(txn: &mut dyn Transaction, name: &str) -> Result<()> {
    let (id, pool) = known_pool(txn, name)?;
    if id == DEFAULT_POOL {
        return refused(format!(
            "'{name}' is the default pool, which files get without being told: it cannot be removed"
        ));
    }
    txn.release_pool(id, name)?;
    txn.delete(key::map_pool(id));
    txn.put(key::map_pool_removed(id), bytes::Bytes::new());
    for seed in 0..pool.pg_num {
        let pg = PgId { pool: id, seed };
        if txn.load::<PgConfig>(&key::pg(pg))?.is_some() {
            txn.delete(key::pg(pg));
        }
        map::forget_absences(txn, pg)?;
        if txn.draft().get(&key::map_override(pg))?.is_some() {
            txn.delete(key::map_override(pg));
        }
    }
    Ok(())
}

/// The rule that the settings name, or that spreads replicas as they say; what they do not say stays as under `old`.
fn rule_of(txn: &dyn Transaction, settings: &PoolSettings, old: u32) -> Result<u32> {
    let crush = placement::placing_crush(txn)?;
    let names = || crush.rules().map(|rule| rule_name(&crush, rule.id)).collect::<Vec<_>>().join(", ");
    let is_described = settings.failure_domain.is_some() || settings.class.is_some();
    match &settings.rule {
        Some(_) if is_described => {
            return refused("a rule says the failure domain and the class: give it or them".to_owned());
        }
        Some(name) => {
            let by_number = || name.parse().ok().filter(|id| crush.rule(*id).is_some());
            let missing = || refused(format!("the CRUSH map has no rule '{name}'; it has {}", names()));
            return crush.rule_id(name).or_else(by_number).map_or_else(missing, Ok);
        }
        None if !is_described => return Ok(old),
        None => {}
    }
    let before = crush.spread(old);
    let Some(domain) = settings.failure_domain.as_deref().or(before.map(failure_domain)) else {
        return refused(
            "the pool's rule is gone with the last server of its class: say the failure_domain too"
                .to_owned(),
        );
    };
    let class = settings.class.as_ref().map_or(before.and_then(|spread| spread.class), Option::as_deref);
    let servers = all_servers(txn)?;
    let is_held = |class: &str| servers.iter().any(|(id, _)| crush.device_class(id.0 as i32) == Some(class));
    if let Some(name) = class.filter(|class| !is_held(class)) {
        return refused(format!(
            "no data server has a device of class '{name}': 'zabfs data class ID {name}' says which do"
        ));
    }
    let fits = |id: &u32| {
        crush.spread(*id).is_some_and(|spread| {
            (failure_domain(spread), spread.class) == (domain, class)
                && before.is_none_or(|before| before.root == spread.root)
        })
    };
    [old].into_iter().chain(crush.rules().map(|rule| rule.id)).find(fits).map_or_else(
        || {
            refused(format!(
                "no rule of the CRUSH map ({}) puts replicas on different {domain}s{} below the same root: 'zabfs crush get' gives the map, \
                 'zabfs crush rule create-replicated' adds one, 'zabfs crush set' brings it back",
                names(),
                of_class(class)
            ))
        },
        Ok,
    )
}

pub(crate) fn pool_warnings(txn: &dyn Transaction, id: PoolId, pool: &Pool) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let (crush, servers) = (placement::placing_crush(txn)?, all_servers(txn)?);
    let spread = crush.spread(pool.rule);
    let class = spread.and_then(|spread| spread.class);
    let sample = places(&crush, id, pool, &servers).take(SAMPLE_GROUPS);
    let domains = sample.map(|servers| servers.len()).min().unwrap_or_default();
    if domains < pool.size as usize {
        let what = spread.and_then(|spread| spread.failure_domain).unwrap_or("data server");
        warnings.push(format!(
            "{} replicas are wanted on as many {what}s, and {domains} {what}s{} are in: groups stay degraded \
             until there are more",
            pool.size,
            of_class(class)
        ));
    }
    let is_taken = |(id, info): &&(DataServerId, DataServerInfo)| {
        info.reweight > 0 && class.is_none_or(|class| crush.device_class(id.0 as i32) == Some(class))
    };
    let servers = servers.iter().filter(is_taken).count();
    if pool.size == 1 {
        warnings.push("with one replica the loss of any data server loses files for good".to_owned());
    } else if pool.min_size == 1 {
        warnings.push(
            "one replica is enough for writing: what was written while the others were away is lost with that one"
                .to_owned(),
        );
    }
    if !pool.pg_num.is_power_of_two() {
        warnings
            .push(format!("{} placement groups are no power of two: some get twice the data", pool.pg_num));
    }
    let copies: u64 = all_pools(txn)?.iter().map(|(_, p)| u64::from(p.pg_num) * u64::from(p.size)).sum();
    let per_server = copies / servers.max(1) as u64;
    if per_server > u64::from(GROUPS_PER_SERVER) {
        warnings.push(format!(
            "each data server has about {per_server} placement groups, a few hundred are enough"
        ));
    }
    let few =
        |pg: PgId, config: &PgConfig| pg.pool == id && config.certain().count() < pool.min_size as usize;
    let waiting = map::all_groups(txn)?.iter().filter(|(pg, config)| few(*pg, config)).count();
    if waiting > 0 {
        warnings.push(format!(
            "{waiting} placement groups have fewer than {} replicas that are up to date, and serve no writes until \
             more are copied",
            pool.min_size
        ));
    }
    Ok(warnings)
}

pub(crate) fn all_servers(txn: &dyn Transaction) -> Result<Vec<(DataServerId, DataServerInfo)>> {
    let prefix = [key::MAP, key::MAP_SERVER];
    let mut servers = Vec::new();
    for (key, _) in txn.draft().scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        if let (Some(id), Some(info)) = (key::number_at(&key, 2), txn.load(&key)?) {
            servers.push((DataServerId(id as u32), info));
        }
    }
    Ok(servers)
}

pub(crate) fn all_pools(txn: &dyn Transaction) -> Result<Vec<(PoolId, Pool)>> {
    let prefix = [key::MAP, key::MAP_POOL];
    let mut pools = Vec::new();
    for (key, _) in txn.draft().scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
        if let (Some(id), Some(pool)) = (key::number_at(&key, 2), txn.load(&key)?) {
            pools.push((PoolId(id as u32), pool));
        }
    }
    Ok(pools)
}

pub(crate) fn pool_named(txn: &dyn Transaction, name: &str) -> Result<Option<(PoolId, Pool)>> {
    Ok(all_pools(txn)?.into_iter().find(|(_, pool)| pool.name == name))
}

pub(crate) fn known_pool(txn: &dyn Transaction, name: &str) -> Result<(PoolId, Pool)> {
    match pool_named(txn, name)? {
        Some(known) => Ok(known),
        None => refused(format!("there is no pool '{name}': 'zabfs pool list' shows those there are")),
    }
}

fn of_class(class: Option<&str>) -> String {
    class.map_or(String::new(), |class| format!(" of class '{class}'"))
}

/// What a pool counts for [`COPIES_MAX`].
fn copies(pool: &Pool) -> u64 {
    u64::from(pool.pg_num) * (u64::from(pool.size) + 1)
}

/// What a pool must be like.
fn check_pool(pool: &Pool) -> Result<()> {
    let Pool { name, size, min_size, pg_num, chunk_size, inline_limit, .. } = pool;
    if !(1..=SIZE_MAX).contains(size) {
        return refused(format!("a pool of {size} replicas is impossible: 1 to {SIZE_MAX} are possible"));
    }
    if *min_size == 0 || min_size > size {
        return refused(format!(
            "pool '{name}' would have {size} replicas and need {min_size} of them for writing: min_size is 1 to size"
        ));
    }
    if !(1..=PG_NUM_MAX).contains(pg_num) {
        let more =
            if (1..=PG_NUM_MAX).contains(pg_num) { ", and more after 'zabfs upgrade finish'" } else { "" };
        return refused(format!(
            "{pg_num} placement groups are impossible: 1 to {PG_NUM_MAX} are possible{more}"
        ));
    }
    if !chunk_size.is_power_of_two() || !CHUNK_SIZES.contains(chunk_size) {
        return refused(format!(
            "a chunk size of {chunk_size} bytes is impossible: powers of two from {} to {} are possible",
            CHUNK_SIZES.start(),
            CHUNK_SIZES.end()
        ));
    }
    if *inline_limit > INLINE_LIMIT_MAX {
        return refused(format!(
            "files of {inline_limit} bytes are too large for the namespace: at most {INLINE_LIMIT_MAX} are possible"
        ));
    }
    Ok(())
}
