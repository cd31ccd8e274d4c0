//! The server's session with the metadata cluster: registration, heartbeats, the map, wishes of primaries.

use super::leader_search::successor;
use super::outage::Outage;
use super::{Access, Driver, Ending, Proposal, history, now, reinstatements, starts, stripes, testimony};
use crate::config::DataServerConfig;
use crate::pg::{Tick, holdings};
use crate::store::{Op, Store, StoreError};
use bytes::Bytes;
use protocol::call::{self, Call, Response};
use protocol::failover::RENEW_INTERVAL_MS;
use protocol::history::Mark;
use protocol::identity::Role;
use protocol::map::RESTORE_RAISES;
use protocol::meta::{DataServerRegistration, MetaError, MetaReply, MetaRequest, MetaResponse, Push};
use protocol::transport::rpc::RpcClient;
use protocol::transport::{Channel, Connection, Endpoint, Expect, FrameReceiver, TransportError};
use protocol::{MapEpoch, access, channel_kind, fleet, version};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;

/// Between two rounds through all metadata servers.
const RETRY: Duration = Duration::from_millis(100);
/// A call that takes longer than this is given up, and another server asked.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a change of the map is waited for before the whole map is fetched.
const PUSH_WAIT: Duration = Duration::from_millis(50);
/// How often the leader is asked who the metadata servers are.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// How often the store records how far the metadata has come.
const MARK_EVERY: Duration = Duration::from_secs(1);
/// Share of the session timeout that is not relied on, against drifting clocks.
const MARGIN_PER_CENT: u64 = 10;
/// Changes of groups in flight at once: a failover changes many, and they share the leader's commits.
const PROPOSALS_IN_FLIGHT_MAX: usize = 64;

/// How many marks of starts are kept: after so many without a registration the store counts as uncertain.
const STARTS_MAX: usize = 64;

use protocol::health::Report;

type Rpc = RpcClient<MetaRequest, MetaResponse>;

/// What the session needs to know.
pub struct Session {
    /// Settings.
    pub config: DataServerConfig,
    /// What was written before the last stop is still there.
    pub clean: bool,
    /// From [`next_start`].
    pub starts: Vec<u64>,
    /// For outgoing connections.
    pub endpoint: Endpoint,
    /// Where this server is reached.
    pub address: SocketAddr,
}

/// The record that adds a mark which no other start of the store has had, nor of a copy of it, and
/// [`DataServerRegistration::starts`]. It is to be durable before anybody hears of the mark: a store that lacks it is taken for
/// an older copy.
///
/// # Errors
/// The store says no.
pub fn next_start(store: &Store, mark: u64) -> Result<(Op, Vec<u64>), StoreError> {
    let known = store.get_meta(starts::KEY)?.unwrap_or_default();
    let mut marks: Vec<_> = known.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
    marks.push(mark);
    marks.drain(..marks.len().saturating_sub(STARTS_MAX));
    Ok((starts::record(&marks), marks))
}

/// Keeps the session alive until this server ends, and tries to say so then for as long as the caller lets it. `registered`
/// rings once, at the first registration.
pub async fn keep(
    driver: Rc<Driver>,
    session: Session,
    mut proposals: mpsc::Receiver<Proposal>,
    registered: impl FnOnce(),
) {
    testimony::begin(&driver, session.starts.clone());
    let mut registered = Some(registered);
    let mut hint = None;
    let mut turn = 0;
    // Servers come and go: the leader says who they are now. The settings are the first hint.
    let servers = RefCell::new(session.config.metadata.clone());
    let mut outage = None;
    while *driver.ending.borrow() != Some(Ending::Stopped) {
        let address = hint.take().or_else(|| {
            turn += 1;
            let candidates = session.endpoint.candidates(&servers.borrow());
            // Empty while no host name resolves.
            candidates.get(turn % candidates.len().max(1)).copied()
        });
        let mut failure = None;
        if let Some(address) = address {
            let why = match session
                .attend(&driver, address, &servers, &mut proposals, &mut registered, &mut outage)
                .await
            {
                Ended::NotLeader(leader) => {
                    hint = leader;
                    if hint.is_some() { "it is not the leader" } else { "it answers, but knows no leader" }
                        .to_owned()
                }
                Ended::Lost(why) => {
                    tracing::debug!("the metadata server at {address} is of no use now: {why}");
                    why
                }
                Ended::Refused(why) => {
                    return driver.fail(&format!("the metadata cluster refuses it: {why}"));
                }
                Ended::Left => return,
            };
            failure = Some((address, why));
        }
        let outage = outage.get_or_insert_with(|| Outage::new(now()));
        if let Some(warning) = outage.handle_attempt(now(), failure, &session.endpoint.resolver().errors()) {
            tracing::warn!("{warning}");
        }
        // Hints are mostly right; two servers that name each other must not keep this one running in circles.
        tokio::time::sleep(if hint.is_none() { RETRY } else { RETRY / 10 }).await;
    }
}

enum Ended {
    NotLeader(Option<SocketAddr>),
    Lost(String),
    /// The cluster does not want this server.
    Refused(String),
    /// This server cannot go on, and said so.
    Left,
}

impl From<String> for Ended {
    fn from(why: String) -> Self {
        Self::Lost(why)
    }
}

impl From<MetaError> for Ended {
    fn from(error: MetaError) -> Self {
        match error {
            MetaError::NotLeader { leader } => Self::NotLeader(leader.map(|(_, address)| address)),
            MetaError::Refused(why) => Self::Refused(why),
            other => Self::Lost(other.to_string()),
        }
    }
}

impl Session {
    /// Registers with the server at `address` and attends to it until it is of no use any more.
    async fn attend(
        &self,
        driver: &Rc<Driver>,
        address: SocketAddr,
        servers: &RefCell<Vec<SocketAddr>>,
        proposals: &mut mpsc::Receiver<Proposal>,
        registered: &mut Option<impl FnOnce()>,
        outage: &mut Option<Outage>,
    ) -> Ended {
        let confirmed = Notify::new();
        let attending = async {
            let (connection, rpc) = match self.register(driver, address, proposals).await {
                Ok(registration) => registration,
                Err(ended) => return ended,
            };
            if let Some(registered) = registered.take() {
                registered();
            }
            *outage = None;
            tracing::info!("registered with the metadata leader at {address}");
            // Its channels outlast `leave`: the leader closes a connection on which it cannot push.
            let following = std::pin::pin!(self.follow_map(driver, &connection, &rpc));
            let ended = tokio::select! {
                lost = connection.closed() => lost.to_string().into(),
                () = until_ending(driver) => leave(driver, &rpc).await,
                Err(ended) = self.send_heartbeats(driver, &rpc, &confirmed) => ended,
                Err(ended) = following => ended,
                Err(ended) = follow_servers(&rpc, servers) => ended,
                Err(ended) = self.follow_history(driver, &connection) => ended,
                Err(why) = testimony::follow(driver, &connection, &self.config.host) => why.to_string().into(),
                Err(ended) = follow_settings(driver, &connection) => ended,
                Err(why) = stripes::follow_orders(driver, &connection) => why.into(),
                Err(ended) = send_proposals(&rpc, proposals) => ended,
                Err(why) = reinstatements::request(driver, &connection) => why.into(),
            };
            connection.close("another metadata server leads");
            ended
        };
        tokio::select! {
            ended = attending => ended,
            leader = successor(&self.endpoint, address, servers, &confirmed) => Ended::NotLeader(Some(leader)),
        }
    }

    async fn register(
        &self,
        driver: &Rc<Driver>,
        address: SocketAddr,
        proposals: &mut mpsc::Receiver<Proposal>,
    ) -> Result<(Connection, Rpc), Ended> {
        let expect = Expect::role(Role::Metadata);
        let connecting = self.endpoint.connect(address, expect);
        let connection = tokio::time::timeout(CALL_TIMEOUT, connecting)
            .await
            .map_err(|_| TransportError::Unanswered { address, waited: CALL_TIMEOUT }.to_string())?
            .map_err(|e| e.to_string())?;
        let rpc = Rpc::new(&connection, channel_kind::META);
        let calls = &RpcClient::new(&connection, channel_kind::CALLS);
        let seen = history::read(&driver.store).map_err(|error| error.to_string())?;
        if compare_history(calls, seen).await?.restored_at > seen.restored_at {
            let roster = testimony::roster(driver).map_err(|error| error.to_string())?;
            call(calls, &call::Request::Testify(roster).into()).await??;
        }
        let positions = holdings(driver.groups.borrow().values(), &mut Access::new(&driver.store));
        let request = MetaRequest::RegisterDataServer(DataServerRegistration {
            store: driver.me.store,
            incarnation: driver.me.incarnation,
            clean: self.clean,
            starts: driver.starts.borrow().marks(),
            address: self.address,
            host: self.config.host.clone(),
            capacity: driver.store.space().capacity,
            timeout_ms: self.config.session_timeout_ms,
            positions: positions.map_err(|error| error.to_string())?,
        });
        // Wishes that nobody took may be outdated by now; primaries that still have one say so again.
        while proposals.try_recv().is_ok() {}
        self.confirm(driver, &rpc, &request).await?;
        self.fetch_map(driver, &rpc).await?;
        Ok((connection, rpc))
    }

    /// A call whose answer proves that the session lives, counted from before it was sent. It counts only with a
    /// map that is as new as the answer: a primary that was replaced learns so before its lease is extended.
    async fn confirm(&self, driver: &Rc<Driver>, rpc: &Rpc, request: &MetaRequest) -> Result<(), Ended> {
        let sent = now();
        match call(rpc, request).await? {
            Ok(MetaReply::DataSession { map_epoch, .. }) if is_given_up(map_epoch, driver.map_epoch()) => {
                let why =
                    "it leads a cluster as it was before the metadata was restored from a backup; stop it";
                tracing::warn!("a metadata server is not served: {why}");
                Err(why.to_owned().into())
            }
            Ok(MetaReply::DataSession { timeout_ms, map_epoch, full_ratios, tickets, .. }) => {
                driver.admission.set_tickets(tickets);
                driver.set_full_ratios(full_ratios);
                self.catch_up(driver, rpc, map_epoch).await?;
                let valid = u64::from(timeout_ms) * (100 - MARGIN_PER_CENT) / 100;
                driver.extend_lease(Tick(sent.0 + valid));
                driver.extend_primary_lease(sent);
                Ok(())
            }
            Ok(_) => Err("it answered something else than was asked".to_owned().into()),
            Err(error) => Err(refused(driver, error)),
        }
    }

    /// As [`Self::confirm`], for the primary lease alone.
    async fn renew(
        &self,
        driver: &Rc<Driver>,
        rpc: &Rpc,
        calls: &RpcClient<Call, Response>,
    ) -> Result<(), Ended> {
        let sent = now();
        match call(calls, &call::Request::RenewPrimaryLease.into()).await? {
            Ok(call::Reply::PrimaryLease(lease)) => {
                version::check_cluster(lease.cluster_version)?;
                self.catch_up(driver, rpc, lease.map_epoch).await?;
                driver.extend_primary_lease(sent);
                // No release that cannot read split records opens the store from now on.
                if !driver.is_admitted.replace(true)
                    && let Err(error) = driver.store.split_records()
                {
                    tracing::warn!("the index keeps its records whole until the next start: {error}");
                }
                Ok(())
            }
            Ok(_) => Err("it answered something else than was asked".to_owned().into()),
            Err(error) => Err(refused(driver, error)),
        }
    }

    async fn catch_up(&self, driver: &Rc<Driver>, rpc: &Rpc, map_epoch: MapEpoch) -> Result<(), Ended> {
        // The change is usually on its way, and far smaller than the map.
        let mut epochs = driver.epoch.subscribe();
        if driver.map_epoch() > MapEpoch(0) {
            let _ = tokio::time::timeout(PUSH_WAIT, epochs.wait_for(|epoch| *epoch >= map_epoch)).await;
        }
        if driver.map_epoch() < map_epoch {
            self.fetch_map(driver, rpc).await?;
        }
        if driver.map_epoch() < map_epoch {
            return Err("its map is older than it said".to_owned().into());
        }
        Ok(())
    }

    async fn fetch_map(&self, driver: &Rc<Driver>, rpc: &Rpc) -> Result<(), Ended> {
        match call(rpc, &MetaRequest::SubscribeMap { known: driver.map_epoch() }).await?? {
            MetaReply::Map(map) => driver.adopt_map(map),
            // Epochs and links may still have to be looked at after a reconnect.
            _ => driver.show_map(Vec::new()),
        }
        Ok(())
    }

    /// A heartbeat with a report every second and when the store becomes full, and renewals of the primary lease in between.
    async fn send_heartbeats(&self, driver: &Rc<Driver>, rpc: &Rpc, confirmed: &Notify) -> Result<(), Ended> {
        let calls = &RpcClient::new(rpc.connection(), channel_kind::CALLS);
        let report_ms = (u64::from(self.config.session_timeout_ms) / 10).min(1000);
        let interval_ms = report_ms.min(RENEW_INTERVAL_MS);
        let mut interval = tokio::time::interval(Duration::from_millis(interval_ms));
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut reported, mut was_full) = (Tick(0), false);
        call(calls, &call::Request::PreferMapChanges.into()).await??;
        loop {
            interval.tick().await;
            let is_full = driver.store.has_run_out();
            let is_news = std::mem::replace(&mut was_full, is_full) != is_full;
            if !is_news && now().since(reported) + interval_ms / 2 < report_ms {
                self.renew(driver, rpc, calls).await?;
            } else {
                reported = now();
                self.confirm(driver, rpc, &MetaRequest::DataHeartbeat(driver.report())).await?;
                let slow = driver.syncs.borrow().estimate(now());
                if let Some(ms) = slow {
                    call(calls, &call::Request::Report(Report::SlowSyncs(ms)).into()).await??;
                }
                if let groups @ 1.. = driver.overdue_scrubs() {
                    call(calls, &call::Request::Report(Report::OverdueScrubs(groups)).into()).await??;
                }
            }
            confirmed.notify_one();
        }
    }

    /// Records the marks of the leader that has registered this server.
    async fn follow_history(&self, driver: &Driver, connection: &Connection) -> Result<(), Ended> {
        let (calls, mut kept) = (RpcClient::new(connection, channel_kind::CALLS), Mark::default());
        loop {
            let mark = compare_history(&calls, kept).await?;
            // A busy store takes the next one.
            if mark != kept && driver.ending.borrow().is_none() && history::write(&driver.store, mark).is_ok()
            {
                self.endpoint.identity().history().note(mark);
                kept = mark;
            }
            tokio::time::sleep(MARK_EVERY).await;
        }
    }

    /// Takes what the leader pushes, and fetches the map when a replica needs it.
    async fn follow_map(&self, driver: &Rc<Driver>, connection: &Connection, rpc: &Rpc) -> Result<(), Ended> {
        let (mut pushes, mut notices) = (None, None);
        loop {
            tokio::select! {
                () = driver.map_needed.notified() => self.fetch_map(driver, rpc).await?,
                channel = connection.accept_channel() => match channel.map_err(|error| error.to_string())? {
                    (channel_kind::REVOCATIONS, channel) => {
                        tokio::task::spawn_local(follow_revocations(self.endpoint.clone(), channel));
                    }
                    (channel_kind::PUSH, channel) => pushes = Some(channel.split().1),
                    (channel_kind::NOTICES, channel) => notices = Some(channel.split().1),
                    (kind, _) => return Err(format!("it opened a channel of kind {kind}").into()),
                },
                push = next_push(&mut pushes) => self.take_push(driver, rpc, push?).await?,
                notice = next_push(&mut notices) => self.take_notice(driver, rpc, notice?).await?,
            }
        }
    }

    async fn take_notice(&self, driver: &Rc<Driver>, rpc: &Rpc, notice: call::Notice) -> Result<(), Ended> {
        let call::Notice::MapChange(change) = notice else { return Ok(()) };
        let delta = driver.map.borrow().as_ref().and_then(|map| change.to_delta(map).ok());
        match delta {
            Some(delta) => self.take_push(driver, rpc, Push::Map(delta)).await,
            None => self.fetch_map(driver, rpc).await,
        }
    }

    async fn take_push(&self, driver: &Rc<Driver>, rpc: &Rpc, push: Push) -> Result<(), Ended> {
        match push {
            Push::Map(delta) => match driver.adopt_delta(delta) {
                true => Ok(()),
                false => self.fetch_map(driver, rpc).await,
            },
            Push::SessionExpired => Err(refused(driver, MetaError::SessionExpired)),
            Push::LockGranted { .. } | Push::RecallHold(_) | Push::Settle(_) | Push::ReturnLocks(_) => Ok(()),
        }
    }
}

/// Returns the mark of a leader that has the metadata which this store has `seen`.
async fn compare_history(calls: &RpcClient<Call, Response>, seen: Mark) -> Result<Mark, Ended> {
    match call(calls, &call::Request::History(seen).into()).await?? {
        call::Reply::History(standing) => standing.objection.map_or(Ok(standing.mark), |why| Err(why.into())),
        _ => Err("it answered something else than was asked".to_owned().into()),
    }
}

/// Heartbeats, not these calls, decide whether the leader is lost.
async fn follow_settings(driver: &Driver, connection: &Connection) -> Result<(), Ended> {
    let rpc = RpcClient::<access::Request, Response>::new(connection, channel_kind::ACCESS);
    loop {
        let answer = rpc.call(&access::Request::Fleet(fleet::Request::Orders), Bytes::new()).await;
        if let Ok(call::Reply::Access(access::Reply::Fleet(fleet::Reply::Orders(orders)))) =
            answer.map_err(|error| error.to_string())?.0
        {
            driver.pace.borrow_mut().configure(&orders.settings);
        }
        tokio::time::sleep(2 * LOOK_EVERY).await;
    }
}

fn refused(driver: &Driver, error: MetaError) -> Ended {
    if error == MetaError::SessionExpired {
        driver.end_lease();
    }
    error.into()
}

async fn until_ending(driver: &Driver) {
    while driver.ending.borrow().is_none() {
        driver.leaving.notified().await;
    }
}

/// Says that this server ends, and why, so that nobody waits for it. It serves nothing any more.
async fn leave(driver: &Rc<Driver>, rpc: &Rpc) -> Ended {
    let why = driver.failure();
    match call(rpc, &MetaRequest::LeaveDataServer { why }).await {
        Ok(Ok(_)) => {
            if driver.failure().is_none()
                && let Err(error) = testimony::advance(driver, rpc.connection()).await
            {
                tracing::debug!("the leader has not recorded this store's last mark: {error}");
            }
            Ended::Left
        }
        Ok(Err(error)) => error.into(),
        Err(ended) => ended,
    }
}

/// Tells the metadata leader why this server stays away, for `zabfs status`. All servers are told at once, as some may
/// not answer.
pub(crate) async fn excuse(endpoint: &Endpoint, config: &DataServerConfig, why: String) {
    let mut telling = JoinSet::new();
    for address in endpoint.candidates(&config.metadata) {
        let (endpoint, why) = (endpoint.clone(), Some(why.clone()));
        telling.spawn_local(async move {
            let connection = endpoint.connect(address, Expect::role(Role::Metadata)).await.ok()?;
            let rpc = Rpc::new(&connection, channel_kind::META);
            call(&rpc, &MetaRequest::LeaveDataServer { why }).await.ok()
        });
    }
    telling.join_all().await;
}

/// Whether a leader with the first map belongs to a life of the cluster that ended before the second: a restore raises
/// epochs by at least this, and within one life a leader knows every map that anybody has.
fn is_given_up(leads_with: MapEpoch, known: MapEpoch) -> bool {
    leads_with.0.saturating_add(RESTORE_RAISES) <= known.0
}

/// Asks the leader now and then who the metadata servers are.
async fn follow_servers(rpc: &Rpc, servers: &RefCell<Vec<SocketAddr>>) -> Result<(), Ended> {
    loop {
        if let Ok(MetaReply::MetadataServers(answer)) = call(rpc, &MetaRequest::MetadataServers).await? {
            let addresses: Vec<SocketAddr> =
                answer.members.iter().filter_map(|member| member.address).collect();
            if !addresses.is_empty() {
                servers.replace(addresses);
            }
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Ends with the connection.
async fn follow_revocations(endpoint: Endpoint, channel: Channel) {
    let (_sender, mut receiver) = channel.split();
    while let Ok(Some((list, _))) = receiver.recv().await {
        endpoint.set_revocations(list);
    }
}

async fn next_push<P: DeserializeOwned>(pushes: &mut Option<FrameReceiver>) -> Result<P, String> {
    let Some(receiver) = pushes else { return std::future::pending().await };
    match receiver.recv().await {
        Ok(Some((push, _))) => Ok(push),
        Ok(None) => Err("it ended its pushes".into()),
        Err(error) => Err(error.to_string()),
    }
}

/// Heartbeats, not these calls, decide whether the leader is lost: a commit may be slow.
async fn send_proposals(rpc: &Rpc, proposals: &mut mpsc::Receiver<Proposal>) -> Result<(), Ended> {
    let mut in_flight = JoinSet::new();
    loop {
        tokio::select! {
            Some(proposal) = proposals.recv(), if in_flight.len() < PROPOSALS_IN_FLIGHT_MAX => {
                in_flight.spawn_local(propose(rpc.clone(), proposal));
            }
            Some(done) = in_flight.join_next() => done.map_err(|error| error.to_string())??,
            else => return Ok(()),
        }
    }
}

async fn propose(rpc: Rpc, proposal: Proposal) -> Result<(), Ended> {
    let Proposal { pg, version, change } = proposal;
    let shown = format!("{change:?}");
    let answer = rpc.call(&MetaRequest::ProposePg { pg, version, change }, Bytes::new()).await;
    match answer.map_err(|error| error.to_string())?.0 {
        Ok(_) => Ok(()),
        Err(MetaError::NotLeader { leader }) => Err(MetaError::NotLeader { leader }.into()),
        Err(error) => {
            // The replica learns the truth from the map, and asks again if it still wants to.
            tracing::debug!("group {pg}: {shown} was refused: {error}");
            Ok(())
        }
    }
}

async fn call<Req: Serialize, Resp: DeserializeOwned>(
    rpc: &RpcClient<Req, Resp>,
    request: &Req,
) -> Result<Resp, Ended> {
    match tokio::time::timeout(CALL_TIMEOUT, rpc.call(request, Bytes::new())).await {
        Ok(Ok((response, _))) => Ok(response),
        Ok(Err(error)) => Err(error.to_string().into()),
        Err(_) => Err("it does not answer".to_owned().into()),
    }
}
