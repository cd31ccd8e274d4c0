//! Pools: made, changed and removed by administrators, and chosen by directories.

use super::placement::places;
use super::{DEFAULT_POOL, Prep, Result};
use crate::state::key;
use crate::state::layers::View;
use crate::state::record::{Inode, Purge, encode};
use crush::{CrushMap, Spread};
use protocol::map::{
    CHUNK_SIZE_DEFAULT, CHUNK_SIZE_MAX, DataServerInfo, INLINE_LIMIT_DEFAULT, PgConfig, Pool,
};
use protocol::meta::{MetaError, MetaReply, PoolChange, PoolSettings, SERVER_DOMAIN};
use protocol::{DataServerId, Errno, FileKind, InodeId, PgId, PoolId};

use super::version::cluster_version;

/// Most replicas.
const SIZE_MAX: u32 = 7;
/// Most placement groups of one pool: about a hundred replicas for each of 1,000 servers.
pub(crate) const PG_NUM_MAX: u32 = 32_768;
/// Most groups for which CRUSH is asked in one go.
pub(crate) const PLACED_AT_ONCE: usize = 4096;
/// Placement groups of a pool for which nobody says how many: enough for six servers.
pub(super) const PG_NUM_DEFAULT: u32 = 32;
/// Bounds of the chunk size in bytes.
const CHUNK_SIZES: std::ops::RangeInclusive<u32> = 64 << 10..=CHUNK_SIZE_MAX;
/// Largest inline limit in bytes: such a file travels in one transaction and in every reply that shows it.
pub(super) const INLINE_LIMIT_MAX: u32 = 64 << 10;
/// Most copies of all groups of all pools, one more for each group: the whole map has to fit into one message of 8 MiB, with a learner
/// beside every copy.
const COPIES_MAX: u64 = 150_000;
/// Placement groups that one server carries with ease, copies counted.
const GROUPS_PER_SERVER: u32 = 300;
/// Longest name of a pool in bytes.
const NAME_MAX: usize = 64;
/// Groups that are placed to see whether a rule finds enough servers.
const SAMPLE_GROUPS: usize = 32;
/// Changes that a repetition is recognised of.
const NONCES_MAX: usize = 16;
/// Rows of the purge queue that are looked through for a pool that is to go.
const PURGES_MAX: usize = 10_000;

/// What two replicas do not share under a rule, in the words of pools' settings.
pub(crate) fn failure_domain(spread: Spread<'_>) -> &str {
    spread.failure_domain.unwrap_or(SERVER_DOMAIN)
}

/// A rule's name, or its number if it has none.
pub(crate) fn rule_name(crush: &CrushMap, rule: u32) -> String {
    crush.rule(rule).and_then(|rule| rule.name.clone()).unwrap_or_else(|| rule.to_string())
}

pub(super) fn refused<T>(why: String) -> Result<T> {
    Err(MetaError::Refused(why).into())
}

impl Prep<'_> {
    /// Carries out an administrator's wish, once per nonce. Says what may not be expected.
    pub fn change_pool(&mut self, nonce: u128, change: &PoolChange) -> Result<Vec<String>> {
        let (PoolChange::Create { name, .. } | PoolChange::Set { name, .. } | PoolChange::Remove { name }) =
            change;
        if self.is_new_order(nonce)? {
            match change {
                PoolChange::Create { settings, .. } => self.create_pool(name, settings)?,
                PoolChange::Set { settings, .. } => self.set_pool(name, settings)?,
                PoolChange::Remove { .. } => self.remove_pool(name)?,
            }
        }
        match self.pool_named(name)? {
            Some((id, pool)) => self.pool_warnings(id, &pool),
            None => Ok(Vec::new()),
        }
    }

    /// Whether an administrator's order is none that was carried out before; from now on it is one.
    pub(super) fn is_new_order(&mut self, nonce: u128) -> Result<bool> {
        let mut done: Vec<u128> = self.load(&key::system("pool_changes"))?.unwrap_or_default();
        if done.contains(&nonce) {
            return Ok(false);
        }
        done.push(nonce);
        let forgotten = done.len().saturating_sub(NONCES_MAX);
        done.drain(..forgotten);
        self.draft.put(key::system("pool_changes"), encode(&done));
        Ok(true)
    }

    fn create_pool(&mut self, name: &str, settings: &PoolSettings) -> Result<()> {
        let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if name.is_empty() || name.len() > NAME_MAX || !name.chars().all(legal) {
            return refused(format!(
                "'{name}' is no name for a pool: 1 to {NAME_MAX} letters, digits, '-', '_' and '.' are"
            ));
        }
        if self.pool_named(name)?.is_some() {
            return refused(format!("there is a pool '{name}' already"));
        }
        let default: Option<Pool> = self.load(&key::map_pool(DEFAULT_POOL))?;
        let size = settings.size.or(default.as_ref().map(|pool| pool.size)).unwrap_or(1);
        let pool = Pool {
            name: name.to_owned(),
            size,
            min_size: settings.min_size.unwrap_or(size.saturating_sub(1).max(1)),
            pg_num: settings.pg_num.unwrap_or(PG_NUM_DEFAULT),
            rule: self.rule_of(settings, default.as_ref().map_or(0, |pool| pool.rule))?,
            chunk_size: settings.chunk_size.unwrap_or(CHUNK_SIZE_DEFAULT),
            inline_limit: settings.inline_limit.unwrap_or(INLINE_LIMIT_DEFAULT),
            first_chunk_size: None,
        };
        check_pool(&pool, pg_num_max(cluster_version(&self.draft)?))?;
        self.check_copies(name, &pool)?;
        let last = self.pools()?.into_iter().map(|(id, _)| id.0).max().unwrap_or(0);
        let used: u32 = self.load(&key::system("last_pool"))?.unwrap_or(0);
        let id = PoolId(last.max(used) + 1);
        self.draft.put(key::system("last_pool"), encode(&id.0));
        self.draft.put(key::map_pool(id), encode(&pool));
        Ok(())
    }

    fn set_pool(&mut self, name: &str, settings: &PoolSettings) -> Result<()> {
        let (id, old) = self.known_pool(name)?;
        if settings.pg_num.is_some_and(|number| number < old.pg_num) {
            return refused(format!(
                "pool '{name}' has {} placement groups, and groups are split but never merged: make another pool \
                 with fewer of them and copy the files there",
                old.pg_num
            ));
        }
        if settings.min_size.is_some_and(|min_size| min_size < old.min_size) {
            self.forget_absences_in(id)?;
        }
        let copies_before = copies(&old);
        let chunk_size = settings.chunk_size.unwrap_or(old.chunk_size);
        let is_resized = chunk_size != old.chunk_size;
        if is_resized {
            self.raise_format();
        }
        let pool = Pool {
            chunk_size,
            first_chunk_size: old.first_chunk_size.or(is_resized.then_some(old.chunk_size)),
            size: settings.size.unwrap_or(old.size),
            min_size: settings.min_size.unwrap_or(old.min_size),
            pg_num: settings.pg_num.unwrap_or(old.pg_num),
            rule: self.rule_of(settings, old.rule)?,
            inline_limit: settings.inline_limit.unwrap_or(old.inline_limit),
            ..old
        };
        check_pool(&pool, pg_num_max(cluster_version(&self.draft)?))?;
        if copies(&pool) > copies_before {
            self.check_copies(name, &pool)?;
        }
        self.draft.put(key::map_pool(id), encode(&pool));
        Ok(())
    }

    /// Gives the default pool at least so many groups.
    pub(crate) fn split_default_pool(&mut self, pg_num: u32) -> Result<()> {
        let Some(pool) = self.load::<Pool>(&key::map_pool(DEFAULT_POOL))? else { return Ok(()) };
        self.set_pool(
            &pool.name,
            &PoolSettings { pg_num: Some(pg_num.max(pool.pg_num)), ..PoolSettings::default() },
        )
    }

    /// Whether the map has room for the pool beside the others.
    fn check_copies(&self, name: &str, pool: &Pool) -> Result<()> {
        let others = self.pools()?.into_iter().map(|(_, other)| other).filter(|other| other.name != name);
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
    fn remove_pool(&mut self, name: &str) -> Result<()> {
        let (id, pool) = self.known_pool(name)?;
        if id == DEFAULT_POOL {
            return refused(format!(
                "'{name}' is the default pool, which files get without being told: it cannot be removed"
            ));
        }
        let inodes: u64 = self.load(&key::pool_inodes(id))?.unwrap_or(0);
        if inodes > 0 {
            return refused(format!(
                "{inodes} files and directories name pool '{name}': remove them, or give directories another pool \
                 ('setfattr -n zabfs.pool -v POOL DIR')"
            ));
        }
        let purges = self.draft.scan(&[key::PURGE], &[key::PURGE + 1], PURGES_MAX)?;
        let of_pool =
            |row: &bytes::Bytes| postcard::from_bytes::<Purge>(row).is_ok_and(|purge| purge.pool == id);
        if purges.len() == PURGES_MAX || purges.iter().any(|(_, row)| of_pool(row)) {
            return refused(format!(
                "objects of deleted files in pool '{name}' are still being removed: try again in a moment"
            ));
        }
        self.draft.delete(key::map_pool(id));
        self.draft.delete(key::pool_inodes(id));
        self.draft.put(key::map_pool_removed(id), bytes::Bytes::new());
        for seed in 0..pool.pg_num {
            let pg = PgId { pool: id, seed };
            if self.load::<PgConfig>(&key::pg(pg))?.is_some() {
                self.draft.delete(key::pg(pg));
            }
            self.forget_absences(pg)?;
            if self.draft.get(&key::map_override(pg))?.is_some() {
                self.draft.delete(key::map_override(pg));
            }
        }
        Ok(())
    }

    /// `zabfs.pool` of a directory: what is made in it from now on gets this pool. `None` for that of its parent.
    pub(super) fn choose_pool(&mut self, inode: InodeId, name: Option<&[u8]>) -> Result<MetaReply> {
        let mut directory = self.directory(inode)?;
        let pool = match name {
            Some(name) => {
                let name = std::str::from_utf8(name).map_err(|_| Errno::EINVAL)?;
                self.pool_named(name)?.ok_or(Errno::EINVAL)?.0
            }
            None if inode == InodeId::ROOT => DEFAULT_POOL,
            None => self.inode(directory.parent)?.pool,
        };
        self.count_in_pool(&directory, false)?;
        directory.pool = pool;
        self.count_in_pool(&directory, true)?;
        directory.attr.ctime = self.time;
        self.put_inode(&directory);
        Ok(MetaReply::Done)
    }

    /// An inode names its pool from now on, or does not any more. The default pool's are not counted: it stays.
    pub(super) fn count_in_pool(&mut self, inode: &Inode, more: bool) -> Result<()> {
        let names_pool = matches!(inode.attr.kind, FileKind::File | FileKind::Directory);
        if inode.pool == DEFAULT_POOL || !names_pool {
            return Ok(());
        }
        let key = key::pool_inodes(inode.pool);
        let count: u64 = self.load(&key)?.unwrap_or(0);
        let count = if more { count + 1 } else { count.saturating_sub(1) };
        self.draft.put(key, encode(&count));
        Ok(())
    }

    /// The rule that the settings name, or that spreads replicas as they say; what they do not say stays as under `old`.
    fn rule_of(&self, settings: &PoolSettings, old: u32) -> Result<u32> {
        let crush = self.crush()?;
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
        let servers = self.servers()?;
        let is_held =
            |class: &str| servers.iter().any(|(id, _)| crush.device_class(id.0 as i32) == Some(class));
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

    fn pool_warnings(&self, id: PoolId, pool: &Pool) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        let (crush, servers) = (self.crush()?, self.servers()?);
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
            warnings.push(format!(
                "{} placement groups are no power of two: some get twice the data",
                pool.pg_num
            ));
        }
        let copies: u64 = self.pools()?.iter().map(|(_, p)| u64::from(p.pg_num) * u64::from(p.size)).sum();
        let per_server = copies / servers.max(1) as u64;
        if per_server > u64::from(GROUPS_PER_SERVER) {
            warnings.push(format!(
                "each data server has about {per_server} placement groups, a few hundred are enough"
            ));
        }
        let few =
            |pg: PgId, config: &PgConfig| pg.pool == id && config.certain().count() < pool.min_size as usize;
        let waiting = self.groups()?.iter().filter(|(pg, config)| few(*pg, config)).count();
        if waiting > 0 {
            warnings.push(format!(
                "{waiting} placement groups have fewer than {} replicas that are up to date, and serve no writes until \
                 more are copied",
                pool.min_size
            ));
        }
        Ok(warnings)
    }

    pub(super) fn servers(&self) -> Result<Vec<(DataServerId, DataServerInfo)>> {
        let prefix = [key::MAP, key::MAP_SERVER];
        let mut servers = Vec::new();
        for (key, _) in self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
            if let (Some(id), Some(info)) = (key::number_at(&key, 2), self.load(&key)?) {
                servers.push((DataServerId(id as u32), info));
            }
        }
        Ok(servers)
    }

    pub(super) fn pools(&self) -> Result<Vec<(PoolId, Pool)>> {
        let prefix = [key::MAP, key::MAP_POOL];
        let mut pools = Vec::new();
        for (key, _) in self.draft.scan(&prefix, &key::prefix_end(&prefix), usize::MAX)? {
            if let (Some(id), Some(pool)) = (key::number_at(&key, 2), self.load(&key)?) {
                pools.push((PoolId(id as u32), pool));
            }
        }
        Ok(pools)
    }

    pub(super) fn pool_named(&self, name: &str) -> Result<Option<(PoolId, Pool)>> {
        Ok(self.pools()?.into_iter().find(|(_, pool)| pool.name == name))
    }

    fn known_pool(&self, name: &str) -> Result<(PoolId, Pool)> {
        match self.pool_named(name)? {
            Some(known) => Ok(known),
            None => refused(format!("there is no pool '{name}': 'zabfs pool list' shows those there are")),
        }
    }
}

fn of_class(class: Option<&str>) -> String {
    class.map_or(String::new(), |class| format!(" of class '{class}'"))
}

/// What a pool counts for [`COPIES_MAX`].
fn copies(pool: &Pool) -> u64 {
    u64::from(pool.pg_num) * (u64::from(pool.size) + 1)
}

/// Most placement groups of one pool in a cluster of this protocol version.
pub(crate) fn pg_num_max(version: u16) -> u32 {
    if version < protocol::version::LARGE_TRANSACTIONS { 4096 } else { PG_NUM_MAX }
}

/// What a pool must be like.
fn check_pool(pool: &Pool, pg_num_max: u32) -> Result<()> {
    let Pool { name, size, min_size, pg_num, chunk_size, inline_limit, .. } = pool;
    if !(1..=SIZE_MAX).contains(size) {
        return refused(format!("a pool of {size} replicas is impossible: 1 to {SIZE_MAX} are possible"));
    }
    if *min_size == 0 || min_size > size {
        return refused(format!(
            "pool '{name}' would have {size} replicas and need {min_size} of them for writing: min_size is 1 to size"
        ));
    }
    if !(1..=pg_num_max).contains(pg_num) {
        let more =
            if (1..=PG_NUM_MAX).contains(pg_num) { ", and more after 'zabfs upgrade finish'" } else { "" };
        return refused(format!(
            "{pg_num} placement groups are impossible: 1 to {pg_num_max} are possible{more}"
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
