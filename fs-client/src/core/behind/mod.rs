//! Write-behind leases, the changes that are deferred under them, and the state that those changes lead to.
//!
//! ```text
//!   granted, or created ──► Held ──► Recalled ──► Returned ──► forgotten
//!                                 recall, idle,  nothing is   its batch is
//!                                 or too many    buffered     committed
//! ```
//!
//! The mount keeps a copy of each leased inode. A deferred change is applied to the copies and appended to the stream; a
//! synchronous one waits until the stream has nothing about its inodes, and the copies follow the leader's update. So an
//! inode with uncommitted changes always has a correct copy.
//!
//! | file | job |
//! |---|---|
//! | `predict` | whether a change can be deferred, and what it does |
//! | `stream` | batches, and when they leave |
//! | `leases` | grants, updates, recalls and returns |
//! | `allowances` | room below quotas |
//! | `staging` | new files whose size enters the stream while their chunk is written |
//! | `tails` | synchronous changes that share a batch's commit |
//! | `xattrs` | extended attributes and ACLs of leased inodes |
//! | `loss` | what is dropped with the session |
//! | `policy` | which leases are worth asking for |
//! | `clock` | the cluster's time |
//! | `extents` | one file's buffered writes |

mod allowances;
mod clock;
mod extents;
mod leases;
mod loss;
mod policy;
mod predict;
mod staging;
mod stream;
mod tails;
#[cfg(test)]
mod tests;
mod xattrs;

pub(crate) use extents::Extents;
pub(crate) use loss::{Dropped, DroppedChange, Place, Unsent};
pub(crate) use predict::{Prediction, Verdict};
pub(crate) use staging::{Replacement, Staged};
pub(crate) use stream::Step;
pub(crate) use tails::Carrier;
pub(crate) use xattrs::Xattrs;

use super::cache::{Name, Targets};
use allowances::Allowances;
use clock::Clock;
use policy::Policy;
use protocol::lease::Parts;
use protocol::ticket::Ticket;
use protocol::{Attr, EntryName, FileKind, InodeId, PoolId, Timestamp};
use staging::Staging;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::Duration;
use stream::Stream;
use xattrs::Knowledge;

/// Nothing more is deferred while the oldest uncommitted work is this old.
pub(crate) const WINDOW: Duration = Duration::from_secs(1);
/// Most leases, and most bytes of their copies. From three quarters on, the older half is returned.
const LEASES_MAX: usize = 16_384;
const BYTES_MAX: usize = 16 << 20;
/// Estimated bytes of a known directory entry, beside its name.
const ENTRY_OVERHEAD: usize = 64;

/// An attachment, and the number of a grant or update in it.
pub(crate) type Moment = (u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Held,
    /// Only what is buffered already may still be deferred.
    Recalled,
    /// Its return is in the stream, so the copy says nothing.
    Returned,
}

/// A leased inode.
struct Lease {
    state: State,
    attr: Attr,
    /// A synchronous change may have done something else than the copy shows.
    is_stale: bool,
    parent: InodeId,
    covers_names: bool,
    xattrs: Knowledge,
    /// The nearest quota that it counts against; of a directory, that its entries do.
    quota: Option<InodeId>,
    /// Up to which size its buffered writes are counted against that.
    charged_end: u64,
    /// `None` if it is not known.
    pool: Option<PoolId>,
    /// It is a file that this session has created, and that never had a byte. With a ticket it can be staged.
    is_fresh: bool,
    ticket: Option<Ticket>,
    /// It came with a tail, and ends if the file is closed before then.
    brief_until: Duration,
    inline_limit: u32,
    inline: Option<Vec<u8>>,
    /// Those of its names that are known.
    names: Vec<Name>,
    /// What a directory has under the names that were looked up or changed; with `is_complete`, under all.
    entries: BTreeMap<EntryName, Option<InodeId>>,
    entry_bytes: usize,
    is_complete: bool,
    /// The newest batch that changes it, and the newest that is about it at all.
    changed_in: u64,
    last_batch: u64,
    granted_at: Moment,
    updated_at: Moment,
    used_at: Duration,
    /// Of the oldest write that is neither in the stream nor on data servers.
    buffered_since: Option<Duration>,
}

impl Lease {
    fn is_served(&self) -> bool {
        self.state != State::Returned && !self.is_stale
    }

    fn bytes(&self) -> usize {
        self.entry_bytes + self.inline.as_ref().map_or(0, Vec::len) + self.xattr_bytes()
    }

    fn xattr_bytes(&self) -> usize {
        self.xattrs.all().map_or(0, Xattrs::bytes)
    }

    /// `None` if that is not known.
    fn entry(&self, name: &EntryName) -> Option<Option<InodeId>> {
        self.entries.get(name).copied().or(self.is_complete.then_some(None))
    }

    fn set_entry(&mut self, name: &EntryName, inode: Option<InodeId>) {
        let cost = ENTRY_OVERHEAD + name.as_bytes().len();
        if inode.is_none() && self.is_complete {
            self.entry_bytes -= self.entries.remove(name).map_or(0, |_| cost);
        } else if self.entries.insert(name.clone(), inode).is_none() {
            self.entry_bytes += cost;
        }
    }

    fn knows_names(&self) -> bool {
        self.names.len() == if self.attr.kind == FileKind::Directory { 1 } else { self.attr.nlink as usize }
    }
}

/// What a lookup in a directory gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Absent,
    /// The attributes, and whether the kernel may cache the name.
    Present(Attr, bool),
    /// The leader knows, once this batch is committed.
    After(u64),
}

/// How much is deferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Usage {
    pub(crate) leases: usize,
    pub(crate) changes: usize,
    pub(crate) committed: u64,
}

/// See the module. It has no lease until it is [enabled](Self::enable).
#[derive(Default)]
pub(crate) struct Behind {
    is_enabled: bool,
    leases: BTreeMap<InodeId, Box<Lease>>,
    bytes: usize,
    stream: Stream,
    allowances: Allowances,
    staging: Staging,
    policy: Policy,
    clock: Clock,
    /// Reserved inode numbers.
    numbers: VecDeque<Range<u64>>,
    /// What synchronous changes are about to affect, each with their number.
    changing_inodes: BTreeMap<InodeId, u32>,
    changing_names: BTreeMap<Name, u32>,
    buffered: BTreeSet<(Duration, InodeId)>,
    /// Files with brief leases that were closed since the last batch.
    closed: BTreeSet<InodeId>,
    /// The last tail that asked for a new file did not get it.
    was_file_refused: bool,
    /// Recalls that may have overtaken the grants of the batch in flight; `None` stands for all inodes.
    early_recalls: BTreeSet<Option<InodeId>>,
    newest_update: Moment,
    /// Counts the leases that were forgotten.
    forgotten: u64,
    swept_at: Duration,
}

impl Behind {
    pub(crate) fn enable(&mut self) {
        self.is_enabled = true;
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub(crate) fn usage(&self) -> Usage {
        Usage {
            leases: self.leases.len(),
            changes: self.stream.changes(),
            committed: self.stream.changes_committed,
        }
    }

    /// The leader's clock showed `time` no later than `now`.
    pub(crate) fn note_time(&mut self, now: Duration, time: Timestamp) {
        self.clock.observe(now, time);
    }

    /// The time of a write that returns now and is committed later; `None` until the leader has told its own.
    pub(crate) fn write_time(&mut self, now: Duration) -> Option<Timestamp> {
        self.clock.is_set().then(|| self.clock.next(now))
    }

    /// Changes a lease, and counts its bytes anew.
    fn edit<T>(&mut self, inode: InodeId, change: impl FnOnce(&mut Lease) -> T) -> Option<T> {
        let lease = self.leases.get_mut(&inode)?;
        self.bytes -= lease.bytes();
        let result = change(lease);
        self.bytes += lease.bytes();
        Some(result)
    }

    fn served(&self, inode: InodeId) -> Option<&Lease> {
        self.leases.get(&inode).map(|lease| &**lease).filter(|lease| lease.is_served())
    }

    pub(crate) fn has_lease(&self, inode: InodeId) -> bool {
        self.leases.contains_key(&inode)
    }

    /// Attributes, and of a directory its parent.
    pub(crate) fn attr(&self, inode: InodeId) -> Option<(Attr, InodeId)> {
        self.served(inode).map(|lease| (lease.attr, lease.parent))
    }

    /// The size and bytes of an inline file.
    pub(crate) fn inline(&self, inode: InodeId) -> Option<(u64, &[u8])> {
        self.served(inode).and_then(|lease| Some((lease.attr.size, lease.inline.as_deref()?)))
    }

    /// All extended attributes of an inode, and its mode.
    pub(crate) fn xattrs(&self, inode: InodeId) -> Option<(&Xattrs, u32)> {
        self.served(inode).and_then(|lease| Some((lease.xattrs.all()?, lease.attr.mode)))
    }

    /// Whether it is known to have neither an ACL nor flags.
    pub(crate) fn lacks_rules(&self, inode: InodeId) -> bool {
        self.served(inode).is_some_and(|lease| lease.xattrs.lacks_rules())
    }

    pub(crate) fn may_have_flags(&self, inode: InodeId) -> bool {
        self.served(inode).is_some_and(|lease| lease.xattrs == Knowledge::Nothing)
    }

    /// Whether a handle that the leader does not know keeps the file.
    pub(crate) fn may_open(&self, inode: InodeId) -> bool {
        self.served(inode).is_some_and(|lease| lease.attr.nlink > 0 && !self.is_changing(lease))
    }

    pub(crate) fn lookup(&self, parent: InodeId, name: &EntryName) -> Found {
        let Some(directory) = self.served(parent) else { return Found::After(self.last_batch(parent)) };
        match directory.entry(name) {
            Some(None) => Found::Absent,
            Some(Some(inode)) => self.served(inode).map_or(Found::After(self.last_batch(inode)), |lease| {
                Found::Present(lease.attr, lease.covers_names)
            }),
            // Every name that a deferred change affects is known.
            None => Found::After(0),
        }
    }

    /// Equal values mean that a directory was leased all the time in between.
    pub(crate) fn tenure(&self, directory: InodeId) -> Option<Moment> {
        self.served(directory).map(|lease| lease.granted_at)
    }

    /// The answer to a lookup that began during this [`tenure`](Self::tenure). What has changed since is known already.
    pub(crate) fn note_entry(
        &mut self,
        tenure: Moment,
        (parent, name): (InodeId, &EntryName),
        inode: Option<InodeId>,
    ) {
        if self.served(parent).is_some_and(|lease| lease.granted_at == tenure && lease.entry(name).is_none())
        {
            self.edit(parent, |lease| lease.set_entry(name, inode));
        }
    }

    /// The batch after which the leader knows everything about an inode that is not buffered; 0 if it does now.
    pub(crate) fn last_batch(&self, inode: InodeId) -> u64 {
        self.leases
            .get(&inode)
            .map(|lease| lease.changed_in)
            .filter(|batch| !self.is_committed(*batch))
            .unwrap_or(0)
    }

    /// Equal numbers mean that no lease has ended in between.
    pub(crate) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    pub(crate) fn is_committed(&self, batch: u64) -> bool {
        batch <= self.stream.committed
    }

    /// The batch that is in flight, or leaves next.
    pub(crate) fn oldest_batch(&self) -> u64 {
        self.stream.committed + 1
    }

    /// Has everything up to `batch` sent at once.
    pub(crate) fn hurry(&mut self, batch: u64) {
        self.stream.hurry(batch);
    }

    /// The batch with the newest change; 0 if that is committed.
    pub(crate) fn newest_batch(&self) -> u64 {
        Some(self.stream.changed_in).filter(|batch| !self.is_committed(*batch)).unwrap_or(0)
    }

    /// The parts of its read lease that the cache must not use while an inode has uncommitted changes.
    fn hidden_parts(names_change: bool) -> Parts {
        Parts::BODY | Parts::NAME.only_if(names_change)
    }

    /// A synchronous change is about to wait for the stream. Until it [ends](Self::end_change), nothing is deferred of
    /// the inodes that it may affect.
    pub(crate) fn begin_change(&mut self, targets: &Targets) {
        targets.inodes().iter().for_each(|inode| *self.changing_inodes.entry(*inode).or_default() += 1);
        targets.names().iter().for_each(|name| *self.changing_names.entry(name.clone()).or_default() += 1);
    }

    pub(crate) fn end_change(&mut self, targets: &Targets) {
        targets.inodes().iter().for_each(|inode| super::cache::count_down(&mut self.changing_inodes, inode));
        targets.names().iter().for_each(|name| super::cache::count_down(&mut self.changing_names, name));
    }

    fn is_changing(&self, lease: &Lease) -> bool {
        let may_be_named =
            || !lease.knows_names() || lease.names.iter().any(|name| self.changing_names.contains_key(name));
        self.changing_inodes.contains_key(&lease.attr.inode)
            || (!self.changing_names.is_empty() && may_be_named())
    }

    /// Whether a crash would lose no more than the [`WINDOW`] if work were acknowledged now, and the limits allow more.
    fn has_room(&self, now: Duration) -> bool {
        let oldest =
            self.stream.oldest().into_iter().chain(self.buffered.first().map(|(since, _)| *since)).min();
        oldest.is_none_or(|since| now < since + WINDOW)
            && self.stream.has_room()
            && self.leases.len() < LEASES_MAX
            && self.bytes < BYTES_MAX
    }

    pub(crate) fn is_buffered(&self, inode: InodeId) -> bool {
        self.leases.get(&inode).is_some_and(|lease| lease.buffered_since.is_some())
    }

    /// The oldest write of a file that is still only in its buffer was acknowledged at `since`.
    pub(crate) fn set_buffered(&mut self, inode: InodeId, since: Option<Duration>) {
        let Some(lease) = self.leases.get_mut(&inode) else { return };
        assert!(
            since.is_none() || lease.state != State::Returned,
            "others could see the file without these writes"
        );
        if let Some(before) = std::mem::replace(&mut lease.buffered_since, since) {
            self.buffered.remove(&(before, inode));
        }
        self.buffered.extend(since.map(|since| (since, inode)));
        lease.charged_end = since.map_or(0, |_| lease.charged_end);
        if since.is_none() && lease.state == State::Recalled {
            self.give_up(inode, true);
        }
    }
}
