//! A machine whose address was given as a host name follows that name to a new IP address.

use super::{LISTED_MAX, Machine};
use crate::cluster_file::ServerEntry;
use crate::metadata_command;
use protocol::MetadataServerId;
use protocol::meta::MetadataServers;
use protocol::transport::{Host, HostPort, is_own_address};
use std::net::{IpAddr, SocketAddr};

/// The text for `machine.json`; `None` for an IP address.
pub(super) fn name_of(host: &Host) -> Option<String> {
    let address = HostPort::new(host.clone(), 0);
    address.literal().is_none().then(|| address.to_string().trim_end_matches(":0").to_owned())
}

impl Machine {
    /// The address of one of its servers for `cluster.json`: by name, if the machine has one.
    pub(super) fn public_address(&self, listen: SocketAddr) -> HostPort {
        let host = self.address.as_ref().and_then(|name| name.parse().ok());
        host.map_or(listen.into(), |host| HostPort::new(host, listen.port()))
    }

    /// Moves all its servers to `ip`.
    pub(super) fn set_ip(&mut self, ip: IpAddr) {
        self.metadata.iter_mut().for_each(|server| server.listen.set_ip(ip));
        self.change_disks(|disks| disks.iter_mut().for_each(|disk| disk.listen.set_ip(ip)));
    }
}

/// Moves the servers if the machine has lost their IP address, and has one that its name resolves to. Blocks.
pub(super) fn follow_name(machine: &mut Machine) -> anyhow::Result<()> {
    let Some(old) = machine.servers().next().map(|server| server.listen) else { return Ok(()) };
    if machine.address.is_none() || is_own_address(old.ip()) {
        return Ok(());
    }
    let found = machine.public_address(old).resolve_blocking()?;
    // Debian maps a machine's own name to 127.0.1.1.
    let is_usable = |ip: &IpAddr| !ip.is_unspecified() && !ip.is_loopback() && is_own_address(*ip);
    let Some(ip) = found.iter().map(SocketAddr::ip).find(is_usable) else { return Ok(()) };
    if let Some(own) = &machine.metadata {
        let entry = ServerEntry { id: own.id, address: machine.public_address(own.listen) };
        machine.change_cluster_file(|entries| list_first(entries, entry))?;
    }
    tracing::warn!("the servers move from {} to {ip}, the new address of this machine's name", old.ip());
    machine.update(|machine| machine.set_ip(ip))
}

pub(super) fn list_first(entries: &mut Vec<ServerEntry<HostPort>>, server: ServerEntry<HostPort>) {
    entries.retain(|entry| entry.id != server.id && entry.address != server.address);
    entries.insert(0, server);
    entries.truncate(LISTED_MAX);
}

/// Tells the cluster where the metadata server listens, if that has followed its name.
pub(super) async fn announce(machine: &Machine, servers: &MetadataServers) -> anyhow::Result<()> {
    let Some(own) = machine.metadata.as_ref().filter(|_| machine.address.is_some()) else { return Ok(()) };
    let (id, listen) = (MetadataServerId(own.id), own.listen);
    let has_moved = servers.members.iter().any(|member| member.id == id && member.address != Some(listen));
    // A clone of this machine has the same file, but not the address.
    if has_moved && is_own_address(listen.ip()) {
        metadata_command::ensure_address(&machine.client(), id, listen).await?;
    }
    Ok(())
}
