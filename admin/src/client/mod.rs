//! One typed method per request. Unless it says otherwise, a method searches for the leader for 30 s.

mod procedures;

pub(crate) use procedures::Order;

use crate::env::{Clock, Link, Output, Reach, Request};
use crate::error::{Error, Result};
use crate::health::Health;
use metadata_server::backup::encryption::Recipients;
use metadata_server::backup::format::Summary;
use protocol::access::{AccessRefusals, AuthorityPem, Enabling, Holder, Token, TokenInfo, TokenTerms};
use protocol::map::ClusterMap;
use protocol::meta::{
    BalanceOrder, BalanceReport, ClusterStatus, CrushChange, FullRatios, LossReport, MetaReply, MetaRequest,
    PgReport, PoolChange, SalvageReport,
};
use protocol::transport::{Endpoint, HostPort};
use protocol::{DataServerId, MapEpoch, PgId, SessionId, access, call, cold, fleet, monitor};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
/// For what is only shown, and for a server that may be gone.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Takes a value out of the one reply that a request has.
macro_rules! reply {
    ($reply:expr, $pattern:pat => $value:expr) => {
        match $reply {
            $pattern => Ok($value),
            _ => Err(Error::from(
                "the leader gave an answer of the wrong kind; compare the versions of both sides",
            )),
        }
    };
}
use reply;

/// A client of the metadata servers, without a session. It needs a local runtime.
#[derive(Clone)]
pub struct Client {
    link: Rc<dyn Link>,
    clock: Rc<dyn Clock>,
    /// The servers that it has been given or has heard of, the last leader first.
    servers: Rc<RefCell<Vec<SocketAddr>>>,
    reach: Reach,
}

impl Client {
    /// A client with the endpoint's certificate, for the cluster that has a metadata server at one of `servers`.
    pub fn new(endpoint: Endpoint, servers: Vec<SocketAddr>) -> Self {
        Self::over(Rc::new(endpoint), Rc::new(crate::env::linux::Linux), servers)
    }

    pub(crate) fn over(link: Rc<dyn Link>, clock: Rc<dyn Clock>, servers: Vec<SocketAddr>) -> Self {
        Self { link, clock, servers: Rc::new(servers.into()), reach: Reach::Leader(SEARCH_TIMEOUT) }
    }

    /// A client that asks only this server, for 3 s.
    #[must_use]
    pub fn at(&self, server: SocketAddr) -> Self {
        self.limited(vec![server], Reach::Server(SHORT_TIMEOUT))
    }

    /// The same for the leader, if `status` is its own.
    pub fn at_leader(&self, status: &ClusterStatus) -> Option<Self> {
        leader_address(status).map(|leader| self.at(leader))
    }

    pub(crate) fn limited(&self, servers: Vec<SocketAddr>, reach: Reach) -> Self {
        Self { servers: Rc::new(servers.into()), reach, ..self.clone() }
    }

    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        self.servers.borrow().clone()
    }

    fn learn(&self, leader: Option<SocketAddr>, others: impl Iterator<Item = SocketAddr>) {
        let mut servers = self.servers.borrow_mut();
        servers.retain(|known| Some(*known) != leader);
        servers.splice(..0, leader);
        for address in others.filter(|address| !address.ip().is_unspecified()) {
            if !servers.contains(&address) {
                servers.push(address);
            }
        }
    }

    async fn ask(&self, request: Request) -> Result<call::Reply> {
        self.link.ask(&self.servers(), request, self.reach).await
    }

    async fn meta(&self, request: MetaRequest) -> Result<MetaReply> {
        reply!(self.ask(Request::Meta(request)).await?, call::Reply::Meta(reply) => reply)
    }

    async fn access(&self, request: access::Request) -> Result<access::Reply> {
        reply!(self.ask(Request::Access(request)).await?, call::Reply::Access(reply) => reply)
    }

    async fn fleet(&self, request: fleet::Request) -> Result<fleet::Reply> {
        reply!(self.access(access::Request::Fleet(request)).await?, access::Reply::Fleet(reply) => reply)
    }

    async fn monitor(&self, request: monitor::Request) -> Result<monitor::Reply> {
        reply!(self.ask(Request::Monitor(request)).await?, call::Reply::Monitor(reply) => reply)
    }

    async fn cold(&self, request: cold::Request) -> Result<cold::Reply> {
        reply!(self.monitor(monitor::Request::Cold(request)).await?, monitor::Reply::Cold(reply) => reply)
    }
}

/// The address of the leader, if `status` is its own.
pub(crate) fn leader_address(status: &ClusterStatus) -> Option<SocketAddr> {
    let leads = |id| status.leader == Some(id) && status.answered_by == id;
    status.metadata.iter().find(|server| leads(server.id)).map(|server| server.address)
}

/// Names an order, so that the leader recognises its repetition.
fn nonce() -> Result<u128> {
    Ok(u128::from_le_bytes(protocol::identity::ClusterId::random()?.0))
}

/// Every method fails if the leader refuses it, or none answers.
impl Client {
    /// The leader's status, or else any server's.
    pub async fn health(&self) -> Result<Health> {
        let (Reach::Leader(timeout) | Reach::LeaderWithin(timeout) | Reach::Server(timeout)) = self.reach;
        let health = Health::from(self.link.diagnose(&self.servers(), timeout).await?);
        let present = health.metadata.iter().filter(|server| server.role != "unreachable");
        self.learn(leader_address(&health), present.map(|server| server.address));
        Ok(health)
    }

    /// The machines of the servers.
    pub async fn hosts(&self) -> Result<fleet::Hosts> {
        reply!(self.fleet(fleet::Request::Hosts).await?, fleet::Reply::Hosts(hosts) => hosts)
    }

    /// The cluster map.
    pub async fn map(&self) -> Result<ClusterMap> {
        reply!(self.meta(MetaRequest::SubscribeMap { known: MapEpoch(0) }).await?, MetaReply::Map(map) => map)
    }

    /// Each placement group with its primary and that one's report.
    pub async fn groups(&self) -> Result<Vec<(PgId, DataServerId, PgReport)>> {
        reply!(self.meta(MetaRequest::ScrubStatus).await?, MetaReply::Scrubs(groups) => groups)
    }

    /// The state of erasure-coded and compressed data.
    pub async fn cold_status(&self) -> Result<cold::Status> {
        reply!(self.cold(cold::Request::Status).await?, cold::Reply::Status(status) => status)
    }

    /// The first events after this number, or the last ones.
    pub async fn events(&self, after: Option<u64>, limit: u32) -> Result<Vec<fleet::Event>> {
        reply!(self.fleet(fleet::Request::Events { after, limit }).await?, fleet::Reply::Events(events) => events)
    }

    /// Quotas, the trash and backups.
    pub async fn usage(&self) -> Result<fleet::Usage> {
        reply!(self.fleet(fleet::Request::Usage).await?, fleet::Reply::Usage(usage) => usage)
    }

    /// The CRUSH map as text.
    pub async fn crush(&self) -> Result<String> {
        reply!(self.meta(MetaRequest::GetCrush).await?, MetaReply::Crush(text) => text)
    }

    /// Replaces the CRUSH map, or tells what that would move.
    pub async fn set_crush(&self, text: String, dry_run: bool) -> Result<CrushChange> {
        reply!(self.meta(MetaRequest::SetCrush { text, dry_run }).await?, MetaReply::CrushSet(change) => change)
    }

    /// Changes a pool. Returns the effect of the `settings` for cold data, if there are any, and warnings.
    pub async fn change_pool(
        &self,
        change: PoolChange,
        settings: Vec<cold::Setting>,
    ) -> Result<(Option<String>, Vec<String>)> {
        let nonce = nonce()?;
        if settings.is_empty() {
            let reply = self.meta(MetaRequest::ChangePool { nonce, change }).await?;
            return reply!(reply, MetaReply::PoolChanged(warnings) => (None, warnings));
        }
        let reply = self.cold(cold::Request::Change { nonce, pool: change, settings }).await?;
        reply!(reply, cold::Reply::Changed { effect, warnings } => (Some(effect), warnings))
    }

    /// Moves replicas from fuller data servers to emptier ones.
    pub async fn balance(&self, order: BalanceOrder) -> Result<BalanceReport> {
        reply!(self.meta(MetaRequest::Balance { nonce: nonce()?, order }).await?, MetaReply::Balanced(report) => report)
    }

    /// Takes a data server into placement, or out of it.
    pub async fn set_in(&self, server: DataServerId, in_cluster: bool) -> Result {
        self.meta(MetaRequest::SetIn { server, in_cluster }).await.map(drop)
    }

    /// Sets the device class of a data server.
    pub async fn set_class(&self, server: DataServerId, class: Option<String>) -> Result {
        self.meta(MetaRequest::SetClass { server, class }).await.map(drop)
    }

    /// Sets when data servers count as full.
    pub async fn set_full_ratios(&self, ratios: FullRatios) -> Result {
        self.meta(MetaRequest::SetFullRatios(ratios)).await.map(drop)
    }

    /// Lets a store register again that was removed or declared lost.
    pub async fn take_back(&self, server: DataServerId) -> Result {
        self.fleet(fleet::Request::TakeBack(server)).await.map(drop)
    }

    /// Gives up a data server's store.
    pub async fn declare_lost(&self, server: DataServerId) -> Result<LossReport> {
        reply!(self.meta(MetaRequest::DeclareLost { nonce: nonce()?, server }).await?, MetaReply::DeclaredLost(report) => report)
    }

    /// Lets groups whose members are all lost go on with an older copy.
    pub async fn salvage(&self, or_empty: bool) -> Result<SalvageReport> {
        reply!(self.meta(MetaRequest::Salvage { nonce: nonce()?, or_empty }).await?, MetaReply::Salvaged(report) => report)
    }

    /// Writes a verified backup of the metadata, and closes the endpoint. An existing `file` is kept unless it `replaces` that.
    /// Without `recipients`, it is encrypted as the cluster's settings say.
    pub async fn back_up(
        &self,
        file: &Path,
        replaces: bool,
        recipients: Option<&Recipients>,
    ) -> Result<Summary> {
        self.back_up_to(Output { file, replaces, left_free: 0, recipients }).await
    }

    /// The cluster's settings.
    pub async fn settings(&self) -> Result<protocol::settings::Values> {
        Ok(self.orders().await?.settings)
    }

    /// All certificates that the cluster knows.
    pub async fn certificates(&self) -> Result<Vec<Holder>> {
        let mut all: Vec<Holder> = Vec::new();
        loop {
            let reply = self
                .access(access::Request::ListCertificates(all.last().map(|last| last.name.clone())))
                .await?;
            match reply!(reply, access::Reply::Certificates(page) => page)? {
                page if page.is_empty() => return Ok(all),
                page => all.extend(page),
            }
        }
    }

    /// When each certificate expires, in seconds since 1970, as far as the leader tells.
    pub async fn expiries(&self) -> BTreeMap<String, i64> {
        let mut all = BTreeMap::new();
        while let Ok(fleet::Reply::Expiries(page)) =
            self.fleet(fleet::Request::Expiries(all.keys().next_back().cloned())).await
            && !page.is_empty()
        {
            all.extend(page);
        }
        all
    }

    /// The certificates of joined machines that a finished rotation has locked out, as far as the leader tells.
    pub async fn locked_out(&self) -> std::collections::BTreeSet<String> {
        let Ok(Some(trust)) = self.trust().await else { return Default::default() };
        // The leader lists certificates only for a goal with two authorities.
        let mut goal = trust.goal();
        (goal.issuer, goal.oldest) = (goal.oldest, 0);
        let behind = self.behind(goal, Vec::new(), Some(String::new())).await.unwrap_or_default();
        behind.into_iter().map(|laggard| laggard.name).collect()
    }

    /// Revokes a certificate, or those of a machine, and returns their names. With `unlisted`, the cluster need not know it.
    pub async fn revoke(&self, name: String, unlisted: bool) -> Result<Vec<String>> {
        reply!(self.access(access::Request::Revoke { name, unlisted }).await?, access::Reply::Names(names) => names)
    }

    /// Accepts a revoked certificate again.
    pub async fn unrevoke(&self, name: String) -> Result {
        self.access(access::Request::Unrevoke(name)).await.map(drop)
    }

    /// What the answering server has refused.
    pub async fn refusals(&self) -> Result<AccessRefusals> {
        reply!(self.access(access::Request::Refusals).await?, access::Reply::Refusals(counts) => counts)
    }

    /// The authority's certificate and key.
    pub async fn authority(&self) -> Result<AuthorityPem> {
        reply!(self.access(access::Request::ExportAuthority).await?, access::Reply::Authority(pem) => pem)
    }

    /// Lets machines join.
    pub async fn enable_joining(&self, enabling: Enabling) -> Result {
        self.access(access::Request::Enable(enabling)).await.map(drop)
    }

    /// Makes a token. Its secret is drawn here; the cluster learns only the hash.
    pub async fn create_token(&self, terms: TokenTerms) -> Result<Token> {
        let mut members = self.health().await?.status.metadata;
        members.retain(|server| !server.address.ip().is_unspecified());
        members.sort_by_key(|server| (server.role == "unreachable", server.role != "leader"));
        let servers: Vec<HostPort> = members.iter().map(|server| server.address.into()).collect();
        ensure!(!servers.is_empty(), "no metadata server has an address that other machines can use");
        let token = Token::generate(self.link.identity().authority(), servers)?;
        self.access(access::Request::CreateToken(token.secret.hash(), terms)).await?;
        Ok(token)
    }

    /// All tokens.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>> {
        reply!(self.access(access::Request::ListTokens).await?, access::Reply::Tokens(tokens) => tokens)
    }

    /// Deletes the token with this id.
    pub async fn delete_token(&self, id: String) -> Result {
        self.access(access::Request::DeleteToken(id)).await.map(drop)
    }

    /// Ends a session.
    pub async fn evict(&self, session: SessionId) -> Result {
        self.access(access::Request::Evict(session)).await.map(drop)
    }
}
