//! Whether the host in `mount -t zabfs HOST:/PATH` belongs to this machine's cluster.
//!
//! A line of fstab has to work while its host is down, and after it was retired. So hosts are remembered.

use crate::address::Seeds;
use crate::cluster_file::save_json;
use anyhow::{bail, ensure};
use futures_util::future::join_all;
use protocol::identity::{Identity, Role};
use protocol::transport::{Endpoint, Expect, HostPort, TransportError};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

const FILE: &str = "hosts.json";
/// The oldest are forgotten.
const HOSTS_MAX: usize = 1024;
/// For a known host, which may be down, and for another.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(1);
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(5);

fn known(dir: &Path) -> Vec<String> {
    serde_json::from_str(&protocol::text::read(&dir.join(FILE)).unwrap_or_default()).unwrap_or_default()
}

/// Does nothing for a user who may not write there.
pub(super) fn remember<'a>(dir: &Path, hosts: impl IntoIterator<Item = &'a HostPort>) {
    let Ok(_lock) = std::fs::File::open(dir).and_then(|dir| dir.lock().map(|()| dir)) else { return };
    let mut all = known(dir);
    let before = all.len();
    for host in hosts.into_iter().map(HostPort::to_string) {
        if !all.contains(&host) {
            all.push(host);
        }
    }
    if all.len() > before {
        _ = save_json(&&all[all.len().saturating_sub(HOSTS_MAX)..], &dir.join(FILE));
    }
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
    let (addresses, remembered) = (Seeds::resolve(named).addresses, dir.map(known).unwrap_or_default());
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
    dir.into_iter().for_each(|dir| remember(dir, named));
    Ok(())
}
