//! The progress of a recovery, for people.

use fs_client::status_text::{bytes, duration};
use protocol::meta::ClusterStatus;

/// The servers that a recovery waits for, in sentences. Data servers that were taken out are not among them.
pub fn awaited_servers(status: &ClusterStatus) -> Vec<String> {
    // The quorum could not spare another one.
    let uncounted = status.metadata.iter().filter(|server| server.votes && server.role == "observer");
    let uncounted = uncounted.map(|server| {
        format!("the vote of metadata server {} does not count (see 'zabfs status')", server.id)
    });
    status.away(|server| server.in_cluster).into_iter().chain(uncounted).collect()
}

/// What is left of a recovery, in one sentence.
pub fn describe_recovery(status: &ClusterStatus) -> String {
    let unclean: u32 =
        status.groups.iter().filter(|(state, _)| state != "active+clean").map(|(_, n)| n).sum();
    let total: u32 = status.groups.iter().map(|(_, n)| n).sum();
    let mut text = format!("{unclean} of {total} groups are not clean");
    for server in awaited_servers(status) {
        text += &format!(", {server}");
    }
    let objects: u64 = status.recovery.iter().map(|r| r.objects).sum();
    if status.recovering > objects {
        text += &format!(", {} checks, rebuilds or moves of cold data", status.recovering - objects);
    }
    if objects == 0 {
        return text;
    }
    let size = status.recovery.iter().map(|r| r.bytes).sum();
    let speed = status.recovery.iter().map(|r| r.bytes_per_second).sum();
    text += &format!(", {objects} objects ({}) to copy at {}/s", bytes(size), bytes(speed));
    // Servers copy at the same time: the slowest one ends last.
    if let Some(seconds) = status.recovery.iter().filter_map(|r| r.seconds_left).max() {
        text += &format!(", about {} left", duration(seconds));
    }
    text
}
