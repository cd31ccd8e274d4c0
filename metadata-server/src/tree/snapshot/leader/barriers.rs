//! The barriers that make pending snapshots ready, one for each pool.
//!
//! Usually every pool passes at once. If one does not, a search of each snapshot's tree finds the pools that it can do without.

use crate::state::{StoreError, View};
use crate::tree::snapshot::pools::PoolSearch;
use protocol::{InodeId, PoolId};
use std::collections::{BTreeMap, BTreeSet};

/// The pause after a barrier has failed, in milliseconds.
const RETRY_MS: u64 = 100;
/// A snapshot that has been pending for so many milliseconds is searched.
const SEARCH_AFTER_MS: u64 = 1_000;
/// Most barriers at once.
const UNDER_WAY_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Barriers {
    pools: BTreeMap<PoolId, Pool>,
    /// Each with the time at which its search begins.
    pending: BTreeMap<u64, (u64, PoolSearch)>,
}

#[derive(Debug, Default)]
struct Pool {
    /// The pool has passed a barrier since the snapshots up to this one were committed.
    passed: u64,
    /// The number of a barrier's calls, and the newest snapshot before it.
    under_way: Option<(u64, u64)>,
    retry_at: u64,
    /// Why its last barrier failed.
    obstacle: Option<String>,
}

impl Barriers {
    /// Takes the committed pools, and the committed pending snapshots with their directories.
    pub(super) fn update(&mut self, now: u64, pools: &BTreeSet<PoolId>, pending: &BTreeMap<u64, InodeId>) {
        self.pools.retain(|pool, _| pools.contains(pool));
        pools.iter().for_each(|pool| _ = self.pools.entry(*pool).or_default());
        self.pending.retain(|id, _| pending.contains_key(id));
        for (id, root) in pending {
            self.pending.entry(*id).or_insert_with(|| (now + SEARCH_AFTER_MS, PoolSearch::new(*id, *root)));
        }
    }

    fn newest(&self) -> u64 {
        self.pending.keys().next_back().copied().unwrap_or(0)
    }

    /// The next pool that needs a barrier.
    pub(super) fn due(&self, now: u64) -> Option<PoolId> {
        let has_capacity =
            self.pools.values().filter(|pool| pool.under_way.is_some()).count() < UNDER_WAY_MAX;
        let is_due = |pool: &Pool| {
            has_capacity && pool.passed < self.newest() && pool.under_way.is_none() && pool.retry_at <= now
        };
        self.pools
            .iter()
            .filter(|(_, pool)| is_due(pool))
            .min_by_key(|(_, pool)| pool.retry_at)
            .map(|(id, _)| *id)
    }

    /// A pool's barrier was sent under this number, or could not be sent.
    pub(super) fn handle_sent(&mut self, now: u64, pool: PoolId, sent: Result<u64, String>) {
        let (newest, pool) = (self.newest(), self.pools.get_mut(&pool).expect("the pool was due"));
        assert!(pool.under_way.is_none(), "a pool has one barrier at a time");
        match sent {
            Ok(number) => pool.under_way = Some((number, newest)),
            Err(why) => (pool.obstacle, pool.retry_at) = (Some(why), now + RETRY_MS),
        }
    }

    /// Data servers have answered calls. Returns whether those were a barrier that has passed.
    pub(super) fn handle_ended(&mut self, now: u64, number: u64, failure: Option<&String>) -> bool {
        for pool in self.pools.values_mut() {
            if let Some((_, newest)) = pool.under_way.take_if(|(own, _)| *own == number) {
                pool.obstacle = failure.cloned();
                match failure {
                    Some(_) => pool.retry_at = now + RETRY_MS,
                    None => pool.passed = newest,
                }
                return failure.is_none();
            }
        }
        false
    }

    /// Takes one step of the newest search that can still make its snapshot ready. Returns whether there was one.
    pub(super) fn search(&mut self, now: u64, state: &dyn View) -> Result<bool, StoreError> {
        let pools = &self.pools;
        let mut searches = self.pending.iter_mut().rev().filter(|(id, (from, search))| {
            let is_hopeless =
                search.found.iter().any(|pool| pools.get(pool).is_some_and(|pool| pool.passed < **id));
            pools.len() > 1 && *from <= now && !search.is_done() && !is_hopeless
        });
        searches.next().map_or(Ok(false), |(_, (_, search))| search.step(state).map(|()| true))
    }

    fn awaited(&self, snapshot: u64) -> impl Iterator<Item = &Pool> {
        let search = self.pending.get(&snapshot).map(|(_, search)| search).filter(|search| search.is_done());
        let needed =
            self.pools.iter().filter(move |(id, _)| search.is_none_or(|search| search.found.contains(id)));
        needed.map(|(_, pool)| pool).filter(move |pool| pool.passed < snapshot)
    }

    /// The snapshots that wait for no pool any more.
    pub(super) fn ready(&self) -> Vec<u64> {
        self.pending.keys().copied().filter(|id| self.awaited(*id).next().is_none()).collect()
    }

    pub(super) fn obstacle(&self, snapshot: u64) -> Option<String> {
        self.awaited(snapshot).find_map(|pool| pool.obstacle.clone())
    }
}
