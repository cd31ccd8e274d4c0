//! The driver of [`Timeouts`]: watches the callers that were given timeouts, and revokes the late ones.

use super::callers::LOOKS_PER_TURN;
use crate::backoff::Backoff;
use crate::core::cache::Name;
use crate::core::padding::Activity;
use crate::core::timeouts::{BarredWalk, Loan, Probe, Revocation, Timeouts, WalkStep};
use crate::fs::{UNCACHED, ZabFs};
use crate::fuse::RequestHeader;
use crate::os;
use fuser::InitFlags;
use protocol::lease::HORIZON_MS;
use protocol::{EntryName, Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::{spawn_local, yield_now};
use tokio::time::sleep;

/// It takes three looks to see that a busy thread has run, and those should not make it late.
const OBSERVE_EVERY: Duration = Duration::from_millis(20);
/// Expiring it takes the directory's lock, and does nothing else.
const NO_NAME: &[u8] = b"/";

#[derive(Default)]
pub(in crate::fs) struct KernelTimeouts {
    core: RefCell<Timeouts>,
    /// The timeouts in the reply that is being made.
    unwritten: RefCell<Option<Loan>>,
    is_observing: Cell<bool>,
    has_warned: Cell<bool>,
}

impl KernelTimeouts {
    pub(super) fn is_unleased(&self, name: &Name) -> bool {
        self.core.borrow().is_unleased(os::boottime(), name)
    }

    pub(super) fn may_bar(&self, directory: InodeId) -> bool {
        self.core.borrow().may_bar(directory)
    }
}

impl ZabFs {
    /// The timeout for a name of the inode, or else for its attributes, in a reply that follows without a wait. `lease` gives the
    /// time for which a lease covers it.
    pub(super) fn lend(
        &self,
        thread: u32,
        (inode, name): (InodeId, Option<(InodeId, &EntryName)>),
        lease: impl FnOnce(Duration) -> Duration,
    ) -> Duration {
        // Nothing would show when its timeouts begin.
        if !self.kernel.sees_threads(thread) {
            if !self.names.timeouts.has_warned.replace(true) {
                tracing::warn!(
                    "the kernel caches no names or attributes for callers that /proc does not show; for speed, run the \
                     mount in their pid namespace or an outer one"
                );
            }
            return UNCACHED;
        }
        if name.is_some_and(|(parent, _)| !self.names.timeouts.core.borrow().may_lend_in(parent)) {
            return UNCACHED;
        }
        let now = os::boottime();
        let valid = lease(now);
        if !valid.is_zero() {
            let name = name.map(|(parent, name)| (parent, name.clone()));
            let mut unwritten = self.names.timeouts.unwritten.borrow_mut();
            unwritten.get_or_insert_with(|| Loan::new(now)).add(inode, name, valid);
        }
        valid
    }

    /// The thread's reply is written before any other task runs.
    pub(in crate::fs) fn begin_loan(self: &Rc<Self>, thread: u32) {
        let Some(loan) = self.names.timeouts.unwritten.take() else { return };
        self.revoke(|core, now| core.lend(now, thread, loan));
        if !self.names.timeouts.is_observing.replace(true) {
            spawn_local(self.clone().observe_borrowers());
        }
    }

    /// A request shows that its thread has taken its last reply.
    pub(in crate::fs) fn end_loan(self: &Rc<Self>, thread: u32) {
        self.revoke(|core, now| core.taken(now, thread));
    }

    async fn observe_borrowers(self: Rc<Self>) {
        loop {
            sleep(OBSERVE_EVERY).await;
            let borrowers = self.names.timeouts.core.borrow().borrowers();
            if borrowers.is_empty() {
                return self.names.timeouts.is_observing.set(false);
            }
            for (count, borrower @ (thread, _)) in (1..).zip(borrowers) {
                if count % LOOKS_PER_TURN == 0 {
                    yield_now().await;
                }
                let activity = self.kernel.examine(thread).await;
                self.revoke(|core, now| core.observe(now, borrower, activity));
            }
        }
    }

    /// Has the kernel look up names again whose timeouts stood still.
    pub(super) fn expire(self: &Rc<Self>, names: Vec<Name>) {
        self.revoke(|core, now| core.expire(names, now..now + Duration::from_millis(HORIZON_MS)));
    }

    /// The kernel is about to move an entry.
    pub(in crate::fs) fn move_timeout(self: &Rc<Self>, from: &Name, to: &Name) {
        self.revoke(|core, _| core.moved(from, to));
    }

    /// Holds up a GETATTR while the kernel may have a stale name in that directory. After `ESTALE` the kernel releases its
    /// locks and walks the path again.
    pub(in crate::fs) async fn await_expiries(&self, request: RequestHeader) -> Result<(), Errno> {
        let mut walk = BarredWalk::default();
        let (directory, mut backoff) = (self.inode(request.node), Backoff::short());
        let bars = || {
            self.names
                .timeouts
                .core
                .borrow()
                .bars(os::boottime(), directory, |name| self.meta.leased_target(name.0, &name.1))
        };
        while bars() && !os::is_own(request.pid) {
            backoff.wait().await;
            let awaits_lock = self.names.timeouts.core.borrow().awaits_lock(directory);
            match walk.step(os::boottime(), awaits_lock) {
                WalkStep::Wait => {}
                WalkStep::AwaitServers => _ = self.engine.namespace.attr(directory).await,
                WalkStep::Restart => return Err(Errno::ESTALE),
            }
        }
        Ok(())
    }

    async fn probe_borrower(self: Rc<Self>, Probe { borrower, files, directory }: Probe) {
        let has_slept = self.sleeps_through_dropping(borrower.0, files).await;
        self.names.timeouts.core.borrow_mut().probed_pages(borrower, has_slept);
        if has_slept {
            let _ = self.kernel.expire_entry(self.node_id(directory), NO_NAME).await;
            self.revoke(|core, now| core.observe(now, borrower, Activity::Asleep));
        }
    }

    fn revoke(self: &Rc<Self>, decide: impl FnOnce(&mut Timeouts, Duration) -> Revocation) {
        let Revocation { attributes, names, until, probe } =
            decide(&mut self.names.timeouts.core.borrow_mut(), os::boottime());
        attributes.into_iter().for_each(|inode| _ = self.kernel.invalidate_attributes(self.node_id(inode)));
        if let Some(probe) = probe {
            spawn_local(self.clone().probe_borrower(probe));
        }
        if !names.is_empty() {
            spawn_local(self.clone().send_expiries(names, until));
        }
    }

    async fn send_expiries(self: Rc<Self>, names: Vec<Name>, until: Duration) {
        // An older kernel would drop them instead, and detach what is mounted there.
        let can_expire = self.kernel.limitations().missing & InitFlags::FUSE_HAS_EXPIRE_ONLY.bits() == 0;
        if !can_expire {
            sleep(until.saturating_sub(os::boottime())).await;
        }
        for name in names {
            if can_expire {
                // It fails only when the mount is gone.
                let _ = self.kernel.expire_entry(self.node_id(name.0), name.1.as_bytes()).await;
            }
            self.names.timeouts.core.borrow_mut().expired(&name);
        }
    }
}
