//! `zabfs machine set-address`.

use super::Here;
use crate::cluster_file::ServerEntry;
use crate::machine::serve::wait_until_serving;
use crate::machine::{Machine, naming};
use crate::{metadata_command, runtime};
use anyhow::{Context as _, ensure};
use clap::Args;
use protocol::MetadataServerId;
use protocol::transport::{Host, HostPort, is_own_address};
use std::net::SocketAddr;

#[derive(Debug, Args)]
pub(crate) struct AddressCommand {
    #[command(flatten)]
    here: Here,
    /// The new IP address, or a host name, which the machine follows from now on
    address: Host,
    /// It is the address of this metadata server on another machine. For a machine that reaches none of the others
    #[arg(long, value_name = "ID")]
    server: Option<u32>,
}

impl AddressCommand {
    /// It may be run again after a failure.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let mut machine = self.here.open()?;
        if let Some(id) = self.server {
            let listed = machine.cluster_file()?.metadata;
            let port = listed.iter().find(|entry| entry.id == id).map_or(7101, |entry| entry.address.port());
            point_to(&mut machine, ServerEntry { id, address: HostPort::new(self.address, port) })?;
            println!(
                "This machine looks for metadata server {id} at its new address. Mount again what is mounted here."
            );
            return Ok(());
        }
        ensure!(
            machine.has_servers(),
            "a client needs no fixed address; --server ID names a metadata server that has moved"
        );
        let name = naming::name_of(&self.address);
        let found = HostPort::new(self.address, 0).resolve_blocking()?;
        let ip = found.iter().map(SocketAddr::ip).find(|ip| !ip.is_unspecified() && is_own_address(*ip));
        let ip = ip.context("that is not an address of this machine; run this on the machine that has it")?;
        machine.update(|machine| {
            machine.address = name;
            machine.set_ip(ip);
        })?;
        if let Some(own) = machine.metadata.clone() {
            let address = machine.public_address(own.listen);
            point_to(&mut machine, ServerEntry { id: own.id, address })?;
        }
        super::start(&machine)?;
        let again =
            "the address is changed here, but the cluster has not confirmed it; run this command again";
        if let Some(own) = &machine.metadata {
            runtime::block_on_local(metadata_command::ensure_address(
                &machine.client(),
                MetadataServerId(own.id),
                own.listen,
            ))
            .context(again)?;
        }
        let status = wait_until_serving(&machine).context(again)?;
        println!("The servers of {} listen on {ip}.", machine.name);
        if let (Some(own), [_]) =
            (&machine.metadata, &status.metadata.iter().filter(|server| server.votes).collect::<Vec<_>>()[..])
        {
            println!(
                "On each machine that does not find it, run: zabfs machine set-address {ip} --server {}",
                own.id
            );
        }
        Ok(())
    }
}

/// Lists a metadata server first in `cluster.json`, and restarts this machine's servers so that they know it.
pub(super) fn point_to(machine: &mut Machine, server: ServerEntry<HostPort>) -> anyhow::Result<()> {
    machine.change_cluster_file(|entries| naming::list_first(entries, server))?;
    machine.update(|machine| machine.restarts = machine.restarts.wrapping_add(1))
}
