//! `machine.json`.

use protocol::identity::Role;
use protocol::transport::HostPort;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

/// Where commands look for the cluster if they are given none.
pub const DEFAULT_DIR: &str = "/etc/zabfs";
pub(crate) const MACHINE_FILE: &str = "machine.json";
pub(crate) const CLUSTER_FILE: &str = "cluster.json";
pub(crate) const SETTINGS_FILE: &str = "settings.json";
pub(crate) const HOSTS_FILE: &str = "hosts.json";
/// The directory of the keys that wait for certificates. Older releases know an unfinished setup only by it.
pub(crate) const JOINING: &str = "joining";
/// The directory of the new keys of a machine that joins again.
pub(crate) const REJOINING: &str = "rejoining";
/// The directory of an authority that is being put in place.
pub(crate) const NEW_AUTHORITY: &str = "new-ca";

/// One server of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Server {
    pub(crate) id: u32,
    pub(crate) dir: PathBuf,
    pub(crate) listen: SocketAddr,
}

impl Server {
    pub(crate) fn identity_dir(&self) -> PathBuf {
        self.dir.join("tls")
    }

    pub(crate) fn mountpoint(&self) -> &Path {
        self.dir.parent().unwrap_or(&self.dir)
    }
}

/// How far a metadata server has come in following a restore on another machine. It does not run meanwhile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Following {
    /// For a leader that does not count it as a member.
    Waiting,
    /// Its old state is set aside, and it has to become a member.
    Entering,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Machine {
    /// The directory of the file, absolute.
    #[serde(skip)]
    pub(crate) dir: PathBuf,
    pub(crate) name: String,
    /// The host name that was given as its address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<String>,
    pub(crate) metadata: Option<Server>,
    /// The first disk. Release 0.1.1 reads only this one.
    pub(crate) data: Option<Server>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) further_disks: Vec<Server>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) data_port: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) following: Option<Following>,
    /// Changing it restarts the servers.
    #[serde(default)]
    pub(crate) restarts: u32,
    /// The `/etc/machine-id` of the system that it was set up on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) system_id: Option<String>,
    /// The last data servers that it has emptied. They do not run, and a restored cluster is told of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) retired: Vec<u32>,
    /// The metadata servers that a restore on this machine has replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) superseded: Vec<SocketAddr>,
    /// A restore that an older release has begun. The next restore moves it into the journal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) restoring: Option<serde_json::Value>,
}

impl Machine {
    pub(crate) fn disks(&self) -> impl Iterator<Item = &Server> + Clone {
        self.data.iter().chain(&self.further_disks)
    }

    pub(crate) fn disk(&self, id: u32) -> Option<&Server> {
        self.disks().find(|disk| disk.id == id)
    }

    fn change_disks(&mut self, change: impl FnOnce(&mut Vec<Server>)) {
        self.data_port = Some(self.first_data_port());
        let mut disks: Vec<Server> = self.disks().cloned().collect();
        change(&mut disks);
        let mut disks = disks.into_iter();
        (self.data, self.further_disks) = (disks.next(), disks.collect());
    }

    /// Adds a disk, or replaces the entry of its data server.
    pub(crate) fn put_disk(&mut self, disk: Server) {
        self.retired.retain(|id| *id != disk.id);
        self.change_disks(|disks| match disks.iter_mut().find(|old| old.id == disk.id) {
            Some(old) => *old = disk,
            None => disks.push(disk),
        });
    }

    pub(crate) fn forget_disk(&mut self, id: u32) {
        self.change_disks(|disks| disks.retain(|disk| disk.id != id));
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = &Server> + Clone {
        self.metadata.iter().chain(self.disks())
    }

    pub(crate) fn has_servers(&self) -> bool {
        self.servers().next().is_some()
    }

    /// The UDP port of its first disk. Further ones take the following ports.
    pub(crate) fn first_data_port(&self) -> u16 {
        let beside_metadata = self.metadata.as_ref().map(|server| server.listen.port().saturating_add(100));
        self.data_port
            .or(beside_metadata)
            .or(self.data.as_ref().map(|disk| disk.listen.port()))
            .unwrap_or(7201)
    }

    /// The directory of its certificate as an administrator, or as a client.
    pub(crate) fn user_identity_dir(&self, role: Role) -> PathBuf {
        self.dir.join(role.as_str()).join("tls")
    }

    /// Where it may have certificates, the administrator's first.
    pub(crate) fn identity_dirs(&self) -> impl Iterator<Item = PathBuf> {
        let users = [Role::Admin, Role::Client].map(|role| self.user_identity_dir(role));
        users.into_iter().chain(self.disks().chain(&self.metadata).map(Server::identity_dir))
    }

    /// The address of one of its servers for `cluster.json`: by name, if the machine has one.
    pub(crate) fn public_address(&self, listen: SocketAddr) -> HostPort {
        let host = self.address.as_ref().and_then(|name| name.parse().ok());
        host.map_or(listen.into(), |host| HostPort::new(host, listen.port()))
    }

    /// Moves all its servers to `ip`.
    pub(crate) fn set_ip(&mut self, ip: IpAddr) {
        self.metadata.iter_mut().for_each(|server| server.listen.set_ip(ip));
        self.change_disks(|disks| disks.iter_mut().for_each(|disk| disk.listen.set_ip(ip)));
    }
}
