//! Kernel timeouts that may outlast their leases.
//!
//! A timeout begins when its caller wakes, and stands still during a suspension. So each reply with timeouts is a *loan* until
//! its caller has run, and a late one is revoked. Attributes are dropped at once. Expiring a name waits for its directory's
//! lock, so meanwhile the directory is *barred*: the GETATTR for the permission check of a path walk waits.
//!
//! A frozen mount revokes nothing. So a name and its directory's attributes are never on loan together: one of the two ends in
//! time, and stops the path walk.
//!
//! A caller that waits for a page may be taking its reply, or be long past that and wait for another disk. A *probe* finds out
//! which: it drops the pages of the reply's files, and then takes the directory's lock, which a listing holds to its end.

#[cfg(test)]
mod tests;
mod walk;

use super::cache::{CONSUMED_WITHIN, Name};
use super::padding::{Activity, Progress, Verdict};
use protocol::InodeId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

pub(crate) use walk::{BarredWalk, WalkStep};

/// The timeouts of one reply.
#[derive(Debug, Default)]
pub(crate) struct Loan {
    given: Duration,
    /// The longest of them.
    valid: Duration,
    /// Sorted once the reply is written.
    attributes: Vec<InodeId>,
    names: Vec<(Name, InodeId)>,
    /// Those of the names.
    directories: Vec<InodeId>,
    progress: Progress,
    /// It was found overdue, and its attributes were dropped.
    is_revoked: bool,
    probe: Option<ProbeStep>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeStep {
    Pages,
    Lock,
}

/// A probe to begin. Its first step is to be reported as [`Timeouts::probed_pages`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Probe {
    pub(crate) borrower: (u32, Duration),
    pub(crate) files: Vec<InodeId>,
    pub(crate) directory: InodeId,
}

impl Loan {
    pub(crate) fn new(given: Duration) -> Self {
        Self { given, ..Self::default() }
    }

    /// Adds a timeout for a name of the inode, or else for its attributes.
    pub(crate) fn add(&mut self, inode: InodeId, name: Option<Name>, valid: Duration) {
        self.valid = self.valid.max(valid);
        match name {
            Some(name) => self.add_name(name, inode),
            None => self.attributes.push(inode),
        }
    }

    fn add_name(&mut self, name: Name, inode: InodeId) {
        if !self.directories.contains(&name.0) {
            self.directories.push(name.0);
        }
        self.names.push((name, inode));
    }

    /// Whether its timeouts should have ended.
    fn is_overdue(&self, now: Duration) -> bool {
        now >= self.given + self.valid && self.is_late(now)
    }

    fn is_late(&self, now: Duration) -> bool {
        now > self.given + CONSUMED_WITHIN
    }

    fn begin_probe(&mut self, thread: u32) -> Option<Probe> {
        let ((directory, _), _) = *self.names.first().filter(|_| self.probe.is_none())?;
        self.probe = Some(ProbeStep::Pages);
        let files = self.names.iter().map(|(_, inode)| *inode).collect();
        Some(Probe { borrower: (thread, self.given), files, directory })
    }
}

/// What the kernel has to be told. Each name is to be reported as [expired](Timeouts::expired).
#[derive(Debug, Default, PartialEq, Eq)]
#[must_use]
pub(crate) struct Revocation {
    pub(crate) attributes: Vec<InodeId>,
    pub(crate) names: Vec<Name>,
    /// When those names time out by themselves.
    pub(crate) until: Duration,
    pub(crate) probe: Option<Probe>,
}

/// The names of one directory that are being expired.
#[derive(Debug)]
struct Expiries {
    names: BTreeMap<Name, u32>,
    /// The time in which the kernel may use one of them without a lease.
    unleased: Range<Duration>,
}

/// A thread has one loan at most, and the kernel's names bound the expiries.
#[derive(Debug, Default)]
pub(crate) struct Timeouts {
    loans: BTreeMap<u32, Loan>,
    expiries: BTreeMap<InodeId, Expiries>,
}

impl Timeouts {
    /// A reply has been written.
    pub(crate) fn lend(&mut self, now: Duration, thread: u32, mut loan: Loan) -> Revocation {
        loan.attributes.sort_unstable();
        let earlier = self.taken(now, thread);
        self.loans.insert(thread, loan);
        earlier
    }

    /// The threads that may not have run since their replies, and the times of those.
    pub(crate) fn borrowers(&self) -> Vec<(u32, Duration)> {
        self.loans.iter().map(|(thread, loan)| (*thread, loan.given)).collect()
    }

    /// The thread has taken its reply by now.
    pub(crate) fn taken(&mut self, now: Duration, thread: u32) -> Revocation {
        let Some(loan) = self.loans.remove(&thread).filter(|loan| loan.is_late(now)) else {
            return Revocation::default();
        };
        let names = loan.names.into_iter().map(|(name, _)| name).collect();
        let mut revocation = self.expire(names, loan.given + loan.valid..now + loan.valid + CONSUMED_WITHIN);
        revocation.attributes.extend(loan.attributes);
        revocation
    }

    /// One of the [borrowers](Self::borrowers) was seen to do this.
    pub(crate) fn observe(
        &mut self,
        now: Duration,
        (thread, given): (u32, Duration),
        activity: Activity,
    ) -> Revocation {
        let Some(loan) = self.loans.get_mut(&thread).filter(|loan| loan.given == given) else {
            return Revocation::default();
        };
        match loan.progress.judge(activity, now.saturating_sub(given)) {
            Verdict::Passed => return self.taken(now, thread),
            Verdict::Blocked if loan.is_revoked => {
                return Revocation { probe: loan.begin_probe(thread), ..Revocation::default() };
            }
            Verdict::Blocked | Verdict::Running | Verdict::Unproven => {}
        }
        if loan.is_revoked || !loan.is_overdue(now) {
            return Revocation::default();
        }
        // The kernel discards attributes that an invalidation has overtaken. It has no such check for names.
        loan.is_revoked = true;
        let mut attributes = loan.directories.clone();
        attributes.extend(&loan.attributes);
        Revocation { attributes, ..Revocation::default() }
    }

    /// The pages are dropped. If the caller slept through that, it counts as asleep once the probe has had the lock.
    pub(crate) fn probed_pages(&mut self, (thread, given): (u32, Duration), has_slept: bool) {
        if let Some(loan) = self.loans.get_mut(&thread).filter(|loan| loan.given == given) {
            loan.probe = has_slept.then_some(ProbeStep::Lock);
        }
    }

    /// Whether a probe waits for a lock that a path walk may hold while this directory bars it.
    pub(crate) fn awaits_lock(&self, directory: InodeId) -> bool {
        let mut locking = self.loans.values().filter(|loan| loan.probe == Some(ProbeStep::Lock));
        locking.any(|loan| loan.directories.contains(&directory))
    }

    /// The kernel may use these names without a lease in this time.
    pub(crate) fn expire(&mut self, names: Vec<Name>, unleased: Range<Duration>) -> Revocation {
        for name in &names {
            let new = || Expiries { names: BTreeMap::new(), unleased: unleased.clone() };
            let all = self.expiries.entry(name.0).or_insert_with(new);
            all.unleased = all.unleased.start.min(unleased.start)..all.unleased.end.max(unleased.end);
            *all.names.entry(name.clone()).or_default() += 1;
        }
        Revocation { attributes: directories(names.iter()), names, until: unleased.end, probe: None }
    }

    pub(crate) fn expired(&mut self, name: &Name) {
        let all = self.expiries.get_mut(&name.0).filter(|all| all.names.contains_key(name));
        let names = &mut all.expect("an expiry ends once").names;
        super::cache::count_down(names, name);
        if names.is_empty() {
            self.expiries.remove(&name.0);
        }
    }

    /// A rename may move the kernel's entry from one name to another, with its timeout.
    pub(crate) fn moved(&mut self, from: &Name, to: &Name) -> Revocation {
        let mut revocation = match self.expiries.get(&from.0).filter(|all| all.names.contains_key(from)) {
            Some(all) => self.expire(vec![to.clone()], all.unleased.clone()),
            None => Revocation::default(),
        };
        for loan in self.loans.values_mut() {
            let inode_of =
                |wanted| loan.names.iter().find(|(name, _)| name == wanted).map(|(_, inode)| *inode);
            if let (Some(inode), None) = (inode_of(from), inode_of(to)) {
                loan.add_name(to.clone(), inode);
                revocation.attributes.push(to.0);
            }
        }
        revocation
    }

    /// Whether the kernel may be using this name without a lease, until it gets the directory's lock.
    pub(crate) fn is_unleased(&self, now: Duration, name: &Name) -> bool {
        self.expiries
            .get(&name.0)
            .is_some_and(|all| all.unleased.contains(&now) && all.names.contains_key(name))
    }

    /// Whether the directory's attributes get no timeout, so that it can be barred.
    pub(crate) fn may_bar(&self, directory: InodeId) -> bool {
        self.expiries.contains_key(&directory)
            || self.loans.values().any(|loan| loan.directories.contains(&directory))
    }

    /// Whether names in the directory may get timeouts.
    pub(crate) fn may_lend_in(&self, directory: InodeId) -> bool {
        self.loans.values().all(|loan| loan.attributes.binary_search(&directory).is_err())
    }

    /// Whether a path walk has to wait at the directory. `leased` gives the inode that a name has under a lease.
    pub(crate) fn bars(
        &self,
        now: Duration,
        directory: InodeId,
        leased: impl Fn(&Name) -> Option<InodeId>,
    ) -> bool {
        let overdue = self.loans.values().filter(|loan| loan.is_overdue(now));
        let mut overdue = overdue.flat_map(|loan| &loan.names).filter(|(name, _)| name.0 == directory);
        self.expiries.get(&directory).is_some_and(|all| all.unleased.contains(&now))
            || overdue.any(|(name, inode)| leased(name) != Some(*inode))
    }
}

fn directories<'a>(names: impl Iterator<Item = &'a Name>) -> Vec<InodeId> {
    let mut directories: Vec<InodeId> = names.map(|name| name.0).collect();
    directories.sort_unstable();
    directories.dedup();
    directories
}
