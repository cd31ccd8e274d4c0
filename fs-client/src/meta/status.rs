//! Asking metadata servers without a session: for `zabfs status` and what administrators order.

use super::link::SessionLink;
use super::search::{self, Failure, Miss, TIMEOUT_MAX};
use protocol::diagnosis::Diagnosis;
use protocol::meta::{ClusterStatus, MetaReply, MetaRequest};
use protocol::transport::Endpoint;
use protocol::{call, monitor};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Once some server answered, its leader has this long to do so too.
const LEADER_PATIENCE: Duration = Duration::from_millis(500);
/// The same for a leader that the answer named and that was not asked before: it needs a handshake first.
const REFERRAL_TIMEOUT: Duration = Duration::from_secs(2);
/// One question to one server, when the leader is looked for.
const CALL_PATIENCE: Duration = Duration::from_secs(3);
pub(super) const WRONG_KIND: &str = "it gave an answer of the wrong kind; compare the versions of both sides";

/// The diagnosis of one server.
pub(super) async fn diagnose(link: &SessionLink) -> Result<Diagnosis, String> {
    match link
        .call(&call::Request::Monitor(monitor::Request::Status).into())
        .await
        .map_err(|error| error.to_string())?
    {
        Ok(call::Reply::Monitor(monitor::Reply::Status(status, codes))) => {
            Ok((located(*status, link.address), codes))
        }
        Ok(_) => Err(WRONG_KIND.to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// The state of the cluster: the leader's answer if it comes in time, else that of any server, with the states of placement
/// groups replaced by `unknown`. The members that an answer lists are asked too, so one address is enough. Must be called
/// within a `LocalSet`.
///
/// # Errors
/// Nobody answered within `patience`: one sentence per server.
pub async fn diagnose_cluster(
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    patience: Duration,
) -> Result<Diagnosis, String> {
    let ask = |endpoint: Endpoint, address| async move {
        diagnose(&*SessionLink::open(&endpoint, address, drop).await.map_err(|error| error.to_string())?)
            .await
    };
    let mut asking = JoinSet::new();
    let mut asked = BTreeSet::new();
    let mut begin = |asking: &mut JoinSet<_>, address: SocketAddr| {
        let is_new = asked.insert(address);
        if is_new {
            let answer = ask(endpoint.clone(), address);
            asking.spawn_local(async move { (address, answer.await) });
        }
        is_new
    };
    for address in addresses {
        begin(&mut asking, *address);
    }
    let mut deadline = Instant::now() + patience.min(TIMEOUT_MAX);
    let mut best: Option<Diagnosis> = None;
    let mut problems = BTreeMap::new();
    while let Ok(Some(ended)) = timeout_at(deadline, asking.join_next()).await {
        match ended {
            Ok((_, Ok(found))) if found.0.leader == Some(found.0.answered_by) => return Ok(found),
            Ok((_, Ok((status, codes)))) => {
                let others = status.metadata.iter().filter(|server| server.id != status.answered_by);
                let mut is_referred = false;
                for server in others.filter(|server| !server.address.ip().is_unspecified()) {
                    is_referred |= begin(&mut asking, server.address);
                }
                if best.is_none() {
                    let timeout = if is_referred { REFERRAL_TIMEOUT } else { LEADER_PATIENCE };
                    deadline = deadline.min(Instant::now() + timeout);
                    best = Some((into_stale(status), codes));
                }
            }
            Ok((_, Err(why))) if best.is_none() && protocol::access::is_revoked_message(&why) => {
                return Err(why);
            }
            Ok((address, Err(why))) => _ = problems.insert(address, why),
            Err(_) => {}
        }
    }
    best.ok_or_else(|| match problems.is_empty() {
        true => format!("no metadata server answered within {} ms", patience.as_millis()),
        false => format!("no metadata server answered: {}", search::describe(&problems)),
    })
}

/// Marks a status that the leader has not confirmed: the cluster may have changed since, so no group counts as clean.
pub(crate) fn into_stale(mut status: ClusterStatus) -> ClusterStatus {
    let pools = status.pools.iter_mut().map(|pool| &mut pool.groups);
    for groups in pools.chain([&mut status.groups]).filter(|groups| !groups.is_empty()) {
        *groups = vec![("unknown".to_owned(), groups.iter().map(|(_, count)| count).sum())];
    }
    let warning = format!(
        "no leader answered, so this status may be stale: it is the last state known to metadata server {}",
        status.answered_by
    );
    status.warnings.insert(0, warning);
    status
}

/// Asks the leader to do something, whoever it is, again and again until it answers. For requests that may be
/// repeated. Must be called within a `LocalSet`.
///
/// # Errors
/// The leader says no, or nobody who leads answered within `patience`.
pub async fn ask_leader(
    endpoint: &Endpoint,
    addresses: &[SocketAddr],
    request: &MetaRequest,
    patience: Duration,
) -> Result<MetaReply, String> {
    let deadline = Instant::now() + patience.min(TIMEOUT_MAX);
    let ask = |server| async move {
        let link = search::open(endpoint, server).await?;
        let limit = CALL_PATIENCE.min(deadline.saturating_duration_since(Instant::now()));
        search::call(&link, request, limit).await.map_err(Miss::Unreachable)?.map_err(Miss::Answered)
    };
    search::find(|| endpoint.candidates(addresses), patience, ask).await.map_err(|failure| match failure {
        Failure::Refused(why) => why,
        Failure::TimedOut(_) => {
            format!("{}; 'zabfs status' says which servers are missing", failure.message(patience))
        }
    })
}

/// Gives a server that listens on every address the one at which it has answered.
fn located(mut status: ClusterStatus, address: SocketAddr) -> ClusterStatus {
    let own = status.metadata.iter_mut().find(|server| server.id == status.answered_by);
    own.filter(|own| own.address.ip().is_unspecified()).into_iter().for_each(|own| own.address = address);
    status
}
