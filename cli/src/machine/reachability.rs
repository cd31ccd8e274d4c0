//! Whether other machines reach a new data server's port. A firewall lets its own calls out in any case.

use super::{Machine, Server};
use crate::address::Seeds;
use anyhow::ensure;
use fs_client::meta::access::ask_server;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use protocol::identity::{Identity, Roles};
use protocol::transport::{Endpoint, TransportConfig, is_own_address};
use protocol::{access, fleet};
use std::sync::Arc;

/// Listens in the server's place, and has the metadata servers call back. Older ones do not, and then it passes.
pub(super) async fn check(machine: &Machine, disk: &Server) -> anyhow::Result<()> {
    let config = TransportConfig { accept_roles: Roles::ALL, ..TransportConfig::default() };
    // Otherwise the server runs already.
    let Ok(endpoint) = Endpoint::bind(disk.listen, Arc::new(Identity::load(&disk.identity_dir())?), config)
    else {
        return Ok(());
    };
    let mut callers = Seeds::resolve(&machine.cluster_file()?.metadata_addresses()).addresses;
    if callers.iter().any(|caller| !is_own_address(caller.ip())) {
        callers.retain(|caller| !is_own_address(caller.ip()));
    }
    let (request, mut is_closed) = (access::Request::Fleet(fleet::Request::CallBack), false);
    let mut calls: FuturesUnordered<_> =
        callers.iter().map(|caller| ask_server(&endpoint, *caller, &request)).collect();
    while let Some(answer) = calls.next().await {
        match answer {
            Ok(Ok(access::Reply::Fleet(fleet::Reply::Reached(true)))) => return Ok(()),
            Ok(Ok(_)) => is_closed = true,
            _ => {}
        }
    }
    ensure!(
        !is_closed,
        "other machines cannot reach {}, so it gets no data; let UDP port {} through the firewall, and run this again",
        disk.listen,
        disk.listen.port()
    );
    Ok(())
}
