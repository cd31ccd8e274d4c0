//! The server's session with the metadata cluster: registration, heartbeats, the map, wishes of primaries.

use super::outage::Outage;
use super::{Driver, Ending, Proposal, now};
use crate::config::DataServerConfig;
use crate::pg::Tick;
use crate::store::{Op, Store, StoreError};
use bytes::Bytes;
use protocol::MapEpoch;
use protocol::channel_kind;
use protocol::identity::Role;
use protocol::map::{ClusterMap, RESTORE_RAISES};
use protocol::meta::{DataServerRegistration, MetaError, MetaReply, MetaRequest, MetaResponse, Push};
use protocol::transport::rpc::RpcClient;
use protocol::transport::{Channel, Connection, Endpoint, Expect, FrameReceiver, TransportError};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Between two rounds through all metadata servers.
const RETRY: Duration = Duration::from_millis(100);
/// A call that takes longer than this is given up, and another server asked.
const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// How often the leader is asked who the metadata servers are.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Share of the session timeout that is not relied on, against drifting clocks.
const MARGIN_PER_CENT: u64 = 10;

/// Record with the marks of the last starts …
const STARTS_KEY: &[u8] = b"starts";
/// … and how many: after so many without a registration the store counts as uncertain.
const STARTS_MAX: usize = 64;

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
/// [`DataServerRegistration::starts`]. It is to be written before anybody hears of the mark: a store that lacks it is taken for
/// an older copy.
///
/// # Errors
/// The store says no.
pub fn next_start(store: &Store, mark: u64) -> Result<(Op, Vec<u64>), StoreError> {
    let known = store.get_meta(STARTS_KEY)?.unwrap_or_default();
    let mut marks = known.as_chunks::<8>().0.to_vec();
    marks.push(mark.to_le_bytes());
    marks.drain(..marks.len().saturating_sub(STARTS_MAX));
    let record = Op::PutMeta { key: STARTS_KEY.to_vec(), value: marks.concat().into() };
    Ok((record, marks.into_iter().map(u64::from_le_bytes).collect()))
}

/// Keeps the session alive until this server ends, and tries to say so then for as long as the caller lets it. `registered`
/// rings once, at the first registration.
pub async fn keep(
    driver: Rc<Driver>,
    session: Session,
    mut proposals: mpsc::Receiver<Proposal>,
    registered: impl FnOnce(),
) {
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
        match self.register(driver, address, proposals).await {
            Err(ended) => ended,
            Ok((connection, rpc)) => {
                if let Some(registered) = registered.take() {
                    registered();
                }
                *outage = None;
                tracing::info!("registered with the metadata leader at {address}");
                let ended = self.serve(driver, &connection, &rpc, servers, proposals).await;
                connection.close("another metadata server leads");
                ended
            }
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
        let request = MetaRequest::RegisterDataServer(DataServerRegistration {
            store: driver.me.store,
            incarnation: driver.me.incarnation,
            clean: self.clean,
            starts: self.starts.clone(),
            address: self.address,
            host: self.config.host.clone(),
            capacity: driver.store.space().capacity,
            timeout_ms: self.config.session_timeout_ms,
            positions: driver.positions(),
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
                if driver.map_epoch() < map_epoch {
                    self.fetch_map(driver, rpc).await?;
                }
                if driver.map_epoch() < map_epoch {
                    return Err("its map is older than it said".to_owned().into());
                }
                let valid = u64::from(timeout_ms) * (100 - MARGIN_PER_CENT) / 100;
                driver.extend_lease(Tick(sent.0 + valid));
                Ok(())
            }
            Ok(_) => Err("it answered something else than was asked".to_owned().into()),
            Err(MetaError::SessionExpired) => {
                driver.end_lease();
                Err(MetaError::SessionExpired.into())
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn fetch_map(&self, driver: &Rc<Driver>, rpc: &Rpc) -> Result<(), Ended> {
        match call(rpc, &MetaRequest::SubscribeMap { known: driver.map_epoch() }).await?? {
            MetaReply::Map(map) => driver.adopt_map(map),
            _ => {
                // Epochs and links may still have to be looked at after a reconnect.
                let map: Option<ClusterMap> = driver.map.borrow().clone();
                map.into_iter().for_each(|map| driver.adopt_map(map));
            }
        }
        Ok(())
    }

    async fn serve(
        &self,
        driver: &Rc<Driver>,
        connection: &Connection,
        rpc: &Rpc,
        servers: &RefCell<Vec<SocketAddr>>,
        proposals: &mut mpsc::Receiver<Proposal>,
    ) -> Ended {
        let mut look = tokio::time::interval(LOOK_EVERY);
        look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let every = Duration::from_millis(u64::from(self.config.session_timeout_ms) / 10);
        let mut heartbeat = tokio::time::interval(every.min(Duration::from_secs(1)));
        heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut pushes: Option<FrameReceiver> = None;
        loop {
            if driver.ending.borrow().is_some() {
                return leave(driver, rpc).await;
            }
            let step = tokio::select! {
                lost = connection.closed() => return lost.to_string().into(),
                _ = heartbeat.tick() => {
                    self.confirm(driver, rpc, &MetaRequest::DataHeartbeat(driver.report())).await
                }
                () = driver.leaving.notified() => Ok(()),
                _ = look.tick() => learn_servers(rpc, servers).await,
                () = driver.map_needed.notified() => self.fetch_map(driver, rpc).await,
                Some(proposal) = proposals.recv() => propose(rpc, proposal).await,
                channel = connection.accept_channel() => match channel {
                    Ok((channel_kind::REVOCATIONS, channel)) => {
                        tokio::task::spawn_local(follow_revocations(self.endpoint.clone(), channel));
                        Ok(())
                    }
                    Ok((channel_kind::PUSH, channel)) => {
                        pushes = Some(channel.split().1);
                        Ok(())
                    }
                    Ok((kind, _)) => Err(format!("it opened a channel of kind {kind}").into()),
                    Err(error) => Err(error.to_string().into()),
                },
                push = next_push(&mut pushes) => match push {
                    Ok(push) => self.take_push(driver, rpc, push).await,
                    Err(why) => Err(why.into()),
                },
            };
            if let Err(ended) = step {
                return ended;
            }
        }
    }

    async fn take_push(&self, driver: &Rc<Driver>, rpc: &Rpc, push: Push) -> Result<(), Ended> {
        match push {
            Push::Map(delta) => {
                let map = driver.map.borrow().clone();
                let applied = map.map(|mut map| map.apply(delta).map(|()| map));
                match applied {
                    Some(Ok(map)) => {
                        driver.adopt_map(map);
                        Ok(())
                    }
                    _ => self.fetch_map(driver, rpc).await,
                }
            }
            Push::SessionExpired => {
                driver.end_lease();
                Err(MetaError::SessionExpired.into())
            }
            Push::LockGranted { .. } | Push::RecallHold(_) | Push::Settle(_) | Push::ReturnLocks(_) => Ok(()),
        }
    }
}

/// Says that this server ends, and why, so that nobody waits for it. It serves nothing any more.
async fn leave(driver: &Rc<Driver>, rpc: &Rpc) -> Ended {
    let why = driver.failure();
    match call(rpc, &MetaRequest::LeaveDataServer { why }).await {
        Ok(Ok(_)) => Ended::Left,
        Ok(Err(error)) => error.into(),
        Err(ended) => ended,
    }
}

/// Tells the metadata leader why this server stays away, for `zabfs status`. All servers are told at once, as some may
/// not answer.
pub async fn excuse(endpoint: &Endpoint, config: &DataServerConfig, why: String) {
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

/// Asks the leader who the metadata servers are.
async fn learn_servers(rpc: &Rpc, servers: &RefCell<Vec<SocketAddr>>) -> Result<(), Ended> {
    if let Ok(MetaReply::MetadataServers(answer)) = call(rpc, &MetaRequest::MetadataServers).await? {
        let addresses: Vec<SocketAddr> = answer.members.iter().filter_map(|member| member.address).collect();
        if !addresses.is_empty() {
            servers.replace(addresses);
        }
    }
    Ok(())
}

/// Ends with the connection.
async fn follow_revocations(endpoint: Endpoint, channel: Channel) {
    let (_sender, mut receiver) = channel.split();
    while let Ok(Some((list, _))) = receiver.recv().await {
        endpoint.set_revocations(list);
    }
}

async fn next_push(pushes: &mut Option<FrameReceiver>) -> Result<Push, String> {
    let Some(receiver) = pushes else { return std::future::pending().await };
    match receiver.recv::<Push>().await {
        Ok(Some((push, _))) => Ok(push),
        Ok(None) => Err("it ended its pushes".into()),
        Err(error) => Err(error.to_string()),
    }
}

async fn propose(rpc: &Rpc, proposal: Proposal) -> Result<(), Ended> {
    let Proposal { pg, version, change } = proposal;
    let shown = format!("{change:?}");
    match call(rpc, &MetaRequest::ProposePg { pg, version, change }).await? {
        Ok(_) => Ok(()),
        Err(MetaError::NotLeader { leader }) => Err(MetaError::NotLeader { leader }.into()),
        Err(error) => {
            // The replica learns the truth from the map, and asks again if it still wants to.
            tracing::debug!("group {pg}: {shown} was refused: {error}");
            Ok(())
        }
    }
}

async fn call(rpc: &Rpc, request: &MetaRequest) -> Result<MetaResponse, Ended> {
    match tokio::time::timeout(CALL_TIMEOUT, rpc.call(request, Bytes::new())).await {
        Ok(Ok((response, _))) => Ok(response),
        Ok(Err(error)) => Err(error.to_string().into()),
        Err(_) => Err("it does not answer".to_owned().into()),
    }
}
