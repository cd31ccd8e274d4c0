//! `zabfs machine set-address`.

use super::Here;
use crate::cluster_file::ServerEntry;
use crate::machine::serve::wait_until_serving;
use crate::machine::{LISTED_MAX, Machine};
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
    /// The new IP address, or a host name for it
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
        let found = HostPort::new(self.address, 0).resolve_blocking()?;
        let ip = found.iter().map(SocketAddr::ip).find(|ip| !ip.is_unspecified() && is_own_address(*ip));
        let ip = ip.context("that is not an address of this machine; run this on the machine that has it")?;
        machine.update(|machine| {
            machine.metadata.iter_mut().for_each(|server| server.listen.set_ip(ip));
            machine.change_disks(|disks| disks.iter_mut().for_each(|disk| disk.listen.set_ip(ip)));
        })?;
        if let Some(own) = machine.metadata.clone() {
            point_to(&mut machine, ServerEntry { id: own.id, address: own.listen.into() })?;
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
    machine.change_cluster_file(|entries| {
        entries.retain(|entry| entry.id != server.id && entry.address != server.address);
        entries.insert(0, server);
        entries.truncate(LISTED_MAX);
    })?;
    machine.update(|machine| machine.restarts = machine.restarts.wrapping_add(1))
}
