//! The real network.

use super::{Admission, Cluster, Credentials, Link, Output, Pending, Reach, Request};
use crate::error::{Error, ErrorKind, Result};
use fs_client::meta::backup::BackupRows;
use fs_client::meta::monitor::Monitor;
use fs_client::meta::search::Search;
use fs_client::meta::status::{ask_leader, diagnose_cluster};
use fs_client::meta::znodes::Znodes;
use futures_util::StreamExt as _;
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use metadata_server::backup::format::Summary;
use protocol::access::{JoinRequest, Token};
use protocol::call::Reply;
use protocol::diagnosis::Diagnosis;
use protocol::identity::{Identity, Role, Roles};
use protocol::meta::{MetaError, MetaReply};
use protocol::settings::Setting;
use protocol::transport::{self, Endpoint, Expect, JoinError, Rejection, TransportConfig};
use protocol::{access, fleet, monitor};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a leader is searched for a join or a backup.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
/// For a handshake with a server that may be gone.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// For the handshakes that look for the cause of a failure.
const CAUSE_TIMEOUT: Duration = Duration::from_millis(500);
/// For telling peers that their connections are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct Quic;

fn failure(error: impl ToString) -> Error {
    error.to_string().into()
}

impl Cluster for Quic {
    fn connect(&self, credentials: &Credentials, servers: &[SocketAddr]) -> Result<Rc<dyn Link>> {
        Ok(Rc::new(fs_client::mount::bind(servers, credentials.identity()?).map_err(failure)?))
    }

    fn admit<'a>(
        &'a self,
        token: &'a Token,
        request: &'a JoinRequest,
        expired: &'a [Vec<u8>],
    ) -> Pending<'a, Admission> {
        Box::pin(admission(token, request, expired))
    }

    fn is_reachable<'a>(
        &'a self,
        credentials: &'a Credentials,
        listen: SocketAddr,
        callers: &'a [SocketAddr],
    ) -> Pending<'a, bool> {
        Box::pin(async move {
            let (identity, callers) = (credentials.identity()?, callers.to_vec());
            // An endpoint's tasks keep its socket after it is dropped. They end with their runtime, so it gets one of its own.
            let listening = tokio::task::spawn_blocking(move || {
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                Ok(runtime.block_on(is_called_back(identity, listen, &callers)))
            });
            listening.await.map_err(failure)?
        })
    }
}

/// Listens at `listen`, and asks the callers to connect to it.
async fn is_called_back(identity: Identity, listen: SocketAddr, callers: &[SocketAddr]) -> bool {
    let config = TransportConfig { accept_roles: Roles::ALL, ..TransportConfig::default() };
    // Otherwise the server runs already.
    let Ok(endpoint) = Endpoint::bind(listen, Arc::new(identity), config) else { return true };
    let (request, mut is_closed) = (access::Request::Fleet(fleet::Request::CallBack), false);
    let ask = |caller: &SocketAddr| fs_client::meta::access::ask_server(&endpoint, *caller, &request);
    let mut calls = FuturesUnordered::from_iter(callers.iter().map(ask));
    let is_reached = loop {
        match calls.next().await {
            Some(Ok(Ok(access::Reply::Fleet(fleet::Reply::Reached(true))))) => break true,
            Some(Ok(Ok(_))) => is_closed = true,
            Some(_) => {}
            None => break !is_closed,
        }
    };
    endpoint.close("the port has been tested");
    _ = timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    is_reached
}

/// Asks the token's servers, and the leader that they name, until one decides.
async fn admission(token: &Token, request: &JoinRequest, expired: &[Vec<u8>]) -> Result<Admission> {
    let mut search = Search::new(SEARCH_TIMEOUT);
    loop {
        let (mut problems, mut mismatches, mut asked) = (BTreeMap::new(), 0, 0);
        // A name is resolved only when its turn comes, so a slow lookup delays no server before it.
        let mut names = token.servers.iter();
        search.begin_round([]);
        loop {
            let Some(server) = search.next_server() else {
                let Some(named) = names.next() else { break };
                match named.resolve().await {
                    Ok(found) => search.extend_round(found),
                    Err(error) => drop(problems.insert(named.to_string(), error.to_string())),
                }
                continue;
            };
            let answer = match expired {
                [] => transport::join(server, token.authority, request).await,
                _ => transport::rejoin(server, token.authority, request, expired).await,
            };
            let problem = match answer {
                Ok((authority, Ok(joined))) => return Ok(Admission { server, authority, joined }),
                Ok((_, Err(MetaError::Refused(why)))) => fail!("{why}"),
                Ok((_, Err(error))) => {
                    search.follow(&error);
                    error.to_string()
                }
                Err(error) => {
                    mismatches += usize::from(matches!(error, JoinError::Mismatch(_)));
                    error.to_string()
                }
            };
            asked += 1;
            problems.insert(server.to_string(), problem);
        }
        if (mismatches > 0 && mismatches == asked) || !search.pause().await {
            fail!(
                "{}",
                Vec::from_iter(problems.iter().map(|(server, why)| format!("{server}: {why}"))).join("; ")
            );
        }
    }
}

impl Link for Endpoint {
    fn identity(&self) -> &Identity {
        Endpoint::identity(self)
    }

    fn ask<'a>(&'a self, servers: &'a [SocketAddr], request: Request, reach: Reach) -> Pending<'a, Reply> {
        Box::pin(async move {
            let sending = send(self, servers, request, reach);
            match reach {
                Reach::Leader(_) => classified(self, servers, sending).await,
                Reach::LeaderWithin(limit) | Reach::Server(limit) => {
                    let silence = || failure("no metadata leader answers; see 'zabfs status'");
                    classified(self, &[], async { timeout(limit, sending).await.map_err(|_| silence())? })
                        .await
                }
            }
        })
    }

    fn diagnose<'a>(&'a self, servers: &'a [SocketAddr], limit: Duration) -> Pending<'a, Diagnosis> {
        Box::pin(classified(self, servers, async move {
            Ok(diagnose_cluster(self, &self.candidates(servers), limit).await?)
        }))
    }

    fn answers(&self, address: SocketAddr, role: Role, id: u32) -> LocalBoxFuture<'_, bool> {
        Box::pin(async move {
            matches!(
                timeout(HANDSHAKE_TIMEOUT, self.connect(address, Expect::server(role, id))).await,
                Ok(Ok(_))
            )
        })
    }

    fn back_up<'a>(&'a self, servers: &'a [SocketAddr], output: Output<'a>) -> Pending<'a, Summary> {
        Box::pin(async move {
            let rows = BackupRows::begin(self, servers, SEARCH_TIMEOUT).await;
            super::metadata::receive(
                self,
                servers,
                rows.map_err(|why| Error::new(ErrorKind::Busy, why))?,
                output,
            )
            .await
        })
    }
}

/// Gives the error of a request its kind. `servers` are asked whether they still accept the certificate.
async fn classified<T>(
    endpoint: &Endpoint,
    servers: &[SocketAddr],
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    endpoint.take_rejection();
    let error = match request.await {
        Ok(answer) => return Ok(answer),
        Err(error) => error,
    };
    // A revocation may have ended a connection that was accepted before.
    let handshakes = servers.iter().map(|server| endpoint.connect(*server, Expect::role(Role::Metadata)));
    _ = timeout(CAUSE_TIMEOUT, join_all(handshakes)).await;
    Err(match endpoint.take_rejection() {
        Some(Rejection::Revoked { .. }) => error.classify(ErrorKind::Revoked),
        Some(Rejection::Outdated) => error.classify(ErrorKind::Outdated),
        Some(_) => error.classify(ErrorKind::Rejected),
        None => error,
    })
}

async fn send(endpoint: &Endpoint, servers: &[SocketAddr], request: Request, reach: Reach) -> Result<Reply> {
    use fs_client::meta::access::{ask, ask_server};
    let (Reach::Leader(limit) | Reach::LeaderWithin(limit) | Reach::Server(limit)) = reach;
    let mut monitor = Monitor::new(endpoint.clone(), servers.to_vec());
    Ok(match request {
        Request::Meta(request) => Reply::Meta(ask_leader(endpoint, servers, &request, limit).await?),
        Request::Access(request) => Reply::Access(match (reach, servers) {
            (Reach::Server(_), [server, ..]) => {
                ask_server(endpoint, *server, &request).await?.map_err(failure)?
            }
            _ => ask(endpoint, servers, &request, limit).await?,
        }),
        Request::Monitor(request) => Reply::Monitor(match request {
            monitor::Request::Overview(query) => {
                monitor::Reply::Overview(monitor.overview(query, limit).await?.into())
            }
            monitor::Request::Maintain { host, on } => {
                monitor.maintain(&host, on, limit).await.map(|()| monitor::Reply::Done)?
            }
            monitor::Request::Versions => monitor::Reply::Versions(monitor.versions(limit).await?),
            monitor::Request::Cold(request) => monitor::Reply::Cold(monitor.cold(request, limit).await?),
            other => unreachable!("no method of the client sends {other:?}"),
        }),
        Request::Configure(name, value) => {
            let setting = Setting::named(name).map_err(failure)?;
            let znodes = Znodes::connect_as(endpoint.clone(), servers.to_vec(), "(zabfs bootstrap)")
                .await
                .map_err(failure)?;
            let changed = timeout(limit, znodes.session().configure(setting, value)).await;
            znodes.close().await;
            changed.map_err(|_| "no metadata leader answers; see 'zabfs status'")?.map_err(failure)?;
            Reply::Meta(MetaReply::Done)
        }
    })
}
