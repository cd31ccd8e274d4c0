//! Tells the leader of data servers that this client cannot reach, until it can again. Others become primaries meanwhile.
//! Asks it whether a group without a primary is worth waiting for.

use super::MetaClient;
use futures_util::future::{join_all, select_ok};
use protocol::call::{Reply, Request};
use protocol::health::Report;
use protocol::identity::Role;
use protocol::transport::Expect;
use protocol::version::LOST_GROUPS;
use protocol::{DataServerId, PgId, monitor};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// For a handshake, and for a report.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Other servers that are tried before one is reported.
const CONTROLS_MAX: usize = 4;

/// Ends when the client closes its session.
pub(super) async fn watch(client: Rc<MetaClient>) {
    let mut suspects = BTreeSet::new();
    while !client.closing.get() {
        sleep(LOOK_EVERY).await;
        suspects.extend(client.data_progress.silent_servers());
        suspects = join_all(suspects.iter().map(|server| report(&client, *server)))
            .await
            .into_iter()
            .flatten()
            .collect();
    }
}

/// Whether the leader says that all of a group's replicas are declared lost.
pub(crate) async fn is_group_lost(client: &MetaClient, pg: PgId) -> bool {
    let link = client.attachment.borrow().as_ref().map(|attachment| attachment.link.clone());
    let Some(link) = link.filter(|link| link.version() >= LOST_GROUPS) else { return false };
    let answer = timeout(TIMEOUT, link.call(&Request::Monitor(monitor::Request::IsLost(pg)).into())).await;
    matches!(answer, Ok(Ok(Ok(Reply::Monitor(monitor::Reply::IsLost(true))))))
}

async fn greet(client: &MetaClient, server: DataServerId, address: SocketAddr) -> Result<(), ()> {
    let connecting = client.network.connect(address, Expect::server(Role::Data, server.0));
    timeout(TIMEOUT, connecting).await.map_err(drop)?.map(drop).map_err(drop)
}

/// Whether other data servers do not answer either. New primaries would then only put off this client's eviction.
async fn is_cut_off(client: &MetaClient, suspect: DataServerId) -> bool {
    let map = client.map.current();
    let others: Vec<_> = map.data_servers.iter().filter(|(id, info)| info.up && **id != suspect).collect();
    if others.is_empty() {
        return false;
    }
    let controls = others.iter().step_by(others.len().div_ceil(CONTROLS_MAX));
    select_ok(controls.map(|(id, info)| Box::pin(greet(client, **id, info.address)))).await.is_err()
}

/// Returns the server if it counts as up, and completes no handshake while others do.
async fn report(client: &MetaClient, server: DataServerId) -> Option<DataServerId> {
    let address = client.map.current().data_servers.get(&server).filter(|info| info.up)?.address;
    let link = client.attachment.borrow().clone()?.link;
    if greet(client, server, address).await.is_ok() || is_cut_off(client, server).await {
        return None;
    }
    // The next round repeats it.
    _ = timeout(TIMEOUT, link.call_past(&Request::Report(Report::Unreachable(server)).into())).await;
    Some(server)
}
