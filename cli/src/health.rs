//! The problems of `zabfs status --check`, each with its severity and its cause or consequence.

use crate::chart::{self, advice};
use protocol::fleet::Hosts;
use protocol::map::ClusterMap;
use protocol::meta::{ClusterStatus, DataServerStatus};
use protocol::monitor::maintenance_warning;
use protocol::text::escape_message;
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// Some calls wait or fail.
    Error,
    Warning,
}

#[derive(Debug, Serialize)]
pub(crate) struct Problem {
    severity: Severity,
    text: String,
    detail: String,
    /// What to do, unless the text says it.
    cure: Option<&'static str>,
}

/// Parts of an outdated leader's warning, and of others that mean waiting or failing calls.
const OUTDATED: [&str; 2] = ["the metadata was rolled back", "from before a restore"];
const GRAVE: [&str; 4] = [
    protocol::cold::PoolState::UNREADABLE,
    " is full (",
    "placement groups wait for",
    "placement groups have moved",
];
const DISSENTER: &str =
    "It may have the newest metadata: run 'zabfs machine restore --survivor' on its machine.";

impl Problem {
    /// Nothing is known of the cluster.
    pub(crate) fn unreachable(why: &str) -> Self {
        Self {
            severity: Severity::Error,
            text: "no metadata server answers".to_owned(),
            detail: why.to_owned(),
            cure: Some(advice(
                "Run 'zabfs doctor' on this machine, and 'systemctl status zabfs' on the servers.",
                chart::NO_QUORUM,
            )),
        }
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let advice = format!("{} {}", self.detail, self.cure.unwrap_or_default());
        let stop = if advice.trim().is_empty() { "" } else { ". " };
        write!(f, "{}{stop}{}", escape_message(&self.text), escape_message(advice.trim()))
    }
}

/// The first lines of `zabfs status`.
pub(crate) fn verdict(status: &ClusterStatus, hosts: &Hosts) -> String {
    let problems = problems(status, hosts);
    let mut text = match problems.first().map(|worst| worst.severity) {
        None => "The cluster is healthy.\n",
        Some(Severity::Warning) => "The cluster works, but needs attention.\n",
        Some(Severity::Error) => "The cluster is in trouble: some calls wait or fail.\n",
    }
    .to_owned();
    // Warnings follow in the status itself.
    text.extend(
        problems
            .iter()
            .filter(|problem| problem.severity == Severity::Error || !status.warnings.contains(&problem.text))
            .map(|problem| format!("* {problem}\n")),
    );
    text
}

pub(crate) fn hosts_in(map: &ClusterMap) -> Hosts {
    let mut hosts = Hosts::default();
    hosts.data = map.data_servers.iter().map(|(id, info)| (*id, info.host.clone())).collect();
    hosts
}

/// Errors first, and of those the causes before their consequences.
pub(crate) fn problems(status: &ClusterStatus, hosts: &Hosts) -> Vec<Problem> {
    let mut known = explanations(status, hosts);
    let is_outdated =
        status.warnings.iter().any(|warning| OUTDATED.iter().any(|text| warning.contains(text)));
    let explain = |text: String| {
        let (severity, detail) = known.remove(&text).unwrap_or((Severity::Warning, String::new()));
        let is_grave = OUTDATED.iter().chain(&GRAVE).any(|grave| text.contains(grave));
        Problem {
            severity: if is_grave { Severity::Error } else { severity },
            // Intact disks refuse an outdated leader, and need no cure of their own.
            cure: if chart::is_pod() && OUTDATED.iter().any(|outdated| text.contains(outdated)) {
                Some(chart::OUTDATED)
            } else if is_outdated {
                text.ends_with("looking").then(|| advice(DISSENTER, chart::NO_QUORUM))
            } else {
                cure(&text, status)
            },
            text,
            detail,
        }
    };
    let mut problems: Vec<Problem> = status.problems().into_iter().map(explain).collect();
    problems.sort_by_key(|problem| {
        (problem.severity, problem.severity == Severity::Error && !status.warnings.contains(&problem.text))
    });
    problems
}

fn cure(problem: &str, status: &ClusterStatus) -> Option<&'static str> {
    let lacks_data =
        status.warnings.iter().any(|warning| warning.ends_with(protocol::cold::PoolState::UNREADABLE))
            || status.groups.iter().any(|(state, _)| state.contains("down"));
    let is_emptied = |server: &DataServerStatus| {
        !server.in_cluster && server.groups == 0 && problem == format!("data server {} is down", server.id)
    };
    let is = |start: &str, end: &str| problem.starts_with(start) && problem.ends_with(end);
    Some(match () {
        () if problem == "no metadata server leads" || is("metadata server", "leads and does not answer") => {
            advice(
                "Start a majority of the voters. If those are lost for good, see 'zabfs machine restore'.",
                chart::NO_QUORUM,
            )
        }
        () if is("data server", "is down") && lacks_data => advice(
            "Run 'zabfs disk list' on its machine, and mount a missing disk. Keep the disk while data is lost: if it was given up, \
             'zabfs disk add MOUNTPOINT --take-back' uses it again.",
            chart::DATA_MISSING,
        ),
        () if status.data.iter().any(is_emptied) => advice(
            "Run 'zabfs disk list' on its machine. Mount a missing disk, or run 'zabfs disk replace' for a dead one. If its \
             machine is gone, run 'zabfs data remove'. A disk that was given up returns with 'zabfs disk add --take-back'.",
            chart::SERVER_DOWN,
        ),
        () if is("data server", "is down") => advice(
            "Run 'zabfs disk list' on its machine. Mount a missing disk, or run 'zabfs disk replace' for a dead one.",
            chart::SERVER_DOWN,
        ),
        () if is("metadata server", "unreachable") => advice(
            "Start its machine. If that is lost, run 'zabfs join TOKEN --replace NAME' on a new one.",
            chart::SERVER_DOWN,
        ),
        () if problem.contains("placement groups are uncertain") => {
            "Start the data servers that are down. For disks that are gone, see 'zabfs data lost' and 'zabfs data salvage'."
        }
        () if problem.contains("placement groups are down") => {
            "Start the data servers that are down. If those were declared lost, take back their disks that still exist, and run \
             'zabfs data salvage'."
        }
        () if problem.contains("placement groups are")
            && (problem.contains("undersized") || problem.ends_with("active+degraded")) =>
        {
            advice("Start the data servers that are down, or join another machine.", chart::DEGRADED)
        }
        () => return None,
    })
}

/// By the text of [`ClusterStatus::problems`].
fn explanations(status: &ClusterStatus, hosts: &Hosts) -> BTreeMap<String, (Severity, String)> {
    let voters = status.metadata.iter().filter(|server| server.votes);
    let (present, all) =
        (voters.clone().filter(|server| server.role != "unreachable").count(), voters.count());
    let quorum = format!("{present} of {all} voters are reachable; a quorum needs {}.", all / 2 + 1);
    let mut known = BTreeMap::new();
    let no_leader = match status.leader {
        None => "no metadata server leads".to_owned(),
        Some(leader) => format!("metadata server {leader} leads and does not answer"),
    };
    known.insert(no_leader, (Severity::Error, format!("Calls wait until there is a leader. {quorum}")));
    for server in &status.metadata {
        let place = hosts
            .metadata
            .get(&server.id)
            .map_or(String::new(), |host| format!("It belongs on host {host}. "));
        known.insert(
            format!("metadata server {} is {}", server.id, server.role),
            (Severity::Warning, place + &quorum),
        );
    }
    for server in status.data.iter().filter(|server| !server.up) {
        let detail = absence(server, status, hosts);
        known.insert(format!("data server {} is down", server.id), (Severity::Warning, detail));
    }
    for (state, count) in &status.groups {
        known.insert(format!("{count} placement groups are {state}"), group_state(state, status));
    }
    known.insert(
        format!("{} objects have no copy that is known to be right", status.scrub.undecided),
        (Severity::Error, "'zabfs scrub status' names their groups.".to_owned()),
    );
    known
}

fn absence(server: &DataServerStatus, status: &ClusterStatus, hosts: &Hosts) -> String {
    let host = hosts.data.get(&server.id).map_or("unknown", String::as_str);
    let cause = match &server.failure {
        Some(failure) => format!("It failed on host {host}: {failure}."),
        None => format!("It was stopped on host {host}, or fell silent."),
    };
    let outlook = match server.in_cluster {
        false => "It is out, so other servers take its data.",
        true if status.warnings.contains(&maintenance_warning(host)) => {
            "The host is in maintenance, so its data stays."
        }
        true => "Unless it returns soon, it is marked out and its data is copied.",
    };
    format!("{cause} {outlook}")
}

fn group_state(state: &str, status: &ClusterStatus) -> (Severity, String) {
    let has = |word| state.split('+').any(|part| part == word);
    let (severity, meaning) = match state.split('+').next().unwrap_or_default() {
        "active" if has("recovering") => (Severity::Warning, "They serve while missing replicas are copied."),
        "active" if has("degraded") => {
            (Severity::Warning, "They serve with fewer replicas than their pool's size.")
        }
        "active" => (Severity::Warning, "They serve while they are split."),
        "peering" => (Severity::Warning, "A new primary is taking over."),
        "creating" => (Severity::Warning, "They wait for enough data servers."),
        "undersized" => (Severity::Error, "Writes wait: fewer than min_size replicas are in sync."),
        "unknown" => return (Severity::Warning, "Only a leader knows their state.".to_owned()),
        _ => (Severity::Error, "Reads and writes wait: no replica that is known to be current is up."),
    };
    let down: Vec<_> =
        status.data.iter().filter(|server| !server.up).map(|server| server.id.to_string()).collect();
    let cause = match &down[..] {
        _ if !has("degraded") => String::new(),
        [] => String::new(),
        [one] => format!(" Cause: data server {one} is down."),
        several => format!(" Cause: data servers {} are down.", several.join(", ")),
    };
    (severity, format!("{meaning}{cause}"))
}
