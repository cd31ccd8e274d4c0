//! `zabfs machine set-address`, and a machine that follows its host name to a new IP address.

use super::cluster_file::{ServerEntry, list_first};
use super::{clones, service};
use crate::cluster::membership;
use crate::journal::Entry;
use crate::plan::{Catch as _, Facts, Plan, Procedure};
use protocol::MetadataServerId;
use protocol::meta::MetadataServers;
use protocol::transport::{Host, HostPort};
use std::net::IpAddr;

pub(crate) const DEFAULT_PORT: u16 = 7101;

/// The text for `machine.json`; `None` for an IP address.
pub(crate) fn name_of(host: &Host) -> Option<String> {
    let address = HostPort::new(host.clone(), 0);
    address.literal().is_none().then(|| address.to_string().trim_end_matches(":0").to_owned())
}

/// Those addresses of a host that this system has, the preferred one first.
pub(crate) fn own_addresses(facts: &Facts, host: &HostPort) -> Plan<Vec<IpAddr>> {
    let mut own = Vec::new();
    for ip in facts.resolve(host)?.iter().map(|address| address.ip()).filter(|ip| !ip.is_unspecified()) {
        own.extend(facts.is_own_address(ip)?.then_some(ip));
    }
    Ok(own)
}

/// Lists a metadata server first in `cluster.json`, and restarts this machine's servers so that they know it.
#[derive(Clone)]
pub(crate) struct Pointer {
    server: ServerEntry<HostPort>,
    restarts: u32,
}

impl Pointer {
    pub(crate) fn new(facts: &Facts, id: u32, address: HostPort) -> Plan<Self> {
        Ok(Self { server: ServerEntry { id, address }, restarts: facts.machine()?.restarts.wrapping_add(1) })
    }

    pub(crate) fn apply(&self, facts: &Facts) -> Plan {
        let server = self.server.clone();
        facts.update_listing(|entries| list_first(entries, server))?;
        facts.update_machine(|machine| machine.restarts = self.restarts)
    }
}

enum SetAddress {
    /// Of this machine.
    Own { ip: IpAddr, name: Option<String>, metadata: Option<Pointer> },
    /// Of a metadata server on another one.
    Other(Pointer),
}

pub(crate) fn begin(facts: &Facts, host: &Host, server: Option<u32>) -> Plan<Box<dyn Procedure>> {
    let machine = clones::original(facts)?;
    if let Some(id) = server {
        let listed = facts.cluster_file()?.metadata.iter().find(|entry| entry.id == id);
        let address = HostPort::new(host.clone(), listed.map_or(DEFAULT_PORT, |entry| entry.address.port()));
        return Ok(Box::new(SetAddress::Other(Pointer::new(facts, id, address)?)));
    }
    ensure!(
        machine.has_servers(),
        "a client needs no fixed address; --server ID names a metadata server that has moved"
    );
    let Some(&ip) = own_addresses(facts, &HostPort::new(host.clone(), 0))?.first() else {
        fail!("that is not an address of this machine; run this on the machine that has it")
    };
    let metadata = machine
        .metadata
        .as_ref()
        .map(|own| Pointer::new(facts, own.id, HostPort::new(host.clone(), own.listen.port())));
    Ok(Box::new(SetAddress::Own { ip, name: name_of(host), metadata: metadata.transpose()? }))
}

impl Procedure for SetAddress {
    fn describe(&self) -> String {
        "the address would be changed".into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new("address", "machine set-address", &()))
    }

    fn next(&self, facts: &Facts) -> Plan {
        let (ip, name, metadata) = match self {
            Self::Own { ip, name, metadata } => (*ip, name, metadata),
            Self::Other(pointer) => {
                pointer.apply(facts)?;
                return facts.done(format_args!(
                    "This machine looks for metadata server {} at its new address. Mount again what is mounted here.",
                    pointer.server.id
                ));
            }
        };
        facts.update_machine(|machine| {
            machine.address.clone_from(name);
            machine.set_ip(ip);
        })?;
        metadata.iter().try_for_each(|pointer| pointer.apply(facts))?;
        service::start(facts)?;
        let machine = facts.machine()?;
        let confirmed = machine
            .metadata
            .iter()
            .try_for_each(|own| membership::set_address(facts, MetadataServerId(own.id), own.listen));
        let status = confirmed.and_then(|()| service::until_all_serve(facts)).during(
            "the address is changed here, but the cluster has not confirmed it; run this command again",
        )?;
        facts.done(format_args!("The servers of {} listen on {ip}.", machine.name))?;
        match machine
            .metadata
            .as_ref()
            .filter(|_| status.metadata.iter().filter(|server| server.votes).count() == 1)
        {
            Some(own) => facts.done(format_args!(
                "On each machine that does not find it, run: zabfs machine set-address {ip} --server {}",
                own.id
            )),
            None => Ok(()),
        }
    }
}

/// Moves the servers if the machine has lost their IP address, and has one that its name resolves to.
pub(crate) fn follow_name(facts: &Facts) -> Plan {
    let machine = facts.machine()?;
    let Some(old) = machine.servers().next().map(|server| server.listen) else { return Ok(()) };
    if machine.address.is_none() || facts.is_own_address(old.ip())? {
        return Ok(());
    }
    // Debian maps a machine's own name to 127.0.1.1.
    let Some(ip) =
        own_addresses(facts, &machine.public_address(old))?.into_iter().find(|ip| !ip.is_loopback())
    else {
        return Ok(());
    };
    if let Some(own) = &machine.metadata {
        let entry = ServerEntry { id: own.id, address: machine.public_address(own.listen) };
        facts.update_listing(|entries| list_first(entries, entry))?;
    }
    facts.warn(format_args!(
        "the servers move from {} to {ip}, the new address of this machine's name",
        old.ip()
    ))?;
    facts.update_machine(|machine| machine.set_ip(ip))
}

/// Tells the cluster where the metadata server listens, if that has followed its name.
pub(crate) fn announce(facts: &Facts, servers: &MetadataServers) -> Plan {
    let machine = facts.machine()?;
    let Some(own) = machine.metadata.as_ref().filter(|_| machine.address.is_some()) else { return Ok(()) };
    let id = MetadataServerId(own.id);
    let has_moved =
        servers.members.iter().any(|member| member.id == id && member.address != Some(own.listen));
    // A clone has the same file. It lacks the address, or has one that its original has left.
    if has_moved && facts.is_own_address(own.listen.ip())? && clones::suspicion(facts)?.is_none() {
        membership::set_address(facts, id, own.listen)?;
    }
    Ok(())
}
