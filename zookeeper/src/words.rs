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
    now: u64,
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
        Some(mode) => report(&Report { shared, connections: connections.collect(), host, mode, now }),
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
    now: u64,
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

    fn peer_state(&self) -> &'static str {
        match self.mode {
            Mode::Standalone | Mode::Leader => "leading - broadcast",
            Mode::Follower => "following - broadcast",
            Mode::Observer => "observing - broadcast",
        }
    }

    fn outstanding(&self) -> usize {
        self.connections.iter().map(|connection| connection.unanswered()).sum()
    }

    /// Minimum, average and maximum, in milliseconds.
    fn latencies(&self) -> (u64, String, u64) {
        let traffic = &self.shared.traffic;
        let average = traffic.latency_sum_us as f64 / 1000.0 / traffic.replies.max(1) as f64;
        (
            traffic.latency_min_us.unwrap_or(0) / 1000,
            format!("{average:.4}"),
            traffic.latency_max_us.div_ceil(1000),
        )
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
            ("peer_state", self.peer_state().into()),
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
        let counts = self.counts().into_iter().map(|(name, count)| (name, count.to_string()));
        metrics.into_iter().chain(counts).map(|(name, value)| format!("zk_{name}\t{value}\n")).collect()
    }

    /// The figures of `mntr` that are about the cluster and the process.
    fn counts(&self) -> Vec<(&'static str, u64)> {
        let Some(census) = self.host.census() else { return Vec::new() };
        let mut counts = vec![
            ("ephemerals_count", census.ephemerals),
            ("approximate_data_size", census.data_bytes),
            ("global_sessions", census.sessions),
            ("local_sessions", 0),
            ("quorum_size", census.voters),
            ("uptime", self.now),
        ];
        if let Some((open, most)) = self.shared.count_files.map(|count| count()) {
            counts.extend([("open_file_descriptor_count", open), ("max_file_descriptor_count", most)]);
        }
        if self.mode == Mode::Leader {
            counts.extend([
                ("followers", census.synced_followers),
                ("synced_followers", census.synced_followers),
                ("synced_non_voting_followers", 0),
                ("synced_observers", census.synced_observers),
                ("learners", census.learners),
                ("pending_syncs", 0),
            ]);
        }
        counts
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
