//! Drives [erasure coding and compression](crate::pg::cold).
//!
//! | module | job |
//! |---|---|
//! | `calls` | runs the groups' tasks, and connects to holders |
//! | `service` | answers calls about fragments |
//! | `background` | starts and paces the groups' work, and sweeps orphans |
//!
//! This module exchanges reports and orders with the metadata leader, and derives the layouts.

mod background;
mod calls;
mod service;

pub(super) use background::run;
pub(super) use calls::run_tasks;
pub(crate) use service::serve;
pub(super) use service::{add_coded_bytes, read_fragment, warm_record, warm_records};

use super::Driver;
use crate::pg::cold::{Layout, Shared};
use bytes::Bytes;
use crush::CrushMap;
use protocol::call::{self, Call, Response};
use protocol::cold::{Orders, Reply, Report, Request};
use protocol::transport::Connection;
use protocol::transport::rpc::RpcClient;
use protocol::{PoolId, channel_kind, monitor};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::Notify;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Stripes {
    pub(super) shared: Shared,
    /// No background work starts before the first.
    orders: RefCell<Option<Orders>>,
    /// The pools that need a layout. While there are none, background work sleeps.
    pools: RefCell<BTreeSet<PoolId>>,
    holders: calls::Holders,
    /// Rings after each step of a group with stripes.
    stepped: Notify,
    /// A fragment was stored so slowly that its deletion may have overtaken it.
    may_have_orphans: Cell<bool>,
}

/// Derives the layouts anew, after a change of servers, pools, the CRUSH map or the orders.
pub(super) fn update_layouts(driver: &Driver) {
    let (map, pools) = (driver.map.borrow(), driver.stripes.pools.borrow());
    let Some(map) = map.as_ref().filter(|_| !pools.is_empty()) else { return };
    let crush = CrushMap::parse_text(&map.crush).unwrap_or_else(|_| crush::flat_hosts(&[]));
    let orders = driver.stripes.orders.borrow().clone().unwrap_or_default();
    driver.stripes.shared.set_layouts(
        pools.iter().filter_map(|pool| Some((*pool, Layout::new(map, &crush, &orders, *pool)?))),
    );
    driver.stripes.holders.follow(map);
}

/// A group of this pool has stripes, which must be readable whatever the leader knows.
pub(super) fn note_stripes(driver: &Driver, pool: PoolId) {
    if driver.stripes.pools.borrow_mut().insert(pool) {
        update_layouts(driver);
    }
}

/// Ends with the connection. Heartbeats, not these calls, decide whether the leader is lost.
pub(super) async fn follow_orders(driver: &Driver, connection: &Connection) -> Result<(), String> {
    let calls = RpcClient::<Call, Response>::new(connection, channel_kind::CALLS);
    loop {
        let request = call::Request::Monitor(monitor::Request::Cold(Request::Report(report(driver))));
        let (response, _) =
            calls.call(&request.into(), Bytes::new()).await.map_err(|error| error.to_string())?;
        if let Ok(call::Reply::Monitor(monitor::Reply::Cold(Reply::Orders(orders)))) = response {
            driver.stripes.pools.borrow_mut().extend(orders.pools.keys());
            let mut before = driver.stripes.orders.replace(Some(orders.clone())).unwrap_or_default();
            before.epoch = orders.epoch;
            if before != orders {
                update_layouts(driver);
            }
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

fn report(driver: &Driver) -> Report {
    let mut report = Report {
        epoch: driver
            .map_epoch()
            .min(driver.stripes.orders.borrow().as_ref().map(|orders| orders.epoch).unwrap_or_default()),
        ..Report::default()
    };
    let pools = driver.stripes.pools.borrow();
    for (pg, replica) in driver.groups.borrow().iter().filter(|(pg, _)| pools.contains(&pg.pool)) {
        replica.report_cold(report.pools.entry(pg.pool).or_default());
    }
    report
}
