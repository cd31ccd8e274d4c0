//! What `bootstrap` and `join` share: where things go, the machine's name and address, and its keys.

use super::commands::{self, check_disk};
use super::{CLUSTER_FILE, DEFAULT_DIR, Machine, Server, clones, naming};
use crate::cluster_file::ClusterFile;
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use protocol::access::{Holder, check_machine_name};
use protocol::identity::{PeerIdentity, PendingKey, Role};
use protocol::text::escape_path;
use protocol::transport::{Host, HostPort, is_own_address};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

#[derive(Debug, Args)]
pub(super) struct MachineFlags {
    /// Where this machine's configuration and client certificates go
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    pub(super) dir: PathBuf,
    /// Where the metadata server's directory goes
    #[arg(long, value_name = "DIR", default_value = "/var/lib/zabfs")]
    state: PathBuf,
    /// Where a data server's directory goes; repeat it for each disk [default: that of --state]
    #[arg(long, value_name = "DIR")]
    pub(super) disk: Vec<PathBuf>,
    /// This machine's name; replicas go to machines of different names [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// The host name or IP address at which the other machines reach this one; a name is followed to a new address
    /// [default: found out]
    #[arg(long, value_name = "HOST")]
    address: Option<Host>,
    /// The metadata server listens on this UDP port + 1, the data servers from this port + 101 on
    #[arg(long, default_value_t = 7100, value_parser = clap::value_parser!(u16).range(1..=55_000))]
    base_port: u16,
    /// Run the servers here until SIGTERM or SIGINT, instead of under systemd
    #[arg(long, short)]
    pub(super) foreground: bool,
}

impl MachineFlags {
    /// Holds the keys, and the authority during a bootstrap. It exists until the setup is complete.
    pub(super) fn pending_dir(&self) -> PathBuf {
        self.dir.join("joining")
    }

    /// Refuses a directory that belongs to a cluster. Returns the machine if an earlier attempt got as far as writing it.
    pub(super) fn begin(&self) -> anyhow::Result<Option<Machine>> {
        let (shown, machine) = (escape_path(&self.dir), Machine::load(&self.dir)?);
        if !self.pending_dir().exists() {
            if let Some(machine) = &machine {
                crate::runtime::block_on_local(clones::check_original(machine))?;
            }
            ensure!(
                machine.is_none(),
                "this machine has joined a cluster already, see {shown}; 'zabfs disk add' adds a disk, and 'zabfs leave' \
                 lets it join anew, also if it was revoked"
            );
            ensure!(
                !self.dir.join(CLUSTER_FILE).exists(),
                "{shown} belongs to a cluster already; choose another --dir"
            );
        }
        let mut disks = std::collections::BTreeSet::new();
        for disk in &self.disk {
            ensure!(
                disks.insert(check_disk(disk).context("cannot use --disk")?),
                "--disk {} is given twice",
                escape_path(disk)
            );
        }
        std::fs::create_dir_all(&self.dir).with_context(|| format!("cannot make {shown}"))?;
        Ok(machine)
    }

    pub(super) fn finish(&self) -> anyhow::Result<()> {
        let dir = self.pending_dir();
        std::fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", escape_path(&dir)))
    }

    pub(super) fn key(&self, role: Role) -> anyhow::Result<PendingKey> {
        Ok(PendingKey::open(&self.pending_dir().join(format!("{role}.key")))?)
    }

    pub(super) fn name(&self) -> anyhow::Result<String> {
        let short = || host_name().split('.').next().unwrap_or_default().to_owned();
        let name = self.name.clone().unwrap_or_else(short);
        check_machine_name(&name).map_err(|why| anyhow!("{why}; give one with --name"))?;
        Ok(name)
    }

    /// The IP address to listen on, and the host name that led to it. `peer` is a server that this machine has reached.
    pub(super) fn own_address(&self, peer: Option<SocketAddr>) -> anyhow::Result<(IpAddr, Option<Host>)> {
        let own = |host: &Host| {
            let found = HostPort::new(host.clone(), 0).resolve_blocking()?;
            anyhow::Ok(
                found.iter().map(SocketAddr::ip).find(|ip| !ip.is_unspecified() && is_own_address(*ip)),
            )
        };
        if let Some(host) = &self.address {
            return Ok((
                own(host)?.context("--address is not an address of this machine")?,
                Some(host.clone()),
            ));
        }
        // Debian maps a machine's own name to 127.0.1.1.
        let named = host_name()
            .parse()
            .ok()
            .and_then(|host| Some((own(&host).ok().flatten().filter(|ip| !ip.is_loopback())?, Some(host))));
        let routed = |to: SocketAddr| Some((source_address(to)?, None));
        let found = match peer {
            Some(peer) => routed(peer),
            None => named.or_else(|| routed((default_gateway()?, 1).into())),
        };
        found
            .context("cannot find out at which address other machines reach this one; give it with --address")
    }

    /// Writes the certificates and both files. Nothing is written unless the directories and ports are free.
    pub(super) fn install(
        &self,
        (name, ip): (&str, Option<IpAddr>),
        ca: &str,
        certificates: &[(Holder, String)],
        cluster: &ClusterFile<HostPort>,
    ) -> anyhow::Result<Machine> {
        let server = |role: Role, base: &Path| {
            let Some((holder, _)) = certificates.iter().find(|(holder, _)| holder.role == Some(role)) else {
                return anyhow::Ok(None);
            };
            let listen = SocketAddr::new(ip.context("a server needs an address")?, self.port(role));
            UdpSocket::bind(listen)
                .with_context(|| format!("cannot listen on {listen}; stop this machine's earlier servers ('systemctl stop zabfs'), or choose another --base-port"))?;
            let dir = std::path::absolute(base.join(format!("{role}-{}", holder.id)))?;
            Ok(Some(Server { id: holder.id, dir, listen }))
        };
        let machine = Machine {
            dir: std::path::absolute(&self.dir)?,
            name: name.to_owned(),
            address: self.address.as_ref().and_then(naming::name_of),
            metadata: server(Role::Metadata, &self.state)?,
            data: server(Role::Data, self.disk.first().unwrap_or(&self.state))?,
            system_id: clones::system_id(),
            ..Machine::default()
        };
        let mut places = Vec::new();
        for (holder, certificate) in certificates {
            let role = holder.role.context("a certificate has no role")?;
            let dir = machine.identity_dir(role).context("a certificate has no server")?;
            check_unused(&dir, &cluster.cluster, holder)?;
            places.push((role, certificate, dir));
        }
        for (role, certificate, dir) in places {
            self.key(role)?.install(ca, certificate, &dir)?;
        }
        let mut cluster = cluster.clone();
        if let Some(own) = machine.metadata.as_ref().filter(|_| machine.address.is_some()) {
            let listed = cluster.metadata.iter_mut().filter(|entry| entry.id == own.id);
            listed.for_each(|entry| entry.address = machine.public_address(own.listen));
        }
        cluster.save(&self.dir.join(CLUSTER_FILE))?;
        machine.save()?;
        Ok(machine)
    }

    /// Adds the disks after the first, once the machine serves.
    pub(super) fn add_further_disks(&self) -> anyhow::Result<Machine> {
        let mut machine = Machine::open(&self.dir)?;
        for disk in self.disk.iter().skip(1).filter(|_| machine.data.is_some()).collect::<Vec<_>>() {
            commands::add_disk(&mut machine, disk, None, false)?;
        }
        Ok(machine)
    }

    /// Where data servers' directories go.
    pub(super) fn disks(&self) -> &[PathBuf] {
        if self.disk.is_empty() { std::slice::from_ref(&self.state) } else { &self.disk }
    }

    pub(super) fn port(&self, role: Role) -> u16 {
        self.base_port + if role == Role::Metadata { 1 } else { 101 }
    }
}

/// The directory above `tls` may hold only what an interrupted attempt has left: it may be another cluster's only copy.
pub(super) fn check_unused(tls: &Path, cluster: &str, holder: &Holder) -> anyhow::Result<()> {
    let home = tls.parent().unwrap_or(tls);
    let has_more = std::fs::read_dir(home).into_iter().flatten().flatten().any(|entry| entry.path() != tls);
    let is_anothers = PeerIdentity::of_directory(tls).is_ok_and(|old| {
        old.is_some_and(|old| old.cluster.to_string() != cluster || old.name != holder.name)
    });
    if has_more || is_anothers {
        bail!(
            "{} is in use; move it away, or choose another directory, and run this again. To go on with its cluster, see \
             'zabfs join' and 'zabfs machine restore'",
            escape_path(home)
        );
    }
    Ok(())
}

pub(crate) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

/// Asks the routing table; no packet is sent.
fn source_address(to: SocketAddr) -> Option<IpAddr> {
    let any: SocketAddr = if to.is_ipv6() { ([0_u16; 8], 0).into() } else { ([0_u8; 4], 0).into() };
    let socket = UdpSocket::bind(any).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

fn default_gateway() -> Option<Ipv4Addr> {
    let routes = std::fs::read_to_string("/proc/net/route").ok()?;
    routes.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, "00000000", gateway, ..] if gateway != "00000000" => {
            Some(u32::from_be(u32::from_str_radix(gateway, 16).ok()?).into())
        }
        _ => None,
    })
}
