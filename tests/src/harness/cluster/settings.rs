//! What a cluster is made with, and its list of servers.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Cluster, Server, ServerRole};
use crate::harness::ports::free_ports;
use crate::programs;

/// How a new cluster is made.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of metadata servers.
    pub metadata: u32,
    /// Number of data servers.
    pub data: u32,
    /// Address that the servers listen on.
    pub address: IpAddr,
    /// How its servers are started, every time.
    pub settings: Settings,
    /// Another `zabfs` than the one under test, for everything that is done through the returned handle.
    pub binary: Option<PathBuf>,
}

/// What servers are told at every start; kept beside the pid files.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Settings {
    /// `--capacity` of each data server, in bytes.
    pub capacity: Option<u64>,
    /// Data server N is on host N modulo this. Otherwise each is a host.
    pub hosts: Option<u32>,
    /// `--down-out` of each metadata server: seconds until a data server that stays away is given up.
    pub down_out: Option<u64>,
    /// Metadata server N serves ZooKeeper clients on this TCP port + N - 1, and `/zk` is exported.
    pub zookeeper_port: Option<u16>,
    /// Metadata server N serves metrics on this TCP port + N, and data server N on that + 100.
    pub metrics_port: Option<u16>,
    /// Mounts get these values of `-o cache` in turn, unless their own options name one.
    #[serde(default)]
    pub mount_caches: Vec<String>,
    /// Each mount has a pid namespace of its own, as in a container.
    #[serde(default)]
    pub contains_mounts: bool,
    /// Further arguments of every server and mount.
    #[serde(default)]
    pub arguments: Vec<String>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            metadata: 3,
            data: 3,
            address: Ipv4Addr::LOCALHOST.into(),
            settings: Settings::default(),
            binary: None,
        }
    }
}

impl Cluster {
    /// Every server of the list, metadata servers first.
    pub fn servers(&self) -> anyhow::Result<Vec<Server>> {
        let list = self.list()?;
        let ids = |role: ServerRole| -> Vec<Server> {
            let entries = list[role.as_str()].as_array().cloned().unwrap_or_default();
            let ids = entries.iter().filter_map(|entry| entry["id"].as_u64());
            ids.filter_map(|id| Some(Server { role, id: u32::try_from(id).ok()? })).collect()
        };
        Ok([ids(ServerRole::Metadata), ids(ServerRole::Data)].concat())
    }

    /// The address of a server.
    pub fn address(&self, server: Server) -> anyhow::Result<std::net::SocketAddr> {
        let list = self.list()?;
        let entries = list[server.role.as_str()].as_array().cloned().unwrap_or_default();
        let entry = entries.iter().find(|entry| entry["id"] == server.id);
        let address = entry.and_then(|entry| entry["address"].as_str());
        let address = address.with_context(|| format!("{server} is not in the list of servers"))?;
        address.parse().with_context(|| format!("understand the address {address:?}"))
    }

    /// Changes [`Settings::arguments`] for the processes that start from now on.
    pub fn set_arguments(&self, arguments: &[&str]) -> anyhow::Result<()> {
        let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        self.write_settings(&Settings { arguments, ..self.settings()? })
    }

    /// Changes [`Settings::zookeeper_port`], and stops the metadata servers that run with another one.
    pub fn set_zookeeper_port(&self, port: u16) -> anyhow::Result<()> {
        let settings = self.settings()?;
        if settings.zookeeper_port == Some(port) {
            return Ok(());
        }
        for server in self.servers()?.into_iter().filter(|server| server.role == ServerRole::Metadata) {
            self.stop(server)?;
        }
        self.write_settings(&Settings { zookeeper_port: Some(port), ..settings })
    }

    /// Where a server listens for ZooKeeper clients, if it does.
    pub fn zookeeper_address(&self, server: Server) -> anyhow::Result<Option<std::net::SocketAddr>> {
        let Some(base) = self.settings()?.zookeeper_port.filter(|_| server.role == ServerRole::Metadata)
        else {
            return Ok(None);
        };
        let port =
            u16::try_from(u32::from(base) + server.id - 1).context("the ZooKeeper port is above 65535")?;
        Ok(Some((self.address(server)?.ip(), port).into()))
    }

    pub(super) fn settings(&self) -> anyhow::Result<Settings> {
        let path = self.layout.settings_file();
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("understand {}", path.display()))
    }

    pub(super) fn write_settings(&self, settings: &Settings) -> anyhow::Result<()> {
        let path = self.layout.settings_file();
        let text = serde_json::to_string(settings).context("write the settings as JSON")?;
        fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    }

    pub(super) fn list(&self) -> anyhow::Result<Value> {
        let path = self.layout.cluster_file();
        let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("understand {}", path.display()))
    }

    pub(super) fn write_list(&self, list: &Value) -> anyhow::Result<()> {
        let path = self.layout.cluster_file();
        let new = path.with_extension("json.new");
        let text = serde_json::to_string_pretty(list).context("write the list of servers as JSON")?;
        fs::write(&new, text).with_context(|| format!("write {}", new.display()))?;
        fs::rename(&new, &path).with_context(|| format!("put {} in place", path.display()))
    }

    /// Gives every server of a new list a free port on the wanted address.
    pub(super) fn place(&self, options: &Options) -> anyhow::Result<()> {
        let mut list = self.list()?;
        let count = self.servers()?.len();
        let mut ports = free_ports(options.address, count)?.into_iter();
        for role in [ServerRole::Metadata, ServerRole::Data] {
            for entry in list[role.as_str()].as_array_mut().into_iter().flatten() {
                let port = ports.next().context("as many ports were found as there are servers")?;
                entry["address"] = Value::String(format!("{}:{port}", options.address));
            }
        }
        self.write_list(&list)
    }

    /// Adds the next server of its kind to the list, with a certificate. A metadata server takes part when
    /// `zabfs metadata add` names it to the others.
    pub(super) fn add(&self, server: Server) -> anyhow::Result<()> {
        let servers = self.servers()?;
        let role = server.role;
        let next = servers.iter().filter(|known| known.role == role).map(|known| known.id).max();
        let next = Server { role, id: next.map_or(1, |id| id + 1) };
        if server != next {
            bail!("{server} is not in the list of servers; what can be added next is {next}");
        }
        let mut command = Command::new(&self.zabfs);
        command.args(["cert", "issue", "--role", role.as_str(), "--id", &next.id.to_string(), "--dir"]);
        command.arg(self.layout.dir());
        programs::run(&mut command, Duration::from_secs(30))?.success()?;
        let first = servers.first().context("the list of servers is empty")?;
        let address = self.address(*first)?.ip();
        // Those of servers that are down are free and not to be had.
        let addresses = servers.iter().map(|server| self.address(*server)).collect::<Result<Vec<_>, _>>()?;
        let is_given = |port: &u16| addresses.iter().any(|address| address.port() == *port);
        let mut ports = free_ports(address, addresses.len() + 1)?.into_iter();
        let port = ports.find(|port| !is_given(port)).context("one port more than there are servers")?;
        let mut list = self.list()?;
        let known = list[role.as_str()].as_array_mut().context("the list of servers has both kinds")?;
        known.push(serde_json::json!({ "id": next.id, "address": format!("{address}:{port}") }));
        self.write_list(&list)
    }
}
