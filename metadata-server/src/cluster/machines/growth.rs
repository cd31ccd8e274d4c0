//! A cluster that machines join grows to three voters and three replicas by itself.

use crate::cluster::Context;
use crate::cluster::access::{self, POOL_GROWN};
use crate::state::DEFAULT_POOL;
use protocol::map::{ClusterMap, PgConfig};
use std::collections::BTreeSet;
use zab::MembershipChange;

/// Milliseconds between two checks.
const INTERVAL_MS: u64 = 500;
const VOTERS: usize = 3;

/// The next size and `min_size` of the default pool. `min_size` rises last, when no group has to wait for it.
fn grown_pool(map: &ClusterMap, (size, min_size): (u32, u32)) -> (u32, u32) {
    let usable = map.data_servers.values().filter(|info| info.up && info.reweight > 0);
    let hosts = usable.map(|info| &info.host).collect::<BTreeSet<_>>().len() as u32;
    let is_complete = |config: &PgConfig| {
        let is_up = |server| map.data_servers.get(server).is_some_and(|info| info.up);
        config.certain().filter(|member| is_up(&member.server)).count() >= POOL_GROWN.0 as usize
    };
    let mut groups = map.pgs.iter().filter(|(pg, _)| pg.pool == DEFAULT_POOL);
    if size == POOL_GROWN.0 && groups.all(|(_, config)| is_complete(config)) {
        return POOL_GROWN;
    }
    (hosts.min(POOL_GROWN.0).max(size), min_size)
}

/// When the cluster is next checked for growth.
#[derive(Default)]
pub(crate) struct Expansion {
    check_at: u64,
}

impl Expansion {
    /// The leader's periodic work. What is refused is tried again.
    pub(crate) fn grow(&mut self, cx: &mut Context<'_>) {
        if cx.now.ms < self.check_at {
            return;
        }
        self.check_at = cx.now.ms + INTERVAL_MS;
        let authority = access::authority(&cx.replica.machine.committed());
        let Ok(Some(authority)) = cx.replica.stored(authority) else { return };
        promote_observer(cx, authority.first_id);
        let Some(from) = authority.pool else { return };
        let to = grown_pool(cx.replica.machine.map(), from);
        if to != from && cx.propose(|txn| access::grow_pool(txn, from, to)).is_ok() {
            tracing::info!("the default pool grows to size {} and min_size {}", to.0, to.1);
        }
    }
}

/// Two voters would stop at the loss of either, so a second server observes until a third is there.
fn promote_observer(cx: &mut Context<'_>, first_id: u32) {
    let (membership, _) = cx.quorum.membership();
    let peers = cx.quorum.peers();
    let ready = peers.iter().filter(|peer| {
        peer.connected
            && peer.acknowledged.is_some()
            && peer.id.0 >= first_id
            && membership.observers.contains(&peer.id)
    });
    let ready: Vec<_> = ready.map(|peer| peer.id).collect();
    if membership.voters.len() >= VOTERS || membership.voters.len() + ready.len() < VOTERS {
        return;
    }
    for id in ready {
        if let Ok(zxid) = cx.quorum.change_membership(&MembershipChange::Promote { id }) {
            tracing::info!("metadata server {} becomes a voter", id.0);
            cx.replica.last_proposed = zxid;
            return;
        }
    }
}
