//! How leases end: by recall, by eviction, or with an attachment.

use super::entry::{Entry, NameLease};
use super::serve::CONSUMED_WITHIN;
use super::{Cache, Name, Series};
use crate::core::unleased::Timeout;
use protocol::InodeId;
use protocol::lease::{Parts, Recall, Release};
use std::ops::Bound;
use std::time::Duration;

/// After a name was recalled, the kernel caches none in that directory for this long: dropping one takes the directory's
/// lock, for which two mounts can wait on each other.
const SHARED_FOR: Duration = Duration::from_secs(60);
const SHARED_MAX: usize = 4096;
/// A starved caller starts its timeout late. The end of a lease covers the timeouts that should have ended this long ago.
const LATE_MAX: Duration = Duration::from_secs(10);
/// Leases per release, which keeps it on the stream of small requests.
const RELEASE_MAX: usize = 1024;
/// Entries that eviction inspects for each one that is about to be added.
const STEPS_PER_ENTRY: usize = 8;

/// What the kernel has to drop before a recall may be acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recalled {
    /// Until when it may use the attributes, if it has them.
    pub(crate) attributes: Option<Duration>,
    /// Until when it may use the [names](Cache::name_in_kernel), if it has any.
    pub(crate) names: Option<Duration>,
    /// Its pages are to go too, but the acknowledgement does not wait for that.
    pub(crate) pages: bool,
}

/// A name of an inode that has lost its lease.
pub(crate) type StaleName = (Name, InodeId, Timeout);

/// What the kernel should drop although nobody waits for that.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Stale {
    /// Directories come first: each stops the path walks through it.
    pub(crate) attributes: Vec<InodeId>,
    pub(crate) names: Vec<StaleName>,
    pub(crate) pages: Vec<InodeId>,
}

impl Entry {
    fn stale_names(&self, inode: InodeId, timeout: Timeout) -> impl Iterator<Item = StaleName> {
        let timeout = if self.name_until.is_zero() { Timeout::None } else { timeout };
        self.links.iter().map(move |link| ((link.parent, link.name.clone()), inode, timeout))
    }
}

impl Cache {
    /// Stops serving what is recalled. To be followed by [`end_recall`](Self::end_recall).
    pub(crate) fn begin_recall(&mut self, now: Duration, recall: Recall) -> Recalled {
        let Recall { inode, parts, number, .. } = recall;
        self.series.revoke(inode, number);
        self.series.recalled = self.series.recalled.max(number);
        self.advance();
        let mut recalled = Recalled { pages: parts.has(Parts::PAGES), ..Recalled::default() };
        if parts.has(Parts::NAME) {
            self.withdraw(inode);
            self.note_shared(now, inode);
        }
        self.edit(inode, |entry| {
            entry.recalls += 1;
            if parts.has(Parts::CONTENTS) {
                entry.body = None;
                recalled.pages |= std::mem::take(&mut entry.has_pages);
                recalled.attributes = Some(entry.attr_until).filter(|until| *until != Duration::ZERO);
            }
            if parts.has(Parts::NAME) {
                recalled.names = Some(entry.name_until)
                    .filter(|until| *until != Duration::ZERO && now < *until + LATE_MAX);
            }
        });
        recalled
    }

    fn note_shared(&mut self, now: Duration, inode: InodeId) {
        if self.shared.len() >= SHARED_MAX {
            self.shared.retain(|_, until| now < *until);
        }
        for link in self.entries.get(&inode).into_iter().flat_map(|entry| &entry.links) {
            if self.shared.len() < SHARED_MAX || self.shared.contains_key(&link.parent) {
                self.shared.insert(link.parent, now + SHARED_FOR);
            }
        }
    }

    /// The inode's names are not served any more.
    pub(super) fn withdraw(&mut self, inode: InodeId) {
        self.unindex(inode);
        if let Some(entry) = self.entries.get_mut(&inode).filter(|entry| entry.name == NameLease::Held) {
            entry.name = NameLease::Withdrawn;
            self.withdrawn.insert(inode);
        }
    }

    /// A withdrawn name that the kernel may still have. A rename by this session can add one at any time.
    pub(crate) fn name_in_kernel(&self, inode: InodeId) -> Option<Name> {
        let entry = self.entries.get(&inode).filter(|entry| entry.name == NameLease::Withdrawn)?;
        entry.links.first().map(|link| (link.parent, link.name.clone()))
    }

    /// All of them.
    pub(crate) fn names_in_kernel(&self, inode: InodeId) -> Vec<StaleName> {
        let entry = self.entries.get(&inode).filter(|entry| !entry.named_until().is_zero());
        entry.into_iter().flat_map(|entry| entry.stale_names(inode, Timeout::Ended)).collect()
    }

    pub(crate) fn name_dropped(&mut self, inode: InodeId, (parent, name): &Name) {
        self.edit(inode, |entry| {
            if entry.name == NameLease::Withdrawn {
                entry.links.retain(|link| (link.parent, &link.name) != (*parent, name));
            }
        });
    }

    /// The kernel cannot use what was recalled. `acknowledge`: the recall came over the present attachment.
    pub(crate) fn end_recall(&mut self, now: Duration, recall: Recall, acknowledge: bool) {
        let Recall { inode, parts, .. } = recall;
        let is_void = self.edit(inode, |entry| {
            entry.recalls = entry.recalls.saturating_sub(1);
            if parts.has(Parts::CONTENTS) && entry.body.is_none() {
                entry.attr_until = Duration::ZERO;
            }
            if parts.has(Parts::NAME) && entry.name == NameLease::Withdrawn {
                (entry.name, entry.name_until, entry.links) = (NameLease::None, Duration::ZERO, Vec::new());
            }
            entry.recalls == 0 && entry.parts(now) == Parts::NONE
        });
        if acknowledge {
            self.releases.push(recall);
        }
        if is_void == Some(true) {
            self.release(inode);
        } else if parts.has(Parts::NAME) {
            self.withdrawn.remove(&inode);
        }
    }

    /// Gives up all of a lease.
    pub(super) fn release(&mut self, inode: InodeId) {
        let Some(number) = self.entries.get(&inode).map(|entry| entry.number) else { return };
        self.series.revoke(inode, number + 1);
        self.releases.push(Recall { inode, parts: Parts::ALL, number });
        self.remove(inode);
    }

    /// Makes room for `wanted` entries, by second chance. What the kernel may still use loses only its bulk.
    pub(crate) fn evict(&mut self, now: Duration, wanted: usize) {
        let is_crowded = |cache: &Self| {
            cache.bytes > cache.bytes_max / 8 * 7 || cache.entries.len() > cache.leases_max / 8 * 7
        };
        for _ in 0..(wanted * STEPS_PER_ENTRY).min(2 * self.entries.len()) {
            if !is_crowded(self) {
                return;
            }
            let next = self.entries.range((Bound::Excluded(self.hand), Bound::Unbounded)).next();
            let Some(inode) = next.or(self.entries.first_key_value()).map(|(inode, _)| *inode) else {
                return;
            };
            self.hand = inode;
            let (lacks_bytes, is_changing) =
                (self.bytes > self.bytes_max / 8 * 7, self.changing_inodes.contains_key(&inode));
            let is_free = self.edit(inode, |entry| {
                if std::mem::take(&mut entry.is_used) {
                    return false;
                }
                if let Some(body) = entry.body.as_mut().filter(|_| lacks_bytes) {
                    (body.view, body.xattrs, body.listing) = (None, None, None);
                }
                !entry.is_in_kernel(now) && !entry.has_pages && entry.recalls == 0 && !is_changing
            });
            if is_free == Some(true) {
                self.evictions += 1;
                self.release(inode);
            }
        }
    }

    /// What the leader has to be told, before anything else is sent.
    pub(crate) fn poll_release(&mut self) -> Option<Release> {
        let mut release = Release {
            leases: self.releases.drain(..self.releases.len().min(RELEASE_MAX)).collect(),
            ..Release::default()
        };
        let named =
            release.leases.iter().filter(|lease| lease.parts.has(Parts::NAME)).map(|lease| lease.inode);
        for inode in named.chain(self.announcements.drain(..)) {
            release.open.extend(self.local_handles.extract_if((inode, 0)..=(inode, u64::MAX), |_| true));
        }
        release.closed = self.closed.drain(..self.closed.len().min(RELEASE_MAX)).collect();
        (release != Release::default()).then_some(release)
    }

    /// The session has attached, naming all its handles. Returns the leases to reassert: only those that the kernel
    /// relies on, because the leader holds changes back until it has them.
    pub(crate) fn attach(&mut self, now: Duration) -> (Vec<(InodeId, Parts)>, Stale) {
        // The kernel's timeouts may outlast the horizon by a little. What is reasserted then is never confirmed.
        let stale = if now >= self.horizon + CONSUMED_WITHIN { self.clear() } else { Stale::default() };
        let unused = self
            .entries
            .iter()
            .filter(|(_, entry)| !entry.is_in_kernel(now) && !entry.has_pages && entry.recalls == 0);
        let unused: Vec<_> = unused.map(|(inode, _)| *inode).collect();
        unused.into_iter().for_each(|inode| self.remove(inode));
        self.entries.values_mut().for_each(|entry| entry.number = 0);
        let leases: Vec<_> = self.entries.iter().map(|(inode, entry)| (*inode, entry.parts(now))).collect();
        self.series = Series { has_reasserted: !leases.is_empty(), ..Series::default() };
        self.local_handles.clear();
        self.releases.clear();
        self.announcements.clear();
        (leases, stale)
    }

    /// The session is lost, and its changes in flight with it.
    pub(crate) fn lose(&mut self) -> Stale {
        let stale = self.clear();
        *self =
            Self { bytes_max: self.bytes_max, tenures: self.tenures, clocks: self.clocks, ..Self::default() };
        stale
    }

    fn clear(&mut self) -> Stale {
        let mut stale = self.lent_lately();
        let entries = std::mem::take(&mut self.entries);
        stale.pages.extend(entries.into_iter().filter(|(_, entry)| entry.has_pages).map(|(inode, _)| inode));
        self.names.clear();
        self.withdrawn.clear();
        self.bytes = 0;
        stale
    }

    /// What the kernel may use beyond the horizon: a call has it in hand, its caller woke late, or the machine was paused.
    fn lent_lately(&self) -> Stale {
        let is_recent = |until: Duration| !until.is_zero() && until + LATE_MAX > self.horizon;
        let mut stale = Stale::default();
        for (&inode, entry) in &self.entries {
            stale.attributes.extend(is_recent(entry.attr_until).then_some(inode));
            if is_recent(entry.named_until()) {
                stale.names.extend(entry.stale_names(inode, Timeout::Ended));
            }
        }
        self.with_directories_first(stale)
    }

    fn with_directories_first(&self, mut stale: Stale) -> Stale {
        let is_directory = |inode: &InodeId| self.names.contains_key(inode);
        let (directories, others): (Vec<_>, Vec<_>) = stale.attributes.into_iter().partition(is_directory);
        stale.attributes = [directories, others].concat();
        stale
    }

    /// Once for each horizon that passes: the leader no longer waits for this session's recalls.
    pub(crate) fn lapse(&mut self, now: Duration) -> Stale {
        if now < self.horizon + CONSUMED_WITHIN || self.lapsed == self.horizon {
            return Stale::default();
        }
        self.lapsed = self.horizon;
        self.lent_lately()
    }

    /// Pages have no timeout in the kernel, so they have to be dropped when the horizon passes. Those that may be
    /// dirty stay: dropping them starts a write-back, which loses them if the session has expired.
    pub(crate) fn lapse_pages(&mut self, now: Duration, may_be_dirty: impl Fn(InodeId) -> bool) -> Stale {
        if now < self.horizon {
            return Stale::default();
        }
        let lapse = |(inode, entry): (&InodeId, &mut Box<Entry>)| {
            let lapses = entry.has_pages && !may_be_dirty(*inode);
            entry.has_pages &= !lapses;
            lapses.then_some(*inode)
        };
        Stale { pages: self.entries.iter_mut().filter_map(lapse).collect(), ..Stale::default() }
    }

    /// The machine has been `suspended` for so long in all, and the kernel's timeouts stood still meanwhile. This has to
    /// precede whatever concludes from the time that the kernel no longer has something.
    pub(crate) fn compare_clocks(&mut self, now: Duration, suspended: Duration) -> Stale {
        let (checked, before) = self.clocks.unwrap_or((now, suspended));
        self.clocks = Some((now, suspended.max(before)));
        self.delay(checked, suspended.saturating_sub(before))
    }

    /// Timeouts that were running at `since` were stopped for `pause`.
    pub(super) fn delay(&mut self, since: Duration, pause: Duration) -> Stale {
        let mut stale = Stale::default();
        if pause <= CONSUMED_WITHIN / 2 {
            return stale;
        }
        for (&inode, entry) in &mut self.entries {
            if since < entry.attr_until {
                entry.attr_until += pause;
                stale.attributes.push(inode);
            }
            if since < entry.name_until {
                entry.name_until += pause;
                stale.names.extend(entry.stale_names(inode, Timeout::Running));
            }
        }
        self.with_directories_first(stale)
    }
}
