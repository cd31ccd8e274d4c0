//! The leader's part of replacing the authority: it stores the new one, and knows which holders are behind.

use super::rows::{self, AuthorityRow, authority_key};
use super::{evict, forget_tokens, required_authority};
use crate::cluster::{Context, Flow, Step, Transaction, machines};
use crate::replica::{Client, Kind, Message, Next, confirm, settle};
use crate::state::{Result, SessionKind, StoreError, View, encode, key, load, refused};
use protocol::access::rotation::{Cause, Laggard, Reply, Request, WITHOUT_MAX};
use protocol::access::{self, AuthorityPem, Holder, machine_of};
use protocol::identity::{Role, Trust, TrustState};
use protocol::meta::MetaError;
use protocol::object::ACCESS_KEYS_MAX;
use protocol::ticket::TicketSecret;
use protocol::{SessionId, call};
use std::collections::BTreeMap;

/// Most laggards in one reply.
const LAGGARDS_MAX: usize = 2048;

type Stored<T> = std::result::Result<T, StoreError>;

fn reply(reply: Reply) -> call::Reply {
    call::Reply::Access(access::Reply::Rotation(reply))
}

/// Answers, after telling the journal of a change that is no repetition.
fn noting(text: &'static str) -> impl FnOnce(bool) -> Step {
    move |is_new| {
        Step::then(move |cx| {
            if is_new {
                cx.note(Kind::Access, text);
            }
            Ok(Next::Answer(reply(Reply::Done)))
        })
    }
}

/// This server leads, and the sender may send the request.
pub(super) fn begin_rotation(cx: &mut Context<'_>, request: Request) -> Flow {
    match request {
        Request::Trust => cx.confirm_read(|cx| {
            let row = rows::authority(&cx.replica.machine.committed());
            Ok(Next::Answer(reply(Reply::Trust(cx.replica.stored(row)?.map(|row| row.pem.certificate)))))
        }),
        Request::Begin(pem) => {
            cx.change(|txn| begin(txn, &pem), noting("a new authority issues certificates"))
        }
        Request::Finish(number) => {
            cx.change(|txn| finish(txn, number), noting("the old authority is no longer trusted"))
        }
        Request::Recover { authority, tickets } => cx.change(
            |txn| recover(txn, authority.as_ref(), tickets),
            |is_new| Step::then(move |cx| recovered(cx, is_new)),
        ),
        Request::Behind { goal, without, after } if without.len() <= WITHOUT_MAX => {
            confirm(Step::then(move |cx| {
                let page = behind(cx, goal, &without, after.as_deref());
                Ok(Next::Answer(reply(cx.replica.stored(page)?)))
            }))
        }
        _ => Err(MetaError::Refused(format!("at most {WITHOUT_MAX} machines can be left out"))),
    }
}

fn trust_of(pem: &AuthorityPem) -> Result<Trust> {
    Trust::from_pem(&pem.certificate).or_else(|error| refused(error.to_string()))
}

/// Stores another authority. The cluster has to store one already.
pub(crate) fn replace_authority(txn: &mut dyn Transaction, pem: &AuthorityPem) -> Result<()> {
    let row = required_authority(txn)?;
    txn.put(authority_key(), encode(&AuthorityRow { pem: pem.clone(), ..row }));
    Ok(())
}

/// Returns false for a repetition, as do the next two.
fn begin(txn: &mut dyn Transaction, pem: &AuthorityPem) -> Result<bool> {
    txn.raise_format();
    let stored = required_authority(txn)?.pem;
    let (old, new) = (trust_of(&stored)?, trust_of(pem)?);
    // A restored state may have an authority that is older than the predecessor.
    let follows = new.oldest() > old.newest() || (new.oldest() == old.newest() && !old.is_rotating());
    match () {
        () if stored == *pem => Ok(false),
        () if follows && new.is_rotating() => replace_authority(txn, pem).map(|()| true),
        () => refused("another rotation has begun meanwhile; run this again to go on with it".into()),
    }
}

fn finish(txn: &mut dyn Transaction, number: u32) -> Result<bool> {
    let stored = required_authority(txn)?.pem;
    let trust = trust_of(&stored)?;
    match () {
        () if trust.oldest() >= number => Ok(false),
        () if trust.newest() == number => {
            replace_authority(txn, &AuthorityPem::new(trust.newest_pem(), &stored.key)).map(|()| true)
        }
        () => refused("the cluster does not have the new authority any more; run this again".into()),
    }
}

fn recover(
    txn: &mut dyn Transaction,
    authority: Option<&AuthorityPem>,
    tickets: TicketSecret,
) -> Result<bool> {
    txn.raise_format();
    if txn.load(&key::system("tickets"))? == Some(tickets) {
        return Ok(false);
    }
    match authority {
        Some(authority) => replace_authority(txn, authority)?,
        None if rows::authority(txn.draft())?.is_some() => {
            return refused("this cluster stores its authority".into());
        }
        None => {}
    }
    forget_tokens(txn)?;
    txn.put(key::system("tickets"), encode(&tickets));
    Ok(true)
}

/// Data servers learn the new secret when they register again, and clients get new tickets with new sessions.
fn recovered(cx: &mut Context<'_>, is_new: bool) -> Flow {
    if is_new {
        cx.note(Kind::Access, "a compromised authority is replaced, together with the secret of the tickets");
        cx.replica.forget_ticket_key();
        let data = cx.replica.clients.iter().filter(|(_, client)| client.peer.role == Role::Data);
        for client in Vec::from_iter(data.map(|(id, _)| *id)) {
            cx.replica.send(Message::Close { client, why: "the secret of the tickets is replaced" });
        }
        let sessions: Vec<SessionId> = cx.replica.clocks.keys().copied().collect();
        sessions.into_iter().for_each(|session| _ = evict(cx, session));
    }
    let rows =
        cx.replica.machine.committed().scan(&[key::ACCESS_KEY], &[key::ACCESS_KEY + 1], ACCESS_KEYS_MAX);
    // A row begins with the name.
    let names = cx.replica.stored(rows)?.into_iter().filter_map(|(_, row)| postcard::from_bytes(&row).ok());
    settle(Step::Answer(reply(Reply::AccessKeys(names.collect()))))
}

fn issuer_key(name: &str) -> key::Key {
    key::system(&format!("issuer_{name}"))
}

/// The number of the newest authority with whose certificate a holder has checked in.
fn issuer(state: &dyn View, name: &str) -> Stored<u32> {
    Ok(load(state, &issuer_key(name))?.unwrap_or(0))
}

pub(crate) fn record_issuer(txn: &mut dyn Transaction, name: &str, number: u32) -> Result<()> {
    if number > 0 && number > issuer(txn.draft(), name)? {
        txn.put(issuer_key(name), encode(&number));
    }
    Ok(())
}

/// Whether a holder has never been seen with a certificate that the cluster still trusts.
pub(crate) fn is_locked_out(txn: &dyn Transaction, name: &str) -> Result<bool> {
    Ok(issuer(txn.draft(), name)? < trust_of(&required_authority(txn)?.pem)?.oldest())
}

/// The record of a certificate whose holder has missed the present authority. Only a token vouches for its claim, so it gets no
/// more than the record says, and never the place of a holder that has kept up.
pub(crate) fn left_behind(txn: &dyn Transaction, name: &str) -> Result<Holder> {
    let newest = trust_of(&required_authority(txn)?.pem)?.newest();
    match txn.load::<Holder>(&rows::holder_key(name))?.filter(|holder| holder.machine.is_some()) {
        Some(holder) if issuer(txn.draft(), name)? < newest => Ok(holder),
        Some(_) => refused(format!(
            "'{name}' has a certificate of the present authority; run 'zabfs leave --force' here. If this is a copy of a \
             machine, join anew. If it is the machine itself, as after a rollback, join with '--replace {}' and its disks",
            machine_of(name).unwrap_or(name)
        )),
        None => refused(format!(
            "the cluster does not know '{name}'; run 'zabfs leave --force', and join anew with the same disks"
        )),
    }
}

fn cause(client: Option<&Client>, goal: TrustState) -> Option<Cause> {
    match client {
        None => Some(Cause::Away),
        Some(client) => client.trust.is_none_or(|trust| !trust.has_reached(goal)).then_some(Cause::OldFiles),
    }
}

/// The servers and sessions that are behind.
fn running_behind(cx: &Context<'_>, goal: TrustState) -> Stored<Vec<Laggard>> {
    let (state, mut found) = (cx.replica.machine.committed(), Vec::new());
    // A restarted server's old connection may linger, and a command's connection may not have told anything yet.
    let mut clients = Vec::from_iter(cx.replica.clients.iter());
    clients.sort_by_key(|(number, client)| (client.trust.is_some(), **number));
    let servers = BTreeMap::from_iter(
        clients.into_iter().map(|(_, client)| ((client.peer.role, client.peer.id), client)),
    );
    let mut hosts = machines::metadata_hosts(&state)?;
    let members = machines::metadata_members(cx).members.into_iter();
    let members =
        members.map(|member| (Role::Metadata, member.id.0, hosts.remove(&member.id).unwrap_or_default()));
    let data =
        cx.replica.machine.map().data_servers.iter().map(|(id, info)| (Role::Data, id.0, info.host.clone()));
    for (role, id, host) in members.chain(data) {
        let cause = match (role, id) == (Role::Metadata, cx.replica.config.id.0) {
            true => (!cx.replica.trust.has_reached(goal)).then_some(Cause::OldFiles),
            false => cause(servers.get(&(role, id)).copied(), goal),
        };
        found.extend(cause.map(|cause| Laggard::new(&host, &format!("{role}-{id}"), cause)));
    }
    for (id, clock) in cx.replica.clocks.iter().filter(|(_, clock)| clock.session.kind == SessionKind::Client)
    {
        let name = &clock.session.certificate;
        let client = cx.replica.attached.get(id).and_then(|client| cx.replica.clients.get(client));
        // After an election a session's client may be about to come back, and may never reload its files.
        // A stale one may be of a killed process. The record of a joined machine's certificate speaks for it.
        let may_return = goal.oldest < goal.newest && !(clock.expiring && machine_of(name).is_some());
        let cause =
            if client.is_some() { cause(client, goal) } else { may_return.then_some(Cause::Silent(*id)) };
        let host = machine_of(name).unwrap_or(&clock.session.info.host);
        found.extend(cause.map(|cause| Laggard::new(host, name, cause)));
    }
    Ok(found)
}

/// The first page has the holders that run. The certificates of joined machines follow, while they have to be renewed.
fn behind(cx: &Context<'_>, goal: TrustState, without: &[String], after: Option<&str>) -> Stored<Reply> {
    let (state, mut next) = (cx.replica.machine.committed(), None);
    let mut found = if after.is_none() { running_behind(cx, goal)? } else { Vec::new() };
    for holder in if goal.oldest < goal.newest { rows::holder_page(&state, after)? } else { Vec::new() } {
        if let Some(machine) = holder.machine.as_deref().filter(|_| !holder.revoked)
            && issuer(&state, &holder.name)? < goal.issuer
            && machines::expiry(&state, &holder.name)?.is_none_or(|end| end > cx.now.wall.seconds)
        {
            found.push(Laggard::new(machine, &holder.name, Cause::Away));
        }
        next = Some(holder.name);
    }
    found.retain(|laggard| !without.iter().any(|name| laggard.is_named(name)));
    found.truncate(LAGGARDS_MAX);
    Ok(Reply::Behind(found, next))
}
