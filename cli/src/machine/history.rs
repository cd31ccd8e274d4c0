//! The newest metadata that a machine has seen ([`protocol::history`]).

use super::{Machine, Server};
use fs_client::meta::access::ask_server;
use protocol::history::{Mark, Memory, Standing};
use protocol::identity::{PeerIdentity, Role};
use protocol::transport::Endpoint;
use protocol::{access, fleet};
use std::net::SocketAddr;
use std::time::Duration;

/// For a server that may be gone.
const TIMEOUT: Duration = Duration::from_secs(2);

/// With any of its certificates, or in a restore.
pub(super) fn seen(machine: &Machine) -> Mark {
    let marks = machine.identity_dirs().into_iter().map(|dir| Memory::beside_certificate(&dir).get());
    marks.chain(machine.metadata.iter().map(last_restore)).max().unwrap_or_default()
}

/// The beginning of the last generation that was restored into this server's directory.
pub(super) fn last_restore(server: &Server) -> Mark {
    let found = PeerIdentity::of_directory(&server.identity_dir()).ok().flatten();
    found.map(|identity| Memory::open(&server.dir, identity.cluster).get()).unwrap_or_default()
}

/// Gives an accepted leader's mark to the machine's commands and mounts.
pub(super) fn remember(machine: &Machine, mark: Mark) {
    for dir in [Role::Admin, Role::Client].into_iter().filter_map(|role| machine.identity_dir(role)) {
        Memory::beside_certificate(&dir).note(mark);
    }
}

/// Shows a server the mark. `None` unless it leads, and knows of marks.
pub(super) async fn compare(endpoint: &Endpoint, server: SocketAddr, seen: Mark) -> Option<Standing> {
    let request = access::Request::Fleet(fleet::Request::History(seen));
    match tokio::time::timeout(TIMEOUT, ask_server(endpoint, server, &request)).await {
        Ok(Ok(Ok(access::Reply::Fleet(fleet::Reply::History(standing))))) => Some(standing),
        _ => None,
    }
}
