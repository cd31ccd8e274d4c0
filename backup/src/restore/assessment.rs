//! What a check has found, and whether the final state fits the quotas. Pure.

use super::Refusal;
use super::walk::{Directory, absolute};
use crate::step::TreePath;
use protocol::coordination::watch::is_within;
use protocol::quota::Report;
use protocol::snapshot::restore::{Change, Fill, Finding, Job, Obstacle, Visited};
use protocol::terms::Amount;
use protocol::text::escape;
use protocol::{EntryName, InodeId};
use std::collections::BTreeMap;

/// The files with several names that get a copy, each with that copy once it exists.
pub(super) type Copies = BTreeMap<InodeId, Option<InodeId>>;

#[derive(Default)]
pub(super) struct Assessment {
    pub(super) refusal: Refusal,
    pub(super) changes: u64,
    pub(super) copies: Copies,
    pub(super) fills: BTreeMap<InodeId, Fill>,
    pub(super) wanted: Amount,
    present: Amount,
    /// Something is at the job's place.
    exists: bool,
    has_unsaved: bool,
    has_pinned: bool,
    quotas: BTreeMap<InodeId, Report>,
    /// The directories with a quota in the restored tree, and what they will hold.
    inner: BTreeMap<Vec<EntryName>, (InodeId, Amount)>,
}

impl Assessment {
    pub(super) fn new(exists: bool, quotas: Vec<Report>) -> Self {
        Self {
            exists,
            quotas: quotas.into_iter().map(|quota| (quota.directory, quota)).collect(),
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, job: &Job, directory: &Directory, visited: &Visited) {
        self.count(directory, visited);
        for (name, finding) in &visited.findings {
            match finding {
                Finding::Change(change, _) => self.changes += u64::from(*change != Change::MovedOut),
                Finding::Obstacle(Obstacle::Unsaved) if !job.is_copy => self.has_unsaved = true,
                Finding::Obstacle(obstacle) => {
                    let path = absolute(job, &directory.path_of(name.as_ref()));
                    self.refusal.add(format!("{}: {obstacle}", escape(&path)), obstacle.yields_to_force());
                }
                Finding::Fill(fill) => _ = self.fills.insert(fill.source, *fill),
                Finding::Linked { source, copy } => {
                    let known = self.copies.entry(*source).or_default();
                    self.changes += u64::from(known.zip(*copy).is_some_and(|(one, other)| one != other));
                    *known = known.or(*copy);
                }
                Finding::Pinned => self.has_pinned = true,
                _ => {}
            }
        }
    }

    fn count(&mut self, Directory { path, cursor }: &Directory, visited: &Visited) {
        (self.wanted, self.present) = (self.wanted.plus(visited.wanted), self.present.plus(visited.present));
        if let Some(live) = cursor.source.and(cursor.live).filter(|live| self.quotas.contains_key(live)) {
            self.inner.entry(path.0.clone()).or_insert((live, Amount::ZERO));
        }
        for depth in 0..=path.0.len() {
            if let Some((_, total)) = self.inner.get_mut(&path.0[..depth]) {
                *total = total.plus(visited.wanted);
            }
        }
    }

    /// Whether the findings may be due to files that were closed a moment ago.
    pub(super) fn may_settle(&self) -> bool {
        !self.refusal.resists_force && (self.has_pinned || !self.refusal.is_empty())
    }

    pub(super) fn needs_safety(&self, job: &Job) -> bool {
        self.exists && !job.is_copy && job.safety.is_some_and(|id| id == 0 || self.has_unsaved)
    }

    /// A quota refuses only what grows beyond it.
    pub(super) fn judge_quotas(&mut self, job: &Job) {
        let (inner, place) =
            (self.inner.values().copied().collect::<BTreeMap<_, _>>(), absolute(job, &TreePath::default()));
        for Report { directory, path, totals, limits, .. } in self.quotas.values() {
            let (Some(path), used) = (path, Amount { bytes: totals.bytes, inodes: totals.inodes() }) else {
                continue;
            };
            let is_above = *path != place && is_within(&place, path);
            let outer = is_above.then(|| used.plus(self.wanted).zip(self.present, u64::saturating_sub));
            let Some(then) = inner.get(directory).copied().or(outer) else { continue };
            for (unit, limit, used, then) in [
                ("bytes", limits.bytes, used.bytes, then.bytes),
                ("inodes", limits.inodes, used.inodes, then.inodes),
            ] {
                if let Some(limit) = limit.filter(|limit| then > used.max(*limit)) {
                    self.refusal.add(
                        format!("{} would have {then} {unit}, and its quota is {limit}", escape(path)),
                        false,
                    );
                }
            }
        }
    }
}
