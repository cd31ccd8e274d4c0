//! The problems of a cluster, each with its severity, its cause or consequence, and its cure. Pure.

mod recovery;

pub use recovery::{awaited_servers, describe_recovery};

use protocol::diagnosis::{Code, Codes, Diagnosis, Problem};
use protocol::fleet::Hosts;
use protocol::meta::{ClusterStatus, DataServerStatus};
use serde::Serialize;

/// A status, with the codes of its warnings.
#[derive(Clone, Debug)]
pub struct Health {
    /// The status.
    pub status: ClusterStatus,
    /// The codes.
    pub codes: Codes,
}

impl From<Diagnosis> for Health {
    fn from((status, codes): Diagnosis) -> Self {
        Self { codes, status }
    }
}

impl std::ops::Deref for Health {
    type Target = ClusterStatus;

    fn deref(&self) -> &ClusterStatus {
        &self.status
    }
}

/// How bad a problem is. The worse compares less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Some calls wait or fail.
    Error,
    /// The cluster works.
    Warning,
}

/// What an operator is to do about a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cure {
    /// Start a majority of the voters, or restore.
    StartQuorum,
    /// Put the newer metadata back, as the problem's text says.
    FindNewerMetadata,
    /// Restore from this server, which refuses an outdated leader.
    RestoreSurvivor,
    /// Start or replace a metadata server's machine.
    StartMetadata,
    /// Bring a disk back, and keep it: data is missing.
    KeepDisk,
    /// Bring a disk back, or replace it.
    ReplaceDisk,
    /// The same, or remove its data server, which is empty.
    RemoveDisk,
    /// Start data servers, or give them up.
    StartOrDeclareLost,
    /// Start data servers, or salvage.
    StartOrSalvage,
    /// Start or add data servers.
    StartOrAdd,
}

/// One problem, explained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// How bad it is.
    pub severity: Severity,
    /// The problem in one sentence.
    pub text: String,
    /// Its cause or consequence; may be empty.
    pub detail: String,
    /// What to do, unless the text says it.
    pub cure: Option<Cure>,
    /// Whether it is one of the status's own warnings.
    pub is_warning: bool,
}

impl Health {
    /// All problems: errors first, and of those the causes before their consequences.
    pub fn findings(&self, hosts: &Hosts) -> Vec<Finding> {
        let explain = |problem: Problem<'_>| {
            let (severity, detail) = self.assess(problem, hosts);
            let is_warning = matches!(problem, Problem::Warning(_));
            Finding { severity, text: problem.to_string(), detail, cure: self.cure(problem), is_warning }
        };
        let mut findings = Vec::from_iter(self.typed_problems().into_iter().map(explain));
        findings
            .sort_by_key(|found| (found.severity, found.severity == Severity::Error && !found.is_warning));
        findings
    }

    /// Whether the leader has answered.
    pub(crate) fn is_leaders(&self) -> bool {
        self.leader == Some(self.answered_by)
    }

    /// The number of groups without a primary.
    pub(crate) fn groups_down(&self) -> u32 {
        let is_down = |state: &str| ["uncertain", "down"].iter().any(|word| state.starts_with(word));
        self.groups.iter().filter(|(state, _)| is_down(state)).map(|(_, count)| count).sum()
    }

    pub(crate) fn data_server(&self, id: u32) -> Option<&DataServerStatus> {
        self.data.iter().find(|server| server.id.0 == id)
    }

    /// Whether a metadata server has one of these roles.
    pub(crate) fn has_role(&self, id: u32, roles: &[&str]) -> bool {
        self.metadata.iter().any(|server| server.id.0 == id && roles.contains(&server.role.as_str()))
    }

    fn code(&self, warning: &str) -> Option<&Code> {
        self.codes.0.iter().find(|(own, _)| own == warning).map(|(_, code)| code)
    }

    fn assess(&self, problem: Problem<'_>, hosts: &Hosts) -> (Severity, String) {
        let voters = self.metadata.iter().filter(|server| server.votes);
        let (present, all) =
            (voters.clone().filter(|server| server.role != "unreachable").count(), voters.count());
        let quorum = format!("{present} of {all} voters are reachable; a quorum needs {}.", all / 2 + 1);
        match problem {
            Problem::NoLeader | Problem::LeaderSilent(_) => {
                (Severity::Error, format!("Calls wait until there is a leader. {quorum}"))
            }
            Problem::MetadataAway(server) => {
                let place = hosts.metadata.get(&server.id).map(|host| format!("It belongs on host {host}. "));
                (Severity::Warning, place.unwrap_or_default() + &quorum)
            }
            Problem::DataDown(id) => (
                Severity::Warning,
                self.data_server(id.0).map(|server| self.absence(server, hosts)).unwrap_or_default(),
            ),
            Problem::Groups(state, _) => self.group_state(state),
            Problem::Undecided(_) => (Severity::Error, "'zabfs scrub status' names their groups.".to_owned()),
            Problem::Warning(warning)
                if matches!(
                    self.code(warning),
                    Some(Code::Outdated | Code::Unreadable | Code::Full | Code::StoreMissing)
                ) =>
            {
                (Severity::Error, String::new())
            }
            _ => (Severity::Warning, String::new()),
        }
    }

    fn cure(&self, problem: Problem<'_>) -> Option<Cure> {
        // Intact disks refuse an outdated leader, and need no cure of their own.
        if self.codes.has(&Code::Outdated) {
            return match problem {
                Problem::Warning(warning) if self.code(warning) == Some(&Code::Outdated) => {
                    Some(Cure::FindNewerMetadata)
                }
                Problem::MetadataAway(server) if server.role == "looking" => Some(Cure::RestoreSurvivor),
                _ => None,
            };
        }
        let lacks_data =
            self.codes.has(&Code::Unreadable) || self.groups.iter().any(|(state, _)| state.contains("down"));
        let is_emptied = |server: &DataServerStatus| !server.in_cluster && server.groups == 0;
        Some(match problem {
            Problem::NoLeader | Problem::LeaderSilent(_) => Cure::StartQuorum,
            Problem::DataDown(_) if lacks_data => Cure::KeepDisk,
            Problem::DataDown(id) if self.data_server(id.0).is_some_and(is_emptied) => Cure::RemoveDisk,
            Problem::DataDown(_) => Cure::ReplaceDisk,
            Problem::MetadataAway(server) if server.role == "unreachable" => Cure::StartMetadata,
            Problem::Groups(state, _) if state.starts_with("uncertain") => Cure::StartOrDeclareLost,
            Problem::Groups(state, _) if state.starts_with("down") => Cure::StartOrSalvage,
            Problem::Groups(state, _) if state.contains("undersized") || state == "active+degraded" => {
                Cure::StartOrAdd
            }
            _ => return None,
        })
    }

    fn absence(&self, server: &DataServerStatus, hosts: &Hosts) -> String {
        let host = hosts.data.get(&server.id).map_or("unknown", String::as_str);
        let cause = match &server.failure {
            Some(failure) => format!("It failed on host {host}: {failure}."),
            None => format!("It was stopped on host {host}, or fell silent."),
        };
        let outlook = match server.in_cluster {
            false => "It is out, so other servers take its data.",
            true if self.codes.has(&Code::Maintenance(host.to_owned())) => {
                "The host is in maintenance, so its data stays."
            }
            true => "Unless it returns soon, it is marked out and its data is copied.",
        };
        format!("{cause} {outlook}")
    }

    fn group_state(&self, state: &str) -> (Severity, String) {
        let has = |word| state.split('+').any(|part| part == word);
        let (severity, meaning) = match state.split('+').next().unwrap_or_default() {
            "active" if has("recovering") => {
                (Severity::Warning, "They serve while missing replicas are copied.")
            }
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
            self.data.iter().filter(|server| !server.up).map(|server| server.id.to_string()).collect();
        let cause = match &down[..] {
            _ if !has("degraded") => String::new(),
            [] => String::new(),
            [one] => format!(" Cause: data server {one} is down."),
            several => format!(" Cause: data servers {} are down.", several.join(", ")),
        };
        (severity, format!("{meaning}{cause}"))
    }
}
