//! Requests of [access control](protocol::access), which need no session, and the limits of this client's certificate.

use super::search::{self, Miss};
use super::{MetaClient, MetaFailure};
use bytes::Bytes;
use protocol::access::rotation::is_outdated_message;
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
use tokio::time::timeout;

/// For one request to one server.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_millis(250);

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
    let ask = |server| async move {
        match ask_server(endpoint, server, request).await {
            Ok(answer) => answer.map_err(Miss::Answered),
            Err(why) if is_revoked_message(&why) => Err(Miss::Fatal(why)),
            Err(why) => Err(Miss::Unreachable(why)),
        }
    };
    search::find(|| endpoint.candidates(addresses), limit, ask)
        .await
        .map_err(|failure| failure.message(limit))
}

impl MetaClient {
    /// Resolves when a server has refused this client's certificate as revoked, or every server as outdated.
    pub(super) async fn revocation(&self) -> String {
        loop {
            if let Some(why) = self.state.borrow().problems.values().find(|why| is_revoked_message(why)) {
                return why.clone();
            }
            if let Some(why) = self.outdated() {
                return why;
            }
            tokio::time::sleep(REVOCATION_CHECK_INTERVAL).await;
        }
    }

    fn outdated(&self) -> Option<String> {
        let state = self.state.borrow();
        let mut problems = state
            .addresses
            .iter()
            .map(|server| state.problems.get(server).filter(|why| is_outdated_message(why)));
        problems.next()?.filter(|_| problems.all(|why| why.is_some())).cloned()
    }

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
