//! Telling a machine from a copy of it, which has the same certificates.

use super::Machine;
use crate::admin::Admin;
use anyhow::bail;
use futures_util::future::join_all;
use protocol::identity::Role;
use protocol::transport::{Expect, is_own_address};
use std::time::Duration;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const CURE: &str = "'zabfs leave --force' lets a clone join anew, and changes nothing in the cluster";

pub(super) fn system_id() -> Option<String> {
    let text = std::fs::read_to_string("/etc/machine-id").ok()?;
    Some(text.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Whether the machine was set up on another system.
fn is_copied(machine: &Machine) -> bool {
    machine.system_id.as_ref().zip(system_id()).is_some_and(|(then, now)| *then != now)
}

/// Fails if one of the machine's servers answers at an address that this system does not have, or if the system is another.
pub(super) async fn check_original(machine: &Machine) -> anyhow::Result<()> {
    let servers = machine.metadata.iter().map(|server| (Role::Metadata, server));
    let servers = servers.chain(machine.disks().map(|disk| (Role::Data, disk)));
    let probes =
        servers.filter(|(_, server)| !is_own_address(server.listen.ip())).map(async |(role, server)| {
            let endpoint = Admin::new(&machine.client()).ok()?.endpoint;
            let connecting = endpoint.connect(server.listen, Expect::server(role, server.id));
            tokio::time::timeout(PROBE_TIMEOUT, connecting).await.ok()?.ok().map(|_| server.listen.ip())
        });
    match join_all(probes).await.into_iter().flatten().next() {
        Some(ip) => bail!("this is a clone of {}, which runs at {ip}; {CURE}", machine.name),
        None if is_copied(machine) => bail!(
            "this may be a clone: {} has joined on a system with another /etc/machine-id; {CURE}. If it is the only one, delete \"system_id\" in machine.json",
            machine.name
        ),
        None => Ok(()),
    }
}
