//! A machine that `zabfs bootstrap` or `zabfs join` has set up.
//!
//! ```text
//! DIR/machine.json             its name and its servers
//! DIR/cluster.json             the metadata servers, kept up to date
//! DIR/settings.json            the cluster's settings, likewise
//! DIR/hosts.json               the hosts that have been seen to belong to the cluster
//! DIR/client/tls  admin/tls    certificates
//! DIR/joining/                 keys that wait for certificates; present until the setup is complete
//! DIR/locks/                   by which commands and `zabfs serve` take turns
//! STATE/metadata-N  DISK/data-N
//! ```

mod backups;
mod bootstrap;
mod clones;
mod commands;
mod flags;
mod history;
pub(crate) mod hosts;
mod install;
mod join;
mod naming;
mod reachability;
mod rejoin;
mod replace;
mod serve;
mod shutdown;
mod stores;
pub(crate) mod systemd;
pub(crate) mod upkeep;

pub(crate) use bootstrap::BootstrapCommand;
pub(crate) use commands::{DiskCommand, LeaveCommand, MachineCommand, forecast};
pub(crate) use flags::host_name;
pub(crate) use join::JoinCommand;
pub(crate) use serve::ServeCommand;
pub(crate) use shutdown::ClusterCommand;
pub(crate) use systemd::has_systemd;

use crate::client_arguments::ClientArguments;
use crate::cluster_file::{ClusterFile, ServerEntry, read_json, save_json};
use anyhow::Context as _;
use protocol::identity::Role;
use protocol::meta::MetadataServers;
use protocol::settings::Values;
use protocol::text::{self, escape_path};
use protocol::transport::HostPort;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Where commands look for the cluster if they are given none.
pub(crate) const DEFAULT_DIR: &str = "/etc/zabfs";
const MACHINE_FILE: &str = "machine.json";
const SETTINGS_FILE: &str = "settings.json";
pub(crate) const CLUSTER_FILE: &str = "cluster.json";
/// A metadata server accepts a cluster file with seven, itself included.
const LISTED_MAX: usize = 6;

/// One server of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Server {
    id: u32,
    dir: PathBuf,
    listen: SocketAddr,
}

impl Server {
    fn identity_dir(&self) -> PathBuf {
        self.dir.join("tls")
    }

    fn mountpoint(&self) -> &Path {
        self.dir.parent().unwrap_or(&self.dir)
    }

    /// False while its disk is not mounted, or dead.
    fn is_present(&self) -> bool {
        self.identity_dir().join("cert.pem").exists()
    }
}

/// How far a metadata server has come in following a restore on another machine. It does not run meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Following {
    /// For a leader that does not count it as a member.
    Waiting,
    /// Its old state is set aside, and it has to become a member.
    Entering,
}

/// `machine.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Machine {
    /// The directory of the file, absolute.
    #[serde(skip)]
    dir: PathBuf,
    name: String,
    /// The host name that was given as its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    metadata: Option<Server>,
    /// The first disk. Release 0.1.1 reads only this one.
    data: Option<Server>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    further_disks: Vec<Server>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    data_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    following: Option<Following>,
    /// Raising it restarts the servers.
    #[serde(default)]
    restarts: u32,
    /// The `/etc/machine-id` of the system that it was set up on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    system_id: Option<String>,
    /// The last data servers that it has emptied. They do not run, and a restored cluster is told of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    retired: Vec<u32>,
    /// The metadata servers that a restore on this machine has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    superseded: Vec<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restoring: Option<commands::Restoring>,
}

impl Machine {
    /// `None` if `dir` has no such file.
    fn load(dir: &Path) -> anyhow::Result<Option<Self>> {
        let dir = std::path::absolute(dir)?;
        let path = dir.join(MACHINE_FILE);
        if !path.try_exists().with_context(|| format!("cannot read {}", escape_path(&path)))? {
            return Ok(None);
        }
        let read = || anyhow::Ok(serde_json::from_str::<Self>(&read_json(&path)?)?);
        let machine = read().with_context(|| format!("cannot read {}", escape_path(&path)))?;
        Ok(Some(Self { dir, ..machine }))
    }

    /// The machine must have joined.
    fn open(dir: &Path) -> anyhow::Result<Self> {
        Self::load(dir)?.with_context(|| {
            format!("{} has no machine.json; run 'zabfs bootstrap' or 'zabfs join'", escape_path(dir))
        })
    }

    fn save(&self) -> anyhow::Result<()> {
        save_json(self, &self.dir.join(MACHINE_FILE))
    }

    /// Keeps the other commands, mounts and servers of this machine from writing the same file.
    fn lock(&self) -> std::io::Result<File> {
        let dir = File::open(&self.dir)?;
        dir.lock()?;
        Ok(dir)
    }

    /// Changes the file as it is now.
    fn update(&mut self, change: impl FnOnce(&mut Self)) -> anyhow::Result<()> {
        let _lock = self.lock()?;
        *self = Self::open(&self.dir)?;
        change(self);
        self.save()
    }

    fn disks(&self) -> impl Iterator<Item = &Server> {
        self.data.iter().chain(&self.further_disks)
    }

    fn change_disks(&mut self, change: impl FnOnce(&mut Vec<Server>)) {
        self.data_port = Some(self.first_data_port());
        let mut disks: Vec<Server> = self.disks().cloned().collect();
        change(&mut disks);
        let mut disks = disks.into_iter();
        (self.data, self.further_disks) = (disks.next(), disks.collect());
    }

    /// Adds a disk, or replaces the entry of its data server.
    fn put_disk(&mut self, disk: Server) {
        self.retired.retain(|id| *id != disk.id);
        self.change_disks(|disks| match disks.iter_mut().find(|old| old.id == disk.id) {
            Some(old) => *old = disk,
            None => disks.push(disk),
        });
    }

    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.metadata.iter().chain(self.disks())
    }

    /// The UDP port of its first disk. Further ones take the following ports.
    fn first_data_port(&self) -> u16 {
        let beside_metadata = self.metadata.as_ref().map(|server| server.listen.port().saturating_add(100));
        self.data_port
            .or(beside_metadata)
            .or(self.data.as_ref().map(|disk| disk.listen.port()))
            .unwrap_or(7201)
    }

    fn has_servers(&self) -> bool {
        self.servers().next().is_some()
    }

    /// The directory of its first certificate of this role; `None` for a server that it does not run.
    fn identity_dir(&self, role: Role) -> Option<PathBuf> {
        match role {
            Role::Metadata => self.metadata.as_ref().map(Server::identity_dir),
            Role::Data => self.data.as_ref().map(Server::identity_dir),
            Role::Client | Role::Admin => Some(self.dir.join(role.as_str()).join("tls")),
        }
    }

    /// Those that exist, the administrator's first.
    fn identity_dirs(&self) -> Vec<PathBuf> {
        let own = [Role::Admin, Role::Client].into_iter().filter_map(|role| self.identity_dir(role));
        let all = own.chain(self.disks().chain(&self.metadata).map(Server::identity_dir));
        all.filter(|dir| dir.join("cert.pem").exists()).collect()
    }

    /// Its cluster, with the first of its certificates.
    fn client(&self) -> ClientArguments {
        let identity = self.identity_dirs().into_iter().next();
        ClientArguments { dir: Some(self.dir.clone()), metadata: Vec::new(), identity }
    }

    /// Its cluster, with the certificate in this directory.
    fn client_as(&self, identity: PathBuf) -> ClientArguments {
        ClientArguments { identity: Some(identity), ..self.client() }
    }

    fn cluster_file(&self) -> anyhow::Result<ClusterFile<HostPort>> {
        Ok(ClusterFile::read_with_warnings(&self.dir.join(CLUSTER_FILE))?.0)
    }

    /// Changes the list of metadata servers in `cluster.json`.
    fn change_cluster_file(
        &self,
        change: impl FnOnce(&mut Vec<ServerEntry<HostPort>>),
    ) -> anyhow::Result<()> {
        let _lock = self.lock()?;
        let mut file = self.cluster_file()?;
        change(&mut file.metadata);
        file.save(&self.dir.join(CLUSTER_FILE))
    }
}

/// The directories of the servers of the machine in `dir`, if it has joined.
pub(crate) fn server_dirs(dir: &Path) -> Vec<PathBuf> {
    Machine::load(dir)
        .ok()
        .flatten()
        .iter()
        .flat_map(Machine::servers)
        .map(|server| server.dir.clone())
        .collect()
}

/// The cluster's settings as the machine in `dir` has last heard them; the defaults if it has not.
pub(crate) fn known_settings(dir: &Path) -> Values {
    let text = text::read(&dir.join(SETTINGS_FILE)).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

/// The entries of a cluster file for these servers, voters first. A host name in `old` is kept.
fn listed(servers: &MetadataServers, old: &[ServerEntry<HostPort>]) -> Vec<ServerEntry<HostPort>> {
    let mut members: Vec<_> = servers.members.iter().collect();
    members.sort_by_key(|member| (!member.votes, member.id));
    let entries = members.into_iter().filter_map(|member| {
        let named = old.iter().find(|entry| entry.id == member.id.0 && entry.address.literal().is_none());
        let address = member.address.filter(|address| !address.ip().is_unspecified());
        named.cloned().or_else(|| Some(ServerEntry { id: member.id.0, address: address?.into() }))
    });
    entries.take(LISTED_MAX).collect()
}

fn cluster_file(cluster: String, metadata: Vec<ServerEntry<HostPort>>) -> ClusterFile<HostPort> {
    ClusterFile { cluster, pool_size: 1, metadata, data: Vec::new() }
}
