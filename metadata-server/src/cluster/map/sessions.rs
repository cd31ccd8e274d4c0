//! Sessions of data servers.

use super::clones::check_no_clone;
use super::prep::{self, Registration, begin_tickets, change_group, leave, note_failure};
use super::reports::{self, note_report, store_positions};
use crate::cluster::failover::Failovers;
use crate::cluster::{Context, Flow, Step, history, settings};
use crate::replica::{ClientId, Next, Pace, confirm, done, note_heard, settle, settle_result};
use crate::state::{NewSession, SessionKind, View, key, load};
use protocol::history::store::has_passed;
use protocol::map::PgChange;
use protocol::meta::{
    ClientInfo, DataServerRegistration, DataServerReport, MetaError, MetaReply, MetaResponse,
};
use protocol::{DataServerId, PgId, SessionId};

/// Device ids index a table of weights, so they are small.
const DATA_SERVER_ID_MAX: u32 = 100_000;

/// Bounds of a data server's session timeout in milliseconds.
const TIMEOUT_MS: std::ops::RangeInclusive<u32> = 1_000..=60_000;
/// What is said of a server that has lost all it had.
pub(crate) const EMPTIED: &str = "is back with another store: what it held is copied to it anew. If its disk is only not mounted, stop it, \
                                  mount the disk and start it";

/// Earlier changes of the server's record are decided first, and then a quorum confirms that this server leads.
pub(crate) fn begin_registration(cx: &Context<'_>, client: ClientId, said: DataServerRegistration) -> Flow {
    if cx.replica.data_server(client).0 > DATA_SERVER_ID_MAX {
        return Err(MetaError::Refused(format!("data server ids end at {DATA_SERVER_ID_MAX}")));
    }
    let register = Step::with(move |failovers: &mut Failovers, cx| registering(cx, failovers, client, said));
    settle(Step::then(|_| confirm(register)))
}

fn registering(
    cx: &mut Context<'_>,
    failovers: &Failovers,
    client: ClientId,
    said: DataServerRegistration,
) -> Flow {
    settings::admit_data_server(cx, client)?;
    let Some(asking) = cx.replica.clients.get(&client) else { return Err(MetaError::NotAttached) };
    let (server, name) = (DataServerId(asking.peer.id), asking.peer.name.clone());
    // A refusal would stop it.
    cx.replica.check_current().map_err(|_| MetaError::Overloaded)?;
    check_no_clone(cx, server, &said)?;
    // Before the registration: nobody may judge this start by what an earlier one held.
    note_positions(cx, server, &said);
    if let Some(session) = known_start(cx, server, &said) {
        return registered(cx, failovers, client, &said, session);
    }
    tracing::info!(
        "data server {server} at {} starts: store {:x}, start {}, {}",
        said.address,
        said.store,
        said.incarnation,
        if said.clean { "nothing lost" } else { "after an unclean stop" }
    );
    if cx.replica.machine.map().data_servers.get(&server).is_some_and(|info| info.store != said.store) {
        tracing::warn!("data server {server} {EMPTIED}");
        cx.servers.emptied.insert(server, cx.now.ms);
    }
    if let Some(report) = cx.servers.reports.get_mut(&server) {
        // A salvage waits until this start has said what it holds.
        (report.disk, report.outside) = (None, Vec::new());
    }
    let new = NewSession {
        nonce: said.store.0
            ^ u128::from(said.incarnation)
            ^ u128::from(said.starts.last().copied().unwrap_or(0)) << 64,
        timeout_ms: said.timeout_ms.clamp(*TIMEOUT_MS.start(), *TIMEOUT_MS.end()),
        certificate: name,
        info: ClientInfo { host: said.host.clone(), ..ClientInfo::default() },
        kind: SessionKind::Data(server),
    };
    let tickets = cx.replica.config.tickets;
    let result = cx.propose(|txn| {
        begin_tickets(txn, tickets)?;
        let session = txn.open_session(new)?;
        prep::register(txn, &Registration { server, session, said: &said })?;
        Ok(session)
    });
    // It asks again and again.
    if matches!(result, Err(MetaError::Behind { .. })) && cx.servers.strangers.insert(server) {
        tracing::error!(
            "Data server {server} holds data of which these metadata servers know nothing: they were started with empty \
             directories, or it is another cluster's. Restore a backup with 'zabfs metadata restore'; or, to give up the \
             data, start the data server with an empty directory."
        );
    }
    settle_result(result.map(|session| {
        Step::with(move |failovers: &mut Failovers, cx| registered(cx, failovers, client, &said, session))
    }))
}

fn registered(
    cx: &mut Context<'_>,
    failovers: &Failovers,
    client: ClientId,
    said: &DataServerRegistration,
    session: SessionId,
) -> Flow {
    let server = cx.replica.data_server(client);
    cx.replica.bind(cx.now.ms, client, session);
    // Again, as groups may have been made meanwhile.
    note_positions(cx, server, said);
    cx.servers.reports.entry(server).or_default().capacity = said.capacity;
    cx.replan();
    failovers.after_failover(cx, server, move |cx| data_session_reply(cx, session).map(Next::Reply))
}

fn note_positions(cx: &mut Context<'_>, server: DataServerId, said: &DataServerRegistration) {
    cx.replica.charge(cx.replica.machine.map().pgs.len() / 8);
    let positions = history::positions_in_this_history(cx, said);
    store_positions(&mut cx.servers.positions, server, &positions, cx.replica.machine.map());
}

/// The session and the map epoch that its lease presupposes: a server counts the lease only once its map is
/// as new, so that a primary that does not know of its replacement serves for one timeout at most.
fn data_session_reply(cx: &mut Context<'_>, session: SessionId) -> MetaResponse {
    let clock = cx.replica.clocks.get(&session).ok_or(MetaError::SessionExpired)?;
    let (timeout_ms, map_epoch) = (clock.session.timeout_ms, cx.replica.machine.map().epoch);
    let full_ratios = reports::full_ratios(cx.replica);
    let tickets = cx.replica.ticket_key()?.ok_or(MetaError::SessionExpired)?.secret();
    Ok(MetaReply::DataSession { session, timeout_ms, map_epoch, full_ratios, tickets })
}

/// The live session of this very start, which only changed its connection (a new leader, a lost link).
fn known_start(cx: &Context<'_>, server: DataServerId, said: &DataServerRegistration) -> Option<SessionId> {
    let machine = &cx.replica.machine;
    let info = machine.map().data_servers.get(&server)?;
    let same = info.up
        && (info.store, info.incarnation, info.address) == (said.store, said.incarnation, said.address);
    // An older copy of the store counts its starts anew.
    let mark: Option<u64> = load(&machine.committed(), &key::map_start(server)).ok()?;
    let same = same
        && match (mark, said.starts.last()) {
            (Some(mark), Some(own)) => has_passed(&[*own], mark),
            (mark, own) => mark == own.copied(),
        };
    let goes_on = || machine.proposed().get(&key::session(info.session)).is_ok_and(|r| r.is_some());
    (same && cx.replica.clocks.contains_key(&info.session) && goes_on()).then_some(info.session)
}

/// Notes that a data server was heard. `false` if the end of its session is under way.
pub(crate) fn renew_server(cx: &mut Context<'_>, session: SessionId) -> Result<bool, MetaError> {
    let goes_on = cx.replica.goes_on(session)?;
    if goes_on {
        note_heard(&mut cx.replica.clocks, cx.now.ms, session);
    }
    Ok(goes_on)
}

pub(crate) fn begin_data_heartbeat(cx: &Context<'_>, client: ClientId, report: DataServerReport) -> Flow {
    let session = cx.replica.session(client)?;
    let renew = Step::with(move |failovers: &mut Failovers, cx| {
        data_heartbeat(cx, failovers, client, session, report)
    });
    confirm(renew.at(Pace::Heartbeat))
}

fn data_heartbeat(
    cx: &mut Context<'_>,
    failovers: &Failovers,
    client: ClientId,
    session: SessionId,
    report: DataServerReport,
) -> Flow {
    if !renew_server(cx, session)? {
        return settle(Step::Say(Err(MetaError::SessionExpired)));
    }
    let server = cx.replica.data_server(client);
    note_report(&mut cx.servers.reports, &mut cx.servers.rates, cx.now.ms, server, report);
    failovers.after_failover(cx, server, move |cx| data_session_reply(cx, session).map(Next::Reply))
}

/// A data server stops, or says why it cannot start.
pub(crate) fn take_leave(cx: &mut Context<'_>, client: ClientId, why: Option<&str>) -> Flow {
    let (session, server) = (cx.replica.session(client), cx.replica.data_server(client));
    if let (Err(_), Some(why)) = (&session, why) {
        tracing::warn!("data server {server} stays away: {why}");
        return cx.change(|txn| note_failure(txn, server, why, |info| !info.up), done);
    }
    let session = session?;
    match why {
        None => tracing::info!("data server {server} was stopped"),
        Some(why) => tracing::warn!("data server {server} leaves: {why}"),
    }
    let closed = Step::then(move |cx| Ok(Next::Reply(cx.replica.unbind(client))));
    cx.change(|txn| leave(txn, server, session, why), |()| closed.at(Pace::Urgent))
}

/// A primary changes the configuration of its group.
pub(crate) fn propose_group(
    cx: &mut Context<'_>,
    failovers: &Failovers,
    client: ClientId,
    (pg, version): (PgId, u64),
    change: &PgChange,
) -> Flow {
    let server = cx.replica.data_server(client);
    cx.replica.session(client)?;
    if *change == PgChange::Resign {
        failovers.check_successor(cx, server, pg)?;
    }
    cx.change(|txn| change_group(txn, server, pg, version, change), done)
}
