//! Facts about the cluster, and orders to it.

use super::{Action, Catch as _, Facts, Plan, Span, Wait};
use crate::client::{Client, Order, leader_address};
use crate::env::{Admission, Credentials, Env, Output, Reach};
use crate::error::{Error, Result};
use crate::health::Health;
use metadata_server::cluster::placement::forecast::Forecast;
use protocol::access::rotation::Laggard;
use protocol::access::{AuthorityPem, Holder, JoinRequest, Token, TokenTerms};
use protocol::fleet::{Adoption, Hosts, Orders, Shutdown, StoreState};
use protocol::history::{Mark, Standing};
use protocol::identity::{PeerIdentity, Role, Trust, TrustState};
use protocol::map::ClusterMap;
use protocol::meta::{ClientInfo, ClusterStatus, DiskRoom, MetadataChange, MetadataServers};
use protocol::monitor::Overview;
use protocol::ticket::TicketSecret;
use protocol::{DataServerId, cold};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// Whose certificate a request has.
#[derive(Clone, Debug, Default)]
enum Sender {
    /// The command's own, or the first of the machine.
    #[default]
    Default,
    Directory(PathBuf),
    /// One that no file has yet.
    Probe(Credentials),
}

#[derive(Clone, Debug, Default)]
struct Route {
    sender: Sender,
    /// Instead of the search for the leader among the machine's servers.
    servers: Option<Vec<SocketAddr>>,
    reach: Option<Reach>,
}

/// The cluster, as one certificate sees it.
#[derive(Clone)]
pub(crate) struct Remote<'a> {
    facts: &'a Facts,
    route: Route,
}

impl Env {
    fn client(&self, route: Route) -> Result<Client> {
        let client = match (&self.client, route.sender) {
            (Some(client), _) => client.clone(),
            (None, Sender::Probe(credentials)) => self.connect(&credentials, route.servers.clone())?,
            (None, Sender::Directory(tls)) => self.connect(&self.host.credentials(&tls)?, None)?,
            (None, Sender::Default) => {
                // The directory of `zabfs init` is no machine's.
                let of_site =
                    Some(self.dir.join("admin/tls")).filter(|tls| self.host.exists(&tls.join("cert.pem")));
                let tls =
                    self.identity_dirs()?.next().or(of_site).ok_or("this machine has no certificate")?;
                self.connect(&self.host.credentials(&tls)?, None)?
            }
        };
        Ok(match route.reach {
            Some(reach) => client.limited(route.servers.unwrap_or_else(|| client.servers()), reach),
            None => client,
        })
    }

    fn connect(&self, credentials: &Credentials, servers: Option<Vec<SocketAddr>>) -> Result<Client> {
        let listed = if servers.is_some() { Vec::new() } else { self.cluster_file()?.metadata };
        let key = (
            format!("{}{}", credentials.certificate, credentials.authority),
            format!("{servers:?} {listed:?}"),
        );
        if let Some(client) = self.clients.borrow().get(&key) {
            return Ok(client.clone());
        }
        let servers = servers.map_or_else(|| self.listed_servers(), Ok)?;
        let client = Client::over(self.cluster.connect(credentials, &servers)?, self.clock.clone(), servers);
        self.clients.borrow_mut().insert(key, client.clone());
        Ok(client)
    }
}

impl Facts {
    pub(crate) fn cluster(&self) -> Remote<'_> {
        Remote { facts: self, route: Route::default() }
    }

    /// Asks the token's servers for certificates, or for the renewal of `expired` ones (DER).
    pub(crate) fn admission(
        &self,
        token: &Token,
        request: JoinRequest,
        expired: Vec<Vec<u8>>,
    ) -> Plan<&Admission> {
        let token = token.clone();
        self.once(Action::keyed("join".into(), async move |env| {
            env.cluster.admit(&token, &request, &expired).await
        }))
    }

    /// Whether `callers` reach a data server with this certificate at `listen`. It is tried once in a run.
    pub(crate) fn is_reachable(
        &self,
        tls: &Path,
        listen: SocketAddr,
        callers: Vec<SocketAddr>,
    ) -> Plan<bool> {
        let tls = tls.to_owned();
        let test = async move |env: &Env| {
            env.cluster.is_reachable(&env.host.credentials(&tls)?, listen, &callers).await
        };
        self.observe_once(Action::keyed(format!("is reachable {listen}"), test), Span::Run).copied()
    }
}

impl<'a> Remote<'a> {
    /// With the certificate in this identity directory.
    pub(crate) fn by(mut self, tls: &Path) -> Self {
        self.route.sender = Sender::Directory(tls.to_owned());
        self
    }

    /// With these credentials, for a machine that has no files yet.
    pub(crate) fn probing(mut self, credentials: Credentials, servers: Vec<SocketAddr>) -> Self {
        (self.route.sender, self.route.servers) = (Sender::Probe(credentials), Some(servers));
        self
    }

    /// Asking only this server, for so long.
    pub(crate) fn at(mut self, server: SocketAddr, timeout: Duration) -> Self {
        (self.route.servers, self.route.reach) = (Some(vec![server]), Some(Reach::Server(timeout)));
        self
    }

    /// Searching for the leader for so long, instead of 30 s.
    pub(crate) fn within(mut self, timeout: Duration) -> Self {
        self.route.reach = Some(Reach::Leader(timeout));
        self
    }

    /// Asking only the leader of `status`, for 3 s.
    pub(crate) fn at_leader(self, status: &ClusterStatus) -> Option<Self> {
        leader_address(status).map(|leader| self.at(leader, Duration::from_secs(3)))
    }

    fn request<A: Debug + 'static, T: 'static>(
        &self,
        name: &str,
        arguments: A,
        send: impl AsyncFnOnce(&Client, A) -> Result<T> + 'static,
    ) -> Action<T> {
        Action::new(name, (self.route.clone(), arguments), async move |env, (route, arguments)| {
            send(&env.client(route)?, arguments).await
        })
    }

    fn fact<A: Debug + 'static, T: 'static>(
        &self,
        name: &str,
        arguments: A,
        send: impl AsyncFnOnce(&Client, A) -> Result<T> + 'static,
    ) -> Plan<&'a T> {
        self.facts.observe_once(self.request(name, arguments, send), Span::Step)
    }

    /// What the sender's certificate says.
    pub(crate) fn sender(&self) -> Plan<&'a PeerIdentity> {
        self.fact("sender", (), async |client, ()| Ok(client.holder()))
    }

    /// The leader's status, or else any server's.
    pub(crate) fn health(&self) -> Plan<&'a Health> {
        self.fact("health", (), async |client, ()| client.health().await)
    }

    /// The same as it was when the stage first asked.
    pub(crate) fn first_health(&self) -> Plan<&'a Health> {
        self.facts.observe_once(
            self.request("first health", (), async |client, ()| client.health().await),
            Span::Stage,
        )
    }

    /// The leader's status. It waits for an election.
    pub(crate) fn leader(&self) -> Plan<&'a Health> {
        let health = self.health()?;
        if !health.is_leaders() {
            self.facts.wait(Wait::new("election", ELECTION_TIMEOUT))?;
            fail!("no metadata server leads; see 'zabfs status'");
        }
        Ok(health)
    }

    pub(crate) fn hosts(&self) -> Plan<&'a Hosts> {
        self.fact("hosts", (), async |client, ()| client.hosts().await)
    }

    /// The hosts; `None` unless the leader of `status` tells them at once.
    pub(crate) fn hosts_at_leader(&self, status: &ClusterStatus) -> Plan<Option<&'a Hosts>> {
        let Some(leader) = self.clone().at_leader(status) else { return Ok(None) };
        Ok(leader.hosts().caught()?.ok())
    }

    pub(crate) fn map(&self) -> Plan<&'a ClusterMap> {
        self.fact("map", (), async |client, ()| client.map().await)
    }

    /// Where the data of these servers would go, and whether every primary has reported the sizes that this rests on.
    pub(crate) fn forecast(&self, leaving: &[DataServerId]) -> Plan<&'a (Forecast, bool)> {
        self.fact("forecast", leaving.to_vec(), async |client, leaving| {
            let (map, groups) = (client.map().await?, client.groups().await?);
            let is_complete =
                groups.len() >= map.pgs.values().filter(|config| config.primary.is_some()).count();
            let sizes = groups.into_iter().map(|(pg, _, report)| (pg, report.bytes)).collect();
            Ok((Forecast::new(map, &sizes, &leaving), is_complete))
        })
    }

    pub(crate) fn cold_status(&self) -> Plan<&'a cold::Status> {
        self.fact("cold status", (), async |client, ()| client.cold_status().await)
    }

    /// Empty if the leader is too old to tell.
    pub(crate) fn rooms(&self) -> Plan<&'a BTreeMap<DataServerId, DiskRoom>> {
        self.fact("rooms", (), async |client, ()| Ok(client.rooms().await.unwrap_or_default()))
    }

    pub(crate) fn overview(&self) -> Plan<&'a Overview> {
        self.fact("overview", (), async |client, ()| client.overview().await.map(|overview| *overview))
    }

    pub(crate) fn orders(&self) -> Plan<&'a Orders> {
        self.fact("orders", (), async |client, ()| client.orders().await)
    }

    pub(crate) fn certificates(&self) -> Plan<&'a Vec<Holder>> {
        self.fact("certificates", (), async |client, ()| client.certificates().await)
    }

    pub(crate) fn authority(&self) -> Plan<&'a AuthorityPem> {
        self.fact("authority", (), async |client, ()| client.authority().await)
    }

    /// The cluster's `ca.pem`, if it stores its authority.
    pub(crate) fn trust(&self) -> Plan<&'a Option<Trust>> {
        self.fact("trust", (), async |client, ()| client.trust().await)
    }

    pub(crate) fn behind(&self, goal: TrustState, without: Vec<String>) -> Plan<&'a Vec<Laggard>> {
        self.fact("behind", (goal, without), async |client, (goal, without)| {
            client.behind(goal, without, None).await
        })
    }

    /// The certificates of joined machines that are not from the issuer of `goal`.
    pub(crate) fn unrenewed(&self, goal: TrustState) -> Plan<&'a Vec<Laggard>> {
        self.fact("unrenewed", goal, async |client, goal| {
            client.behind(goal, Vec::new(), Some(String::new())).await
        })
    }

    /// Replaces the secrets that a thief has, again after each pause. Returns the names of the S3 access keys.
    pub(crate) fn recover(
        &self,
        authority: Option<AuthorityPem>,
        tickets: TicketSecret,
    ) -> Plan<&'a Vec<String>> {
        self.facts.attempt(self.request(
            "recover",
            (authority, tickets),
            async |client, (authority, tickets)| client.recover(authority, tickets).await,
        ))
    }

    /// The members as one server knew them when the stage first asked.
    pub(crate) fn first_members(&self) -> Plan<&'a MetadataServers> {
        self.facts
            .observe_once(self.request("members", (), async |client, ()| client.members().await), Span::Stage)
    }

    /// `None` if no leader says within `timeout` that the last change of the members is settled.
    pub(crate) fn settled_members(&self, timeout: Duration) -> Plan<Option<&'a MetadataServers>> {
        self.fact("settled", timeout, async |client, timeout| Ok(client.settled_members(timeout).await))
            .map(Option::as_ref)
    }

    /// The cluster's view of a store whose certificate has this name. Each `reading` is a request of its own.
    pub(crate) fn store(&self, id: u32, certificate: &str, reading: u8) -> Plan<&'a StoreState> {
        self.fact("store", (id, certificate.to_owned(), reading), async |client, (id, certificate, _)| {
            client.store(DataServerId(id), certificate).await
        })
    }

    /// The certificate that is reserved for a public key, as PEM.
    pub(crate) fn signed(&self, key: Vec<u8>) -> Plan<&'a (Holder, String)> {
        self.fact("signed", key, async |client, key| client.sign(key).await)
    }

    /// A successor of the sender's certificate, as PEM.
    pub(crate) fn renewed(&self) -> Plan<&'a String> {
        self.fact("renewed", (), async |client, ()| client.renew().await)
    }

    /// A leader's answer to the newest mark that this machine has seen. One that lacks it may stop serving.
    pub(crate) fn standing(&self, seen: Mark) -> Plan<&'a Standing> {
        self.fact("standing", seen, async |client, seen| client.compare(seen).await)
    }

    /// The status and standing of each of these servers, when the stage first asked.
    pub(crate) fn survey(
        &self,
        servers: Vec<SocketAddr>,
        seen: Mark,
    ) -> Plan<&'a Vec<Result<(ClusterStatus, Standing)>>> {
        let survey = self.request("survey", (servers, seen), async |client, (servers, seen)| {
            Ok(client.survey(&servers, seen).await)
        });
        self.facts.observe_once(survey, Span::Stage)
    }

    /// The first of these addresses at which its server has answered, when the stage first asked.
    pub(crate) fn first_answering(&self, servers: Vec<(SocketAddr, Role, u32)>) -> Plan<Option<SocketAddr>> {
        let probe = self.request("answering", servers, async |client, servers| {
            Ok(client.first_answering(&servers).await)
        });
        self.facts.observe_once(probe, Span::Stage).copied()
    }

    /// Gives an order, once in a run.
    pub(crate) fn order(&self, order: Order) -> Plan {
        self.facts
            .once(self.request("order", order, async |client, order| client.order(order).await))
            .copied()
    }

    /// Takes a store over, once in a run. Its certificate has another name afterwards.
    pub(crate) fn adopt(&self, adoption: Adoption) -> Plan {
        let key = format!("adopt {}", adoption.server);
        let action =
            self.request("", adoption, async |client, adoption| client.order(Order::Adopt(adoption)).await);
        unless_revoked(self.facts.once(Action { key, ..action }).copied())
    }

    /// Revokes the machine's certificates.
    pub(crate) fn leave(&self) -> Plan {
        unless_revoked(self.order(Order::Leave))
    }

    /// Proposes a change, again after each pause. The reply says whether it was refused.
    pub(crate) fn change_members(&self, change: &MetadataChange) -> Plan<&'a MetadataServers> {
        self.facts.attempt(
            self.request("change", change.clone(), async |client, change| {
                client.change_members(change).await
            }),
        )
    }

    /// Has mounts commit their deferred work, again after each pause. Returns those that may still have some.
    pub(crate) fn prepare_stop(&self, what: Shutdown) -> Plan<&'a Vec<(ClientInfo, bool)>> {
        self.facts.attempt(self.request("stop", what, async |client, what| client.prepare_stop(what).await))
    }

    pub(crate) fn create_token(&self, terms: TokenTerms) -> Plan<&'a Token> {
        self.facts.once(self.request("token", terms, async |client, terms| client.create_token(terms).await))
    }

    /// Writes a backup, unless that would leave fewer than `left_free` bytes on its disk.
    pub(crate) fn back_up(&self, file: PathBuf, left_free: u64) -> Plan {
        let route = self.route.clone();
        let write = async move |env: &Env| {
            let client = env.client(route)?;
            // A backup closes its link.
            env.clients.borrow_mut().clear();
            client
                .back_up_to(Output { file: &file, replaces: true, left_free, recipients: None })
                .await
                .map(drop)
        };
        self.facts.once(Action::keyed("back up".into(), write)).copied()
    }
}

/// For an order that revokes its sender, which may close the connection before the reply.
fn unless_revoked(order: Plan) -> Plan {
    Ok(order.caught()?.or_else(|error: Error| if error.is_revoked() { Ok(()) } else { Err(error) })?)
}
