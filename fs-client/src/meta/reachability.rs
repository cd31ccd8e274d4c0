//! Tells the leader of data servers that this client cannot reach, until it can again. Others become primaries meanwhile.

use super::MetaClient;
use futures_util::future::join_all;
use protocol::DataServerId;
use protocol::call::Request;
use protocol::health::Report;
use protocol::identity::Role;
use protocol::transport::Expect;
use protocol::version::ACCIDENTS;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// For a handshake, and for a report.
const TIMEOUT: Duration = Duration::from_secs(3);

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

/// Returns the server if it counts as up, and completes no handshake.
async fn report(client: &MetaClient, server: DataServerId) -> Option<DataServerId> {
    let address = client.map.current().data_servers.get(&server).filter(|info| info.up)?.address;
    let link = client.attachment.borrow().clone()?.link;
    let connecting = timeout(TIMEOUT, client.network.connect(address, Expect::server(Role::Data, server.0)));
    if link.version() < ACCIDENTS || matches!(connecting.await, Ok(Ok(_))) {
        return None;
    }
    // The next round repeats it.
    _ = timeout(TIMEOUT, link.call_past(&Request::Report(Report::Unreachable(server)).into())).await;
    Some(server)
}
