//! A process on a simulated machine, and how its system calls enter the history.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use protocol::lease::HORIZON_MS;
use protocol::{Errno, SessionId, Timestamp};

use super::env::{Env, STAMPS};
use super::history::{Object, Record};
use super::invariant::Invariant;
use super::kernel::{Caller, Kernel};
use super::library::DROPPED;
use super::losses::{Cause, Exposure};
use super::models::Op;
use super::workloads::{Phase, Tree};

/// After a suspension the kernel's names may be stale for so long.
const SUSPENSION_MS: u64 = 3_100;
/// A daemon that runs invalidates attributes and pages within this time.
pub(super) const SOON_MS: u64 = 700;

/// A time in which something did not run: its start as a stamp, and its end in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gap {
    since: u64,
    until_ms: u64,
}

impl Gap {
    /// Its start, if it ended less than `grace_ms` ago.
    fn recent(self, now_ms: u64, grace_ms: u64) -> Option<u64> {
        (self.until_ms > 0 && now_ms < self.until_ms + grace_ms).then_some(self.since)
    }
}

/// What the checks know about a mount. It outlives the mount's restarts.
#[derive(Default)]
pub(super) struct Status {
    /// It has `cache=full`.
    pub(super) is_full: bool,
    /// It has `errors=continue`.
    pub(super) continues: bool,
    /// It has dropped work, and waits for `zabfs resume`.
    pub(super) is_stopped: Cell<bool>,
    pub(super) resumptions: Cell<usize>,
    pub(super) kills: Cell<usize>,
    /// A data server has answered that it is full, and the daemon has not run since.
    pub(super) has_unread_refusal: Cell<bool>,
    /// How often the daemon of a full mount has read such answers.
    pub(super) refusals: Cell<usize>,
    /// The daemon that is running now may have dropped deferred work.
    pub(super) has_dropped_work: Cell<bool>,
    /// By path: the [setbacks](Self::setbacks) before the last `fsync` that has returned.
    reported: RefCell<BTreeMap<String, usize>>,
    pub(super) session: Cell<Option<SessionId>>,
    /// The sessions that it has lost, or left behind when it was killed. One that stopped the mount is there again for the
    /// resumption, so that every call which the stop may have refused has met a loss.
    pub(super) lost: RefCell<Vec<SessionId>>,
    /// Processes that are in a call or have a file open.
    pub(super) active: Cell<u32>,
    pub(super) completed: Cell<u64>,
    /// The longest call since this was reset, in milliseconds.
    pub(super) longest: RefCell<(u64, String)>,
    /// When the renames and unlinks began that have not returned.
    removals: RefCell<Vec<u64>>,
    suspension: Cell<Gap>,
    /// Of the daemon, by a freeze or a suspension.
    stall: Cell<Gap>,
    /// When the leader last renewed the mount's leases, and the last time in which they may have lapsed.
    renewed_ms: Cell<u64>,
    lapse: Cell<Gap>,
    /// By shared file: its read-write descriptors, and when the last one was closed.
    pub(super) writers: RefCell<BTreeMap<usize, (u32, u64)>>,
}

impl Status {
    pub(super) fn new(is_full: bool, continues: bool) -> Self {
        Self { is_full, continues, ..Self::default() }
    }

    /// The mount may have dropped deferred work just now.
    pub(super) fn note_loss(&self, env: &Env, mount: u32, cause: Cause) {
        if self.is_full {
            env.log(|| format!("mount {mount} may have dropped deferred work: {cause:?}"));
            self.has_dropped_work.set(true);
            self.refusals.set(self.refusals.get() + usize::from(cause == Cause::NoSpace));
            env.history.borrow_mut().losses.note(mount, cause, env.stamp());
        }
    }

    /// Until its end, a lost session's requests may still take effect.
    pub(super) fn has_lingering_session(&self, env: &Env) -> bool {
        self.lost.borrow().iter().any(|session| !env.history.borrow().ended.contains_key(session))
    }

    /// How often a full mount may have dropped deferred work.
    pub(super) fn setbacks(&self) -> usize {
        if self.is_full { self.losses() + self.refusals.get() } else { 0 }
    }

    /// An `fsync` of `path` has returned that began after so many `setbacks`. Returns whether `result` is the report of one
    /// since the previous `fsync`, which a descriptor that was opened later gets too.
    pub(super) fn note_fsync(&self, path: &str, setbacks: usize, result: Result<(), Errno>) -> bool {
        let before = self.reported.borrow_mut().insert(path.to_owned(), setbacks);
        result == Err(Errno::EIO) && (self.is_stopped.get() || self.setbacks() > before.unwrap_or(0))
    }

    /// Whether `result` may be the refusal to rename, link or unlink after changes were lost.
    pub(super) fn refuses_name(&self, result: Result<(), Errno>) -> bool {
        result == Err(Errno::EIO) && self.has_dropped_work.get()
    }

    pub(super) fn losses(&self) -> usize {
        self.lost.borrow().len()
    }

    /// The daemon, or the whole machine, stops from now until `until_ms`.
    pub(super) fn note_stall(&self, env: &Env, until_ms: u64, is_suspension: bool) {
        let now_ms = env.time.get();
        if is_suspension {
            self.suspension.set(Gap { since: self.names_since(env), until_ms });
        }
        let since =
            self.stall.get().recent(now_ms, SOON_MS).unwrap_or(now_ms.saturating_sub(SOON_MS) * STAMPS);
        self.stall.set(Gap { since, until_ms: until_ms.max(self.stall.get().until_ms) });
    }

    /// The kernel's names are at least as new as this. Until a rename or unlink has returned, it may still have the old name.
    pub(super) fn names_since(&self, env: &Env) -> u64 {
        let suspended = self.suspension.get().recent(env.time.get(), SUSPENSION_MS);
        self.removals.borrow().iter().copied().chain(suspended).fold(env.stamp(), u64::min)
    }

    /// The same for attributes, which a daemon that runs expires at once after a suspension.
    pub(super) fn attributes_since(&self, env: &Env) -> u64 {
        let suspended = self.suspension.get().recent(env.time.get(), SUSPENSION_MS);
        suspended
            .filter(|_| self.stall.get().recent(env.time.get(), SOON_MS).is_some())
            .unwrap_or_else(|| env.stamp())
    }

    /// The same for mapped pages.
    pub(super) fn pages_since(&self, env: &Env) -> u64 {
        let now_ms = env.time.get();
        self.stall.get().recent(now_ms, SOON_MS).unwrap_or(now_ms.saturating_sub(SOON_MS) * STAMPS)
    }

    /// Whether the daemon has run for long enough to have invalidated what it should.
    pub(super) fn has_caught_up(&self, env: &Env) -> bool {
        self.stall.get().recent(env.time.get(), SOON_MS).is_none()
    }

    pub(super) fn note_renewal(&self, env: &Env) {
        if self.is_overdue(env) {
            self.note_lapse(env, env.time.get());
        }
        self.renewed_ms.set(env.time.get());
    }

    /// The mount's horizon may not advance before `until_ms`: a renewal or a recall is late.
    pub(super) fn note_lapse(&self, env: &Env, until_ms: u64) {
        let since = self.lapsed_since(env).unwrap_or_else(|| self.pages_since(env));
        self.lapse.set(Gap { since, until_ms: until_ms.max(self.lapse.get().until_ms) });
    }

    /// Whether its leases have surely ended.
    pub(super) fn is_past_horizon(&self, env: &Env) -> bool {
        env.time.get() > self.renewed_ms.get() + HORIZON_MS + SOON_MS
    }

    fn is_overdue(&self, env: &Env) -> bool {
        env.time.get() > self.renewed_ms.get() + HORIZON_MS / 2
    }

    /// Since when the mount may have missed recalls, if it is or was just cut off.
    fn lapsed_since(&self, env: &Env) -> Option<u64> {
        let overdue = self.is_overdue(env).then(|| self.renewed_ms.get().saturating_sub(HORIZON_MS) * STAMPS);
        self.lapse.get().recent(env.time.get(), SOON_MS).or(overdue)
    }

    /// As [`pages_since`](Self::pages_since) for a shared file. Pages that may be dirty stay while the mount is cut off.
    pub(super) fn shared_pages_since(&self, env: &Env, index: usize) -> u64 {
        let (open, closed_ms) = self.writers.borrow().get(&index).copied().unwrap_or_default();
        let may_be_dirty = open > 0 || (closed_ms > 0 && env.time.get() < closed_ms + SOON_MS);
        self.lapsed_since(env).filter(|_| may_be_dirty).into_iter().fold(self.pages_since(env), u64::min)
    }
}

pub(super) struct Process {
    pub(super) env: Rc<Env>,
    pub(super) kernel: Rc<Kernel>,
    pub(super) status: Rc<Status>,
    pub(super) caller: Caller,
}

/// Counts a process as active while it lives.
pub(super) struct Active(Rc<Status>);

impl Drop for Active {
    fn drop(&mut self) {
        self.0.active.set(self.0.active.get() - 1);
    }
}

impl Process {
    /// With the library, the process drops some of the futures of its changes and of its waits for locks.
    pub(super) fn impatient(self) -> Self {
        self.kernel
            .library
            .get()
            .inspect(|library| _ = library.impatient.borrow_mut().insert(self.caller.pid));
        self
    }

    pub(super) async fn sleep(&self, ms: u64) {
        self.kernel.executor.sleep(ms).await;
    }

    /// The pause between two calls.
    pub(super) async fn think(&self) {
        let longest = match self.env.phase.get() {
            Phase::Solo(writer) if writer != self.kernel.mount => 12 * self.env.think_ms,
            _ => self.env.pick(&[3, self.env.think_ms, 4 * self.env.think_ms]),
        };
        self.sleep(1 + self.env.below(longest)).await;
    }

    pub(super) fn is_wanted(&self) -> bool {
        self.env.phase.get() != Phase::Idle
    }

    /// Waits until there is work to do.
    pub(super) async fn start_work(&self) -> (Tree, Active) {
        loop {
            self.think().await;
            if let Some(tree) = self.env.tree.get().filter(|_| self.is_wanted()) {
                return (tree, self.activate());
            }
            self.sleep(200).await;
        }
    }

    pub(super) fn activate(&self) -> Active {
        self.status.active.set(self.status.active.get() + 1);
        Active(self.status.clone())
    }

    /// Whether the next call is to change something.
    pub(super) fn wants_change(&self) -> bool {
        self.env.chance(match self.env.phase.get() {
            Phase::Contended => 500,
            Phase::Solo(writer) if writer == self.kernel.mount => 700,
            Phase::Quiet => 40,
            Phase::Solo(_) | Phase::Idle => 0,
        })
    }

    pub(super) fn fail(&self, invariant: Invariant, details: &str) {
        self.env.fail(invariant, &format!("mount {} pid {}: {details}", self.kernel.mount, self.caller.pid));
    }

    /// Checks that an error has a reason: a session that was lost since there were `losses`, or a full data server.
    pub(super) fn check_error(&self, what: &str, errno: Errno, losses: usize) {
        let has_reason = match errno {
            Errno::EROFS | Errno::EIO if self.status.is_stopped.get() => true,
            Errno::EROFS => self.status.is_full && !self.status.continues && self.status.losses() > losses,
            // When data servers have lost writes, every descriptor with buffered writes that were not synced is told.
            Errno::EIO if self.status.is_full && self.env.trusts_only_syncs.get() => true,
            Errno::EIO | Errno::ESTALE => self.status.losses() > losses,
            // The creation of a directory was lost.
            Errno::ENOENT => self.status.is_full && self.status.losses() > losses,
            DROPPED => self.kernel.library.get().is_some(),
            Errno::ENOSPC => self.env.has_contents,
            _ => false,
        };
        self.env.exercise(Invariant::NoUnexpectedError, true);
        if !has_reason {
            self.fail(Invariant::NoUnexpectedError, &format!("{what} failed with {errno:?}"));
        }
    }

    pub(super) fn begin(&self, object: Object, name: &'static str) -> Syscall<'_> {
        let (env, status) = (&self.env, &self.status);
        Syscall {
            process: self,
            object,
            name,
            names_since: status.names_since(env),
            attributes_since: status.attributes_since(env),
            invoked: env.stamp(),
            began: self.kernel.clock.monotonic(),
            losses: status.losses(),
            attempt: RefCell::new(None),
            mtimes: RefCell::default(),
        }
    }
}

/// A system call in progress. If it is dropped with a change that has no result, that may or may not take effect.
pub(super) struct Syscall<'a> {
    process: &'a Process,
    object: Object,
    name: &'static str,
    pub(super) invoked: u64,
    /// The same on CLOCK_MONOTONIC.
    began: Duration,
    pub(super) names_since: u64,
    pub(super) attributes_since: u64,
    pub(super) losses: usize,
    attempt: RefCell<Option<Op>>,
    /// The objects whose mtime its change has to raise.
    mtimes: RefCell<Vec<Object>>,
}

impl Syscall<'_> {
    fn record(&self, op: Op, invoked: u64, is_optional: bool) {
        let Process { env, kernel, status, caller } = self.process;
        let session = status.lost.borrow().last().copied().filter(|_| is_optional);
        env.log(|| {
            format!(
                "mount {} pid {} {:?} {op:?}{}",
                kernel.mount,
                caller.pid,
                self.object,
                if is_optional { " perhaps" } else { "" }
            )
        });
        let (clock, exposure) = (self.began..kernel.clock.monotonic(), Exposure::Safe);
        let record = Record {
            mount: kernel.mount,
            op,
            invoked,
            returned: env.stamp(),
            is_optional,
            session,
            clock,
            exposure,
        };
        env.history.borrow_mut().record(self.object, record);
    }

    /// It is about to make this change.
    pub(super) fn attempts(&self, op: Op) {
        if matches!(op, Op::Unlink(_) | Op::Rename(..)) {
            self.process.status.removals.borrow_mut().push(self.invoked);
        }
        self.attempt.replace(Some(op));
    }

    pub(super) fn will_change_mtime(&self, object: Object) {
        self.mtimes.borrow_mut().push(object);
    }

    /// The change was not made.
    pub(super) fn refused(&self) {
        self.attempt.take();
    }

    /// It saw something that was true at a moment between `since` and now.
    pub(super) fn saw(&self, op: Op, since: u64) {
        self.record(op, since, false);
    }

    pub(super) fn saw_mtime(&self, object: Object, mtime: Timestamp, since: u64) {
        let Process { env, kernel, .. } = self.process;
        env.history.borrow_mut().mtimes(object).saw(kernel.mount, since..env.stamp(), mtime);
    }

    /// It was an `fsync` that has succeeded.
    pub(super) fn synced(&self) {
        let Process { env, kernel, .. } = self.process;
        env.history.borrow_mut().losses.note_sync(kernel.mount, self.object, self.invoked..env.stamp());
    }

    /// Ends the call; returns whether it succeeded.
    pub(super) fn finish(self, result: Result<(), Errno>) -> bool {
        let Process { env, kernel, status, .. } = self.process;
        env.counts.borrow_mut().calls += 1;
        let took = env.time.get().saturating_sub(self.invoked / STAMPS);
        if took > status.longest.borrow().0 {
            status.longest.replace((
                took,
                format!("{} on {:?} from {}", self.name, self.object, self.invoked / STAMPS),
            ));
        }
        if let Err(errno) = result {
            self.process.check_error(self.name, errno, self.losses);
            return false;
        }
        status.completed.set(status.completed.get() + 1);
        if let Some(op) = self.attempt.take() {
            self.record(op, self.invoked, false);
            env.changed.borrow_mut().push(self.object);
            for object in self.mtimes.take() {
                env.history.borrow_mut().mtimes(object).changed(kernel.mount, self.invoked..env.stamp());
            }
        }
        true
    }
}

impl Drop for Syscall<'_> {
    fn drop(&mut self) {
        self.process.status.removals.borrow_mut().retain(|invoked| *invoked != self.invoked);
        if let Some(op) = self.attempt.take() {
            self.process.env.counts.borrow_mut().unknown += 1;
            self.record(op, self.invoked, true);
        }
    }
}
