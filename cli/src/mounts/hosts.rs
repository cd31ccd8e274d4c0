//! Whether the host in `mount -t zabfs HOST:/PATH` belongs to this machine's cluster.
//!
//! A line of fstab has to work while its host is down, and after it was retired. So hosts are remembered.

use crate::address::Seeds;
use crate::procedure::local_machine;
use anyhow::{bail, ensure};
use futures_util::future::join_all;
use protocol::identity::{Identity, Role};
use protocol::transport::{Endpoint, Expect, HostPort, TransportError};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// For a known host, which may be down, and for another.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(1);
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The hosts that are remembered in `dir`, after these are added.
async fn known(dir: Option<&Path>, seen: &[HostPort]) -> anyhow::Result<Vec<String>> {
    let Some(dir) = dir else { return Ok(Vec::new()) };
    Ok(local_machine(dir)?.hosts(seen).await?)
}

enum Answer {
    Ours,
    Foreign(String),
    Silent,
}

async fn probe(endpoint: &Endpoint, address: SocketAddr, role: Role, timeout: Duration) -> Answer {
    match tokio::time::timeout(timeout, endpoint.connect(address, Expect::role(role))).await {
        Ok(Ok(_)) => Answer::Ours,
        Ok(Err(error @ TransportError::Refused { .. })) if error.to_string().contains("cluster") => {
            Answer::Foreign(error.to_string())
        }
        // It has been verified, and refuses this side. The mount says why.
        Ok(Err(TransportError::RefusedByPeer { .. })) => Answer::Ours,
        _ => Answer::Silent,
    }
}

/// Fails unless one of `named` is known or answers as a server of the cluster, and none belongs to another. `listed` are the
/// cluster file's addresses.
pub(crate) async fn check(
    dir: Option<&Path>,
    identity: &Path,
    listed: &[SocketAddr],
    named: &[HostPort],
) -> anyhow::Result<()> {
    let (addresses, remembered) = (Seeds::resolve(named).addresses, known(dir, &[]).await?);
    let is_listed = |address: &SocketAddr| {
        listed.iter().any(|one| one.ip() == address.ip()) || remembered.contains(&address.to_string())
    };
    let is_known =
        addresses.iter().any(is_listed) || named.iter().any(|host| remembered.contains(&host.to_string()));
    let endpoint = fs_client::mount::bind(&addresses, Identity::load(identity)?)?;
    let timeout = if is_known { KNOWN_TIMEOUT } else { UNKNOWN_TIMEOUT };
    let mut answers =
        join_all(addresses.iter().map(|address| probe(&endpoint, *address, Role::Metadata, timeout))).await;
    if !is_known && answers.iter().all(|answer| matches!(answer, Answer::Silent)) {
        let data =
            addresses.iter().map(|address| SocketAddr::new(address.ip(), address.port().saturating_add(100)));
        answers = join_all(data.map(|address| probe(&endpoint, address, Role::Data, KNOWN_TIMEOUT))).await;
    }
    endpoint.close("the host is checked");
    let (cluster, shown) =
        (endpoint.me().cluster, named.iter().map(HostPort::to_string).collect::<Vec<_>>().join(", "));
    if let Some(Answer::Foreign(why)) = answers.iter().find(|answer| matches!(answer, Answer::Foreign(_))) {
        bail!(
            "{shown} belongs to another cluster than this machine's, {cluster} ({why}); join that one with another --dir, and set ZABFS_DIR"
        );
    }
    ensure!(
        is_known || answers.iter().any(|answer| matches!(answer, Answer::Ours)),
        "{shown} does not answer, and is not known as a server of this machine's cluster {cluster}; 'zabfs metadata list' shows its servers"
    );
    known(dir, named).await.map(drop)
}
