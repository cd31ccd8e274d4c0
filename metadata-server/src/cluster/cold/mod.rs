//! The leader's part in [erasure coding and compression](protocol::cold). Primaries do the work, and know the stripes.
//!
//! | module | job |
//! |---|---|
//! | `policies` | the settings, and the refusal of layouts that the cluster cannot hold |
//! | `census` | leader memory: the primaries' reports |
//! | `status` | the state of each pool, and its warnings |

mod census;
mod policies;
mod status;

pub(crate) use census::Census;
pub(crate) use policies::{all as policies, check_crush, keep_places};
pub(crate) use status::{amend_status, cold_status, is_awaited, may_lack_fragments, removal_obstacle};

use crate::cluster::space::{self, PoolSpace};
use crate::cluster::{Context, Flow, Step};
use crate::replica::{ClientId, Next};
use crate::state::{StoreError, View, key};
use protocol::cold::{Fullness, Orders, Policy, Reply, Request};
use protocol::{PoolId, call, monitor};
use std::collections::BTreeMap;

pub(crate) fn serve(cx: &mut Context<'_>, client: ClientId, request: Request) -> Flow {
    let wrap = |reply| call::Reply::Monitor(monitor::Reply::Cold(reply));
    let reply = match request {
        Request::Change { nonce, pool, settings } => {
            tracing::info!("an administrator changes the pools: {pool:?}, {settings:?}");
            let striped = cx.servers.census.striped_pools();
            let space = PoolSpace::new(cx, &pool);
            let answer = |reply| Step::Answer(wrap(reply));
            return cx
                .change(|txn| policies::change(txn, nonce, &pool, &settings, (&striped, &space)), answer);
        }
        Request::Status => cold_status(cx).map(Reply::Status),
        Request::Report(report) => {
            cx.replica.session(client)?;
            cx.servers.census.note(cx.replica.machine.map(), cx.replica.data_server(client), report);
            orders(cx).map(Reply::Orders)
        }
    };
    Ok(Next::Answer(wrap(cx.replica.stored(reply)?)))
}

/// The pools that have a policy or stripes.
fn cold_pools(cx: &Context<'_>) -> Result<BTreeMap<PoolId, Option<Policy>>, StoreError> {
    let striped = cx.servers.census.striped_pools().into_iter().map(|pool| (pool, None));
    let set = policies::all(&cx.replica.machine.committed())?
        .into_iter()
        .map(|(pool, policy)| (pool, Some(policy)));
    Ok(striped.chain(set).filter(|(pool, _)| cx.replica.machine.map().pools.contains_key(pool)).collect())
}

fn orders(cx: &Context<'_>) -> Result<Orders, StoreError> {
    let (map, mut orders) = (cx.replica.machine.map(), Orders::default());
    (orders.epoch, orders.pools) = (map.epoch, cold_pools(cx)?);
    if orders.pools.is_empty() {
        return Ok(orders);
    }
    let model = space::model(cx);
    for (id, info) in &map.data_servers {
        if !info.up && cx.replica.machine.committed().get(&key::map_removed(*id, info.store))?.is_some() {
            orders.lost.insert(*id);
        }
        let fullness = match model.fullness(*id) {
            Fullness::Plenty => continue,
            fullness => fullness,
        };
        orders.fullness.insert(*id, fullness);
    }
    Ok(orders)
}
