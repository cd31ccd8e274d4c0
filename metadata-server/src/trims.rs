//! Asks data servers to cut, measure, sync or prune objects, as the core says.

use crate::core::{DataCalls, TrimFailed, UNDER_WAY_MAX};
use crate::node::Node;
use bytes::Bytes;
use protocol::data::{DataReply, DataResponse};
use protocol::data_call::DataCall;
use protocol::identity::Role;
use protocol::transport::rpc::RpcClient;
use protocol::transport::{Endpoint, Expect};
use protocol::{DataServerId, channel_kind};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// One request to a data server.
const TRIM_TIMEOUT: Duration = Duration::from_secs(10);
/// What one leadership asks for at once: trims, and fewer barriers and prunings.
pub(crate) const AT_ONCE: usize = 2 * UNDER_WAY_MAX;
/// What may wait here: what is under way in this leadership, and what earlier ones left behind.
pub(crate) const WAITING_MAX: usize = 4 * UNDER_WAY_MAX;
/// Groups that are asked about one inode at once.
const ASKED_MAX: usize = 16;

/// Carries out [`AT_ONCE`] at the same time; what else comes waits.
pub async fn run(node: Rc<RefCell<Node>>, endpoint: Endpoint, mut waiting: mpsc::Receiver<DataCalls>) {
    let servers = Rc::new(DataServers { endpoint, clients: RefCell::default() });
    let mut asking = JoinSet::new();
    while let Some(DataCalls { number, calls }) = waiting.recv().await {
        if asking.len() >= AT_ONCE {
            asking.join_next().await;
        }
        let (node, servers) = (node.clone(), servers.clone());
        asking.spawn_local(async move {
            let result = servers.ask_all(calls).await;
            node.borrow_mut().trimmed(number, result);
        });
    }
}

type Client = RpcClient<DataCall, DataResponse>;

/// One handshake, which all callers await.
type Attempt = Rc<tokio::sync::OnceCell<Result<Client, String>>>;

/// Connections to data servers, made when needed.
struct DataServers {
    endpoint: Endpoint,
    clients: RefCell<BTreeMap<DataServerId, (SocketAddr, Attempt)>>,
}

impl DataServers {
    async fn ask_all(
        self: &Rc<Self>,
        requests: Vec<(DataServerId, SocketAddr, DataCall)>,
    ) -> Result<Vec<DataReply>, TrimFailed> {
        let mut replies = Vec::with_capacity(requests.len());
        for some in requests.chunks(ASKED_MAX) {
            let mut asking = JoinSet::new();
            for (index, (server, address, request)) in some.iter().cloned().enumerate() {
                let servers = self.clone();
                asking.spawn_local(async move { (index, servers.ask(server, address, request).await) });
            }
            let mut answers = asking.join_all().await;
            answers.sort_unstable_by_key(|(index, _)| *index);
            for (_, answer) in answers {
                replies.push(answer?);
            }
        }
        Ok(replies)
    }

    async fn ask(
        &self,
        server: DataServerId,
        address: SocketAddr,
        call: DataCall,
    ) -> Result<DataReply, TrimFailed> {
        let asked = async {
            let answer = self.client(server, address).await?.call(&call, Bytes::new()).await;
            answer.map_err(|error| error.to_string())
        };
        let silent = |why| TrimFailed::Silent(server, why);
        let answer = tokio::time::timeout(TRIM_TIMEOUT, asked).await;
        let answer = answer.map_err(|_| silent("the call has timed out".to_owned()))?;
        let (response, _) = answer.map_err(silent)?;
        response.map_err(|error| TrimFailed::Refused(server, error))
    }

    async fn client(&self, server: DataServerId, address: SocketAddr) -> Result<Client, String> {
        let is_usable = |attempt: &Attempt| {
            attempt
                .get()
                .is_none_or(|ended| ended.as_ref().is_ok_and(|client| !client.connection().is_closed()))
        };
        let known = self
            .clients
            .borrow_mut()
            .remove(&server)
            .filter(|(known, attempt)| *known == address && is_usable(attempt));
        let attempt = known.map(|(_, attempt)| attempt).unwrap_or_default();
        self.clients.borrow_mut().insert(server, (address, attempt.clone()));
        let connect = async || {
            let expect = Expect::server(Role::Data, server.0);
            let connection = self.endpoint.connect(address, expect).await.map_err(|e| e.to_string())?;
            Ok(RpcClient::new(&connection, channel_kind::DATA_CALLS))
        };
        attempt.get_or_init(connect).await.clone()
    }
}
