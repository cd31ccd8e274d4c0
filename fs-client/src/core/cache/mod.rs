//! Read leases, and what is cached under them.
//!
//! An answer is served only before the session's *horizon*, and not while a change of this session may affect it. The
//! kernel gets no timeout past the horizon. A lease is released only when the kernel can no longer use it.
//!
//! | file | job |
//! |---|---|
//! | `entry`, `listing`, `xattrs` | what is kept per inode and per directory |
//! | `serve` | answers, and timeouts for the kernel |
//! | `grant` | grants and the session's own changes |
//! | `revoke` | recalls, eviction, attachments |
//! | `cover` | what the kernel caches under write-behind leases |
//! | `references` | handles that the leader hears of without a call of their own |
//! | `targets` | what a change may affect |

mod cover;
mod entry;
mod grant;
mod listing;
mod references;
mod revoke;
mod serve;
mod targets;
#[cfg(test)]
mod tests;
mod xattrs;

pub(super) use grant::count_down;
pub(crate) use revoke::{Recalled, Stale, StaleName};
pub(crate) use serve::Listed;
pub(crate) use targets::{Order, Targets};

use entry::Entry;
use protocol::lease::{HORIZON_MS, Parts, Recall, SESSION_LEASES_MAX};
use protocol::{EntryName, InodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Default of the bytes that entries may take.
pub(crate) const BYTES_MAX_DEFAULT: usize = 128 << 20;

/// A name in a directory.
pub(crate) type Name = (InodeId, EntryName);

pub(crate) struct Cache {
    entries: BTreeMap<InodeId, Box<Entry>>,
    /// The links of entries that have a name lease, by directory.
    names: BTreeMap<InodeId, BTreeMap<EntryName, InodeId>>,
    /// Entries whose name lease is withdrawn.
    withdrawn: BTreeSet<InodeId>,
    /// Handles that were opened under a name lease and that the leader has not heard of.
    local_handles: BTreeSet<(InodeId, u64)>,
    /// What that was a moment ago.
    lasting: BTreeSet<(InodeId, u64)>,
    /// Files on which this session has a write lease.
    written: BTreeSet<InodeId>,
    /// What changes in flight may affect, each with their number.
    changing_inodes: BTreeMap<InodeId, u32>,
    changing_names: BTreeMap<Name, u32>,
    /// The parts of leases that would not show deferred changes.
    predicted: BTreeMap<InodeId, Parts>,
    /// Directories in which a name was recalled, and until when the kernel caches none there.
    shared: BTreeMap<InodeId, Duration>,
    series: Series,
    horizon: Duration,
    /// When the clocks were last compared, and for how long the machine had been suspended by then.
    clocks: Option<(Duration, Duration)>,
    /// The last horizon that has passed.
    lapsed: Duration,
    /// What the leader is to be told next.
    releases: Vec<Recall>,
    announcements: Vec<InodeId>,
    closed: Vec<(InodeId, u64)>,
    /// Counts the leases that were given up to make room.
    evictions: u64,
    bytes: usize,
    bytes_max: usize,
    leases_max: usize,
    /// Where eviction goes on.
    hand: InodeId,
    tenures: u64,
}

/// The numbered grants and recalls of one attachment.
#[derive(Default)]
struct Series {
    /// Grants below these numbers were overtaken by a recall, an update or a release.
    revoked: BTreeMap<InodeId, u64>,
    floor: u64,
    /// The newest recall that has arrived.
    recalled: u64,
    /// The horizon from when the recall with this number has arrived.
    renewal: Option<(u64, Duration)>,
    /// Leases from an earlier attachment were reasserted, and the leader has not confirmed that.
    has_reasserted: bool,
    is_confirmed: bool,
    has_leased: bool,
}

impl Default for Cache {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            names: BTreeMap::new(),
            withdrawn: BTreeSet::new(),
            local_handles: BTreeSet::new(),
            lasting: BTreeSet::new(),
            written: BTreeSet::new(),
            changing_inodes: BTreeMap::new(),
            changing_names: BTreeMap::new(),
            predicted: BTreeMap::new(),
            shared: BTreeMap::new(),
            series: Series::default(),
            horizon: Duration::ZERO,
            clocks: None,
            lapsed: Duration::ZERO,
            releases: Vec::new(),
            announcements: Vec::new(),
            closed: Vec::new(),
            evictions: 0,
            bytes: 0,
            bytes_max: BYTES_MAX_DEFAULT,
            leases_max: SESSION_LEASES_MAX,
            hand: InodeId(0),
            tenures: 0,
        }
    }
}

/// How full the cache is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) leases: usize,
    pub(crate) leases_max: usize,
    pub(crate) bytes: usize,
    pub(crate) bytes_max: usize,
}

impl Cache {
    pub(crate) fn set_bytes_max(&mut self, bytes: usize) {
        self.bytes_max = bytes;
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage {
            leases: self.entries.len(),
            leases_max: self.leases_max,
            bytes: self.bytes,
            bytes_max: self.bytes_max,
        }
    }

    /// Whether the leader has confirmed this attachment's leases.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.series.is_confirmed
    }

    /// The leader answered a renewal that was `sent` then. `false`: it answered a reassertion too late, so changes may
    /// have passed those leases. Attach again.
    pub(crate) fn renew(
        &mut self,
        now: Duration,
        sent: Duration,
        timeout: Duration,
        recalled: u64,
        limit: u32,
    ) -> bool {
        if !self.series.is_confirmed && self.series.has_reasserted && now >= self.horizon {
            return false;
        }
        self.series.is_confirmed = true;
        self.leases_max = (limit as usize).min(SESSION_LEASES_MAX);
        let term = timeout.min(Duration::from_millis(HORIZON_MS));
        // A tenth is for clocks that drift, and for replies that the kernel consumes late.
        self.series.renewal = Some((recalled, sent + term - term / 10));
        self.advance();
        true
    }

    fn advance(&mut self) {
        let recalled = self.series.recalled;
        if let Some((_, horizon)) = self.series.renewal.take_if(|(number, _)| *number <= recalled) {
            self.horizon = self.horizon.max(horizon);
        }
    }

    /// Changes an entry, if there is one, and counts its bytes anew.
    fn edit<T>(&mut self, inode: InodeId, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let entry = self.entries.get_mut(&inode)?;
        self.bytes -= entry.bytes();
        let result = change(entry);
        self.bytes += entry.bytes();
        Some(result)
    }

    /// Until when the session's leases hold.
    pub(crate) fn horizon(&self) -> Duration {
        self.horizon
    }

    fn remove(&mut self, inode: InodeId) {
        self.unindex(inode);
        self.withdrawn.remove(&inode);
        if let Some(entry) = self.entries.remove(&inode) {
            self.bytes -= entry.bytes();
        }
    }

    /// No link of `inode` is found any more.
    fn unindex(&mut self, inode: InodeId) {
        for link in self.entries.get(&inode).into_iter().flat_map(|entry| &entry.links) {
            let Some(names) = self.names.get_mut(&link.parent) else { continue };
            if names.get(&link.name) == Some(&inode) {
                names.remove(&link.name);
            }
            if names.is_empty() {
                self.names.remove(&link.parent);
            }
        }
    }

    fn resolve(&self, parent: InodeId, name: &EntryName) -> Option<InodeId> {
        self.names.get(&parent)?.get(name).copied()
    }
}

impl Series {
    /// Most inodes in `revoked`; beyond, every grant in flight counts as overtaken.
    const REVOKED_MAX: usize = 4096;

    fn revoke(&mut self, inode: InodeId, number: u64) {
        if self.revoked.len() >= Self::REVOKED_MAX {
            self.floor = std::mem::take(&mut self.revoked).into_values().fold(self.floor, u64::max);
        }
        let revoked = self.revoked.entry(inode).or_default();
        *revoked = number.max(*revoked);
    }

    fn is_overtaken(&self, inode: InodeId, number: u64) -> bool {
        number < self.floor || self.revoked.get(&inode).is_some_and(|revoked| number < *revoked)
    }
}
