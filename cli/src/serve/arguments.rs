//! The command line of a server's process.

use crate::http::listen_address;
use admin::Duty;
use anyhow::Context as _;
use protocol::identity::Role;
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

    fn flags(&self, duty: &Duty) -> Vec<String> {
        match duty.role {
            Role::Data => {
                [vec![format!("--host={}", duty.host)], shifted(self.data.clone(), duty.index.into())]
                    .concat()
            }
            _ => self.metadata.clone(),
        }
    }

    pub(super) fn arguments(&self, duty: &Duty) -> Vec<OsString> {
        let own = [
            format!("{}-server", duty.role),
            format!("--id={}", duty.id),
            format!("--listen={}", duty.listen),
        ];
        let paths =
            ["--dir".into(), duty.dir.clone().into(), "--cluster".into(), duty.cluster_file.clone().into()];
        own.into_iter()
            .map(OsString::from)
            .chain(paths)
            .chain(self.flags(duty).into_iter().map(OsString::from))
            .collect()
    }

    /// Takes the ports out of a duty that flags set, so that a change of their setting restarts nothing.
    pub(super) fn apply(&self, mut duty: Duty) -> Duty {
        let flags = self.flags(&duty);
        duty.metrics_port.take_if(|_| position(&flags, METRICS_FLAG).is_some());
        duty.zookeeper_port.take_if(|_| position(&flags, ZOOKEEPER_FLAG).is_some());
        duty
    }
}

/// The flags that open a TCP port by the cluster's settings.
pub(super) fn ports(duty: &Duty) -> impl Iterator<Item = (&'static str, SocketAddr)> {
    let ports = [(METRICS_FLAG, duty.metrics_port), (ZOOKEEPER_FLAG, duty.zookeeper_port)];
    ports.into_iter().filter_map(|(flag, port)| Some((flag, SocketAddr::new(duty.listen.ip(), port?))))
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

    #[test]
    fn further_disks_offer_their_metrics_on_the_following_ports() {
        let flags = vec![METRICS_FLAG.to_owned(), ":80".into()];
        assert_eq!(shifted(flags.clone(), 0), flags);
        assert_eq!(shifted(flags, 2), ["--metrics-listen=0.0.0.0:82"]);
    }
}
