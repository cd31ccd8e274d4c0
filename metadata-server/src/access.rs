//! The driver of access control: it signs certificates, and keeps the endpoint in step with the replicated state.

use crate::node::Node;
use crate::state::access;
use crate::state::layers::View;
use bytes::Bytes;
use protocol::access::{JoinRequest, JoinResponse, Joined, Reply, Request, revoked_message};
use protocol::call::{self, Response};
use protocol::channel_kind;
use protocol::identity::{Authority, check_public_key};
use protocol::meta::{MetaError, MetadataServers};
use protocol::transport::rpc::Responder;
use protocol::transport::{Connection, Endpoint};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// How often the state is checked for revocations.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn refused(error: impl ToString) -> MetaError {
    MetaError::Refused(error.to_string())
}

fn authority(state: &dyn View) -> Result<Authority, MetaError> {
    let row = access::authority(state).map_err(refused)?;
    Authority::import(&row.ok_or_else(|| refused("this server does not have the cluster's authority"))?.pem)
        .map_err(refused)
}

/// Gives the endpoint the revocations of the committed state. Returns whether joining is on.
pub(crate) fn refresh(node: &RefCell<Node>, endpoint: &Endpoint) -> bool {
    let node = node.borrow();
    let state = node.committed();
    let known = endpoint.revocations().borrow().version;
    // A damaged state is noticed and replaced elsewhere.
    if let Ok(Some(list)) = access::revocations(&state, known) {
        endpoint.set_revocations(list);
    }
    state.get(&access::authority_key()).is_ok_and(|row| row.is_some())
}

/// Follows revocations, and serves joining machines once joining is on.
pub(crate) async fn run(node: Rc<RefCell<Node>>, endpoint: Endpoint) {
    while !refresh(&node, &endpoint) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut joins = endpoint.accept_joins().expect("only this task accepts joins");
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = poll.tick() => {
                refresh(&node, &endpoint);
            }
            Some(call) = joins.recv() => match call.request.keys.iter().try_for_each(|key| check_public_key(key)) {
                Ok(()) => node.borrow_mut().join(call),
                Err(error) => drop(call.reply.send(Err(refused(error)))),
            },
        }
    }
}

/// Signs the certificates of a machine that the core has admitted.
pub(crate) fn certify(
    state: &dyn View,
    request: &JoinRequest,
    admitted: Response,
    servers: MetadataServers,
) -> JoinResponse {
    let call::Reply::Access(Reply::Certificates(holders)) = admitted? else {
        unreachable!("a join is answered with its certificates")
    };
    let (authority, mut certificates) = (authority(state)?, Vec::new());
    for holder in holders {
        let key = holder.role.map(|role| request.key(role)).unwrap_or_default();
        let certificate = authority.certify(&holder, key).map_err(refused)?;
        certificates.push((holder, certificate));
    }
    Ok(Joined::new(certificates, servers))
}

/// Serves one request of the connection numbered `client`.
pub(crate) fn serve(
    node: &RefCell<Node>,
    endpoint: &Endpoint,
    (client, connection): (u64, &Connection),
    request: Request,
    responder: Responder<Response>,
) {
    let reply = match &request {
        Request::Renew => renew(&node.borrow().committed(), connection),
        Request::Refusals => {
            Ok(Reply::Refusals(node.borrow().access_refusals() + endpoint.access_refusals()))
        }
        Request::Enable(enabling) => match Authority::import(&enabling.authority) {
            Ok(authority) if authority.is_trusted_by(endpoint.identity()) => {
                return node.borrow_mut().access(client, request, responder);
            }
            Ok(_) => Err(refused("this is not the authority of this cluster")),
            Err(error) => Err(refused(error)),
        },
        _ => return node.borrow_mut().access(client, request, responder),
    };
    responder.send(&reply.map(call::Reply::Access), Bytes::new());
}

/// Any server may renew: a revocation is by name, so it also covers what a lagging server has signed.
fn renew(state: &dyn View, connection: &Connection) -> Result<Reply, MetaError> {
    let name = &connection.peer().name;
    if access::is_revoked(state, name).map_err(refused)? {
        return Err(refused(revoked_message(name)));
    }
    authority(state)?.renew(&connection.certificate()).map(Reply::Certificate).map_err(refused)
}

/// Sends a data server the revocations, now and at every change. Without any, no channel is opened.
pub(crate) async fn push_revocations(endpoint: Endpoint, connection: Connection) {
    let mut revocations = endpoint.revocations();
    if revocations.wait_for(|list| list.version > 0).await.is_err() {
        return;
    }
    let Ok(channel) = connection.open_channel(channel_kind::REVOCATIONS).await else { return };
    let (mut sender, _receiver) = channel.split();
    loop {
        let list = revocations.borrow_and_update().clone();
        if sender.send(&list, Bytes::new()).await.is_err() || revocations.changed().await.is_err() {
            return;
        }
    }
}
