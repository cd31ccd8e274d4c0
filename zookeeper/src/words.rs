//! The four-letter words, which monitoring tools send in place of a handshake. The layouts are ZooKeeper's.

use crate::connection::Connection;
use crate::context::Shared;
use crate::{Host, Mode};

/// The ZooKeeper release whose protocol is spoken, and this program's own version.
const VERSION: &str = concat!("3.9.0-zabfs-", env!("CARGO_PKG_VERSION"));
/// Parsers of the version line insist on a date. Builds record none.
const BUILT_ON: &str = "built on 01/01/1970 00:00 UTC";
const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests\n";

/// The answer, or `None` if `word` is none of ZooKeeper's.
pub(crate) fn answer<'a>(
    word: &[u8; 4],
    shared: &Shared,
    connections: impl Iterator<Item = &'a Connection>,
    host: &dyn Host,
) -> Option<String> {
    let is_serving = shared.forwarder.has_leader() && host.is_exported();
    let report: fn(&Report) -> String = match word {
        b"ruok" => return Some("imok".into()),
        b"isro" => return Some(if is_serving { "rw" } else { "null" }.into()),
        b"envi" => return Some(format!("Environment:\nzookeeper.version={VERSION}, {BUILT_ON}\n")),
        b"crst" | b"dirs" | b"dump" | b"gtmk" | b"hash" | b"srst" | b"stmk" | b"wchc" | b"wchp" => {
            return Some(format!(
                "{} is not executed because it is not in the whitelist.\n",
                word.escape_ascii()
            ));
        }
        b"srvr" => |report| version_line() + &report.summary(),
        b"stat" => {
            |report| format!("{}Clients:\n{}\n{}", version_line(), report.clients(false), report.summary())
        }
        b"cons" => |report| report.clients(true) + "\n",
        b"mntr" => |report| report.metrics(),
        b"conf" => |report| report.settings(),
        b"wchs" => |report| report.watches(),
        _ => return None,
    };
    Some(match host.status().mode.filter(|_| is_serving) {
        Some(mode) => report(&Report { shared, connections: connections.collect(), host, mode }),
        None => NOT_SERVING.into(),
    })
}

fn version_line() -> String {
    format!("Zookeeper version: {VERSION}, {BUILT_ON}\n")
}

struct Report<'a> {
    shared: &'a Shared,
    connections: Vec<&'a Connection>,
    host: &'a dyn Host,
    mode: Mode,
}

impl Report<'_> {
    fn mode(&self) -> &'static str {
        match self.mode {
            Mode::Standalone => "standalone",
            Mode::Leader => "leader",
            Mode::Follower => "follower",
            Mode::Observer => "observer",
        }
    }

    fn outstanding(&self) -> usize {
        self.connections.iter().map(|connection| connection.unanswered()).sum()
    }

    /// Minimum, average and maximum, in milliseconds.
    fn latencies(&self) -> (u64, String, u64) {
        let traffic = &self.shared.traffic;
        let average = traffic.latency_sum_ms as f64 / traffic.replies.max(1) as f64;
        (traffic.latency_min_ms.unwrap_or(0), format!("{average:.4}"), traffic.latency_max_ms)
    }

    fn summary(&self) -> String {
        let (min, average, max) = self.latencies();
        format!(
            "Latency min/avg/max: {min}/{average}/{max}\nReceived: {}\nSent: {}\nConnections: {}\nOutstanding: {}\n\
             Zxid: {:#x}\nMode: {}\nNode count: {}\n",
            self.shared.traffic.received,
            self.shared.traffic.sent(),
            self.connections.len(),
            self.outstanding(),
            self.host.revision(),
            self.mode(),
            self.host.status().inodes,
        )
    }

    fn clients(&self, with_sessions: bool) -> String {
        let line = |connection: &&Connection| {
            let Connection { address, received, sent, .. } = connection;
            let session = connection.session().filter(|_| with_sessions);
            let session = session.map_or(String::new(), |session| format!(",sid={:#x}", session.0));
            let (is_read, queued) = (u8::from(connection.wants_input()), connection.unanswered());
            format!(" /{address}[{is_read}](queued={queued},recved={received},sent={sent}{session})\n")
        };
        self.connections.iter().map(line).collect()
    }

    fn metrics(&self) -> String {
        let (min, average, max) = self.latencies();
        let metrics = [
            ("version", format!("{VERSION}, {BUILT_ON}")),
            ("server_state", self.mode().into()),
            ("avg_latency", average),
            ("max_latency", max.to_string()),
            ("min_latency", min.to_string()),
            ("packets_received", self.shared.traffic.received.to_string()),
            ("packets_sent", self.shared.traffic.sent().to_string()),
            ("num_alive_connections", self.connections.len().to_string()),
            ("outstanding_requests", self.outstanding().to_string()),
            ("znode_count", self.host.status().inodes.to_string()),
            ("watch_count", self.shared.watches.counts().2.to_string()),
        ];
        metrics.iter().map(|(name, value)| format!("zk_{name}\t{value}\n")).collect()
    }

    fn settings(&self) -> String {
        let config = &self.shared.config;
        let port = |port: Option<u16>| port.map_or(-1, i32::from);
        format!(
            "clientPort={}\nsecureClientPort={}\nmaxCnxns={}\nminSessionTimeout={}\nmaxSessionTimeout={}\nserverId={}\n",
            port(config.port),
            port(config.tls_port),
            config.connections_max,
            config.session_timeout_ms.start(),
            config.session_timeout_ms.end(),
            self.host.status().id,
        )
    }

    fn watches(&self) -> String {
        let (connections, paths, watches) = self.shared.watches.counts();
        format!("{connections} connections watching {paths} paths\nTotal watches:{watches}\n")
    }
}
