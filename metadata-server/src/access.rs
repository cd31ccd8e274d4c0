//! The driver of access control: it signs certificates, and keeps the endpoint in step with the replicated state.

use crate::cluster::{access, machines};
use crate::node::Node;
use crate::state::layers::View;
use bytes::Bytes;
use protocol::access::{
    JoinRequest, JoinResponse, Joined, Reply, Request, check_machine_name, revoked_message, rotation,
};
use protocol::call::{self, Response};
use protocol::channel_kind;
use protocol::fleet::{self, Certificate};
use protocol::identity::{Authority, Identity, PeerIdentity, Role, Trust, check_public_key};
use protocol::meta::{MetaError, MetadataServers};
use protocol::transport::rpc::Responder;
use protocol::transport::{Connection, Endpoint, Expect, JoinCall};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// How often the state is checked for revocations.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a data server has to answer a call back, and how many are under way at most.
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(4);
static CALLS_BACK: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(16);

fn refused(error: impl ToString) -> MetaError {
    MetaError::Refused(error.to_string())
}

fn authority(state: &dyn View) -> Result<Authority, MetaError> {
    let row = access::authority(state).map_err(refused)?;
    Authority::import(&row.ok_or_else(|| refused("this server does not have the cluster's authority"))?.pem)
        .map_err(refused)
}

/// The stored authority, if it may sign. It may not after a restore of an older backup, or until a stolen one is replaced.
fn signer(state: &dyn View, identity: &Identity) -> Result<Authority, MetaError> {
    match authority(state)? {
        authority if authority.is_trusted_by(identity) => Ok(authority),
        authority if identity.accepts(authority.trust()) => Err(MetaError::Overloaded),
        _ => Err(refused(
            "the cluster's metadata has an authority that its servers have replaced; see 'zabfs cert rotate-ca'",
        )),
    }
}

/// Writes the stored `ca.pem` into this server's directory, if it is later. `settled` is the last one that needs no further look.
async fn follow_authority(node: &RefCell<Node>, endpoint: &Endpoint, settled: &mut String) {
    let row = access::authority(&node.borrow().committed());
    let Some(pem) = row.ok().flatten().map(|row| row.pem.certificate).filter(|pem| pem != settled) else {
        return;
    };
    let (identity, Ok(trust)) = (endpoint.shared_identity(), Trust::from_pem(&pem)) else { return };
    if !trust.succeeds(&identity.trust()) {
        *settled = pem;
    } else if identity.accepts(&trust)
        && let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || identity.install(Some(&trust), None)).await
    {
        tracing::warn!("cannot take the cluster's new ca.pem: {error}");
        *settled = pem;
    }
}

/// Gives the endpoint the revocations of the committed state. Returns whether joining is on.
pub(crate) fn refresh(node: &RefCell<Node>, endpoint: &Endpoint) -> bool {
    let node = node.borrow();
    let state = node.committed();
    endpoint.set_generation(node.generation());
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
    let (mut settled, identity) = (String::new(), endpoint.identity());
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = poll.tick() => {
                refresh(&node, &endpoint);
                follow_authority(&node, &endpoint, &mut settled).await;
            }
            Some(mut call) = joins.recv() => {
                let may_sign = signer(&node.borrow().committed(), identity).map(drop);
                match may_sign.and_then(|()| screen(&mut call)) {
                    Ok(certificates) => node.borrow_mut().join(call, certificates),
                    Err(error) => drop(call.reply.send(Err(error))),
                }
            }
        }
    }
}

/// Checks the keys of a new machine, and reads the certificates of one that rejoins.
fn screen(call: &mut JoinCall) -> Result<Vec<Certificate>, MetaError> {
    screen_keys(&mut call.request, &call.certificates)?;
    check_machine_name(&call.request.machine).map_err(refused)?;
    let read = |der: &Vec<u8>| {
        Certificate::from_der(der)
            .map_err(refused)?
            .ok_or_else(|| refused("only certificates from 'zabfs join' are renewed"))
    };
    call.certificates.iter().map(read).collect()
}

/// A token knows a repeated request by its keys. Certificates are public, so a machine that rejoins has its certificates in their
/// place: otherwise it could ask again without them, and get another machine's names for keys of its own. One that has missed a
/// rotation is admitted for exactly that.
fn screen_keys(request: &mut JoinRequest, certificates: &[Vec<u8>]) -> Result<(), MetaError> {
    if certificates.is_empty() || request.has_keys() {
        return request.keys.iter().try_for_each(|key| check_public_key(key)).map_err(refused);
    }
    request.keys = [certificates.concat(), Vec::new(), Vec::new(), Vec::new()];
    Ok(())
}

/// Signs the certificates of a machine that the core has admitted.
pub(crate) fn certify(
    state: &dyn View,
    request: &JoinRequest,
    expired: &[Vec<u8>],
    admitted: Response,
    servers: MetadataServers,
) -> JoinResponse {
    let call::Reply::Access(Reply::Certificates(holders)) = admitted? else {
        unreachable!("a join is answered with its certificates")
    };
    let (authority, mut certificates) = (authority(state)?, Vec::new());
    for holder in holders {
        let mut presented =
            expired.iter().filter_map(|der| Some((der, PeerIdentity::from_certificate(der).ok()?)));
        let certificate = match presented.find(|(_, peer)| peer.name == holder.name) {
            Some((der, _)) if !request.has_keys() => authority.renew(der),
            old => {
                let key = holder.role.map(|role| request.key(role)).unwrap_or_default();
                authority.certify_as(&holder, key, old.map(|(_, peer)| peer.fingerprint))
            }
        };
        certificates.push((holder, certificate.map_err(refused)?));
    }
    Ok(Joined { certificates, servers })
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
        Request::Renew => renew(&node.borrow().committed(), endpoint.identity(), connection),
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
        Request::Rotation(rotation) => match screen_rotation(rotation, endpoint.identity()) {
            Ok(()) => {
                if matches!(rotation, rotation::Request::Behind { after: None, .. }) {
                    node.borrow_mut().note_trust(endpoint.identity().trust_state());
                }
                return node.borrow_mut().access(client, request, responder);
            }
            Err(error) => Err(error),
        },
        Request::Fleet(fleet::Request::CheckIn(_)) => {
            let own = Certificate::from_der(&connection.certificate()).ok().flatten();
            return node.borrow_mut().access(client, Request::Fleet(fleet::Request::CheckIn(own)), responder);
        }
        Request::Fleet(fleet::Request::Sign(key)) => {
            sign(&node.borrow().committed(), endpoint.identity(), connection, key)
        }
        Request::Fleet(fleet::Request::CallBack) if connection.peer().role == Role::Data => {
            return drop(tokio::task::spawn_local(call_back(
                endpoint.clone(),
                connection.clone(),
                responder,
            )));
        }
        Request::Fleet(
            fleet::Request::Reserve(_, key) | fleet::Request::Adopt(fleet::Adoption { key, .. }),
        ) if check_public_key(key).is_err() => Err(refused("the public key does not parse")),
        _ => return node.borrow_mut().access(client, request, responder),
    };
    responder.send(&reply.map(call::Reply::Access), Bytes::new());
}

/// Checks that a new authority has its key, and that this server can follow it.
fn screen_rotation(request: &rotation::Request, identity: &Identity) -> Result<(), MetaError> {
    let (rotation::Request::Begin(pem) | rotation::Request::Recover { authority: Some(pem), .. }) = request
    else {
        return Ok(());
    };
    let authority = Authority::import(pem).map_err(refused)?;
    let is_successor = matches!(request, rotation::Request::Begin(_)) && identity.accepts(authority.trust());
    if is_successor || authority.is_trusted_by(identity) {
        return Ok(());
    }
    Err(refused("this authority does not follow that of the metadata servers"))
}

/// Connects to the data server at the other end, as a client would.
async fn call_back(endpoint: Endpoint, connection: Connection, responder: Responder<Response>) {
    let reply = async {
        let _permit = CALLS_BACK.try_acquire().map_err(|_| MetaError::Overloaded)?;
        let caller = endpoint.on_new_port().map_err(refused)?;
        let connecting =
            caller.connect(connection.remote_address(), Expect::server(Role::Data, connection.peer().id));
        let is_reached = matches!(tokio::time::timeout(CALL_BACK_TIMEOUT, connecting).await, Ok(Ok(_)));
        Ok(call::Reply::Access(Reply::Fleet(fleet::Reply::Reached(is_reached))))
    };
    responder.send(&reply.await, Bytes::new());
}

/// Signs the certificate that the sender's machine has reserved for this key. A server that lags leaves it to the others.
fn sign(
    state: &dyn View,
    identity: &Identity,
    connection: &Connection,
    key: &[u8],
) -> Result<Reply, MetaError> {
    let reserved = machines::reserved(state, &connection.peer().name, key).map_err(refused)?;
    let holder = reserved.ok_or(MetaError::NotLeader { leader: None })?;
    let certificate = signer(state, identity)?.certify(&holder, key).map_err(refused)?;
    Ok(Reply::Fleet(fleet::Reply::Certified(holder, certificate)))
}

/// Any server may renew: a revocation is by name, so it also covers what a lagging server has signed.
fn renew(state: &dyn View, identity: &Identity, connection: &Connection) -> Result<Reply, MetaError> {
    let name = &connection.peer().name;
    if access::is_revoked(state, name).map_err(refused)? {
        return Err(refused(revoked_message(name)));
    }
    signer(state, identity)?.renew(&connection.certificate()).map(Reply::Certificate).map_err(refused)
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

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::identity::PendingKey;

    #[test]
    fn no_join_passes_for_the_repetition_of_a_rejoin() {
        let dir = tempfile::tempdir().expect("a directory");
        let key = PendingKey::open(&dir.path().join("key")).expect("a key").public();
        let mut join = JoinRequest::default();
        join.keys.fill(key.clone());
        let mut rejoin = join.clone();
        rejoin.keys[3].clear();
        assert_eq!((screen_keys(&mut join, &[]), screen_keys(&mut rejoin, &[key])), (Ok(()), Ok(())));
        assert_ne!(join.digest(), rejoin.digest());
        assert!(screen_keys(&mut rejoin, &[]).is_err());
    }
}
