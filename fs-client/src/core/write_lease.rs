//! One file's write lease, and the commits that are deferred under it.
//!
//! ```text
//!              acquire, or upgrade when nobody else uses the file
//!   None ──► Shared ──► Extending ──► Exclusive (with or without an append reservation)
//!     ▲         │           │  ▲          │
//!     └─────────┴───────────┘  └──────────┘ downgrade: another session reads or overwrites
//!      return: recalled, closed, idle
//! ```
//!
//! Every operation on chunks is a *user* with a [`Need`]. One [`LeaseChange`] is in flight at a time, so none overtakes
//! another. A weaker mode counts from when it is sent, a stronger one from its answer.
//!
//! A downgrade waits only for writes in several parts, so data servers that are down block no other session's `stat`: the
//! other writes in flight commit by themselves. A return waits for all users. Both wait for [`Need::Pages`], and meanwhile
//! admit every other user: the pages have to be written.

use protocol::lease::{Appended, LeaseChange, RESERVATION_BYTES, WriteMode};
use protocol::{Errno, InodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Deferred times and sizes are committed this long after the first write.
const DEFER_MAX: Duration = Duration::from_secs(1);
/// A lease without users is returned after this long.
const IDLE_MAX: Duration = Duration::from_secs(5);
/// A lease in constant use is kept for this long from its grant although it is recalled: a handover costs two commits.
const TENURE_MIN: Duration = Duration::from_millis(20);
/// Use is constant while the pauses are shorter than this.
const PAUSE_MAX: Duration = Duration::from_millis(1);
/// A writer with a lesser lease asks for the exclusive one this often.
const UPGRADE_EVERY: Duration = Duration::from_secs(1);

/// What an operation needs the lease for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Need {
    /// Nothing but that no append is uncommitted or reserved: a truncation follows.
    Truncate,
    /// Bytes of one chunk below the size.
    Overwrite,
    /// No other session changes the size while it reads.
    Read,
    /// One data operation at the end of the file: all that may lie in a reservation.
    Append,
    /// Any other change of size or layout.
    Extend,
    /// Several parts, of which readers must see all or none.
    Whole,
    /// The kernel may have stores that other sessions must see. This user stays until it is [unwanted](WriteLease::wants_pages).
    Pages,
}

impl Need {
    fn mode(self) -> WriteMode {
        match self {
            Self::Truncate => WriteMode::None,
            Self::Overwrite => WriteMode::Shared,
            Self::Read | Self::Append | Self::Extend => WriteMode::Extending,
            Self::Whole | Self::Pages => WriteMode::Exclusive,
        }
    }

    fn excludes_reservation(self) -> bool {
        matches!(self, Self::Truncate | Self::Extend | Self::Whole)
    }
}

/// What the leader asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recall {
    Downgrade,
    Return,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting,
    Active,
    Failed(Errno),
}

/// What the driver does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send this, telling [`WriteLease::sent`] first.
    Send(LeaseChange),
    /// Nothing before this time, unless something happens.
    Wait(Duration),
    /// There is no lease and no user.
    Rest,
}

/// Writes that returned and whose times or size are not committed.
#[derive(Debug, Default)]
struct Deferred {
    /// Counts of writes: returned, awaited by somebody, sent, committed.
    written: u64,
    wanted: u64,
    sent: u64,
    committed: u64,
    /// When the unsent ones have to be sent.
    due: Option<Duration>,
    appended: Option<Appended>,
    /// Where the uncommitted appends end.
    end: u64,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct WriteLease {
    inode: InodeId,
    mode: WriteMode,
    /// Appends up to here may be deferred.
    reach: u64,
    /// The leader may count whatever lies past the committed size.
    is_reserved: bool,
    /// Rises whenever the exclusive mode ends.
    tenure: u64,
    in_flight: Option<LeaseChange>,
    /// Another session waits for a downgrade, or for the return.
    must_downgrade: bool,
    must_return: bool,
    /// Nobody has the file open for writing.
    is_closed: bool,
    /// An extension failed.
    must_discard: bool,
    users: BTreeMap<u64, (Need, Stage)>,
    next_user: u64,
    deferred: Deferred,
    granted_at: Duration,
    used_at: Duration,
    upgrade_at: Duration,
    /// What the last user that wrote needed.
    last_need: Need,
    /// Appends so far, and where the newest ends.
    appends: (u64, u64),
    /// The append for which a reservation was last asked.
    asked_for: u64,
    /// Writes in several parts that have begun.
    wholes: u64,
}

impl WriteLease {
    pub(crate) fn new(inode: InodeId) -> Self {
        Self {
            inode,
            mode: WriteMode::None,
            reach: 0,
            is_reserved: false,
            tenure: 0,
            in_flight: None,
            must_downgrade: false,
            must_return: false,
            is_closed: false,
            must_discard: false,
            users: BTreeMap::new(),
            next_user: 0,
            deferred: Deferred::default(),
            granted_at: Duration::ZERO,
            used_at: Duration::ZERO,
            upgrade_at: Duration::ZERO,
            last_need: Need::Overwrite,
            appends: (0, 0),
            asked_for: 0,
            wholes: 0,
        }
    }

    pub(crate) fn mode(&self) -> WriteMode {
        self.mode
    }

    /// Equal numbers mean that the lease was exclusive all the time in between.
    pub(crate) fn exclusive_tenure(&self) -> Option<u64> {
        (self.mode == WriteMode::Exclusive).then_some(self.tenure)
    }

    /// Equal numbers mean that no write in several parts ran in between. `None` during one.
    pub(crate) fn wholes(&self) -> Option<u64> {
        (!self.has(Stage::Active, |need| need == Need::Whole)).then_some(self.wholes)
    }

    /// The size of the file, of which the leader knows `committed` bytes.
    pub(crate) fn size(&self, committed: u64) -> u64 {
        committed.max(self.deferred.end)
    }

    /// Whether the lease is being returned because of [`close`](Self::close) or [`discard`](Self::discard).
    pub(crate) fn is_leaving(&self) -> bool {
        (self.is_closed || self.must_discard) && (self.mode != WriteMode::None || self.in_flight.is_some())
    }

    fn has(&self, stage: Stage, is_meant: impl Fn(Need) -> bool) -> bool {
        self.users.values().any(|(need, at)| *at == stage && is_meant(*need))
    }

    fn has_pages(&self) -> bool {
        self.has(Stage::Active, |need| need == Need::Pages)
    }

    /// Whether a user with [`Need::Pages`] has to write them back and leave.
    pub(crate) fn wants_pages(&self, user: u64) -> bool {
        self.must_downgrade || self.must_return || self.admission(user) != Some(Ok(()))
    }

    /// The lease ends without waiting for the pages.
    fn abandon_pages(&mut self) {
        for (_, stage) in self.users.values_mut().filter(|user| **user == (Need::Pages, Stage::Active)) {
            *stage = Stage::Failed(Errno::ESTALE);
        }
    }

    /// A user arrives. It may begin once [`admission`](Self::admission) says so, and must [`leave`](Self::leave).
    pub(crate) fn enter(&mut self, now: Duration, need: Need) -> u64 {
        self.next_user += 1;
        self.users.insert(self.next_user, (need, Stage::Waiting));
        self.is_closed &= need == Need::Truncate;
        self.admit(now, false);
        self.next_user
    }

    pub(crate) fn admission(&self, user: u64) -> Option<Result<(), Errno>> {
        match self.users.get(&user)?.1 {
            Stage::Waiting => None,
            Stage::Active => Some(Ok(())),
            Stage::Failed(errno) => Some(Err(errno)),
        }
    }

    pub(crate) fn leave(&mut self, now: Duration, user: u64) {
        if let Some((need, Stage::Active)) =
            self.users.remove(&user).filter(|(need, _)| !matches!(need, Need::Truncate | Need::Pages))
        {
            (self.used_at, self.last_need) = (now, need);
        }
    }

    /// Those that a new grant was for begin even if it is recalled already, or nobody might ever write.
    fn admit(&mut self, now: Duration, is_new_grant: bool) {
        let is_kept = is_new_grant || self.has_pages();
        let is_recalled = self.must_return && !is_kept && now >= self.granted_at + TENURE_MIN;
        let is_draining = self.must_discard || is_recalled;
        let is_settled = self.deferred.committed == self.deferred.written;
        for (need, stage) in self.users.values_mut().filter(|(_, stage)| *stage == Stage::Waiting) {
            let may_begin = match *need {
                Need::Truncate => is_settled,
                Need::Whole => !is_draining && (is_kept || !self.must_downgrade),
                Need::Pages => !is_draining && (is_new_grant || !self.must_downgrade && !self.must_return),
                _ => !is_draining,
            };
            if may_begin && need.mode() <= self.mode && !(need.excludes_reservation() && self.is_reserved) {
                *stage = Stage::Active;
                self.wholes += u64::from(*need == Need::Whole);
            }
        }
    }

    /// An append that ends here is about to be written.
    pub(crate) fn begin_append(&mut self, end: u64) {
        self.appends = (self.appends.0 + 1, end);
    }

    /// Whether an append that ends here may return without a commit.
    pub(crate) fn may_defer_append(&self, end: u64) -> bool {
        self.mode == WriteMode::Exclusive && end <= self.reach
    }

    /// A write returns without a commit. One that fills a hole is an `append` that ends at 0.
    pub(crate) fn defer(&mut self, now: Duration, append: Option<Appended>) {
        assert_eq!(self.mode, WriteMode::Exclusive, "others could see the file without this write");
        let deferred = &mut self.deferred;
        deferred.written += 1;
        deferred.due.get_or_insert(now + DEFER_MAX);
        if let Some(mut append) = append {
            assert!(append.end <= self.reach, "a crash would lose this append");
            append.allocated += deferred.appended.map_or(0, |before| before.allocated);
            append.end = append.end.max(deferred.appended.map_or(0, |before| before.end));
            (deferred.appended, deferred.end) = (Some(append), deferred.end.max(append.end));
        }
    }

    /// Asks for what is deferred to be committed. Returns the number for [`is_committed`](Self::is_committed).
    pub(crate) fn flush(&mut self) -> u64 {
        self.deferred.wanted = self.deferred.written;
        self.deferred.written
    }

    pub(crate) fn is_committed(&self, writes: u64) -> bool {
        self.deferred.committed >= writes
    }

    /// Whether the lease is exclusive and no write uses it, and all writes are committed.
    pub(crate) fn is_settled(&self) -> bool {
        self.mode == WriteMode::Exclusive
            && self.users.values().all(|(need, _)| *need == Need::Pages)
            && self.is_committed(self.deferred.written)
    }

    pub(crate) fn recall(&mut self, recall: Recall) {
        match recall {
            Recall::Downgrade if self.mode == WriteMode::Exclusive || self.in_flight.is_some() => {
                self.must_downgrade = true
            }
            Recall::Downgrade if self.mode != WriteMode::None => {}
            // Without a lease it is returned all the same: the leader's word counts.
            Recall::Downgrade | Recall::Return => self.must_return = true,
        }
    }

    /// The lease is returned when its users are gone, unless another comes.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// An active user may have left bytes past the committed size: the lease is returned, and they are cut.
    pub(crate) fn discard(&mut self) {
        self.must_discard = self.mode >= WriteMode::Extending;
        // Their write-backs wait for that user, and it for the return.
        self.abandon_pages();
    }

    /// The session is lost. The leader commits times and measures the size by itself.
    pub(crate) fn lose(&mut self) {
        let written = self.deferred.written;
        self.deferred =
            Deferred { written, wanted: written, sent: written, committed: written, ..Deferred::default() };
        self.lower(WriteMode::None);
        (self.is_reserved, self.in_flight) = (false, None);
        (self.must_downgrade, self.must_return, self.must_discard) = (false, false, false);
        self.fail(Errno::EIO);
    }

    fn lower(&mut self, mode: WriteMode) {
        if mode < self.mode {
            self.abandon_pages();
            self.tenure += 1;
            (self.mode, self.reach) = (mode, 0);
        }
    }

    /// Users that wait for a stronger lease get none.
    fn fail(&mut self, errno: Errno) {
        for (need, stage) in self.users.values_mut() {
            if *stage == Stage::Waiting && (need.mode() > self.mode || errno == Errno::EIO) {
                *stage = Stage::Failed(errno);
            }
        }
    }

    /// What to do now. `may_acquire` is false while an acquisition is queued at the leader.
    pub(crate) fn plan(&self, now: Duration, may_acquire: bool) -> Step {
        let change = match self.in_flight {
            Some(_) => None,
            None => self
                .surrender(now)
                .or_else(|| self.maintain(now))
                .or_else(|| self.acquire(now).filter(|_| may_acquire)),
        };
        if let Some(mut change) = change {
            change.written = self.deferred.sent < self.deferred.written;
            change.appended = self.deferred.appended;
            return Step::Send(change);
        }
        if self.mode == WriteMode::None && self.users.is_empty() && self.in_flight.is_none() {
            return Step::Rest;
        }
        let lingers = self.must_return.then_some(self.used_at + PAUSE_MAX);
        let times = [lingers, self.deferred.due, Some(self.used_at + IDLE_MAX)];
        Step::Wait(times.into_iter().flatten().filter(|at| now < *at).min().unwrap_or(now + IDLE_MAX))
    }

    fn surrender(&self, now: Duration) -> Option<LeaseChange> {
        let is_used = self.has(Stage::Active, |need| need != Need::Truncate);
        let is_quiet = !is_used && now >= self.used_at + PAUSE_MAX;
        let is_due = (self.must_return
            && (is_quiet || now >= self.granted_at + TENURE_MIN || self.mode == WriteMode::None))
            || (self.must_downgrade && now >= self.used_at + TENURE_MIN);
        let is_unwanted = self.mode != WriteMode::None
            && (self.must_discard
                || (self.users.is_empty() && (self.is_closed || now >= self.used_at + IDLE_MAX)));
        if !is_used && (is_due || is_unwanted) {
            let mut change = LeaseChange::new(self.inode, WriteMode::None);
            change.discard = self.must_discard;
            return Some(change);
        }
        (self.must_downgrade && !self.has(Stage::Active, |need| need >= Need::Whole)).then(|| {
            let extends = self.must_discard
                || self.last_need > Need::Overwrite
                || self.has(Stage::Active, |need| need > Need::Overwrite);
            LeaseChange::new(self.inode, if extends { WriteMode::Extending } else { WriteMode::Shared })
        })
    }

    /// Under the exclusive lease: commits, and begins, extends or ends the reservation.
    fn maintain(&self, now: Duration) -> Option<LeaseChange> {
        if self.mode != WriteMode::Exclusive {
            return None;
        }
        let excludes = |stage| self.has(stage, Need::excludes_reservation);
        let is_appending = self.has(Stage::Active, |need| need == Need::Append);
        let may_reserve = !excludes(Stage::Waiting) && !excludes(Stage::Active) && !self.must_discard;
        let is_short = self.appends.0 > 1 && self.appends.1 + RESERVATION_BYTES / 2 > self.reach;
        let deferred = &self.deferred;
        let is_due = deferred.wanted > deferred.sent || deferred.due.is_some_and(|due| now >= due);
        let is_in_the_way = (self.is_reserved && excludes(Stage::Waiting))
            || (deferred.sent < deferred.written && self.has(Stage::Waiting, |need| need == Need::Truncate));
        let wants_more = may_reserve && is_appending && is_short && self.asked_for != self.appends.0;
        (is_due || is_in_the_way || wants_more).then(|| {
            let mut change = LeaseChange::new(self.inode, WriteMode::Exclusive);
            change.reserve = wants_more || (may_reserve && self.is_reserved);
            change
        })
    }

    fn acquire(&self, now: Duration) -> Option<LeaseChange> {
        if self.must_return || self.must_discard {
            return None;
        }
        let waiting =
            self.users.values().filter(|(need, stage)| *stage == Stage::Waiting && need.mode() > self.mode);
        let need = waiting.map(|(need, _)| *need).max();
        let is_writing = self.has(Stage::Active, |need| !matches!(need, Need::Truncate | Need::Read));
        let wants_upgrade = is_writing
            && matches!(self.mode, WriteMode::Shared | WriteMode::Extending)
            && now >= self.upgrade_at;
        (need.is_some() || wants_upgrade).then(|| {
            let mut change = LeaseChange::new(self.inode, need.map_or(self.mode, Need::mode));
            change.upgrade = need != Some(Need::Read);
            change.reserve = need == Some(Need::Append) && self.appends.0 > 0 && self.users.len() == 1;
            change
        })
    }

    /// The planned change is on its way. Returns whether it only asks for more, so that it need not be repeated.
    pub(crate) fn sent(&mut self, now: Duration, change: LeaseChange) -> bool {
        assert!(self.in_flight.replace(change).is_none(), "changes could overtake each other");
        let is_acquisition = change.mode > self.mode || change.upgrade;
        self.lower(change.mode);
        self.is_reserved |= change.reserve;
        if change.reserve {
            self.asked_for = self.appends.0;
        } else {
            self.reach = 0;
        }
        self.upgrade_at = now + UPGRADE_EVERY;
        (self.deferred.sent, self.deferred.due, self.deferred.appended) = (self.deferred.written, None, None);
        is_acquisition
    }

    /// The change was executed, and this is the lease now.
    pub(crate) fn granted(&mut self, now: Duration, mode: WriteMode, reach: u64) {
        let Some(change) = self.in_flight.take() else { return };
        let is_stronger = mode > self.mode;
        self.lower(mode);
        (self.mode, self.reach, self.is_reserved) = (mode, reach, reach > 0);
        if is_stronger {
            (self.granted_at, self.used_at) = (now, now);
        }
        if mode < change.mode {
            self.fail(Errno::ENOENT);
        }
        self.answered(now, change, is_stronger);
    }

    /// The change was not executed. With an errno it will not be: its users fail.
    pub(crate) fn refused(&mut self, now: Duration, errno: Option<Errno>) {
        let Some(change) = self.in_flight.take() else { return };
        self.is_reserved = self.reach > 0;
        if let Some(errno) = errno {
            self.fail(errno);
        }
        self.answered(now, change, false);
    }

    fn answered(&mut self, now: Duration, change: LeaseChange, is_new_grant: bool) {
        self.deferred.committed = self.deferred.sent;
        if self.deferred.appended.is_none() {
            self.deferred.end = 0;
        }
        self.must_discard &= !change.discard && self.mode != WriteMode::None;
        self.must_downgrade &= self.mode == WriteMode::Exclusive;
        self.must_return &= self.mode != WriteMode::None;
        self.admit(now, is_new_grant);
    }
}

#[cfg(test)]
#[path = "write_lease_tests.rs"]
mod tests;
