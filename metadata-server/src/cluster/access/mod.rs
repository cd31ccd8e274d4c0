//! The leader serves access control: joins, tokens, revocation and eviction. Signing is the driver's job.

mod prep;
mod rotation;
mod rows;

pub(crate) use prep::{
    POOL_GROWN, Servers, forget_tokens, grow_pool, required_authority, set_revoked, take_number,
};
pub(crate) use rotation::{is_locked_out, left_behind, record_issuer, replace_authority};
pub(crate) use rows::{
    AuthorityRow, TokenRow, authority, authority_key, holder_key, holders_on, is_revoked, revocations,
    token_key,
};

use crate::cluster::{Context, Flow, Step, Transaction, machines};
use crate::replica::{AnyReplica, ClientId, Kind, Next, confirm, settle, settle_result};
use crate::state::{SessionKind, StoreError, load};
use prep::{create_token, delete_token, enable_joining, join, revoke, unrevoke};
use protocol::access::{Holder, JoinRequest, Reply, Request, machine_of, revoked_message, revoking_names};
use protocol::fleet::Certificate;
use protocol::identity::{NAME_BYTES_MAX, Role};
use protocol::meta::MetaError;
use protocol::{SessionId, call};
use rows::TokenFault;
use std::collections::BTreeSet;

fn answer(reply: Reply) -> Step {
    Step::Answer(call::Reply::Access(reply))
}

fn done((): ()) -> Step {
    answer(Reply::Done)
}

pub(crate) fn begin_access(cx: &mut Context<'_>, client: ClientId, request: Request) -> Flow {
    let is_admin = cx.replica.clients.get(&client).is_some_and(|client| client.peer.role == Role::Admin);
    let is_for_machines = match &request {
        Request::Fleet(request) => machines::is_for_machines(request),
        other => *other == Request::Rotation(protocol::access::rotation::Request::Trust),
    };
    if !is_admin && !is_for_machines {
        cx.replica.refused.set(cx.replica.refused.get() + 1);
        return Err(MetaError::Refused(
            "only administrators manage tokens, certificates and sessions".into(),
        ));
    }
    if cx.replica.is_failed() || !cx.replica.is_leader() || !cx.replica.machine.is_formed() {
        return Err(machines::not_leader(cx));
    }
    check_not_revoked(cx.replica, client)?;
    match request {
        Request::Fleet(request) => machines::begin_fleet(cx, client, request),
        Request::Rotation(request) => rotation::begin_rotation(cx, request),
        Request::Enable(enabling) => cx.change(|txn| enable_joining(txn, &enabling), done),
        Request::CreateToken(hash, terms) => {
            tracing::info!("an administrator creates the token {}: {terms:?}", hash.id());
            cx.change(|txn| create_token(txn, &hash, &terms), done)
        }
        Request::DeleteToken(id) if id.len() <= NAME_BYTES_MAX => {
            cx.change(|txn| delete_token(txn, &id), done)
        }
        Request::Revoke { name, unlisted } => begin_revoke(cx, client, &name, unlisted),
        Request::Unrevoke(name) => {
            let text = format!("the certificate {name} is accepted again");
            cx.change_and_note(|txn| unrevoke(txn, &name), |()| (Kind::Access, text), done)
        }
        Request::Evict(session) => settle_result(evict(cx, session).map(done)),
        Request::ExportAuthority | Request::ListTokens | Request::ListCertificates(_) => {
            confirm(Step::then(move |cx| read_access(cx, &request)))
        }
        _ => Err(MetaError::Refused("this server does not know the request".into())),
    }
}

/// Covers the moment until the driver has closed the connection.
pub(crate) fn check_not_revoked(replica: &mut AnyReplica<'_>, client: ClientId) -> Result<(), MetaError> {
    let Some(peer) = replica.clients.get(&client).map(|client| client.peer.clone()) else {
        return Ok(());
    };
    let is_revoked = is_revoked(&replica.machine.proposed(), &peer.name);
    if !replica.stored(is_revoked)? {
        return Ok(());
    }
    replica.access_refusals.revoked_certificates += 1;
    Err(MetaError::Refused(revoked_message(&peer.name)))
}

fn read_access(cx: &mut Context<'_>, request: &Request) -> Flow {
    let read = || -> Result<Option<Reply>, StoreError> {
        let state = cx.replica.machine.committed();
        Ok(match request {
            Request::ListTokens => Some(Reply::Tokens(rows::token_infos(&state)?)),
            Request::ListCertificates(after) => {
                Some(Reply::Certificates(rows::holder_page(&state, after.as_deref())?))
            }
            _ => authority(&state)?.map(|row| Reply::Authority(row.pem)),
        })
    };
    let reply = read();
    let missing = || MetaError::Refused("the cluster does not store its authority, as joining is off".into());
    Ok(Next::Answer(call::Reply::Access(cx.replica.stored(reply)?.ok_or_else(missing)?)))
}

/// A deposed leader must not call a new token unknown, so a join waits for a quorum round.
pub(crate) fn begin_join(request: JoinRequest, certificates: Vec<Certificate>) -> Flow {
    confirm(Step::then(move |cx| answer_join(cx, &request, &certificates)))
}

fn answer_join(cx: &mut Context<'_>, request: &JoinRequest, certificates: &[Certificate]) -> Flow {
    let token = load::<TokenRow>(&cx.replica.machine.proposed(), &token_key(&request.secret.hash()));
    let Some(token) = cx.replica.stored(token)? else { return refuse_token(cx, TokenFault::Unknown) };
    match token.judge(&request.digest(), cx.replica.machine.time(cx.now.wall).seconds) {
        Err(fault) => return refuse_token(cx, fault),
        Ok(Some(names)) => {
            let found = |name: &String| load::<Holder>(&cx.replica.machine.proposed(), &holder_key(name));
            let holders: Result<Vec<_>, _> = names.iter().map(found).collect();
            let holders = cx.replica.stored(holders)?.into_iter().flatten().collect();
            return settle(answer(Reply::Certificates(holders)));
        }
        Ok(None) => {}
    }
    let servers = known_servers(cx);
    let admit = |txn: &mut dyn Transaction| match certificates {
        [] => join(txn, request, token, servers),
        _ => machines::rejoin(txn, request, token, certificates),
    };
    let event = |holders: &Vec<Holder>| {
        let names: Vec<&str> = holders.iter().map(|holder| holder.name.as_str()).collect();
        let verb = if certificates.is_empty() { "joined" } else { "rejoined" };
        (Kind::Machine, format!("{} has {verb} as {}", request.machine, names.join(", ")))
    };
    cx.change_and_note(admit, event, |holders| answer(Reply::Certificates(holders)))
}

pub(super) fn known_servers(cx: &Context<'_>) -> Servers {
    let members = machines::metadata_members(cx).members;
    Servers {
        metadata_count: members.len(),
        highest_metadata: members.last().map_or(0, |member| member.id.0),
        highest_data: cx.replica.machine.map().data_servers.keys().next_back().map_or(0, |id| id.0),
    }
}

fn refuse_token(cx: &mut Context<'_>, fault: TokenFault) -> Flow {
    let counts = &mut cx.replica.access_refusals;
    let (count, why) = match fault {
        TokenFault::Unknown => (&mut counts.foreign_tokens, "is not known to this cluster"),
        TokenFault::Expired => (&mut counts.expired_tokens, "has expired"),
        TokenFault::UsedUp => (&mut counts.reused_tokens, "has been used already"),
    };
    *count += 1;
    let why = format!("the token {why}; make a new one with 'zabfs token create'");
    settle(Step::Say(Err(MetaError::Refused(why))))
}

fn begin_revoke(cx: &mut Context<'_>, client: ClientId, name: &str, unlisted: bool) -> Flow {
    let own = cx.replica.clients.get(&client).map(|client| client.peer.name.clone());
    let members: BTreeSet<u32> =
        machines::metadata_members(cx).members.iter().map(|member| member.id.0).collect();
    let peers = cx.replica.clients.values().map(|client| &client.peer);
    let connected = peers.filter(|peer| peer.role == Role::Metadata && members.contains(&peer.id));
    let mut member_names: BTreeSet<String> = connected.map(|peer| peer.name.clone()).collect();
    member_names.extend(members.iter().map(|id| format!("metadata-{id}")));
    let objection = |Holder { name, role, id, .. }: &Holder| {
        let covers = |other: &String| revoking_names(other).any(|other| other == *name);
        if member_names.iter().any(covers) || (*role == Some(Role::Metadata) && members.contains(id)) {
            return Some(format!(
                "'{name}' is a member of the metadata quorum; run 'zabfs metadata remove' first"
            ));
        }
        own.iter()
            .any(covers)
            .then(|| format!("'{name}' is the certificate of this request; use another one"))
    };
    let known = holders_on(&cx.replica.machine.proposed(), name);
    let restored_at = machines::restored_at(&cx.replica.machine.proposed());
    let is_unknown =
        cx.replica.stored(restored_at)? > 0 && cx.replica.stored(known)?.iter().all(|holder| holder.revoked);
    let is_its =
        |certificate: &str| certificate == name || (is_unknown && machine_of(certificate) == Some(name));
    let has_session = cx.replica.clocks.values().any(|clock| is_its(&clock.session.certificate));
    cx.change(
        |txn| revoke(txn, name, unlisted || has_session, objection),
        |names| Step::then(|cx| revoked(cx, names)),
    )
}

/// The revocation is committed. Sessions that cannot be ended now expire, as their connections are closed.
fn revoked(cx: &mut Context<'_>, names: Vec<String>) -> Flow {
    tracing::warn!("an administrator has revoked the certificates {}", names.join(", "));
    cx.note(Kind::Access, format!("revoked: {}", names.join(", ")));
    let clocks = cx.replica.clocks.iter();
    let sessions: Vec<SessionId> = clocks
        .filter(|(_, clock)| revoking_names(&clock.session.certificate).any(|name| names.contains(&name)))
        .map(|(id, _)| *id)
        .collect();
    for session in sessions {
        let _ = evict(cx, session);
    }
    settle(answer(Reply::Names(names)))
}

/// A data server's session is never ended early: it serves reads for as long as it believes in it.
fn evict(cx: &mut Context<'_>, session: SessionId) -> Result<(), MetaError> {
    if cx.replica.clocks.get(&session).is_none_or(|clock| clock.session.kind != SessionKind::Client) {
        return Err(MetaError::Refused(format!(
            "no client has the session {session}; see 'zabfs session list'"
        )));
    }
    tracing::warn!("an administrator evicts session {session}");
    match cx.ask(|namespace, visit| namespace.evict(visit, session, "an administrator has evicted it")) {
        Ok(()) | Err(MetaError::SessionExpired) => Ok(()),
        Err(error) => Err(error),
    }
}
