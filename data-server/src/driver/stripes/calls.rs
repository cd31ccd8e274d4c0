//! Runs the tasks of groups: calls to holders, and coding on other threads.

use super::service;
use crate::driver::Driver;
use crate::pg::cold::{Answer, Task};
use bytes::Bytes;
use protocol::cold::fragment::{Refusal, Request, Response};
use protocol::identity::Role;
use protocol::map::ClusterMap;
use protocol::transport::Expect;
use protocol::transport::rpc::RpcClient;
use protocol::{DataServerId, PgId, SessionId, channel_kind};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::timeout;

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Threads that code at once. Background work takes two at most.
const CODERS_MAX: usize = 4;

type Client = RpcClient<Request, Response>;
/// One handshake, which all callers await.
type Attempt = Rc<OnceCell<Result<Client, String>>>;
/// A start of a server, and its address.
type Start = (SessionId, SocketAddr);

/// Connections to other data servers, made when they are needed.
pub(super) struct Holders {
    clients: RefCell<BTreeMap<DataServerId, (Start, Attempt)>>,
    coders: Semaphore,
}

impl Default for Holders {
    fn default() -> Self {
        Self { clients: RefCell::default(), coders: Semaphore::new(CODERS_MAX) }
    }
}

fn start_of(map: &ClusterMap, server: DataServerId) -> Option<Start> {
    map.data_servers.get(&server).filter(|info| info.up).map(|info| (info.session, info.address))
}

impl Holders {
    /// Ends the calls to servers that have stopped or started again.
    pub(super) fn follow(&self, map: &ClusterMap) {
        let mut clients = self.clients.borrow_mut();
        for (_, (_, attempt)) in
            clients.extract_if(.., |server, (start, _)| start_of(map, *server) != Some(*start))
        {
            attempt
                .get()
                .into_iter()
                .flatten()
                .for_each(|client| client.connection().close("the map has it down"));
        }
    }

    async fn client(&self, driver: &Driver, server: DataServerId) -> Result<Client, String> {
        let start = driver.map.borrow().as_ref().and_then(|map| start_of(map, server)).ok_or("it is down")?;
        let is_open = |ended: &Result<Client, String>| {
            ended.as_ref().is_ok_and(|client| !client.connection().is_closed())
        };
        let known = self
            .clients
            .borrow_mut()
            .remove(&server)
            .filter(|(known, attempt)| *known == start && attempt.get().is_none_or(is_open));
        let attempt = known.map(|(_, attempt)| attempt).unwrap_or_default();
        self.clients.borrow_mut().insert(server, (start, attempt.clone()));
        let connect = async || {
            let connecting = driver.peers.endpoint.connect(start.1, Expect::server(Role::Data, server.0));
            let connection = timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| "it does not answer")?;
            Ok(Client::new(&connection.map_err(|error| error.to_string())?, channel_kind::FRAGMENTS))
        };
        attempt.get_or_init(connect).await.clone()
    }
}

pub(super) async fn call(driver: &Rc<Driver>, to: DataServerId, request: Request, payload: Bytes) -> Answer {
    if to == driver.me.server {
        return service::answer(driver.clone(), Some(to), request, payload).await;
    }
    let calling = async {
        let client = driver.stripes.holders.client(driver, to).await?;
        let answer = timeout(CALL_TIMEOUT, client.call(&request, payload)).await;
        // A put that is still on its way must not arrive after its deletion.
        let answer = answer.inspect_err(|_| client.connection().close("a call has timed out"));
        answer.map_err(|_| "it does not answer")?.map_err(|error| error.to_string())
    };
    calling
        .await
        .unwrap_or_else(|why| (Err(Refusal::Unavailable(format!("data server {to}: {why}"))), Bytes::new()))
}

/// Follows every step of a group.
pub(in crate::driver) fn run_tasks(driver: &Rc<Driver>, pg: PgId) {
    if !driver.stripes.pools.borrow().contains(&pg.pool) {
        return;
    }
    driver.stripes.stepped.notify_waiters();
    while let Some(task) = driver.stripes.shared.poll_task() {
        let driver = driver.clone();
        spawn_local(async move {
            match task {
                Task::Call { to, request, payload, answer } => {
                    answer.fill(call(&driver, to, request, payload).await)
                }
                Task::Compute(work) => {
                    let _coder = driver.stripes.holders.coders.acquire().await;
                    if let Err(error) = spawn_blocking(work).await {
                        driver.fail(&format!("coding a stripe has failed: {error}"));
                    }
                }
            }
            driver.step(pg, |replica, cx| replica.handle_cold(cx));
        });
    }
}
