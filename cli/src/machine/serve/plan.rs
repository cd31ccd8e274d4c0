//! Which processes a machine is to run. Pure.

use crate::http::listen_address;
use crate::machine::{CLUSTER_FILE, Machine, Server};
use anyhow::Context as _;
use protocol::identity::Role;
use protocol::settings::{METRICS_PORT, Values, ZOOKEEPER_PORT};
use std::ffi::OsString;
use std::net::SocketAddr;

const METRICS_FLAG: &str = "--metrics-listen";
const ZOOKEEPER_FLAG: &str = "--zookeeper-listen";

/// The flags in `ZABFS_METADATA_OPTIONS` and `ZABFS_DATA_OPTIONS`. They win over the cluster's settings.
#[derive(Debug, Default)]
pub(super) struct Options {
    metadata: Vec<String>,
    data: Vec<String>,
}

impl Options {
    pub(super) fn from_environment() -> anyhow::Result<Self> {
        let words = |variable: &str| {
            shlex::split(&std::env::var(variable).unwrap_or_default())
                .with_context(|| format!("{variable} has an unclosed quote"))
        };
        Ok(Self { metadata: words("ZABFS_METADATA_OPTIONS")?, data: words("ZABFS_DATA_OPTIONS")? })
    }
}

/// One process. It is restarted when this changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) role: Role,
    pub(super) server: Server,
    pub(super) arguments: Vec<OsString>,
    /// Flags that open a TCP port. One that is taken is left out, so that no setting keeps a server from starting.
    pub(super) ports: Vec<(&'static str, SocketAddr)>,
    restarts: u32,
}

impl Process {
    pub(super) fn name(&self) -> String {
        format!("{} server {}", self.role, self.server.id)
    }
}

/// The data servers come first, and so stop first: they can say so then.
pub(super) fn processes(machine: &Machine, settings: &Values, options: &Options) -> Vec<Process> {
    let port =
        |name, offset: usize| settings.of(name).parse::<u16>().ok()?.checked_add(offset.try_into().ok()?);
    let process = |role: Role,
                   server: &Server,
                   flags: Vec<String>,
                   ports: Vec<(&'static str, Option<u16>)>| {
        let own =
            [format!("{role}-server"), format!("--id={}", server.id), format!("--listen={}", server.listen)];
        let paths = [
            "--dir".into(),
            server.dir.clone().into(),
            "--cluster".into(),
            machine.dir.join(CLUSTER_FILE).into(),
        ];
        let ports = ports.into_iter().filter(|(flag, _)| position(&flags, flag).is_none());
        let ports = ports
            .filter_map(|(flag, port)| Some((flag, SocketAddr::new(server.listen.ip(), port?))))
            .collect();
        let arguments = own
            .into_iter()
            .map(OsString::from)
            .chain(paths)
            .chain(flags.into_iter().map(OsString::from))
            .collect();
        Process { role, server: server.clone(), arguments, ports, restarts: machine.restarts }
    };
    let data = machine.disks().filter(|disk| !machine.retired.contains(&disk.id)).map(|disk| {
        // By its UDP port, which a disk keeps when others come and go.
        let index = usize::from(disk.listen.port().saturating_sub(machine.first_data_port()));
        let flags = [vec![format!("--host={}", machine.name)], shifted(options.data.clone(), index)].concat();
        process(Role::Data, disk, flags, vec![(METRICS_FLAG, port(METRICS_PORT, 1 + index))])
    });
    let metadata = machine.metadata.iter().filter(|_| machine.following.is_none()).map(|server| {
        let ports = vec![(METRICS_FLAG, port(METRICS_PORT, 0)), (ZOOKEEPER_FLAG, port(ZOOKEEPER_PORT, 0))];
        process(Role::Metadata, server, options.metadata.clone(), ports)
    });
    data.chain(metadata).collect()
}

fn position(flags: &[String], flag: &str) -> Option<usize> {
    flags.iter().position(|word| word.split('=').next() == Some(flag))
}

/// Further disks offer their metrics on the following ports.
fn shifted(mut flags: Vec<String>, by: usize) -> Vec<String> {
    let Some(at) = position(&flags, METRICS_FLAG).filter(|_| by > 0) else { return flags };
    let (value, words) = match flags[at].split_once('=') {
        Some((_, value)) => (Some(value), 1),
        None => (flags.get(at + 1).map(String::as_str), 2),
    };
    if let Some(mut address) = value.and_then(|value| listen_address(value).ok()) {
        address.set_port(address.port().saturating_add(by as u16));
        flags.splice(at..at + words, [format!("{METRICS_FLAG}={address}")]);
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::settings::Setting;

    #[test]
    fn every_server_gets_its_own_port_and_flags_win_over_settings() {
        let server = |id, port| Server { id, dir: "/d".into(), listen: ([10, 0, 0, 1], port).into() };
        let mut machine = Machine { metadata: Some(server(1, 7101)), ..Machine::default() };
        machine.change_disks(|disks| disks.extend([server(1, 7201), server(9, 7203)]));
        let set = |name, value: &str| (Setting::named(name).unwrap(), value.to_owned());
        let settings: Values = [set(METRICS_PORT, "9701"), set(ZOOKEEPER_PORT, "2181")].into_iter().collect();
        let ports = |all: &[Process]| {
            all.iter().flat_map(|one| &one.ports).map(|(_, at)| at.port()).collect::<Vec<_>>()
        };
        assert_eq!(ports(&processes(&machine, &settings, &Options::default())), [9702, 9704, 9701, 2181]);
        let options = Options {
            metadata: vec!["--zookeeper-listen=1".into()],
            data: vec![METRICS_FLAG.into(), ":80".into()],
        };
        let all = processes(&machine, &settings, &options);
        assert_eq!(ports(&all), [9701]);
        assert_eq!(all[1].arguments.last().unwrap(), "--metrics-listen=0.0.0.0:82");
    }
}
