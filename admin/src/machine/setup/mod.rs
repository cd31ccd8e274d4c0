//! Setting a machine up. This file has what `bootstrap`, `join` and a restore on a new system share.

pub(crate) mod bootstrap;
pub(crate) mod join;
mod rejoin;

use super::address::{name_of, own_addresses};
use super::certificates::{Key, check_unused};
use super::clones;
use super::cluster_file::{ClusterFile, ServerEntry};
use super::disks::{add, check_disk};
use super::state::{CLUSTER_FILE, JOINING, Machine, Server};
use crate::command::Site;
use crate::env::Credentials;
use crate::plan::{Catch as _, Facts, Plan, action};
use protocol::access::{Holder, check_machine_name};
use protocol::identity::{PeerIdentity, Role};
use protocol::text::escape_path;
use protocol::transport::{Host, HostPort};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// The key of a setup's journal entry.
const KEY: &str = "setup";

/// A path in the directory of the unfinished setup.
pub(crate) fn pending(facts: &Facts, name: &str) -> Plan<PathBuf> {
    Ok(facts.dir()?.join(JOINING).join(name))
}

/// The key for the machine's first certificate of a role.
pub(crate) fn key(facts: &Facts, role: Role) -> Plan<Key<'_>> {
    Key::at(facts, &pending(facts, &format!("{role}.key"))?)
}

/// Deletes the spare keys. Older releases count the setup as complete from here on.
pub(crate) fn finish(facts: &Facts) -> Plan {
    facts.once(action::delete(&facts.dir()?.join(JOINING))).copied()
}

fn host_name(facts: &Facts) -> Plan<&str> {
    Ok(facts.text(Path::new("/proc/sys/kernel/hostname"))?.unwrap_or_default().trim())
}

fn default_gateway(facts: &Facts) -> Plan<Option<Ipv4Addr>> {
    let mut routes = facts.text(Path::new("/proc/net/route"))?.unwrap_or_default().lines();
    Ok(routes.find_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [_, "00000000", gateway, ..] if gateway != "00000000" => {
            Some(u32::from_be(u32::from_str_radix(gateway, 16).ok()?).into())
        }
        _ => None,
    }))
}

/// What a machine is made of.
pub(crate) struct Parts<'a> {
    pub(crate) name: &'a str,
    /// `None` for a client.
    pub(crate) ip: Option<IpAddr>,
    pub(crate) certificates: Vec<(&'a Holder, Credentials)>,
    /// The metadata servers for `cluster.json`.
    pub(crate) servers: Vec<ServerEntry<HostPort>>,
    /// As in [`Machine`].
    pub(crate) superseded: Vec<SocketAddr>,
}

impl Site {
    /// Refuses a directory that belongs to a cluster, unless its setup is unfinished or `is_recorded` in the journal. Returns the
    /// machine if an earlier attempt got as far as writing it.
    pub(crate) fn check<'a>(&self, facts: &'a Facts, is_recorded: bool) -> Plan<Option<&'a Machine>> {
        let (dir, machine) = (facts.dir()?, facts.machine_if_any()?);
        if !is_recorded && !facts.exists(&dir.join(JOINING))? {
            let shown = escape_path(dir);
            if machine.is_some() {
                clones::original(facts)?;
                fail!(
                    "this machine has joined a cluster already, see {shown}; 'zabfs disk add' adds a disk, and 'zabfs leave' lets it \
                     join anew, also if it was revoked. To renew the certificate on a disk, mount that first"
                );
            }
            ensure!(
                !facts.exists(&dir.join(CLUSTER_FILE))?,
                "{shown} belongs to a cluster already; choose another --dir"
            );
        }
        let mut paths = std::collections::BTreeSet::new();
        for disk in &self.disks {
            ensure!(
                paths.insert(check_disk(facts, disk).during("cannot use --disk")?),
                "--disk {} is given twice",
                escape_path(disk)
            );
        }
        Ok(machine)
    }

    pub(crate) fn machine_name(&self, facts: &Facts) -> Plan<String> {
        let name = self.name.as_deref().unwrap_or(host_name(facts)?.split('.').next().unwrap_or_default());
        check_machine_name(name).map_err(|why| format!("{why}; give one with --name"))?;
        Ok(name.to_owned())
    }

    /// The IP address to listen on, and the host name that led to it. `peer` is a server that this machine has reached.
    pub(crate) fn own_address(
        &self,
        facts: &Facts,
        peer: Option<SocketAddr>,
    ) -> Plan<(IpAddr, Option<Host>)> {
        let own = |host: &Host| own_addresses(facts, &HostPort::new(host.clone(), 0));
        if let Some(host) = &self.address {
            let Some(&ip) = own(host)?.first() else { fail!("--address is not an address of this machine") };
            return Ok((ip, Some(host.clone())));
        }
        // Debian maps a machine's own name to 127.0.1.1.
        if let (None, Ok(host)) = (peer, host_name(facts)?.parse())
            && let Some(&ip) = own(&host).caught()?.unwrap_or_default().first().filter(|ip| !ip.is_loopback())
        {
            return Ok((ip, Some(host)));
        }
        let peer = peer.or(default_gateway(facts)?.map(|gateway| (gateway, 1).into()));
        match peer.map(|peer| facts.source_address(peer)).transpose()?.flatten() {
            Some(ip) => Ok((ip, None)),
            None => fail!(
                "cannot find out at which address other machines reach this one; give it with --address"
            ),
        }
    }

    /// Where data servers' directories go.
    pub(crate) fn all_disks(&self) -> &[PathBuf] {
        if self.disks.is_empty() { std::slice::from_ref(&self.state) } else { &self.disks }
    }

    pub(crate) fn port(&self, role: Role) -> u16 {
        self.base_port.saturating_add(if role == Role::Metadata { 1 } else { 101 })
    }

    /// Writes the certificates and the machine's files. Nothing is written unless the directories and ports are free.
    pub(crate) fn install(&self, facts: &Facts, mut parts: Parts<'_>) -> Plan {
        let Some((_, first)) = parts.certificates.first() else {
            fail!("the cluster has issued no certificate")
        };
        let cluster = PeerIdentity::from_pem(&first.authority)?.cluster.to_string();
        let mut machine = Machine {
            dir: facts.dir()?.clone(),
            name: parts.name.to_owned(),
            address: self.address.as_ref().and_then(name_of),
            system_id: clones::system_id(facts)?.map(str::to_owned),
            superseded: parts.superseded,
            ..Machine::default()
        };
        let mut places = Vec::new();
        for (holder, credentials) in parts.certificates {
            let tls = match holder.role {
                Some(role @ Role::Metadata) => {
                    machine.metadata.insert(self.server(facts, role, holder.id, parts.ip)?).identity_dir()
                }
                Some(role @ Role::Data) => {
                    machine.data.insert(self.server(facts, role, holder.id, parts.ip)?).identity_dir()
                }
                Some(role) => machine.user_identity_dir(role),
                None => fail!("a certificate has no role"),
            };
            check_unused(facts, &tls, &cluster, holder)?;
            places.push((tls, credentials));
        }
        places
            .into_iter()
            .try_for_each(|(tls, credentials)| facts.once(action::install(&tls, credentials)).copied())?;
        for own in machine.metadata.iter().filter(|_| machine.address.is_some()) {
            let listed = parts.servers.iter_mut().filter(|entry| entry.id == own.id);
            listed.for_each(|entry| entry.address = machine.public_address(own.listen));
        }
        facts.correct(action::create_machine(
            machine,
            ClusterFile { cluster, pool_size: 1, metadata: parts.servers, data: Vec::new() },
        ))
    }

    fn server(&self, facts: &Facts, role: Role, id: u32, ip: Option<IpAddr>) -> Plan<Server> {
        let Some(listen) = ip.map(|ip| SocketAddr::new(ip, self.port(role))) else {
            fail!("a server needs an address")
        };
        facts.probe_port(listen).during(format_args!(
            "cannot listen on {listen}; stop this machine's earlier servers ('systemctl stop zabfs'), or choose another --base-port"
        ))?;
        let base = if role == Role::Metadata { &self.state } else { &self.all_disks()[0] };
        Ok(Server { id, dir: facts.absolute(&base.join(format!("{role}-{id}")))?.clone(), listen })
    }

    /// Adds the disks after the first, once the machine serves.
    fn add_further_disks(&self, facts: &Facts) -> Plan {
        let has_disks = facts.machine()?.data.is_some();
        self.disks
            .iter()
            .skip(1)
            .filter(|_| has_disks)
            .try_for_each(|disk| add::add(facts, disk, None, false).map(drop))
    }
}
