//! Sessions of clients.

pub(super) mod replies;
pub(super) mod stale;

use super::prep::stale::{PINS_MAX, WHOLE_TREE};
use super::prep::{
    self, end_session, go_on_ending, open_session, opened_by_replies, release_pins, set_scope,
};
use crate::cluster::interface::check_not_revoked;
use crate::replica::{
    ClientId, Kind, Next, Pace, confirm, expired, expiry_failed, note_heard, settle, settle_result,
};
use crate::state::{NewSession, SessionKind, View, key, load};
use crate::tree::pipeline::{self, Growth};
use crate::tree::{Context, Flow, Prep, Step, leases};
use protocol::meta::{ClientInfo, MetaError, MetaReply, MetaResponse, SessionStatus};
use protocol::{InodeId, MapEpoch, SessionId};
use replies::{drop_seen_replies, load_replies};
use stale::{begin_return, end_return, keep_silent};

/// Longest text that a client may say about itself, in bytes.
const INFO_BYTES_MAX: usize = 4096;

/// Most ended sessions that get a further transaction in one tick.
const RELEASES_MAX: usize = 16;

/// Bounds of a session's timeout in milliseconds.
const TIMEOUT_MS: std::ops::RangeInclusive<u32> = 1_000..=300_000;

/// A session to be opened.
#[derive(Debug)]
pub(crate) struct Opening {
    pub(crate) nonce: u128,
    pub(crate) timeout_ms: u32,
    pub(crate) info: ClientInfo,
}

/// A connection that says for which session it speaks.
#[derive(Debug)]
pub(crate) struct Attaching {
    pub(crate) session: SessionId,
    pub(crate) nonce: u128,
    pub(crate) open: Vec<(InodeId, u64)>,
}

fn certificate_of(cx: &Context<'_>, client: ClientId) -> String {
    cx.replica.clients.get(&client).map(|c| c.peer.name.clone()).unwrap_or_default()
}

pub(crate) fn begin_open(client: ClientId, opening: Opening) -> Flow {
    if opening.info.host.len() + opening.info.mountpoint.len() > INFO_BYTES_MAX {
        return Err(MetaError::Refused("host and mountpoint are too long".into()));
    }
    // A first attempt with the same nonce may be on its way.
    settle(Step::then(move |cx| open_new(cx, client, opening)))
}

fn open_new(cx: &mut Context<'_>, client: ClientId, opening: Opening) -> Flow {
    let Opening { nonce, timeout_ms, info } = opening;
    check_not_revoked(cx.replica, client)?;
    cx.replica.check_current()?;
    let certificate = certificate_of(cx, client);
    // A session that an earlier leader opened is left to expire: its owner may have learned of it and have files
    // open, which only an attach can tell, and until then everything that loses its name would be pinned for it.
    if let Some(session) = known_session(cx, client, nonce) {
        return confirm(Step::then(move |cx| resume(cx, client, session)));
    }
    let timeout_ms = timeout_ms.clamp(*TIMEOUT_MS.start(), *TIMEOUT_MS.end());
    let new = NewSession { nonce, timeout_ms, certificate, info, kind: SessionKind::Client };
    let scope = cx.replica.scope(client);
    let open = |prep: &mut Prep<'_>| {
        let session = open_session(prep, new)?;
        scope.iter().for_each(|scope| set_scope(prep, session, scope));
        Ok(session)
    };
    pipeline::change(cx, Growth::Exempt, open, |session| {
        Step::then(move |cx| opened_first(cx, client, session))
    })
}

fn resume(cx: &mut Context<'_>, client: ClientId, session: SessionId) -> Flow {
    if !renew(cx, session)? {
        return settle(Step::Say(Err(MetaError::SessionExpired)));
    }
    answer_opened(cx, client, session)
}

/// A request that was repeated before its first answer has opened a session too. That one is left to expire: the client
/// believes the first answer, so no later one may bind its connection to another session.
fn opened_first(cx: &mut Context<'_>, client: ClientId, session: SessionId) -> Flow {
    let nonce = cx.replica.clocks.get(&session).map(|clock| clock.session.nonce);
    match nonce.and_then(|nonce| known_session(cx, client, nonce)) {
        Some(first) if first != session => resume(cx, client, first),
        _ => answer_opened(cx, client, session),
    }
}

/// The oldest session that this leader has opened for the client's nonce, or has seen attach.
fn known_session(cx: &Context<'_>, client: ClientId, nonce: u128) -> Option<SessionId> {
    let certificate = certificate_of(cx, client);
    let is_known = |id: SessionId| cx.replica.machine.open.is_known(id);
    let mut sessions = cx.replica.clocks.iter();
    sessions
        .find(|(id, clock)| clock.is_of(&certificate, nonce) && !clock.expiring && is_known(**id))
        .map(|(id, _)| *id)
}

fn answer_opened(cx: &mut Context<'_>, client: ClientId, session: SessionId) -> Flow {
    end_return(cx, session)?;
    load_replies(cx, session)?;
    cx.replica.bind(cx.now.ms, client, session);
    session_reply(cx, session).map(Next::Reply)
}

pub(crate) fn begin_attach(client: ClientId, attaching: Attaching) -> Flow {
    confirm(Step::then(move |cx| attach(cx, client, &attaching)))
}

fn attach(cx: &mut Context<'_>, client: ClientId, attaching: &Attaching) -> Flow {
    cx.replica.check_current()?;
    let Attaching { session, nonce, open } = attaching;
    let certificate = certificate_of(cx, client);
    match cx.replica.clocks.get(session) {
        Some(clock) if clock.is_of(&certificate, *nonce) => {}
        Some(_) => {
            return Err(MetaError::Refused(format!("session {session} belongs to another client")));
        }
        None => return Err(MetaError::SessionExpired),
    }
    begin_return(cx, *session)?;
    if !hear(cx, *session)? {
        return settle(Step::Say(Err(MetaError::SessionExpired)));
    }
    load_replies(cx, *session)?;
    cx.replica.charge(open.len());
    cx.replica.bind(cx.now.ms, client, *session);
    leases::reset_leases(
        cx,
        *session,
        cx.replica.clients.get(&client).is_some_and(|client| client.makes_calls),
    );
    let unseen = cx.replica.machine.prepare(cx.now.wall, |prep| opened_by_replies(prep, *session));
    let unseen = unseen.map(|(_, unseen)| unseen).unwrap_or_default();
    cx.replica.machine.open.assert_all(*session, open, unseen);
    settle(attached(*session))
}

/// The step after whatever could pin inodes for the session is decided.
fn attached(session: SessionId) -> Step {
    Step::then(move |cx| drop_needless_pins(cx, session))
}

/// Gives back pins that were taken while nobody knew what the session has open.
fn drop_needless_pins(cx: &mut Context<'_>, session: SessionId) -> Flow {
    end_return(cx, session)?;
    let machine = &cx.replica.machine;
    let limit = machine.open.count(session) + PINS_MAX;
    let pins = machine.prepare(cx.now.wall, |prep| prep::pins(prep, session, limit));
    let pins = pins.map(|(_, pins)| pins).unwrap_or_default();
    let is_needless = |inode: &InodeId| *inode == WHOLE_TREE || !machine.open.is_open(session, *inode);
    let needless: Vec<_> = pins.into_iter().filter(is_needless).collect();
    if needless.is_empty() {
        return session_reply(cx, session).map(Next::Reply);
    }
    // More may be left than one transaction can take.
    pipeline::change(cx, Growth::Exempt, |prep| release_pins(prep, session, needless), |_| attached(session))
}

/// The session was heard of. `false` if its end is under way, which is to be decided first: nobody may be told
/// that a session goes on which ends at the next moment.
fn renew(cx: &mut Context<'_>, session: SessionId) -> Result<bool, MetaError> {
    if cx.mounts.is_live(session) { hear(cx, session) } else { Err(MetaError::NotAttached) }
}

/// Likewise, for a session that may be returning.
fn hear(cx: &mut Context<'_>, session: SessionId) -> Result<bool, MetaError> {
    let goes_on = cx.replica.goes_on(session)?;
    if goes_on && cx.leases.is_condemned(session) {
        return Err(MetaError::Overloaded);
    }
    if goes_on {
        note_heard(&mut cx.replica.clocks, cx.now.ms, session);
    }
    Ok(goes_on)
}

pub(crate) fn begin_heartbeat(cx: &mut Context<'_>, client: ClientId, low_water: u64) -> Flow {
    let session = cx.replica.session(client)?;
    confirm(Step::then(move |cx| heartbeat(cx, session, low_water)).at(Pace::Heartbeat))
}

pub(crate) fn heartbeat(cx: &mut Context<'_>, session: SessionId, low_water: u64) -> Flow {
    if !renew(cx, session)? {
        return settle(Step::Say(Err(MetaError::SessionExpired)));
    }
    drop_seen_replies(cx, session, low_water);
    session_reply(cx, session).map(Next::Reply)
}

pub(crate) fn close(cx: &mut Context<'_>, client: ClientId) -> Flow {
    let session = cx.replica.session(client)?;
    let ended = cx.propose_for(Some(session), |prep| end_session(prep, session, false));
    let closed = Step::then(move |cx| Ok(Next::Reply(cx.replica.unbind(client))));
    settle_result(ended.map(|_| closed.at(Pace::Urgent)))
}

fn session_reply(cx: &mut Context<'_>, session: SessionId) -> MetaResponse {
    assert!(cx.mounts.is_live(session), "a stale session would be trusted");
    let clock = cx.replica.clocks.get(&session).ok_or(MetaError::SessionExpired)?;
    let timeout_ms = clock.session.timeout_ms;
    let fence = load::<MapEpoch>(&cx.replica.machine.committed(), &key::system("fence"));
    let fence = cx.replica.stored(fence)?.unwrap_or_default();
    let now = cx.replica.machine.time(cx.now.wall);
    Ok(MetaReply::Session { session, timeout_ms, fence, now })
}

pub(crate) fn expire_sessions(cx: &mut Context<'_>) {
    for session in expired(&mut cx.replica.clocks, &mut cx.replica.last_tick, cx.now.ms) {
        if cx.replica.is_turn_over() {
            expiry_failed(&mut cx.replica.clocks, session);
            continue;
        }
        let ended = keep_silent(cx, session).and_then(|is_kept| {
            if is_kept {
                return Ok(());
            }
            tracing::info!("session {session} was silent for its timeout and ends");
            end_session_and_note(cx, session, "it was silent for its timeout")
        });
        if let Err(error) = ended {
            tracing::warn!("session {session} cannot be ended now: {error}; trying again");
            expiry_failed(&mut cx.replica.clocks, session);
        }
    }
}

/// Goes on with the ends of sessions that owned more than fits into one transaction.
pub(crate) fn release_ended(cx: &mut Context<'_>) {
    let rows = cx.replica.machine.proposed().scan(&[key::ENDING], &[key::ENDING + 1], RELEASES_MAX);
    let Ok(rows) = cx.replica.stored(rows) else { return };
    for session in rows.iter().filter_map(|(row, _)| key::number_at(row, 1)).map(SessionId) {
        if let Err(error) = cx.propose(|prep| go_on_ending(prep, session)) {
            tracing::debug!("what session {session} owned is released later: {error}");
        }
        if cx.replica.is_turn_over() {
            return;
        }
    }
}

/// Ends and fences a session. That of a client gets an event.
pub(crate) fn end_session_and_note(cx: &mut Context<'_>, id: SessionId, why: &str) -> Result<(), MetaError> {
    cx.propose_for(Some(id), |prep| end_session(prep, id, true))?;
    let session = cx.replica.clocks.get(&id).map(|clock| &clock.session);
    if let Some(info) = session.filter(|one| one.kind == SessionKind::Client).map(|one| &one.info) {
        let text = format!("session {id} ({} on {}) has ended: {why}", info.mountpoint, info.host);
        cx.replica.notes.add(cx.now.wall.seconds, Kind::Eviction, &text);
    }
    Ok(())
}

pub(crate) fn client_sessions(cx: &Context<'_>) -> Vec<SessionStatus> {
    let now = cx.now.ms;
    let clients = cx.replica.clocks.iter().filter(|(_, c)| c.session.kind == SessionKind::Client);
    clients
        .filter(|(id, _)| !cx.mounts.is_stale(**id))
        .map(|(id, clock)| SessionStatus {
            session: *id,
            info: clock.session.info.clone(),
            certificate: clock.session.certificate.clone(),
            expires_in_ms: (clock.heard + u64::from(clock.session.timeout_ms)).saturating_sub(now),
        })
        .collect()
}
