//! [Monitoring and maintenance](protocol::monitor) over one connection to the leader, without a session.

use super::MetaClient;
use super::link::SessionLink;
use super::search::{self, Miss};
use super::status::{diagnose, diagnose_cluster};
use futures_util::future::LocalBoxFuture;
use protocol::call::{self, Call, Response};
use protocol::diagnosis::Diagnosis;
use protocol::meta::ClusterStatus;
use protocol::monitor::{Activity, Overview, Query, Reply, Request, StateSize};
use protocol::transport::Endpoint;
use protocol::version::Versions;
use protocol::{SessionId, Timestamp, cold};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// For one request to one server.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const WRONG_KIND: &str = "the server's answer is of the wrong kind; compare the versions of both sides";

/// Finds the leader, and keeps the connection to it. Must be used within a `LocalSet`. Errors are messages for people.
pub struct Monitor {
    endpoint: Endpoint,
    /// Those that it was given.
    seeds: Vec<SocketAddr>,
    /// Those of the last status, and leaders found since.
    members: Vec<SocketAddr>,
    leader: Option<Rc<SessionLink>>,
}

impl Monitor {
    /// For the cluster with a metadata server at one of `addresses`.
    pub fn new(endpoint: Endpoint, addresses: Vec<SocketAddr>) -> Self {
        Self { endpoint, seeds: addresses, members: Vec::new(), leader: None }
    }

    /// The leader's status, or else any server's, as [`diagnose_cluster`] gives it.
    pub async fn status(&mut self, limit: Duration) -> Result<ClusterStatus, String> {
        Ok(self.diagnosis(limit).await?.0)
    }

    /// As [`status`](Self::status), with the codes of the warnings.
    pub async fn diagnosis(&mut self, limit: Duration) -> Result<Diagnosis, String> {
        let answer = match &self.leader {
            Some(link) => tokio::time::timeout(CALL_TIMEOUT, diagnose(link)).await.ok().and_then(Result::ok),
            None => None,
        };
        let (status, codes) = match answer.filter(|(status, _)| status.leader == Some(status.answered_by)) {
            Some(diagnosis) => diagnosis,
            None => {
                self.leader = None;
                diagnose_cluster(&self.endpoint, &self.addresses(), limit).await?
            }
        };
        let mut members: Vec<_> =
            status.metadata.iter().filter(|one| !one.address.ip().is_unspecified()).collect();
        members.sort_by_key(|member| Some(member.id) != status.leader);
        self.members = members.iter().map(|member| member.address).collect();
        Ok((status, codes))
    }

    /// The leader's overview. No further server is tried after `limit`.
    pub async fn overview(&mut self, query: Query, limit: Duration) -> Result<Overview, String> {
        match self.ask_leader(Request::Overview(query), limit).await? {
            Reply::Overview(overview) => Ok(*overview),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    /// Starts or ends the maintenance of a host. Needs an administrator's certificate.
    pub async fn maintain(&mut self, host: &str, on: bool, limit: Duration) -> Result<(), String> {
        self.ask_leader(Request::Maintain { host: host.to_owned(), on }, limit).await.map(drop)
    }

    /// The protocol versions of the cluster and its processes.
    pub async fn versions(&mut self, limit: Duration) -> Result<Versions, String> {
        self.ask_versions(Request::Versions, limit).await
    }

    /// Raises the cluster's protocol version, unless the answer lists obstacles. Needs an administrator's certificate.
    pub async fn finish_upgrade(&mut self, limit: Duration) -> Result<Versions, String> {
        self.ask_versions(Request::FinishUpgrade, limit).await
    }

    /// The [stale](protocol::presence) sessions, which the status leaves out.
    pub async fn stale_sessions(
        &mut self,
        limit: Duration,
    ) -> Result<Vec<protocol::meta::SessionStatus>, String> {
        match self.ask_leader(Request::StaleSessions, limit).await? {
            Reply::StaleSessions(sessions) => Ok(sessions),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    /// The ZooKeeper clients. `None` if nothing is exported.
    pub async fn zookeeper(
        &mut self,
        limit: Duration,
    ) -> Result<Option<protocol::monitor::ZooKeeper>, String> {
        match self.ask_leader(Request::ZooKeeper, limit).await? {
            Reply::ZooKeeper(clients) => Ok(clients),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    /// The snapshots.
    pub async fn snapshots(&mut self, limit: Duration) -> Result<protocol::monitor::Snapshots, String> {
        match self.ask_leader(Request::Snapshots, limit).await? {
            Reply::Snapshots(snapshots) => Ok(snapshots),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    /// The mounts that suggest `write_through=always`.
    pub async fn write_through_suggestions(&mut self, limit: Duration) -> Result<Vec<SessionId>, String> {
        match self.ask_leader(Request::WriteThroughSuggestions, limit).await? {
            Reply::WriteThroughSuggestions(sessions) => Ok(sessions),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    /// The erasure-coded and compressed data.
    pub async fn cold_status(&mut self, limit: Duration) -> Result<cold::Status, String> {
        match self.cold(cold::Request::Status, limit).await? {
            cold::Reply::Status(status) => Ok(status),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    /// The leader's answer to a request about cold data.
    pub async fn cold(&mut self, request: cold::Request, limit: Duration) -> Result<cold::Reply, String> {
        match self.ask_leader(Request::Cold(request), limit).await? {
            Reply::Cold(reply) => Ok(reply),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    async fn ask_versions(&mut self, request: Request, limit: Duration) -> Result<Versions, String> {
        match self.ask_leader(request, limit).await? {
            Reply::Versions(versions) => Ok(versions),
            _ => Err(WRONG_KIND.to_owned()),
        }
    }

    /// The wall clock of the metadata server at `address`, and the round-trip time. It was read within that time before
    /// this returns.
    pub async fn clock(&self, address: SocketAddr) -> Result<(Timestamp, Duration), String> {
        let link = self.open(address).await?;
        let sent = Instant::now();
        match ask(&link, &call::Request::Monitor(Request::Clock).into()).await? {
            Ok(call::Reply::Monitor(Reply::Clock(time))) => Ok((time, sent.elapsed())),
            Ok(_) => Err(WRONG_KIND.to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The size of the state on the metadata server at `address`; `None` if that has just started.
    pub async fn state_size(&self, address: SocketAddr) -> Result<Option<StateSize>, String> {
        let link = self.open(address).await?;
        match ask(&link, &call::Request::Monitor(Request::StateSize).into()).await? {
            Ok(call::Reply::Monitor(Reply::StateSize(size))) => Ok(size),
            Ok(_) => Err(WRONG_KIND.to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        let seeds = self.endpoint.candidates(&self.seeds).into_iter();
        self.members.iter().copied().chain(seeds.filter(|seed| !self.members.contains(seed))).collect()
    }

    async fn open(&self, address: SocketAddr) -> Result<Rc<SessionLink>, String> {
        SessionLink::open(&self.endpoint, address, drop).await.map_err(|error| error.to_string())
    }

    fn ask_leader(&mut self, request: Request, limit: Duration) -> LocalBoxFuture<'_, Result<Reply, String>> {
        Box::pin(async move {
            let (call, mut kept) = (&Call::from(call::Request::Monitor(request)), self.leader.take());
            kept.take_if(|link| !link.is_open());
            let (last, this) = (kept.as_ref().map(|link| link.address), &*self);
            let servers = || last.into_iter().chain(this.addresses()).collect();
            let ask = |server| {
                let kept = kept.take_if(|link| link.address == server);
                async move {
                    let link = match kept {
                        Some(link) => link,
                        None => this.open(server).await.map_err(Miss::Unreachable)?,
                    };
                    match ask(&link, call).await.map_err(Miss::Unreachable)?.map_err(Miss::Answered)? {
                        call::Reply::Monitor(reply) => Ok((reply, link)),
                        _ => Err(Miss::Fatal(WRONG_KIND.to_owned())),
                    }
                }
            };
            let (reply, link) =
                search::find(servers, limit, ask).await.map_err(|failure| failure.message(limit))?;
            if !self.addresses().contains(&link.address) {
                self.members.push(link.address);
            }
            self.leader = Some(link);
            Ok(reply)
        })
    }
}

async fn ask(link: &SessionLink, call: &Call) -> Result<Response, String> {
    search::call(link, call, CALL_TIMEOUT).await
}

impl MetaClient {
    /// The size of the state on the server that this client is attached to. It asks once.
    pub(crate) async fn state_size(&self) -> Option<StateSize> {
        let link = self.attachment.borrow().as_ref().map(|attachment| attachment.link.clone());
        let link = link?;
        match link.call(&call::Request::Monitor(Request::StateSize).into()).await {
            Ok(Ok(call::Reply::Monitor(Reply::StateSize(size)))) => size,
            _ => None,
        }
    }

    /// Sends the leader a report, once. The next one replaces it anyway.
    pub(crate) async fn report(&self, activity: Activity, suggests_write_through: bool) {
        let Some(link) = self.attachment.borrow().as_ref().map(|attachment| attachment.link.clone()) else {
            return;
        };
        let _ = link.call(&call::Request::Monitor(Request::Report(activity)).into()).await;
        if suggests_write_through {
            let _ = link.call(&call::Request::Monitor(Request::SuggestWriteThrough).into()).await;
        }
    }
}
