//! Requests of [access control](protocol::access), which need no session, and the limits of this client's certificate.

use super::{MetaClient, MetaFailure};
use bytes::Bytes;
use protocol::access::{Reply, Request, is_revoked_message};
use protocol::call::{self, Response};
use protocol::identity::Role;
use protocol::meta::{MetaError, WriteOp};
use protocol::transport::rpc::RpcClient;
use protocol::transport::{Endpoint, Expect};
use protocol::{Errno, InodeId, channel_kind};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// For one request to one server.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two rounds through all servers.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Sends a request to one server.
///
/// # Errors
/// It did not answer.
pub async fn ask_server(
    endpoint: &Endpoint,
    address: SocketAddr,
    request: &Request,
) -> Result<Result<Reply, MetaError>, String> {
    let connection =
        endpoint.connect(address, Expect::role(Role::Metadata)).await.map_err(|error| error.to_string())?;
    let rpc = RpcClient::<Request, Response>::new(&connection, channel_kind::ACCESS);
    match timeout(CALL_TIMEOUT, rpc.call(request, Bytes::new())).await {
        Ok(Ok((Ok(call::Reply::Access(reply)), _))) => Ok(Ok(reply)),
        Ok(Ok((Ok(_), _))) => Err(format!("{address} gave an answer of the wrong kind")),
        Ok(Ok((Err(error), _))) => Ok(Err(error)),
        Ok(Err(error)) => Err(format!("{address}: {error}")),
        Err(_) => Err(format!("{address} does not answer")),
    }
}

/// Sends a request to each server in turn until one serves it.
///
/// # Errors
/// It is refused, or no server has served it within `limit`.
pub async fn ask(
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    request: &Request,
    limit: Duration,
) -> Result<Reply, String> {
    let (deadline, mut addresses) = (Instant::now() + limit, addresses.to_vec());
    let mut problem = "no address of a metadata server is known".to_owned();
    while Instant::now() < deadline {
        for address in endpoint.candidates(&addresses) {
            problem = match ask_server(endpoint, address, request).await {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(MetaError::NotLeader { leader })) => {
                    let leader =
                        leader.map(|(_, leader)| leader).filter(|leader| !addresses.contains(leader));
                    addresses.extend(leader);
                    format!("{address} does not lead")
                }
                Ok(Err(error @ MetaError::Overloaded)) => error.to_string(),
                Ok(Err(error)) => return Err(error.to_string()),
                Err(why) if is_revoked_message(&why) => return Err(why),
                Err(why) => why,
            };
        }
        sleep(RETRY_INTERVAL).await;
    }
    Err(format!("no metadata leader answered within {} s ({problem})", limit.as_secs()))
}

impl MetaClient {
    /// The user or group that `id` acts as under this certificate.
    pub(crate) fn map_id(&self, id: u32) -> u32 {
        self.network.scope().map_or(id, |scope| scope.map_id(id))
    }

    /// The kernel lets root open anything. With root squashed the servers would refuse the reads or writes, perhaps after
    /// `write` has returned.
    pub(crate) async fn check_open(
        self: &Rc<Self>,
        inode: InodeId,
        is_for_writing: bool,
    ) -> Result<(), MetaFailure> {
        let Some(scope) = self.network.scope().filter(|scope| scope.root_squash) else { return Ok(()) };
        let wanted = if is_for_writing { 0o6 } else { 0o4 };
        let attr = self.attr(inode).await?;
        let acl = if scope.needs_acl(&attr) { self.access_acl(inode).await? } else { None };
        if scope.permits_with(&attr, acl.as_ref(), wanted) { Ok(()) } else { Err(Errno::EACCES.into()) }
    }

    /// Refuses what the leader would refuse in a batch.
    pub(super) fn check_privilege(&self, op: &WriteOp) -> Result<(), Errno> {
        self.network.scope().map_or(Ok(()), |scope| scope.check_privilege(op))
    }
}
