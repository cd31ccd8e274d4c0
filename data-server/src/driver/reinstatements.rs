//! Asks the metadata leader for the [reinstatements](protocol::failover::Reinstatement) that replicas want.

use super::Driver;
use crate::pg::Replica;
use bytes::Bytes;
use protocol::call::{Call, Reply, Request, Response};
use protocol::channel_kind;
use protocol::transport::Connection;
use protocol::transport::rpc::RpcClient;
use std::rc::Rc;
use std::time::Duration;

const ASK_EVERY: Duration = Duration::from_secs(1);

/// Ends with the connection.
pub(super) async fn request(driver: &Rc<Driver>, connection: &Connection) -> Result<(), String> {
    let calls = RpcClient::<Call, Response>::new(connection, channel_kind::CALLS);
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let wanted: Vec<_> =
            driver.groups.borrow().values().filter_map(Replica::wanted_reinstatement).collect();
        for asked in wanted {
            // A success shows in the map.
            let answer = calls.call(&Request::Reinstate(asked).into(), Bytes::new()).await;
            if let Ok(Reply::NotReinstated(_)) = answer.map_err(|error| error.to_string())?.0 {
                driver.step(asked.pg, |replica, cx| replica.handle_not_reinstated(cx, asked));
            }
        }
    }
}
