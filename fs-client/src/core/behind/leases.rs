//! How write-behind leases begin, follow synchronous changes, and end.

use super::policy::COLD_ENTRIES;
use super::stream::Pending;
use super::tails::BRIEF_FOR;
use super::xattrs::Knowledge;
use super::{BYTES_MAX, Behind, LEASES_MAX, Lease, Moment, State, Step};
use crate::core::cache::Targets;
use protocol::batch::{self, Batched, Grant, NUMBERS};
use protocol::lease::{Parts, Update};
use protocol::terms::{Amount, GrantTerms, Terms};
use protocol::{FileKind, InodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A lease without a deferred change for this long is returned.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// How often idle leases are looked for, and how often while there are too many.
const SWEEP_EVERY: Duration = Duration::from_millis(500);
const CROWDED_SWEEP_EVERY: Duration = Duration::from_millis(50);

/// What the answer to a batch means for the cache.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Committed {
    /// Inodes that have no uncommitted change any more.
    pub(crate) settled: Vec<InodeId>,
    /// The leader's attributes are not the predicted ones.
    pub(crate) is_mispredicted: bool,
}

impl Lease {
    pub(super) fn new(now: Duration, at: Moment, grant: Grant, terms: Option<&GrantTerms>) -> Self {
        let mut lease = Self {
            xattrs: Knowledge::new(&grant, terms.and_then(|terms| terms.xattrs.as_ref())),
            state: State::Held,
            attr: grant.attr,
            is_stale: false,
            parent: grant.parent,
            covers_names: grant.covers_names,
            quota: terms.and_then(|terms| terms.quota),
            charged_end: 0,
            pool: terms.map(|terms| terms.pool),
            is_fresh: false,
            ticket: None,
            brief_until: Duration::ZERO,
            inline_limit: grant.inline_limit,
            inline: grant.inline.map(Vec::from),
            names: grant.name.into_iter().collect(),
            entries: BTreeMap::new(),
            entry_bytes: 0,
            is_complete: grant.entries.is_some(),
            changed_in: 0,
            last_batch: 0,
            granted_at: at,
            updated_at: at,
            used_at: now,
            buffered_since: None,
        };
        grant.entries.iter().flatten().for_each(|(name, inode)| lease.set_entry(name, Some(*inode)));
        lease
    }
}

impl Behind {
    pub(super) fn insert(&mut self, lease: Lease) {
        self.bytes += lease.bytes();
        lease.quota.into_iter().for_each(|quota| self.allowances.add_lease(quota));
        let before = self.leases.insert(lease.attr.inode, Box::new(lease));
        assert!(before.is_none(), "a lease is granted once");
    }

    /// Seals the open batch unless it takes another item. The copies are then as of its end.
    pub(super) fn make_room(&mut self, bytes: usize) {
        if !self.stream.open.fits(bytes) {
            self.seal();
        }
    }

    pub(super) fn seal(&mut self) {
        let mut pending = std::mem::take(&mut self.stream.open);
        pending.digest = batch::digest(
            pending.touched.iter().filter_map(|id| self.leases.get(id)).map(|lease| &lease.attr),
        );
        self.stream.sealed.push_back(pending);
    }

    /// Asks for leases. Returns the batch that brings them.
    pub(super) fn ask(&mut self, wanted: &[(InodeId, u32)]) -> u64 {
        self.make_room(0);
        self.stream.open.batch.wanted.extend(wanted);
        self.top_up_numbers();
        let batch = self.stream.open_number();
        self.stream.hurry(batch);
        batch
    }

    /// Has a batch sent at once. Returns its number.
    pub(super) fn ask_for_terms(&mut self) -> u64 {
        self.stream.open.wants_terms = true;
        let batch = self.stream.open_number();
        self.stream.hurry(batch);
        batch
    }

    /// The next reserved inode number. There must be one.
    pub(super) fn take_number(&mut self) -> InodeId {
        let numbers = self.numbers.front_mut().expect("it was checked");
        let inode = InodeId(numbers.next().expect("no empty range is kept"));
        self.numbers.retain(|range| !range.is_empty());
        self.top_up_numbers();
        inode
    }

    /// The leader keeps two ranges, so the older one must be used up.
    pub(super) fn top_up_numbers(&mut self) {
        let left: u64 = self.numbers.iter().map(|range| range.end - range.start).sum();
        let is_short = left < NUMBERS * 3 / 4 && self.numbers.len() < 2;
        self.stream.open.batch.reserve |= is_short && !self.stream.is_reserving();
    }

    /// Ends a lease as soon as nothing of it is buffered.
    pub(super) fn give_up(&mut self, inode: InodeId, is_urgent: bool) {
        let Some(lease) = self.leases.get_mut(&inode) else { return };
        if lease.buffered_since.is_some() {
            lease.state = State::Recalled;
            return;
        }
        if lease.state != State::Returned {
            self.make_room(0);
            self.append_return(inode);
        }
        if is_urgent {
            self.stream.hurry(self.leases[&inode].last_batch);
        }
    }

    pub(super) fn append_return(&mut self, inode: InodeId) {
        let batch = self.stream.open_number();
        self.edit(inode, |lease| (lease.state, lease.last_batch) = (State::Returned, batch));
        self.stream.open.batch.returns.push((inode, Parts::NONE));
    }

    /// Another session waits for one inode, or for all. Returns the files whose buffers have to be drained.
    pub(crate) fn recall(&mut self, now: Duration, inode: Option<InodeId>) -> Vec<InodeId> {
        let brings_leases = |first: &Pending| !first.batch.wanted.is_empty() || first.created.is_some();
        if self.stream.is_in_flight && brings_leases(&self.stream.sealed[0]) {
            self.early_recalls.insert(inode);
        }
        inode.into_iter().for_each(|inode| self.note_demand(now, inode));
        let mut inodes = inode.map_or_else(|| self.leases.keys().copied().collect(), |inode| vec![inode]);
        inodes.iter().for_each(|inode| self.give_up(*inode, true));
        inode.into_iter().for_each(|inode| self.policy.pause_briefly(now, inode));
        inodes.retain(|inode| self.is_buffered(*inode));
        inodes
    }

    fn is_crowded(&self) -> bool {
        self.leases.len() > LEASES_MAX / 4 * 3 || self.bytes > BYTES_MAX / 4 * 3
    }

    /// Returns the idle leases; if there are too many, also the older half and the large ones.
    fn sweep(&mut self, now: Duration) {
        self.swept_at = now;
        self.return_closed();
        if self.leases.is_empty()
            && self.stream.sealed.is_empty()
            && self.staging.is_held()
            && self.staging.is_idle(now)
        {
            self.ask_for_terms();
        }
        let held = || {
            self.leases.values().filter(|lease| lease.state == State::Held && lease.buffered_since.is_none())
        };
        let (mut used_before, mut bytes_max) = (now.checked_sub(IDLE_MAX), usize::MAX);
        let is_returning =
            self.stream.sealed.iter().any(|pending| pending.batch.returns.len() > pending.changes);
        if self.is_crowded() && !is_returning {
            let mut times: Vec<_> = held().map(|lease| lease.used_at).collect();
            times.sort_unstable();
            (used_before, bytes_max) = (used_before.max(times.get(times.len() / 2).copied()), BYTES_MAX / 8);
        }
        let is_unwanted = |lease: &Lease| Some(lease.used_at) <= used_before || lease.bytes() > bytes_max;
        let unwanted: Vec<_> =
            held().filter(|lease| is_unwanted(lease)).map(|lease| lease.attr.inode).collect();
        unwanted.into_iter().for_each(|inode| self.give_up(inode, false));
        if !self.stream.open.batch.returns.is_empty() {
            self.stream.hurry(self.stream.open_number());
        }
    }

    /// What to do now. No batch is in flight.
    pub(crate) fn poll(&mut self, now: Duration) -> Step {
        assert!(!self.stream.is_in_flight, "batches could overtake each other");
        let sweep_at = self.swept_at + if self.is_crowded() { CROWDED_SWEEP_EVERY } else { SWEEP_EVERY };
        if now >= sweep_at {
            self.sweep(now);
        }
        if self.stream.sealed.is_empty() && self.stream.due().is_some_and(|due| now >= due) {
            self.return_closed();
            self.seal();
        }
        if self.stream.is_held_up() {
            return Step::Wait(self.swept_at + SWEEP_EVERY);
        }
        if !self.stream.sealed.is_empty() {
            self.stream.is_in_flight = true;
            let (first, quotas) = (self.stream.sealed[0].batch.clone(), self.kept_allowances());
            let mut extras = self.stream.sealed[0].extras.clone();
            (extras.quotas, extras.staging) = (quotas, self.staging_wish(now));
            return Step::Send(first, extras);
        }
        if self.leases.is_empty() && self.stream.open.is_empty() && !self.staging.is_held() {
            return Step::Rest;
        }
        Step::Wait(self.stream.due().unwrap_or(Duration::MAX).min(self.swept_at + SWEEP_EVERY))
    }

    /// The first batch leaves. Returns the quotas below which leases remain.
    fn kept_allowances(&mut self) -> Vec<InodeId> {
        if self.allowances.is_empty() {
            return Vec::new();
        }
        let returns = self.stream.sealed[0].batch.returns.iter();
        let returned = returns.filter_map(|(inode, _)| self.leases.get(inode)?.quota);
        let batched = self.stream.all().skip(1).flat_map(|pending| pending.growth.clone());
        let buffered = self.buffered.iter().filter_map(|(_, inode)| {
            let lease = &self.leases[inode];
            Some((
                lease.quota?,
                Amount { bytes: lease.charged_end.saturating_sub(lease.attr.size), inodes: 0 },
            ))
        });
        self.allowances.send(returned, batched.chain(buffered))
    }

    /// Whether [`poll`](Self::poll) would say something else than to wait until `until`.
    pub(crate) fn is_due_before(&self, until: Duration) -> bool {
        let is_due = !self.stream.sealed.is_empty()
            || self.stream.due().is_some_and(|due| due < until)
            || (self.is_crowded() && self.swept_at + CROWDED_SWEEP_EVERY < until);
        is_due && !self.stream.is_held_up()
    }

    /// The batch in flight is committed.
    pub(crate) fn committed(
        &mut self,
        now: Duration,
        attachment: u64,
        (batched, terms): (&Batched, &Terms),
    ) -> Committed {
        assert!(std::mem::take(&mut self.stream.is_in_flight), "only a batch in flight is answered");
        let pending = self.stream.sealed.pop_front().expect("it is in flight");
        self.stream.committed += 1;
        self.stream.changes_committed += pending.changes as u64;
        self.clock.observe(now, batched.now);
        self.clock.raise(batched.now);
        self.numbers.extend(batched.numbers.clone());
        let settled = pending.touched.iter().copied().filter(|inode| self.last_batch(*inode) == 0).collect();
        for (inode, _) in &pending.batch.returns {
            if let Some(lease) = self.leases.remove(inode) {
                self.bytes -= lease.bytes();
                lease.quota.into_iter().for_each(|quota| self.allowances.remove_lease(quota));
            }
            self.forgotten += 1;
        }
        let (at, recalled) = ((attachment, batched.stamp.number), std::mem::take(&mut self.early_recalls));
        self.follow_staging(terms.staging.as_ref());
        for (index, grant) in batched.grants.iter().enumerate() {
            let inode = grant.attr.inode;
            let mut lease = Lease::new(now, at, grant.clone(), terms.grants.get(index));
            if let Some(new) = pending.created.filter(|new| new.inode == inode) {
                lease.brief_until = now + BRIEF_FOR;
                lease.is_fresh = lease.attr.size == 0 && lease.inline.is_some();
                lease.ticket = new.ticket.filter(|_| self.staging.is_held());
                self.was_file_refused = false;
            }
            self.insert(Lease { is_stale: at < self.newest_update, ..lease });
            if at < self.newest_update || recalled.contains(&Some(inode)) || recalled.contains(&None) {
                self.give_up(inode, true);
            }
        }
        self.allowances.renew(&terms.allowances);
        for inode in &batched.gone {
            self.make_room(0);
            self.append_return(*inode);
        }
        for (inode, siblings) in &pending.batch.wanted {
            let lease = self.served(*inode).filter(|lease| lease.state == State::Held);
            let (is_refused, lacks_names) = (lease.is_none(), lease.is_none_or(|lease| !lease.covers_names));
            if is_refused {
                self.policy.note_refusal(now, *inode);
            }
            if *siblings > 0 && lacks_names {
                self.policy.pause(now, COLD_ENTRIES);
            }
        }
        let is_mispredicted = batched.digest != pending.digest;
        if batched.must_stop || is_mispredicted {
            self.recall(now, None);
        }
        Committed { settled, is_mispredicted }
    }

    /// A synchronous change of this session has taken effect.
    pub(crate) fn follow(&mut self, now: Duration, attachment: u64, targets: &Targets, update: &Update) {
        let at = (attachment, update.stamp.number);
        self.newest_update = self.newest_update.max(at);
        for item in &update.items {
            // The update of a tail also names the inodes of its batch, which may have changed again.
            if self.last_batch(item.attr.inode) > 0 {
                continue;
            }
            self.clock.raise(item.attr.ctime);
            self.edit(item.attr.inode, |lease| {
                if lease.updated_at < at {
                    (lease.attr, lease.parent, lease.updated_at) = (item.attr, item.parent, at);
                }
                // Changes of names leave the bytes alone.
                if targets.names().is_empty() {
                    (lease.inline, lease.is_fresh) = (None, false);
                }
                if targets.changes_xattr() {
                    lease.xattrs.follow(targets.sets_xattr(), targets.sets_rules());
                    lease.pool = None;
                }
            });
            // The next grant tells what the copy has lost.
            if targets.changes_xattr() && item.attr.kind == FileKind::Directory {
                self.give_up(item.attr.inode, true);
            }
        }
        for (parent, name, target) in &update.entries {
            let (place, inode) = ((*parent, name.clone()), target.map(|(inode, ..)| inode));
            self.edit(*parent, |lease| (lease.granted_at < at).then(|| lease.set_entry(name, inode)));
            for item in &update.items {
                self.edit(item.attr.inode, |lease| {
                    lease.names.retain(|known| *known != place);
                    lease.names.extend((inode == Some(item.attr.inode)).then(|| place.clone()));
                });
            }
            if let Some((inode, FileKind::Directory, _)) = target {
                self.policy.note_made(now, *inode);
            }
        }
        update.removed.iter().for_each(|inode| self.spoil(*inode));
    }

    /// A synchronous change has taken effect, and the leader did not say how.
    pub(crate) fn doubt(&mut self, attachment: u64, targets: &Targets) {
        if targets.inodes().is_empty() {
            return;
        }
        self.newest_update = self.newest_update.max((attachment, 0));
        let affected: Vec<_> = self
            .leases
            .values()
            .filter(|lease| self.is_changing(lease))
            .map(|lease| lease.attr.inode)
            .collect();
        affected.into_iter().for_each(|inode| self.spoil(inode));
    }

    fn spoil(&mut self, inode: InodeId) {
        // One with uncommitted changes waits for a change that has not been sent.
        if self.last_batch(inode) == 0 {
            self.edit(inode, |lease| lease.is_stale = true);
            self.give_up(inode, false);
        }
    }
}
