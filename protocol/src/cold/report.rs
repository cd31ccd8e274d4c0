//! What primaries count of their stripes, and what the metadata leader makes of it.

use super::Policy;
use crate::split::Extent;
use crate::{DataServerId, MapEpoch, PoolId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A number for each key. None is 0.
pub type Counts<K> = BTreeMap<K, u64>;

/// Sums over stripes. Bytes are those of the files, unless they are called raw.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The bytes in stripes.
    pub coded: u64,
    /// The raw bytes of their fragments.
    pub raw: u64,
    /// The bytes in readable stripes with a fragment that is down, gone or damaged.
    pub degraded: u64,
    /// The bytes in complete stripes with a fragment that belongs on another disk.
    pub misplaced: u64,
    /// The bytes that cannot be read until a holder returns.
    pub unavailable: u64,
    /// The bytes that no returning holder makes readable.
    pub lost: u64,
    /// The number of stripes that are degraded, misplaced or unavailable.
    pub unclean: u64,
    /// Readable stripes, by how many more disks each can lose.
    pub spare_disks: Counts<u8>,
    /// Readable stripes, by how many more failure domains each can lose.
    pub spare_domains: Counts<u8>,
    /// The raw bytes on each server, with fragments that are being written or deleted.
    pub held: Counts<DataServerId>,
}

impl Tally {
    /// Adds `other`.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, u64::saturating_add);
    }

    /// Takes away what was added before.
    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, u64::saturating_sub);
    }

    fn combine(&mut self, other: &Self, op: fn(u64, u64) -> u64) {
        fn each<K: Copy + Ord>(own: &mut Counts<K>, other: &Counts<K>, op: fn(u64, u64) -> u64) {
            for (key, count) in other {
                let sum = op(own.remove(key).unwrap_or(0), *count);
                own.extend((sum > 0).then_some((*key, sum)));
            }
        }
        for (own, other) in [
            (&mut self.coded, other.coded),
            (&mut self.raw, other.raw),
            (&mut self.degraded, other.degraded),
            (&mut self.misplaced, other.misplaced),
            (&mut self.unavailable, other.unavailable),
            (&mut self.lost, other.lost),
            (&mut self.unclean, other.unclean),
        ] {
            *own = op(*own, other);
        }
        each(&mut self.spare_disks, &other.spare_disks, op);
        each(&mut self.spare_domains, &other.spare_domains, op);
        each(&mut self.held, &other.held, op);
    }
}

/// The groups of one pool that a data server leads.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolReport {
    /// The groups in the tally, each with whether it was counted under the report's epoch.
    pub groups: Vec<(Extent, bool)>,
    /// Whether any group has stripes, counted or not.
    pub has_stripes: bool,
    /// Their stripes.
    pub tally: Tally,
    /// The chunks that wait for background work.
    pub queued: u64,
}

/// A data server's stripes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Its map and its orders are at least so new.
    pub epoch: MapEpoch,
    /// The pools of its orders, and others in which it has stripes.
    pub pools: BTreeMap<PoolId, PoolReport>,
}

/// The highest ratio that a data server has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fullness {
    /// None.
    #[default]
    Plenty,
    /// `nearfull_ratio`.
    NearlyFull,
    /// `full_ratio`.
    Full,
    /// The backfill limit, halfway between the two.
    BackfillFull,
}

/// From the emptiest to the fullest, which is not the order on the wire.
impl Ord for Fullness {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let rank = |fullness: &Self| match fullness {
            Self::Plenty => 0,
            Self::NearlyFull => 1,
            Self::BackfillFull => 2,
            Self::Full => 3,
        };
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for Fullness {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// What a data server needs beside the map.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Orders {
    /// The leader's map. A change of a policy raises its epoch.
    pub epoch: MapEpoch,
    /// The pools that have a policy or stripes.
    pub pools: BTreeMap<PoolId, Option<Policy>>,
    /// The servers of the map whose stores are declared lost.
    pub lost: BTreeSet<DataServerId>,
    /// The servers that are at least nearly full.
    pub fullness: BTreeMap<DataServerId, Fullness>,
}

/// The cold data of one pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolState {
    /// The pool's name.
    pub name: String,
    /// Its settings; a restore of older metadata may have lost them.
    pub policy: Option<Policy>,
    /// Its stripes.
    pub tally: Tally,
    /// Its other bytes, counted once.
    pub replicated: u64,
    /// The raw bytes that the stripes save against replicas.
    pub saved: u64,
    /// The chunks that wait for background work.
    pub queued: u64,
    /// The groups that were not counted since the last change of servers or settings.
    pub uncounted: u32,
    /// How many more disks, and how many more failure domains, the worst readable stripe and its group can lose.
    pub spare: Option<(u8, u8)>,
}

impl PoolState {
    /// The end of a status's warning about stripes that cannot be read.
    pub const UNREADABLE: &str = "'zabfs fsck' names the files";
}

/// The cold data of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The pools that have a policy or stripes.
    pub pools: BTreeMap<PoolId, PoolState>,
    /// The servers that are down or out and cannot be removed, with the raw bytes that they are known to hold.
    pub holders: BTreeMap<DataServerId, u64>,
}
