//! The requests that only procedures send.

use super::{Client, reply};
use crate::env::{Output, Reach, Request};
use crate::error::{Error, Result};
use futures_util::StreamExt as _;
use futures_util::future::{join_all, select_ok};
use futures_util::stream::FuturesUnordered;
use metadata_server::backup::format::Summary;
use protocol::access::rotation::{self, Laggard};
use protocol::access::{AuthorityPem, Enabling, Holder};
use protocol::fleet::{self, Adoption, Shutdown, StoreState};
use protocol::history::{Mark, Standing};
use protocol::identity::{PeerIdentity, Role, Trust, TrustState};
use protocol::meta::{
    ClientInfo, ClusterStatus, DiskRoom, MetaReply, MetaRequest, MetadataChange, MetadataServers,
};
use protocol::monitor::{self, Overview, Query};
use protocol::ticket::TicketSecret;
use protocol::{DataServerId, access};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// Between two questions to one server about the same change.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Enough for an election. The last machine of a cluster waits so long in vain when it stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(4);

/// A change whose reply says only that it is committed. Each may be repeated.
#[derive(Clone, Debug)]
pub(crate) enum Order {
    /// Marks a data server out, as an administrator.
    MarkOut(DataServerId),
    /// The same as its own machine.
    TakeOut(DataServerId),
    /// Forgets an empty data server.
    Remove(DataServerId),
    /// Forgets an empty data server, and revokes its certificate.
    Retire(DataServerId),
    /// Tells a restored cluster of a retired data server, and of the machine's present ones.
    Retired(DataServerId, Vec<DataServerId>),
    SetClass(DataServerId, String),
    /// Reserves a certificate for a public key.
    Reserve(Role, Vec<u8>),
    Adopt(Adoption),
    CheckIn,
    Revoke(String),
    Unrevoke(String),
    /// Revokes the certificates of the sender's machine.
    Leave,
    Maintain(String, bool),
    Enable(Enabling),
    Configure(&'static str, Option<&'static str>),
    BackedUp,
    CancelStop,
    /// Stores the successor of the authority.
    BeginRotation(AuthorityPem),
    /// Drops the predecessor of the authority with this number.
    FinishRotation(u32),
}

impl Client {
    pub(crate) fn holder(&self) -> PeerIdentity {
        self.link.identity().me().clone()
    }

    pub(crate) async fn order(&self, order: Order) -> Result {
        let request = match order {
            Order::MarkOut(server) => return self.set_in(server, false).await,
            Order::Remove(server) => {
                return self.meta(MetaRequest::RemoveDataServer { server }).await.map(drop);
            }
            Order::SetClass(server, class) => return self.set_class(server, Some(class)).await,
            Order::Revoke(name) => return self.revoke(name, false).await.map(drop),
            Order::Unrevoke(name) => return self.unrevoke(name).await,
            Order::Maintain(host, on) => {
                return self.monitor(monitor::Request::Maintain { host, on }).await.map(drop);
            }
            Order::Enable(enabling) => return self.enable_joining(enabling).await,
            Order::Configure(name, value) => {
                return self.ask(Request::Configure(name, value)).await.map(drop);
            }
            Order::BeginRotation(pem) => return self.rotation(rotation::Request::Begin(pem)).await.map(drop),
            Order::FinishRotation(number) => {
                return self.rotation(rotation::Request::Finish(number)).await.map(drop);
            }
            Order::TakeOut(server) => fleet::Request::TakeOut(server),
            Order::Retire(server) => fleet::Request::Retire(server),
            Order::Retired(server, present) => fleet::Request::Retired { server, present },
            Order::Reserve(role, key) => fleet::Request::Reserve(role, key),
            Order::Adopt(adoption) => fleet::Request::Adopt(adoption),
            Order::CheckIn => fleet::Request::CheckIn(None),
            Order::Leave => fleet::Request::Leave,
            Order::BackedUp => fleet::Request::BackedUp,
            Order::CancelStop => fleet::Request::Stop(Shutdown::Cancelled),
        };
        self.fleet(request).await.map(drop)
    }

    async fn rotation(&self, request: rotation::Request) -> Result<rotation::Reply> {
        reply!(self.access(access::Request::Rotation(request)).await?, access::Reply::Rotation(reply) => reply)
    }

    /// The cluster's `ca.pem`, if it stores its authority.
    pub(crate) async fn trust(&self) -> Result<Option<Trust>> {
        let pem = reply!(self.rotation(rotation::Request::Trust).await?, rotation::Reply::Trust(pem) => pem)?;
        Ok(pem.as_deref().map(Trust::from_pem).transpose()?)
    }

    /// The holders that have not reached `goal`. With `after`, only the certificates of joined machines from that name on.
    pub(crate) async fn behind(
        &self,
        goal: TrustState,
        without: Vec<String>,
        mut after: Option<String>,
    ) -> Result<Vec<Laggard>> {
        let mut all = Vec::new();
        loop {
            let reply =
                self.rotation(rotation::Request::Behind { goal, without: without.clone(), after }).await?;
            let (page, next) = reply!(reply, rotation::Reply::Behind(page, next) => (page, next))?;
            all.extend(page);
            if next.is_none() {
                return Ok(all);
            }
            after = next;
        }
    }

    /// Replaces the secrets that a thief has. Returns the names of the S3 access keys.
    pub(crate) async fn recover(
        &self,
        authority: Option<AuthorityPem>,
        tickets: TicketSecret,
    ) -> Result<Vec<String>> {
        reply!(self.rotation(rotation::Request::Recover { authority, tickets }).await?, rotation::Reply::AccessKeys(names) => names)
    }

    /// The members as the first server to answer knows them.
    pub(crate) async fn members(&self) -> Result<MetadataServers> {
        reply!(self.meta(MetaRequest::MetadataServers).await?, MetaReply::MetadataServers(servers) => servers)
    }

    /// The members, once a leader says that their last change is settled; other servers never do. All are asked at once, again
    /// and again: some may be away, and a leader with a backlog takes seconds.
    pub(crate) async fn settled_members(&self, timeout: Duration) -> Option<MetadataServers> {
        let deadline = self.clock.uptime().saturating_add(timeout);
        let ask = async |address, delay| {
            self.clock.sleep(delay).await;
            let left =
                deadline.saturating_sub(self.clock.uptime()).clamp(POLL_INTERVAL * 10, super::SEARCH_TIMEOUT);
            (address, self.limited(vec![address], Reach::Server(left)).members().await)
        };
        let (mut asking, mut asked) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            asking.extend(
                self.servers()
                    .into_iter()
                    .filter(|new| asked.insert(*new))
                    .map(|new| ask(new, Duration::ZERO)),
            );
            let (address, answer) = asking.next().await?;
            if let Ok(servers) = answer {
                // A follower answers too, and the leader may be at an address that this machine has not heard of.
                self.learn(
                    servers.settled.then_some(address),
                    servers.members.iter().filter_map(|member| member.address),
                );
                if servers.settled {
                    return Some(servers);
                }
            }
            if self.clock.uptime() < deadline {
                asking.push(ask(address, POLL_INTERVAL));
            }
        }
    }

    /// Proposes a change. The reply says whether it was refused.
    pub(crate) async fn change_members(&self, change: MetadataChange) -> Result<MetadataServers> {
        reply!(self.meta(MetaRequest::ChangeMetadataServers(change)).await?, MetaReply::MetadataServers(servers) => servers)
    }

    pub(crate) async fn overview(&self) -> Result<Box<Overview>> {
        reply!(self.monitor(monitor::Request::Overview(Query::default())).await?, monitor::Reply::Overview(overview) => overview)
    }

    pub(crate) async fn rooms(&self) -> Result<BTreeMap<DataServerId, DiskRoom>> {
        reply!(self.fleet(fleet::Request::Rooms).await?, fleet::Reply::Rooms(rooms) => rooms)
    }

    pub(crate) async fn orders(&self) -> Result<fleet::Orders> {
        reply!(self.fleet(fleet::Request::Orders).await?, fleet::Reply::Orders(orders) => orders)
    }

    /// The cluster's view of a store whose certificate has this name.
    pub(crate) async fn store(&self, id: DataServerId, certificate: String) -> Result<StoreState> {
        reply!(self.fleet(fleet::Request::Store(id, certificate)).await?, fleet::Reply::Store(state) => state)
    }

    /// The certificate that was reserved for a public key, as PEM.
    pub(crate) async fn sign(&self, key: Vec<u8>) -> Result<(Holder, String)> {
        reply!(self.fleet(fleet::Request::Sign(key)).await?, fleet::Reply::Certified(holder, pem) => (holder, pem))
    }

    /// A successor of this client's certificate, as PEM.
    pub(crate) async fn renew(&self) -> Result<String> {
        reply!(self.access(access::Request::Renew).await?, access::Reply::Certificate(pem) => pem)
    }

    /// Shows a leader the newest mark that this machine has seen.
    pub(crate) async fn compare(&self, seen: Mark) -> Result<Standing> {
        reply!(self.fleet(fleet::Request::History(seen)).await?, fleet::Reply::History(standing) => standing)
    }

    /// The status of each of these servers, and its answer to the mark if it leads.
    pub(crate) async fn survey(
        &self,
        servers: &[SocketAddr],
        seen: Mark,
    ) -> Vec<Result<(ClusterStatus, Standing)>> {
        let ask = async |server: &SocketAddr| {
            let client = self.at(*server);
            let status =
                reply!(client.meta(MetaRequest::Status).await?, MetaReply::Status(status) => status)?;
            Ok((status, client.compare(seen).await.unwrap_or_default()))
        };
        join_all(servers.iter().map(ask)).await
    }

    /// The first of these addresses at which its server answers.
    pub(crate) async fn first_answering(&self, servers: &[(SocketAddr, Role, u32)]) -> Option<SocketAddr> {
        let probe =
            async |&(address, role, id)| self.link.answers(address, role, id).await.then_some(address);
        join_all(servers.iter().map(probe)).await.into_iter().flatten().next()
    }

    /// Has mounts commit their deferred work. Returns those that may still have some, and whether each is stale.
    pub(crate) async fn prepare_stop(&self, what: Shutdown) -> Result<Vec<(ClientInfo, bool)>> {
        let ask = async |server| {
            self.limited(vec![server], Reach::LeaderWithin(STOP_TIMEOUT))
                .fleet(fleet::Request::Stop(what))
                .await
        };
        // All at once: some machines may be off.
        let calls = Vec::from_iter(self.servers().into_iter().map(|server| Box::pin(ask(server))));
        ensure!(!calls.is_empty(), "no address of a metadata server is known");
        reply!(select_ok(calls).await?.0, fleet::Reply::Deferring(mounts) => mounts)
    }

    pub(crate) async fn back_up_to(&self, output: Output<'_>) -> Result<Summary> {
        self.link.back_up(&self.servers(), output).await
    }
}
