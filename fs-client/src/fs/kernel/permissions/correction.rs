//! Puts an inode's new mode and owners in place, before the kernel checks access against them.

use super::Role;
use crate::backoff::Backoff;
use crate::callers;
use crate::core::permissions::{Attempt, Finding, Permissions, Step};
use crate::fs::ZabFs;
use crate::fuse::RequestHeader;
use crate::{os, special};
use protocol::{Attr, Errno, FileKind};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

fn pauses() -> Backoff {
    Backoff::new(Duration::from_millis(1), Duration::from_millis(20))
}

/// All attempts for one request.
struct Correction<'a> {
    fs: &'a Rc<ZabFs>,
    request: RequestHeader,
    attr: Attr,
    spent: Duration,
    is_stalled: bool,
    cannot_lock: Rc<Cell<bool>>,
}

impl ZabFs {
    pub(in crate::fs) fn begin_attempt(&self, node: u64, attr: &Attr) -> Option<Attempt> {
        self.with_permissions(node, |sent| sent.begin(Permissions::of(attr), || self.has_setter(node)))?
    }

    /// For a GETATTR that may precede a check of access. False if there was nothing to wait for.
    pub(crate) async fn settle_permissions(
        self: &Rc<Self>,
        request: RequestHeader,
        attr: &Attr,
    ) -> Result<bool, Errno> {
        if self.begin_attempt(request.node, attr).is_none() || callers::is_own(request.pid) {
            return Ok(false);
        }
        let correction = Correction {
            fs: self,
            request,
            attr: *attr,
            spent: Duration::ZERO,
            is_stalled: false,
            cannot_lock: Rc::default(),
        };
        Box::pin(correction.run()).await.map(|()| true)
    }

    /// Returns when a knock may be answered. Until then it has the inode's lock, so no write voids an attempt.
    pub(in crate::fs) async fn hold_knock(&self, node: u64) {
        let mut backoff = pauses();
        while self.kernel.permissions.has(node, Role::Excluder) {
            backoff.wait().await;
        }
    }
}

impl Correction<'_> {
    async fn run(mut self) -> Result<(), Errno> {
        let (fs, RequestHeader { node, uid, .. }) = (self.fs, self.request);
        let (mut excluding, mut backoff) = (None, pauses());
        while let Some(attempt) = fs.begin_attempt(node, &self.attr) {
            if attempt.awaits_setters {
                self.outwait_requests(Role::Setter).await;
                fs.outwait_visible(&fs.pages.get(fs.inode(node)), &fs.untaken_setters(node)).await;
            }
            let finding = self.attempt(attempt).await;
            match fs.with_permissions(node, |sent| sent.conclude(attempt, finding, uid)) {
                Some(Step::Answer) | None => break,
                Some(Step::Refuse) => {
                    tracing::warn!(inode = %self.attr.inode, ?finding, "the kernel may have an old mode or owner; a call fails with ESTALE");
                    return Err(Errno::ESTALE);
                }
                Some(Step::Invalidate) => _ = fs.kernel.invalidate_attributes(node),
                Some(Step::AwaitFills) => {
                    drop(excluding.take());
                    self.outwait_requests(Role::Filler).await;
                    (self.spent, self.is_stalled) = (Duration::ZERO, false);
                }
                Some(Step::Lock) => {
                    if self.attr.kind == FileKind::File {
                        excluding.get_or_insert_with(|| fs.take_role(node, Role::Excluder, self.request));
                    }
                    self.lock().await;
                    let pause = backoff.step();
                    tokio::time::sleep(pause).await;
                    self.spent += pause;
                }
            }
            self.attr = match fs.special.node(self.attr.inode.0) {
                Some(special) => fs.special_attr(node, &special).await?,
                None => fs.attr(fs.node_id(self.attr.inode)).await?,
            };
        }
        Ok(())
    }

    /// One at a time: all walks through a directory may come at once, and each attempt takes threads.
    async fn attempt(&mut self, attempt: Attempt) -> Finding {
        let (fs, node, begun, mut backoff) = (self.fs, self.request.node, os::boottime(), pauses());
        let fills = fs.kernel.permissions.requests(node, Role::Filler..=Role::Filler);
        let is_busy = || fs.kernel.permissions.has(node, Role::Corrector);
        while is_busy() && os::boottime() < begun + ATTEMPT_TIMEOUT {
            backoff.wait().await;
        }
        let is_unproven =
            attempt.awaits_setters && fs.untaken_setters(node).iter().any(|answer| answer.thread == 0);
        let is_taken = if is_unproven && self.cannot_lock.get() {
            None
        } else if is_unproven
            || is_busy()
            || fs.with_permissions(node, |sent| sent.is_in_place()) == Some(true)
        {
            Some(false)
        } else {
            let _turn = fs.take_role(node, Role::Corrector, self.request);
            fs.correct_permissions(self.request, self.attr, ATTEMPT_TIMEOUT).await
        };
        // A longer one has waited for servers.
        let took = os::boottime().saturating_sub(begun);
        self.spent += took.min(ATTEMPT_TIMEOUT);
        let is_waiting = |fill| fs.kernel.permissions.roles.borrow().contains(fill);
        self.is_stalled |= took >= ATTEMPT_TIMEOUT && fills.iter().any(is_waiting);
        match is_taken {
            Some(true) => Finding::Taken,
            Some(false) if self.is_stalled => Finding::Stalled(self.spent),
            Some(false) => Finding::Discarded(self.spent),
            None => Finding::Unreachable(self.attr.kind),
        }
    }

    /// Asks for the inode's lock, and waits for its known holders. It does not wait for the lock, which this caller may hold.
    async fn lock(&self) {
        let (fs, request @ RequestHeader { node, .. }) = (self.fs, self.request);
        if !fs.kernel.permissions.has(node, Role::Knocker) && !self.cannot_lock.get() {
            let knocker = fs.take_role(node, Role::Knocker, request);
            let (fs, attr, cannot_lock) = (fs.clone(), self.attr, self.cannot_lock.clone());
            spawn_local(async move {
                cannot_lock.set(!fs.knock_for(request, &attr).await);
                drop(knocker);
            });
        }
        self.outwait_requests(Role::Writer).await;
        // In a view, the mount's own GETATTR waits for nobody.
        fs.outwait_takers(node, special::is_local(node).then_some(self.attr.size)).await;
    }

    /// Returns when the other requests are answered that have the node's lock or its pages now, in a role up to `last`.
    async fn outwait_requests(&self, last: Role) {
        let (permissions, mut backoff) = (&self.fs.kernel.permissions, pauses());
        for holder in permissions.requests(self.request.node, Role::Setter..=last) {
            while holder.2 != self.request.unique && permissions.roles.borrow().contains(&holder) {
                self.fs.pages.get(self.attr.inode).hurry_resizes();
                backoff.wait().await;
            }
        }
    }
}
