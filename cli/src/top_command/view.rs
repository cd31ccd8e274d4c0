//! One sample as three tables. Pure.

use crate::sampler::load_of;
use clap::ValueEnum;
use fs_client::status_text::bytes;
use protocol::SessionId;
use protocol::meta::ClusterStatus;
use protocol::metrics::OperationStats;
use protocol::monitor::{Load, Overview, READ, WRITE};
use protocol::text::{escape, escape_message};
use serde::Serialize;
use std::cmp::Reverse;

/// The summary, the keys, and a blank line and a header for each table.
const FIXED_LINES: usize = 2 + 3 * 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Order {
    /// Requests, and one more for each 64 KiB
    Busy,
    /// Requests
    Requests,
    /// Bytes read
    Read,
    /// Bytes written
    Written,
}

impl Order {
    pub(super) fn of_key(key: u8) -> Option<Self> {
        let keys = [(b'b', Self::Busy), (b'n', Self::Requests), (b'r', Self::Read), (b'w', Self::Written)];
        keys.into_iter().find(|(known, _)| *known == key).map(|(_, order)| order)
    }

    fn rank(self, load: Load) -> u64 {
        match self {
            Self::Busy => load.weight(),
            Self::Requests => load.requests,
            Self::Read => load.read_bytes,
            Self::Written => load.written_bytes,
        }
    }
}

pub(super) struct Line {
    pub(super) text: String,
    pub(super) is_header: bool,
}

impl Line {
    fn plain(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_header: false }
    }
}

/// Rates are per second.
#[derive(Clone, Serialize)]
pub(super) struct View {
    problems: usize,
    /// Data servers whose problems the leader does not know yet.
    unreported_data_servers: usize,
    sessions: usize,
    /// Sessions that do not report their load.
    unmeasured_sessions: usize,
    total: Load,
    clients: Vec<Row>,
    operations: Vec<Row>,
    /// `None` without an administrator's certificate.
    files: Option<Vec<Row>>,
    hints: Vec<String>,
}

#[derive(Clone, Default, Serialize)]
struct Row {
    /// Escaped.
    name: String,
    #[serde(flatten)]
    load: Load,
    #[serde(skip_serializing_if = "Option::is_none")]
    mean_seconds: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    p99_seconds: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    inode: Option<u64>,
    /// How many use the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    clients: Option<u32>,
}

impl Row {
    fn timed(name: String, load: Load, stats: &OperationStats) -> Self {
        let [mean_seconds, p99_seconds] =
            [stats.mean(), stats.quantile(0.99)].map(|latency| latency.map(|latency| latency.as_secs_f64()));
        Self { name, load, mean_seconds, p99_seconds, ..Self::default() }
    }

    fn line(&self) -> Line {
        let size = |count| if count == 0 { "-".to_owned() } else { bytes(count) };
        let (fourth, fifth) = match self.clients {
            Some(clients) => (clients.to_string(), String::new()),
            None => (latency(self.mean_seconds), latency(self.p99_seconds)),
        };
        let Load { requests, read_bytes, written_bytes, .. } = self.load;
        Line::plain(columns([
            &requests.to_string(),
            &size(read_bytes),
            &size(written_bytes),
            &fourth,
            &fifth,
            &self.name,
        ]))
    }
}

impl View {
    pub(super) fn new(status: &ClusterStatus, overview: &Overview, unreported_data_servers: usize) -> Self {
        let clients = status.sessions.iter().filter_map(|session| {
            let (load, stats) = overview.clients.get(&session.session)?;
            let name = format!("{}:{}", escape(&session.info.host), escape(&session.info.mountpoint));
            Some(Row { session: Some(session.session.0), ..Row::timed(name, *load, stats) })
        });
        let operations = overview.operations.iter().map(|(name, stats)| {
            let load = Load {
                requests: stats.count(),
                read_bytes: if name == READ { stats.bytes() } else { 0 },
                written_bytes: if name == WRITE { stats.bytes() } else { 0 },
            };
            Row::timed(escape(&name.to_ascii_lowercase()).to_string(), load, stats)
        });
        let files = overview.files.as_ref().map(|files| {
            let rows = files.iter().map(|file| Row {
                name: file
                    .path
                    .as_ref()
                    .map_or(format!("inode {}", file.inode), |path| escape(path).to_string()),
                load: file.load,
                inode: Some(file.inode.0),
                clients: Some(file.clients),
                ..Row::default()
            });
            rows.collect()
        });
        Self {
            problems: status.problems().len(),
            unreported_data_servers,
            sessions: status.sessions.len(),
            unmeasured_sessions: status
                .sessions
                .iter()
                .filter(|one| load_of(one, overview).is_none())
                .count(),
            total: Load::of(&overview.operations),
            clients: clients.collect(),
            operations: operations.collect(),
            files,
            hints: Vec::new(),
        }
    }

    /// Names the busiest of the mounts that suggest `write_through=always`.
    pub(super) fn with_hints(mut self, sessions: &[SessionId]) -> Self {
        let is_meant = |row: &&Row| row.session.is_some_and(|session| sessions.contains(&SessionId(session)));
        let busiest = self.clients.iter().filter(is_meant).max_by_key(|row| row.load.requests);
        self.hints.extend(busiest.map(|Row { name, .. }| {
            format!("-o write_through=always would let the kernel answer the small reads of {name}")
        }));
        self
    }

    pub(super) fn sort(&mut self, order: Order) {
        for rows in [&mut self.clients, &mut self.operations].into_iter().chain(&mut self.files) {
            rows.sort_by_key(|row| Reverse(order.rank(row.load)));
        }
    }

    /// All rows, or those that fit a `screen` of this height, with its keys.
    pub(super) fn lines(&self, screen: Option<(usize, Order)>) -> Vec<Line> {
        let mut lines = vec![Line::plain(self.summary())];
        lines.extend(screen.map(|(_, order)| {
            let order = format!("{order:?}").to_lowercase();
            Line::plain(format!("sorted by {order}   b busy   n requests   r read   w written   q quit"))
        }));
        lines.extend(self.hints.iter().map(|hint| Line::plain(format!("hint: {hint}"))));
        let tables = [
            (["MEAN", "P99", "CLIENT"], &self.clients[..]),
            (["MEAN", "P99", "OPERATION"], &self.operations[..]),
            (["CLIENTS", "", "FILE"], self.files.as_deref().unwrap_or_default()),
        ];
        let room =
            screen.map_or(usize::MAX, |(height, _)| height.saturating_sub(FIXED_LINES + self.hints.len()));
        let wanted = [self.clients.len(), self.operations.len(), self.files.as_ref().map_or(1, Vec::len)];
        for (([fourth, fifth, name], rows), shown) in tables.into_iter().zip(share(room, wanted)) {
            let header = columns(["REQUESTS/s", "READ/s", "WRITTEN/s", fourth, fifth, name]);
            lines.extend([Line::plain(""), Line { text: header, is_header: true }]);
            lines.extend(rows.iter().take(shown).map(Row::line));
        }
        if self.files.is_none() {
            lines.push(Line::plain("Files are shown only with an administrator's certificate."));
        }
        lines
    }

    fn summary(&self) -> String {
        let health = match self.problems {
            0 if self.unreported_data_servers > 0 => "health unknown".to_owned(),
            0 => "healthy".to_owned(),
            1 => "1 problem".to_owned(),
            count => format!("{count} problems"),
        };
        let unmeasured = match self.unmeasured_sessions {
            0 => String::new(),
            count => format!(" ({count} not measured)"),
        };
        format!(
            "{health}, {} of {} clients busy{unmeasured}, {} requests/s, read {}/s, written {}/s",
            self.clients.len(),
            self.sessions,
            self.total.requests,
            bytes(self.total.read_bytes),
            bytes(self.total.written_bytes)
        )
    }
}

/// The screen while there is no sample.
pub(super) fn failure(why: &str) -> Vec<Line> {
    vec![Line::plain(escape_message(why).to_string()), Line::plain("q quit")]
}

fn columns([requests, read, written, fourth, fifth, name]: [&str; 6]) -> String {
    format!("{requests:>10} {read:>10} {written:>10} {fourth:>8} {fifth:>8}  {name}")
}

fn latency(seconds: Option<f64>) -> String {
    match seconds {
        None => "-".to_owned(),
        Some(seconds @ ..0.001) => format!("{:.0} us", seconds * 1e6),
        Some(seconds @ ..1.0) => format!("{:.1} ms", seconds * 1e3),
        Some(seconds) => format!("{seconds:.1} s"),
    }
}

/// Divides `room` lines evenly among tables; what one does not need goes to the others.
fn share(mut room: usize, wanted: [usize; 3]) -> [usize; 3] {
    let (mut shortest_first, mut given) = ([0, 1, 2], [0; 3]);
    shortest_first.sort_by_key(|table| wanted[*table]);
    for (served, table) in shortest_first.into_iter().enumerate() {
        given[table] = wanted[table].min(room / (wanted.len() - served));
        room -= given[table];
    }
    given
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_table_leaves_its_lines_to_the_others() {
        assert_eq!(share(16, [2, 30, 30]), [2, 7, 7]);
        assert_eq!(share(16, [30, 0, 3]), [13, 0, 3]);
        assert_eq!(share(0, [1, 1, 1]), [0, 0, 0]);
        assert_eq!(share(usize::MAX, [5, 6, 7]), [5, 6, 7]);
    }
}
