//! What only the host that runs `zabfs status` can find out: which servers it reaches, and which data servers run without
//! being registered. A probe is a handshake that checks the server's certificate, and sends no request.

use crate::cluster_file::ServerEntry;
use protocol::identity::Role;
use protocol::meta::ClusterStatus;
use protocol::transport::{Endpoint, Expect, HostPort, TransportError};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// For a server that the cluster counts as running.
const RUNNING_TIMEOUT: Duration = Duration::from_secs(3);
/// For the others, which mostly do not answer.
const ABSENT_TIMEOUT: Duration = Duration::from_secs(1);
const PROBES_IN_FLIGHT_MAX: usize = 128;

/// The results of all probes.
#[derive(Default)]
pub(crate) struct Findings {
    /// These fail `--check`.
    pub(crate) problems: Vec<String>,
    /// These may be intended: the cluster file can list servers that were removed, or are yet to come.
    pub(crate) notes: Vec<String>,
}

struct Target {
    role: Role,
    id: u32,
    address: HostPort,
    state: State,
}

/// What the metadata servers say of a server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    Down,
    /// It is in the cluster file only.
    Unregistered,
}

/// Probes the servers of `status`, and those data servers of the cluster file that it lacks.
pub(crate) async fn run(
    endpoint: &Endpoint,
    status: &ClusterStatus,
    listed: &[ServerEntry<HostPort>],
) -> Findings {
    let permits = Rc::new(Semaphore::new(PROBES_IN_FLIGHT_MAX));
    let start = |target: Target| {
        let (endpoint, permits) = (endpoint.clone(), permits.clone());
        spawn_local(async move {
            let _permit = permits.acquire().await;
            let result = probe(&endpoint, &target).await;
            (target, result)
        })
    };
    let probes: Vec<_> = targets(status, listed).into_iter().map(start).collect();
    let mut findings = Findings::default();
    for probe in probes {
        match probe.await {
            Ok((target, result)) => findings.add(&target, result),
            Err(error) => findings.problems.push(format!("a probe failed: {error}")),
        }
    }
    findings
}

fn targets(status: &ClusterStatus, listed: &[ServerEntry<HostPort>]) -> Vec<Target> {
    // Without the leader's view there is nothing to compare with.
    if status.leader != Some(status.answered_by) {
        return Vec::new();
    }
    // The status lists the other metadata servers as problems already.
    let followers = status.metadata.iter().filter(|server| {
        ["follower", "observer"].contains(&server.role.as_str()) && !server.address.ip().is_unspecified()
    });
    let followers = followers.map(|server| Target {
        role: Role::Metadata,
        id: server.id.0,
        address: server.address.into(),
        state: State::Running,
    });
    let data = status.data.iter().filter(|server| server.failure.is_none()).map(|server| Target {
        role: Role::Data,
        id: server.id.0,
        address: server.address.into(),
        state: if server.up { State::Running } else { State::Down },
    });
    let unregistered = listed.iter().filter(|entry| status.data.iter().all(|server| server.id.0 != entry.id));
    let unregistered = unregistered.map(|entry| Target {
        role: Role::Data,
        id: entry.id,
        address: entry.address.clone(),
        state: State::Unregistered,
    });
    followers.chain(data).chain(unregistered).collect()
}

async fn probe(endpoint: &Endpoint, target: &Target) -> Result<(), String> {
    let waited = if target.state == State::Running { RUNNING_TIMEOUT } else { ABSENT_TIMEOUT };
    let address = match target.address.literal() {
        Some(address) => address,
        None => {
            let found = timeout(waited, target.address.resolve()).await;
            let found = found.map_err(|_| format!("the lookup of {} timed out", target.address))?;
            found.map_err(|error| error.to_string())?[0]
        }
    };
    let connecting = timeout(waited, endpoint.connect(address, Expect::server(target.role, target.id)));
    let connected = connecting.await.unwrap_or(Err(TransportError::Unanswered { address, waited }));
    connected.map(|connection| connection.close("the probe is done")).map_err(|error| error.to_string())
}

impl Findings {
    fn add(&mut self, target: &Target, result: Result<(), String>) {
        let Target { role, id, address, state } = target;
        match (state, result) {
            (State::Running, Ok(())) | (State::Down, Err(_)) => {}
            (State::Running, Err(why)) => {
                self.problems.push(format!("this host cannot reach {role} server {id}: {why}"));
            }
            (State::Down | State::Unregistered, Ok(())) => self.problems.push(format!(
                "data server {id} runs at {address} but is not registered: it is still starting, or it cannot reach a \
                 metadata server; its log has the cause"
            )),
            (State::Unregistered, Err(why)) => self.notes.push(format!(
                "data server {id} is in the cluster file but is not registered, and this host cannot reach it: {why}"
            )),
        }
    }
}
