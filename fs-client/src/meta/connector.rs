//! Finding the leader and keeping one link attached to the session.
//!
//! All servers are asked at once and again and again; only a leader whose quorum confirmed it can answer, so the
//! first answer is the right one. A link that falls silent stays in use while others are asked in parallel: a
//! slow leader is not a dead one, and an attachment elsewhere ends the older one.

use super::link::SessionLink;
use super::{Attachment, MetaClient, MetaEvent, SUSPECT_AFTER, Session};
use crate::backoff::Backoff;
use crate::os;
use protocol::access::is_revoked_message;
use protocol::call::{Reply, Request};
use protocol::meta::{MetaError, MetaReply, MetaRequest};
use protocol::{InodeId, monitor, version};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// How often the state of the link is looked at.
const PATROL_EVERY: Duration = Duration::from_millis(100);
/// A request that waits this long is followed by a heartbeat, to tell a slow answer from a dead leader.
const PING_AFTER: Duration = Duration::from_millis(250);
/// Longest time between heartbeats, whatever the session timeout: they renew the read leases.
const HEARTBEAT_MAX: Duration = Duration::from_millis(750);
/// Time between heartbeats while locks are waited for: their grants come from a leader that must be alive.
const HEARTBEAT_WAITING: Duration = Duration::from_millis(500);
/// Servers that do not lead are kept connected, so that the next leader is found without a handshake.
const WARM_EVERY: Duration = Duration::from_secs(2);
/// The shortest pause between two questions to a server: elections take some 100 ms.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(25);
/// The same after a failure to connect.
const CONNECT_PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest, unless the session timeout asks for less.
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// A revocation may be undone, but not soon.
const REVOKED_RETRY: Duration = Duration::from_secs(2);

/// A link whose server attached it to the session.
struct Found {
    link: Rc<SessionLink>,
    session: Session,
    fence: protocol::MapEpoch,
    /// A new session rather than the one at hand.
    opened: bool,
    /// Handles that the attachment named.
    named: BTreeMap<u64, InodeId>,
}

type Search = Pin<Box<dyn Future<Output = Found>>>;

/// The connector task; ends when the client closes its session.
pub(super) async fn run(client: Rc<MetaClient>) {
    tokio::task::spawn_local(keep_warm(client.clone()));
    if matches!(client.network, crate::net::Network::Quic(_)) {
        tokio::task::spawn_local(super::reachability::watch(client.clone()));
    }
    let mut successor = None;
    let mut silent: Option<Rc<SessionLink>> = None;
    loop {
        let found = match successor.take() {
            Some(found) => found,
            None => search(client.clone(), None).await,
        };
        let is_installed = install(&client, &found);
        if let Some(silent) = silent.take() {
            // Reads that it has not answered would wait for as long as it is frozen.
            silent.hang_up();
        }
        if !is_installed {
            continue;
        }
        successor = supervise(&client, &found.link).await;
        if client.closing.get() {
            return;
        }
        match successor {
            Some(_) => silent = Some(found.link),
            None => detach(&client, &found.link),
        }
    }
}

/// `false`: the session was lost while its attachment was on its way.
fn install(client: &Rc<MetaClient>, found: &Found) -> bool {
    client.note_fence(found.fence);
    let (number, positions) = {
        let mut state = client.state.borrow_mut();
        if !found.opened && state.session.is_none() {
            return false;
        }
        state.session = Some(found.session);
        state.attachments += 1;
        state.problems.clear();
        (state.attachments, state.ordered.positions())
    };
    tracing::debug!(leader = %found.link.address, session = %found.session.id, "attached");
    client.attachment.send_replace(Some(Attachment { number, link: found.link.clone() }));
    client.reassert(&found.link);
    client.announce_presence();
    client.queue.wake_all();
    // Before any change, as what is sent from here on says which replies the leader may forget.
    correct_handles(client, &found.named);
    // In order, before anything new.
    for position in positions {
        client.transmit(position);
    }
    client.progress.notify_waiters();
    tokio::task::spawn_local(client.clone().subscribe(found.link.clone()));
    if found.opened {
        client.tell(MetaEvent::SessionOpened(client.generation()));
    }
    true
}

/// What was opened or closed over the old link while the attachment was on its way is said again.
fn correct_handles(client: &Rc<MetaClient>, named: &BTreeMap<u64, InodeId>) {
    let handles = client.state.borrow().handles.clone();
    for (handle, inode) in handles.iter().filter(|(handle, _)| !named.contains_key(handle)) {
        let (client, handle, inode) = (client.clone(), *handle, *inode);
        client.state.borrow_mut().unnamed += 1;
        tokio::task::spawn_local(async move {
            // The leader may not know the file yet.
            let _ = client.commit_deferred().await;
            // Gone, perhaps: its user finds that out.
            let _ = client.ask(MetaRequest::OpenFile { inode, handle }).await;
            client.state.borrow_mut().unnamed -= 1;
            // That it was closed meanwhile may have been heard first.
            let is_open = client.state.borrow().handles.contains_key(&handle);
            if !is_open {
                client.close_file(inode, handle, false).await;
            }
        });
    }
    for (handle, inode) in named.iter().filter(|(handle, _)| !handles.contains_key(handle)) {
        let (client, handle, inode) = (client.clone(), *handle, *inode);
        tokio::task::spawn_local(async move { client.close_file(inode, handle, false).await });
    }
}

fn detach(client: &MetaClient, link: &Rc<SessionLink>) {
    client.attachment.send_if_modified(|attachment| {
        let is_current = attachment.as_ref().is_some_and(|current| Rc::ptr_eq(&current.link, link));
        if is_current {
            *attachment = None;
        }
        is_current
    });
    link.mark_broken();
}

/// Watches over the attached link; returns when it is of no use any more, with its successor if there is one.
async fn supervise(client: &Rc<MetaClient>, link: &Rc<SessionLink>) -> Option<Found> {
    let mut generations = client.watch_generation();
    generations.mark_unchanged();
    let mut beaten = Instant::now();
    let mut asking_others: Option<Search> = None;
    let mut doubted_until = Instant::now();
    loop {
        client.session()?;
        tokio::select! {
            biased;
            () = link.broken() => return None,
            _ = generations.changed() => return None,
            found = poll_search(&mut asking_others) => return Some(found),
            // It holds changes back until this session has attached, however idle that is.
            () = client.new_leader.notified() => doubted_until = Instant::now() + SUSPECT_AFTER,
            () = sleep(PATROL_EVERY) => {}
        }
        let since = beaten.elapsed();
        if since >= heartbeat_interval(client) || (since >= PING_AFTER && link.is_silent(PING_AFTER)) {
            beaten = Instant::now();
            tokio::task::spawn_local(beat(client.clone(), link.clone()));
        }
        if !link.is_silent(SUSPECT_AFTER) && Instant::now() >= doubted_until {
            asking_others = None;
        } else if asking_others.is_none() {
            tracing::debug!(leader = %link.address, "the leader is silent; asking the other servers");
            asking_others = Some(Box::pin(search(client.clone(), Some(link.address))));
        }
    }
}

async fn poll_search(search: &mut Option<Search>) -> Found {
    match search {
        Some(search) => search.await,
        None => std::future::pending().await,
    }
}

fn heartbeat_interval(client: &MetaClient) -> Duration {
    let timeout = client.session().map_or(HEARTBEAT_MAX, |session| session.timeout);
    let ordinary = (timeout / 5).min(HEARTBEAT_MAX);
    if client.waits.borrow().is_empty() { ordinary } else { ordinary.min(HEARTBEAT_WAITING) }
}

async fn beat(client: Rc<MetaClient>, link: Rc<SessionLink>) {
    if let Some(report) = client.data_progress.report() {
        let link = link.clone();
        tokio::task::spawn_local(async move { link.call_past(&Request::Report(report).into()).await });
    }
    let low_water = client.state.borrow().low_water();
    // A renewal must not overtake the reassertion.
    let is_confirmed = client.cache.borrow().is_confirmed();
    let request = if is_confirmed {
        Request::Renew { low_water }
    } else {
        Request::Meta(MetaRequest::Heartbeat { low_water })
    };
    client.renew(link, request.into()).await;
}

/// Asks every server until one attaches a link to the session.
async fn search(client: Rc<MetaClient>, except: Option<SocketAddr>) -> Found {
    let mut asked = BTreeSet::new();
    let mut probes: JoinSet<Option<Found>> = JoinSet::new();
    loop {
        let addresses = client.network.candidates(&client.state.borrow().addresses);
        for address in addresses {
            if Some(address) != except && asked.insert(address) {
                probes.spawn_local(probe(client.clone(), address));
            }
        }
        tokio::select! {
            biased;
            Some(ended) = probes.join_next() => match ended {
                Ok(Some(found)) => return found,
                // The session expired, or a probe panicked: everybody is asked anew, for a new session.
                _ => asked.clear(),
            },
            // A hint may have named another server.
            () = sleep(Duration::from_millis(50)) => {}
        }
    }
}

/// Asks one server until it says yes (`Some`) or that the session has expired (`None`).
async fn probe(client: Rc<MetaClient>, address: SocketAddr) -> Option<Found> {
    let began = Instant::now();
    loop {
        let mut shortest = PROBE_PAUSE_MIN;
        if let Some(link) = link_to(&client, address).await {
            let compared = match check_upgrade(&link).await {
                Ok(Ok(())) => super::history::compare(&client, &link).await,
                refused => refused,
            };
            let (request, opening) = request(&client);
            let named = named_in(&request);
            let sent = os::boottime();
            let answer = match compared {
                Ok(Ok(())) => link.call(&request.into()).await.map_err(|error| error.to_string()),
                Ok(Err(error)) => Ok(Err(error)),
                Err(lost) => Err(lost),
            };
            let why = match answer {
                Ok(Ok(Reply::Meta(MetaReply::Session { session, timeout_ms, fence, now }))) => {
                    link.mend();
                    let session = session_of(session, timeout_ms, sent, now);
                    return Some(Found { link, session, fence, opened: opening, named });
                }
                Ok(Err(MetaError::SessionExpired)) if !opening => {
                    client.lose_session("it had expired when the client came back");
                    return None;
                }
                Ok(Err(MetaError::NotLeader { leader })) => {
                    client.learn(leader.map(|(_, address)| address));
                    "it does not lead".to_owned()
                }
                Ok(Err(error)) => error.to_string(),
                Ok(Ok(_)) => {
                    "it gave an answer of the wrong kind; compare the versions of both sides".to_owned()
                }
                Err(error) => {
                    client.state.borrow_mut().links.remove(&address);
                    error
                }
            };
            client.state.borrow_mut().problems.insert(address, why);
        } else {
            shortest = CONNECT_PAUSE_MIN;
        }
        let pause = probe_pause(began.elapsed(), client.config.session_timeout).max(shortest);
        let _ = tokio::time::timeout(pause, client.new_leader.notified()).await;
    }
}

/// Refuses a leader of the release before whose own upgrade is unfinished. The outer error is a lost link.
async fn check_upgrade(link: &SessionLink) -> Result<Result<(), MetaError>, String> {
    if link.version() > version::OLDEST {
        return Ok(Ok(()));
    }
    Ok(
        match link
            .call(&Request::Monitor(monitor::Request::Versions).into())
            .await
            .map_err(|error| error.to_string())?
        {
            Ok(Reply::Monitor(monitor::Reply::Versions(all))) => {
                version::check_cluster(all.cluster).map_err(MetaError::Refused)
            }
            other => other.map(drop),
        },
    )
}

/// The pause grows with the search. Otherwise the questions of many mounts keep overloaded servers from electing a leader.
fn probe_pause(searched: Duration, session_timeout: Duration) -> Duration {
    Backoff::new(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX.min(session_timeout / 10)).slowed_by(8).after(searched)
}

/// What attaches a link: to the session at hand, or to a new one.
fn request(client: &MetaClient) -> (MetaRequest, bool) {
    let state = client.state.borrow();
    let nonce = state.nonce;
    match state.session {
        Some(session) => {
            let open = state.handles.iter().map(|(handle, inode)| (*inode, *handle)).collect();
            (MetaRequest::Attach { session: session.id, nonce, open }, false)
        }
        None => {
            let timeout_ms = client.config.session_timeout.as_millis().try_into().unwrap_or(u32::MAX);
            (MetaRequest::OpenSession { nonce, timeout_ms, info: client.config.info.clone() }, true)
        }
    }
}

fn named_in(request: &MetaRequest) -> BTreeMap<u64, InodeId> {
    match request {
        MetaRequest::Attach { open, .. } => open.iter().map(|(inode, handle)| (*handle, *inode)).collect(),
        _ => BTreeMap::new(),
    }
}

pub(super) fn session_of(
    id: protocol::SessionId,
    timeout_ms: u32,
    sent: Duration,
    cluster_time: protocol::Timestamp,
) -> Session {
    let timeout = Duration::from_millis(timeout_ms.into());
    Session { id, timeout, valid_until: sent + timeout - timeout / 10, cluster_time }
}

/// The link to `address`, opened if there is none.
async fn link_to(client: &Rc<MetaClient>, address: SocketAddr) -> Option<Rc<SessionLink>> {
    let at_hand = client.state.borrow().links.get(&address).cloned();
    if let Some(link) = at_hand.filter(|link| link.is_open()) {
        return Some(link);
    }
    let pushed = Rc::downgrade(client);
    let opening = SessionLink::open(&client.network, address, move |notice| {
        if let Some(client) = pushed.upgrade() {
            client.noticed(address, notice);
        }
    });
    match opening.await {
        Ok(link) => {
            client.state.borrow_mut().links.insert(address, link.clone());
            Some(link)
        }
        Err(error) => {
            let why = error.to_string();
            let before = client.state.borrow_mut().problems.insert(address, why.clone());
            if is_revoked_message(&why) {
                if before.as_ref() != Some(&why) {
                    tracing::error!("{why}");
                }
                sleep(REVOKED_RETRY).await;
            }
            None
        }
    }
}

/// Servers come and go: the leader says who they are now. What was told at the start is only the first hint.
async fn learn_servers(client: &MetaClient) {
    let Some(Attachment { link, .. }) = client.attachment.borrow().clone() else { return };
    let asking = tokio::time::timeout(WARM_EVERY, link.call(&MetaRequest::MetadataServers.into())).await;
    if let Ok(Ok(Ok(Reply::Meta(MetaReply::MetadataServers(servers))))) = asking {
        let addresses: Vec<SocketAddr> = servers.members.iter().filter_map(|member| member.address).collect();
        if addresses.contains(&link.address) {
            let mut state = client.state.borrow_mut();
            state.links.retain(|address, _| addresses.contains(address));
            state.addresses = addresses;
        }
    }
    // A leader that has become outdated detaches its sessions itself.
    _ = tokio::time::timeout(WARM_EVERY, super::history::compare(client, &link)).await;
}

/// Keeps every server connected.
async fn keep_warm(client: Rc<MetaClient>) {
    while !client.closing.get() {
        sleep(WARM_EVERY).await;
        client.announce_presence();
        learn_servers(&client).await;
        let is_attached = client.attachment.borrow().is_some();
        let addresses = client.state.borrow().addresses.clone();
        for address in addresses {
            let is_linked = client.state.borrow().links.get(&address).is_some_and(|link| link.is_open());
            if is_attached
                && !is_linked
                && let Some(link) = link_to(&client, address).await
            {
                // A server sends notices only after a first call.
                let _ =
                    tokio::time::timeout(WARM_EVERY, link.call(&MetaRequest::MetadataServers.into())).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_search_asks_rarely_but_often_enough_for_its_session() {
        let pause =
            |ms, timeout| probe_pause(Duration::from_millis(ms), Duration::from_secs(timeout)).as_millis();
        assert_eq!([pause(200, 10), pause(4_000, 10), pause(60_000, 300)], [25, 500, 1_000]);
        assert_eq!(pause(60_000, 2), 200);
    }
}
