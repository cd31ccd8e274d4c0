//! How a pool spreads its data over disks.

use super::{Growth, Usage, count};
use crate::DataServerId;
use crate::cold::{Code, Disks, Domain, Policy};
use crate::map::Pool;
use crush::CrushMap;
use std::collections::{BTreeMap, BTreeSet};

/// The part of all placements that includes each disk.
type Shares = BTreeMap<DataServerId, f64>;

/// The disks and the redundancy of a pool's replicas, and of its stripes if it makes any.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Form {
    replicas: Disks,
    size: usize,
    pub(super) stripes: Option<Stripes>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stripes {
    pub(super) disks: Disks,
    pub(super) code: Code,
    pub(super) per_domain: u8,
}

impl Stripes {
    pub(super) fn has_places(&self, per_domain: u8) -> bool {
        self.disks.places(per_domain) >= self.code.width()
    }

    /// Whether the disks have room for stripes whose first fragments add up to `column` bytes. A disk takes one fragment of
    /// each stripe, so room beyond `column` is of no use.
    pub(super) fn fit(&self, column: u64, per_domain: u8, room: impl Fn(DataServerId) -> u64) -> bool {
        let mut domains = BTreeMap::<Domain, u128>::new();
        for (server, _) in self.disks.eligible() {
            *domains.entry(self.disks.domain(server)).or_default() += u128::from(room(server).min(column));
        }
        let most = u128::from(column) * u128::from(per_domain);
        let usable: u128 = domains.into_values().map(|room| room.min(most)).sum();
        usable >= u128::from(column) * self.code.width() as u128
    }
}

impl Form {
    /// Only the disks that pass `is_in` take data.
    pub fn new(
        crush: &CrushMap,
        pool: &Pool,
        policy: Option<&Policy>,
        is_in: impl Fn(DataServerId) -> bool,
    ) -> Self {
        let stripes = |policy: &Policy| {
            let disks = Disks::new(crush, pool.rule, policy.class.as_deref(), &is_in);
            Some(Stripes { disks, code: policy.code(pool.size)?, per_domain: policy.per_domain })
        };
        let replicas = Disks::new(crush, pool.rule, None, &is_in);
        Self { replicas, size: pool.size as usize, stripes: policy.and_then(stripes) }
    }

    /// The same form after a disk has left.
    #[must_use]
    pub fn without(mut self, server: DataServerId) -> Self {
        self.replicas.exclude(server);
        self.stripes.iter_mut().for_each(|stripes| stripes.disks.exclude(server));
        self
    }

    pub(super) fn replica_shares(&self) -> Shares {
        shares(&self.replicas, self.size, 1)
    }

    /// Whether conversion makes room on the disks that get the fragments.
    pub(super) fn frees_space(&self) -> bool {
        self.stripes.as_ref().is_some_and(|stripes| {
            stripes.code.width() <= self.size * usize::from(stripes.code.k)
                && self.replicas.eligible().any(|(server, _)| stripes.disks.is_eligible(server))
        })
    }

    /// The disks on which conversion frees more than it stores. A small disk among large ones has few replicas, and as many
    /// fragments as they.
    pub fn gaining(&self) -> BTreeSet<DataServerId> {
        let Some(Stripes { disks, code, per_domain }) = &self.stripes else { return BTreeSet::new() };
        let fragments = shares(disks, code.width(), *per_domain);
        let gains = |(server, share): &(DataServerId, f64)| {
            fragments.get(server).is_none_or(|fragments| *share > fragments / f64::from(code.k))
        };
        self.replica_shares().into_iter().filter(gains).map(|(server, _)| server).collect()
    }

    /// Adds about the bytes that each disk gains when the replicas of one are copied to the others.
    pub fn spread_replicas(&self, usage: &Usage, leaving: DataServerId, growth: &mut Growth) {
        let after = self.clone().without(leaving);
        let before = self.replica_shares();
        let Some(own) = before.get(&leaving).filter(|_| after.replicas.places(1) >= self.size) else {
            return;
        };
        let bytes = count(&usage.replicas, leaving) as f64;
        for (server, share) in after.replica_shares() {
            *growth.entry(server).or_default() += (bytes * (share - before[&server]) / own) as i64;
        }
    }
}

/// The shares of placements on `width` disks, with at most `per_domain` in one failure domain.
fn shares(disks: &Disks, width: usize, per_domain: u8) -> Shares {
    let mut domains = BTreeMap::<Domain, Vec<(DataServerId, f64, f64)>>::new();
    for (server, weight) in disks.eligible() {
        domains.entry(disks.domain(server)).or_default().push((server, weight.into(), 1.0));
    }
    let whole = |members: Vec<(_, f64, _)>| {
        let (weight, most) = (members.iter().map(|one| one.1).sum(), members.len().min(per_domain.into()));
        (members, weight, most as f64)
    };
    let domains = divide(width as f64, domains.into_values().map(whole).collect());
    domains.into_iter().flat_map(|(members, part)| divide(part, members)).collect()
}

/// Divides a total by weight. Each item comes with its weight and the most that it takes.
fn divide<T>(mut total: f64, mut items: Vec<(T, f64, f64)>) -> Vec<(T, f64)> {
    items.sort_by(|one, other| (one.2 / one.1).total_cmp(&(other.2 / other.1)));
    let mut weights: f64 = items.iter().map(|(_, weight, _)| weight).sum();
    let take = |(item, weight, most): (T, f64, f64)| {
        let part = most.min(total * weight / weights);
        (total, weights) = (total - part, weights - weight);
        (item, part)
    };
    items.into_iter().map(take).collect()
}
