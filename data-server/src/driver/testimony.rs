//! Keeps the records of a [`Testimony`] in the store, and sends it.

use super::starts::Starts;
use super::{Driver, now};
use crate::store::{Op, StoreError};
use bytes::Bytes;
use protocol::call::{Call, Request, Response};
use protocol::history::store::{ROSTER_MAX, Testimony};
use protocol::map::{ClusterMap, DataServerInfo};
use protocol::transport::Connection;
use protocol::transport::rpc::RpcClient;
use protocol::{DataServerId, SessionId, channel_kind};
use std::error::Error;
use std::time::Duration;

const ROSTER_KEY: &[u8] = b"roster";
const LOOK_EVERY: Duration = Duration::from_secs(1);

type Outcome = Result<(), Box<dyn Error>>;

fn written(driver: &Driver) -> u64 {
    driver.positions().iter().fold(0, |sum, (_, held)| sum.wrapping_add(held.at.sequence))
}

pub(super) fn begin(driver: &Driver, marks: Vec<u64>) {
    driver.starts.replace(Starts::new(marks, written(driver), now()));
}

/// Ends only with an error.
pub(super) async fn follow(driver: &Driver, connection: &Connection, host: &str) -> Outcome {
    let (mut epochs, mut kept) = (driver.epoch.subscribe(), None);
    loop {
        let (is_due, roster) = driver.map.borrow().as_ref().map_or((false, None), |map| {
            (driver.starts.borrow_mut().is_due(map, written(driver), now()), Some(roster_of(map, host)))
        });
        if let Some(roster) = roster.filter(|roster| kept.as_ref() != Some(roster)) {
            let value = postcard::to_vec(&roster)?.into();
            driver.store.keep(vec![Op::PutMeta { key: ROSTER_KEY.to_vec(), value }]).await?;
            kept = Some(roster);
        }
        if is_due && let Err(error) = advance(driver, connection).await {
            tracing::debug!("the leader records this store's mark later: {error}");
        }
        _ = tokio::time::timeout(LOOK_EVERY, epochs.changed()).await;
    }
}

/// Has the leader tell this store from a copy that lacks its writes so far.
pub(super) async fn advance(driver: &Driver, connection: &Connection) -> Outcome {
    let written = written(driver);
    if !driver.is_admitted.get() || !driver.starts.borrow().is_behind(written) {
        return Ok(());
    }
    let record = driver.starts.borrow().next_record();
    driver.store.keep(vec![record]).await?;
    driver.store.sync().await?;
    let request = Request::Testify(Testimony::Advanced(driver.starts.borrow_mut().advance()));
    let calls = RpcClient::<Call, Response>::new(connection, channel_kind::CALLS);
    calls.call(&request.into(), Bytes::new()).await?.0?;
    driver.starts.borrow_mut().recorded(written, now());
    Ok(())
}

/// Without what changes at each start.
fn roster_of(map: &ClusterMap, own_host: &str) -> Vec<(DataServerId, DataServerInfo)> {
    let others = map.data_servers.iter().rev().filter(|(_, info)| info.reweight > 0 && info.host != own_host);
    let lasting =
        |info| DataServerInfo { up: false, session: SessionId(0), incarnation: 0, failure: None, ..info };
    others.take(ROSTER_MAX).map(|(id, info)| (*id, lasting(info.clone()))).collect()
}

pub(super) fn roster(driver: &Driver) -> Result<Testimony, StoreError> {
    let record = driver.store.get_meta(ROSTER_KEY)?;
    Ok(Testimony::Roster(record.and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default()))
}
