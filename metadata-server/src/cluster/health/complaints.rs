//! Troubles that other processes keep reporting. Each is a warning until its reports end.

use protocol::DataServerId;
use protocol::diagnosis::{Code, Codes};
use std::collections::{BTreeMap, BTreeSet};

/// A complaint holds for so many milliseconds.
const HOLD_MS: u64 = 10_000;
/// Most complaints of one kind; further ones wait for a place.
const KIND_MAX: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Subject {
    /// The holder of this certificate has seen metadata that the leader lacks.
    NewerHistory(String),
    /// This machine was called lost at a restore, and runs.
    LostMachine(String),
    Clone(DataServerId),
    Unreachable(DataServerId),
    OverdueScrubs(DataServerId),
}

/// Leader memory. Pure.
#[derive(Debug, Default)]
pub(crate) struct Complaints {
    /// Each with the time of its last report, and its warning.
    all: BTreeMap<Subject, (u64, String)>,
    unreachable: BTreeSet<DataServerId>,
}

impl Complaints {
    /// Returns whether it is new.
    pub(crate) fn note(&mut self, now: u64, subject: Subject, warning: String) -> bool {
        let is_alike = |other: &&Subject| std::mem::discriminant(*other) == std::mem::discriminant(&subject);
        let has_place =
            self.all.contains_key(&subject) || self.all.keys().filter(is_alike).count() < KIND_MAX;
        has_place && self.all.insert(subject, (now, warning)).is_none()
    }

    /// Drops old complaints, and those about servers that are not `up`. Returns whether [`Self::unreachable`] has changed.
    pub(super) fn expire(&mut self, now: u64, up: &BTreeSet<DataServerId>) -> bool {
        let server =
            |subject: &Subject| if let Subject::Unreachable(id) = subject { Some(*id) } else { None };
        self.all.retain(|subject, (at, _)| {
            now < *at + HOLD_MS && server(subject).is_none_or(|id| up.contains(&id))
        });
        let named: BTreeSet<_> = self.all.keys().filter_map(server).collect();
        // With more, the fault is likely the client's.
        let avoided = if named.len() * 2 <= up.len() { named } else { BTreeSet::new() };
        std::mem::replace(&mut self.unreachable, avoided) != self.unreachable
    }

    /// The data servers that should not be primaries.
    pub(crate) fn unreachable(&self) -> &BTreeSet<DataServerId> {
        &self.unreachable
    }

    pub(crate) fn subjects(&self) -> impl Iterator<Item = &Subject> {
        self.all.keys()
    }

    pub(crate) fn warnings(&self, codes: &mut Codes) -> Vec<String> {
        let code = |subject: &Subject| matches!(subject, Subject::NewerHistory(_)).then_some(Code::Outdated);
        self.all.iter().map(|(subject, (_, warning))| codes.note(code(subject), warning.clone())).collect()
    }
}
