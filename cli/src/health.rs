//! The problems of `zabfs status --check` and the dashboard, with their cures in words.

use crate::chart::{self, advice};
use admin::{Cure, Finding, Health, Severity};
use protocol::fleet::Hosts;
use protocol::map::ClusterMap;
use protocol::text::escape_message;
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(crate) struct Problem {
    severity: Severity,
    text: String,
    detail: String,
    /// What to do, unless the text says it.
    cure: Option<&'static str>,
}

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

impl From<Finding> for Problem {
    fn from(Finding { severity, text, detail, cure, .. }: Finding) -> Self {
        Self { severity, text, detail, cure: cure.and_then(describe) }
    }
}

/// The first lines of `zabfs status`.
pub(crate) fn verdict(health: &Health, hosts: &Hosts) -> String {
    let findings = health.findings(hosts);
    let mut text = match findings.first().map(|worst| worst.severity) {
        None => "The cluster is healthy.\n",
        Some(Severity::Error) => "The cluster is in trouble: some calls wait or fail.\n",
        Some(_) => "The cluster works, but needs attention.\n",
    }
    .to_owned();
    // Warnings follow in the status itself.
    let shown = findings.into_iter().filter(|found| found.severity == Severity::Error || !found.is_warning);
    text.extend(shown.map(|found| format!("* {}\n", Problem::from(found))));
    text
}

pub(crate) fn hosts_in(map: &ClusterMap) -> Hosts {
    Hosts {
        data: map.data_servers.iter().map(|(id, info)| (*id, info.host.clone())).collect(),
        ..Hosts::default()
    }
}

/// Errors first, and of those the causes before their consequences.
pub(crate) fn problems(health: &Health, hosts: &Hosts) -> Vec<Problem> {
    health.findings(hosts).into_iter().map(Problem::from).collect()
}

fn describe(cure: Cure) -> Option<&'static str> {
    Some(match cure {
        Cure::StartQuorum => advice(
            "Start a majority of the voters. If those are lost for good, see 'zabfs machine restore'.",
            chart::NO_QUORUM,
        ),
        Cure::FindNewerMetadata if chart::is_pod() => chart::OUTDATED,
        Cure::RestoreSurvivor => advice(
            "It may have the newest metadata: run 'zabfs machine restore --survivor' on its machine.",
            chart::NO_QUORUM,
        ),
        Cure::KeepDisk => advice(
            "Run 'zabfs disk list' on its machine, and mount a missing disk. Keep the disk while data is lost: if it was given up, \
             'zabfs disk add MOUNTPOINT --take-back' uses it again.",
            chart::DATA_MISSING,
        ),
        Cure::RemoveDisk => advice(
            "Run 'zabfs disk list' on its machine. Mount a missing disk, or run 'zabfs disk replace' for a dead one. If its \
             machine is gone, run 'zabfs data remove'. A disk that was given up returns with 'zabfs disk add --take-back'.",
            chart::SERVER_DOWN,
        ),
        Cure::ReplaceDisk => advice(
            "Run 'zabfs disk list' on its machine. Mount a missing disk, or run 'zabfs disk replace' for a dead one.",
            chart::SERVER_DOWN,
        ),
        Cure::StartMetadata => advice(
            "Start its machine. If that is lost, run 'zabfs join TOKEN --replace NAME' on a new one.",
            chart::SERVER_DOWN,
        ),
        Cure::StartOrDeclareLost => {
            "Start the data servers that are down. For disks that are gone, see 'zabfs data lost' and 'zabfs data salvage'."
        }
        Cure::StartOrSalvage => {
            "Start the data servers that are down. If those were declared lost, take back their disks that still exist, and run \
             'zabfs data salvage'."
        }
        Cure::StartOrAdd => {
            advice("Start the data servers that are down, or join another machine.", chart::DEGRADED)
        }
        _ => return None,
    })
}
