//! Finds the next metadata leader while the last one is silent.
//!
//! A frozen leader answers nothing, and waiting for a timeout would take as long as the new leader waits for this server
//! before it replaces it.

use bytes::Bytes;
use protocol::channel_kind;
use protocol::identity::Role;
use protocol::meta::{MetaRequest, MetaResponse};
use protocol::transport::rpc::RpcClient;
use protocol::transport::{Endpoint, Expect};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The other servers are asked when the leader has confirmed nothing for this long.
const SILENCE: Duration = Duration::from_millis(600);
/// Between two questions to one of them.
const INTERVAL: Duration = Duration::from_millis(100);

/// Returns the address of a leader other than `current`, if there is one while `confirmed` stays silent.
pub(super) async fn successor(
    endpoint: &Endpoint,
    current: SocketAddr,
    servers: &RefCell<Vec<SocketAddr>>,
    confirmed: &Notify,
) -> SocketAddr {
    loop {
        while timeout(SILENCE, confirmed.notified()).await.is_ok() {}
        let mut asking = JoinSet::new();
        for address in
            endpoint.candidates(&servers.borrow()).into_iter().filter(|address| *address != current)
        {
            asking.spawn_local(until_leading(endpoint.clone(), address));
        }
        tokio::select! {
            () = confirmed.notified() => {}
            Some(Ok(leader)) = asking.join_next() => return leader,
        }
    }
}

async fn until_leading(endpoint: Endpoint, address: SocketAddr) -> SocketAddr {
    loop {
        if let Ok(connection) = endpoint.connect(address, Expect::role(Role::Metadata)).await {
            let rpc = RpcClient::<MetaRequest, MetaResponse>::new(&connection, channel_kind::META);
            // Only a leader that a quorum confirms answers this.
            while let Ok((response, _)) = rpc.call(&MetaRequest::Sync, Bytes::new()).await {
                if response.is_ok() {
                    return address;
                }
                sleep(INTERVAL).await;
            }
        }
        sleep(INTERVAL).await;
    }
}
