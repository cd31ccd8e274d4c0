//! The leader's questions to the [model of space](protocol::space): what a pool will hold, and whether a dead disk could be
//! rebuilt.

use crate::cluster::map::{self, led_groups};
use crate::cluster::{Context, Transaction, cold, placement, pools};
use crate::state::{Result, refused};
use crush::CrushMap;
use protocol::cold::{Code, Disks, Policy};
use protocol::map::Pool;
use protocol::meta::PoolChange;
use protocol::space::{Form, Growth, Model, Usage};
use protocol::units::size_text;
use protocol::{DataServerId, PoolId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The warning tries the loss of the fullest disks, for the largest pools. It looks at about so many disks per pool.
const DISKS_SEEN_MAX: usize = 2048;
const POOLS_MAX: usize = 8;

pub(crate) fn model(cx: &Context<'_>) -> Model {
    map::space_model(&cx.servers.reports, map::full_ratios(cx.replica))
}

/// The usage of the pools that have data.
fn usages(cx: &Context<'_>, policies: &BTreeMap<PoolId, Policy>) -> BTreeMap<PoolId, Usage> {
    let (map, mut usages) = (cx.replica.machine.map(), BTreeMap::<PoolId, Usage>::new());
    cx.replica.charge(map.pgs.len() / 4);
    for (_, pg, report) in led_groups(&cx.servers.reports, map).filter(|(.., report)| report.bytes > 0) {
        let usage = usages.entry(pg.pool).or_default();
        usage.bytes += report.bytes;
        for member in &map.pgs[&pg].in_sync {
            *usage.replicas.entry(member.server).or_default() += report.bytes;
        }
    }
    for id in cx.servers.census.striped_pools() {
        let (tally, usage) = (cx.servers.census.tally(id), usages.entry(id).or_default());
        let compressing = policies.get(&id).filter(|policy| policy.is_compressed).zip(map.pools.get(&id));
        let code = compressing.and_then(|(policy, pool)| policy.code(pool.size));
        usage.bytes += code.map_or(tally.coded, |code| tally.raw / code.width() as u64 * u64::from(code.k));
        usage.fragments = tally.held;
    }
    usages
}

/// A pool's space before an administrator changes the pool.
pub(crate) struct PoolSpace {
    model: Model,
    usage: Usage,
    /// The pool and its policy; `None` for a new one.
    before: Option<(Pool, Option<Policy>)>,
    name: String,
}

impl PoolSpace {
    pub(crate) fn new(cx: &Context<'_>, change: &PoolChange) -> Self {
        let (PoolChange::Create { name, .. } | PoolChange::Set { name, .. } | PoolChange::Remove { name }) =
            change;
        let mut policies = cold::policies(&cx.replica.machine.committed()).unwrap_or_default();
        let found = cx.replica.machine.map().pools.iter().find(|(_, pool)| pool.name == *name);
        let usage = found.and_then(|(id, _)| usages(cx, &policies).remove(id)).unwrap_or_default();
        let before = found.map(|(id, pool)| (pool.clone(), policies.remove(id)));
        Self { model: model(cx), usage, before, name: name.clone() }
    }

    /// Refuses a change after which the pool holds less than it has, and less than before. Otherwise says what it will hold,
    /// if the change concerns that.
    pub(crate) fn judge(&self, txn: &dyn Transaction) -> Result<Option<String>> {
        let Some((id, pool)) = pools::pool_named(txn, &self.name)? else { return Ok(None) };
        let (crush, policy) = (placement::placing_crush(txn)?, cold::policies(txn.draft())?.remove(&id));
        let servers = servers_in(txn)?;
        let is_in = |server| servers.contains(&server);
        let form = |pool: &Pool, policy: Option<&Policy>| Form::new(&crush, pool, policy, is_in);
        let (now, before) = (
            form(&pool, policy.as_ref()),
            self.before.as_ref().map(|(pool, policy)| form(pool, policy.as_ref())),
        );
        let holds = |form: &Form| self.model.holds(form, &self.usage);
        let Some(most) = holds(&now).filter(|_| before.as_ref() != Some(&now)) else { return Ok(None) };
        let (has, text) = (size_text(self.usage.bytes), size_text(most));
        let code = policy.as_ref().and_then(|policy| policy.code(pool.size));
        // Stripes turn back into replicas only while there is room, so switching them off is always safe.
        let keeps_replicas =
            self.before.as_ref().is_some_and(|(old, _)| (old.size, old.rule) == (pool.size, pool.rule));
        let is_switched_off = code.is_none() && !self.usage.fragments.is_empty() && keeps_replicas;
        if most >= self.usage.bytes {
            return Ok(Some(format!("the pool will hold about {text}, and has {has}")));
        } else if is_switched_off
            || before.and_then(|before| holds(&before)).is_some_and(|before| before <= most)
        {
            return Ok(Some(format!(
                "the pool will hold about {text}, so not all of its {has} can convert or move yet"
            )));
        }
        let fitting = policy.filter(|policy| policy.erasure.is_some()).and_then(|mut other| {
            let disks = Disks::new(&crush, pool.rule, other.class.as_deref(), is_in);
            Code::PROPOSED.iter().find(|code| {
                (other.erasure, other.per_domain) = (Some(**code), disks.per_domain_for(**code).unwrap_or(1));
                holds(&form(&pool, Some(&other))) >= Some(self.usage.bytes)
            })
        });
        let cure = fitting
            .map_or("add disks or delete files first".to_owned(), |code| format!("erasure={code} fits"));
        let cause = if code.is_some() {
            ", as a disk takes one fragment of a stripe, however large it is"
        } else {
            ""
        };
        refused(format!("pool '{}' has {has}, and would hold only about {text}{cause}; {cure}", pool.name))
    }
}

/// The pools' space before a disk changes its class.
pub(crate) struct ClassSpace {
    model: Model,
    usages: BTreeMap<PoolId, Usage>,
}

impl ClassSpace {
    pub(crate) fn new(cx: &Context<'_>) -> Self {
        let policies = cold::policies(&cx.replica.machine.committed()).unwrap_or_default();
        Self { model: model(cx), usages: usages(cx, &policies) }
    }

    /// Refuses a change after which a pool holds less than it has, and less than before.
    pub(crate) fn judge(
        &self,
        txn: &mut dyn Transaction,
        change: impl FnOnce(&mut dyn Transaction) -> Result<()>,
    ) -> Result<()> {
        let before = self.holds(txn)?;
        change(txn)?;
        for (id, (name, most)) in self.holds(txn)? {
            let has = self.usages[&id].bytes;
            if most < has && before.get(&id).is_some_and(|(_, before)| most < *before) {
                let (has, most) = (size_text(has), size_text(most));
                return refused(format!(
                    "pool '{name}' has {has}, and would hold only about {most}; add disks or delete files first"
                ));
            }
        }
        Ok(())
    }

    /// The name of each pool with data, and the most that it can have.
    fn holds(&self, txn: &dyn Transaction) -> Result<BTreeMap<PoolId, (String, u64)>> {
        let (crush, policies, servers) =
            (placement::placing_crush(txn)?, cold::policies(txn.draft())?, servers_in(txn)?);
        let holds = |(id, pool): (PoolId, Pool)| {
            let form = Form::new(&crush, &pool, policies.get(&id), |server| servers.contains(&server));
            Some((id, (pool.name, self.model.holds(&form, self.usages.get(&id)?)?)))
        };
        Ok(pools::all_pools(txn)?.into_iter().filter_map(holds).collect())
    }
}

fn servers_in(txn: &dyn Transaction) -> Result<BTreeSet<DataServerId>> {
    Ok(pools::all_servers(txn)?.into_iter().filter(|(_, info)| info.reweight > 0).map(|(id, _)| id).collect())
}

/// Warns if one disk's data has places on the others, but no room there.
pub(crate) fn rebuild_warning(cx: &Context<'_>, crush: &CrushMap) -> Option<String> {
    let (map, model) = (cx.replica.machine.map(), model(cx));
    let policies = cold::policies(&cx.replica.machine.committed()).ok()?;
    let mut usages = Vec::from_iter(usages(cx, &policies));
    usages.sort_by_key(|(_, usage)| Reverse(usage.bytes));
    let is_in = |server| map.data_servers.get(&server).is_some_and(|info| info.reweight > 0);
    let pools = Vec::from_iter(usages.iter().take(POOLS_MAX).filter_map(|(id, usage)| {
        let pool = map.pools.get(id)?;
        Some((pool.name.as_str(), Form::new(crush, pool, policies.get(id), is_in), usage))
    }));
    let mut fullest =
        Vec::from_iter(cx.servers.reports.iter().filter(|(id, report)| is_in(**id) && report.used > 0));
    fullest.sort_by_key(|(_, report)| Reverse(report.used));
    fullest.truncate(DISKS_SEEN_MAX.div_ceil(map.data_servers.len().max(1)));
    cx.replica.charge(fullest.len() * pools.len() * map.data_servers.len() / 4);
    let is_absorbed = |dead: DataServerId| {
        let mut growth = Growth::new();
        pools.iter().for_each(|(_, form, usage)| form.spread_replicas(usage, dead, &mut growth));
        let after = pools.iter().map(|(name, form, usage)| (*name, form.clone().without(dead), *usage));
        model.absorbs(&growth, after).is_ok()
    };
    let dead = fullest.into_iter().map(|(id, _)| *id).filter(|id| !is_absorbed(*id)).min()?;
    Some(format!(
        "the other disks lack the room to rebuild data server {dead}, should it die: add a disk beside it, or delete files"
    ))
}
