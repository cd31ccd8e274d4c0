//! A mount's [presence](protocol::presence): its session may become stale, and it may be stopped.

use super::{Attachment, MetaClient, start_in_order};
use protocol::call::{Reply, Request};
use protocol::coordination::{Op, Target};
use protocol::meta::{MetaRequest, WriteOp};
use protocol::presence::{Presence, Stop};
use std::cell::{Cell, RefCell};
use std::rc::Rc;

#[derive(Default)]
pub(super) struct Announcer {
    /// `None` unless the session is a mount's.
    presence: RefCell<Option<Presence>>,
    changes: Cell<u64>,
    /// The attachment and the number of changes at which the leader last accepted it.
    accepted: Cell<Option<(u64, u64)>>,
    /// The generation of the session that has the lock of an exclusive mount.
    exclusive_in: Cell<Option<u64>>,
}

/// Whether it takes a lock, for which others would wait.
fn is_locking(request: &Request) -> bool {
    matches!(
        request,
        Request::Meta(MetaRequest::Write { op: WriteOp::Lock { .. } | WriteOp::KeepLocks(_), .. })
            | Request::Coordinate { op: Op::Lock { .. }, .. }
    )
}

/// Whether a stopped mount must not send it. Locks, and the return of leases, change nothing that was acknowledged.
fn is_change(request: &Request) -> bool {
    match request {
        Request::Meta(MetaRequest::Write { op, .. }) => !matches!(
            op,
            WriteOp::Lock { .. }
                | WriteOp::Unlock { .. }
                | WriteOp::CancelWait { .. }
                | WriteOp::StopWaiting { .. }
                | WriteOp::KeepLocks(_)
                | WriteOp::ReturnLocks { .. }
        ),
        Request::Coordinate { op, .. } => !matches!(
            op,
            Op::Lock { .. }
                | Op::Watch(_)
                | Op::Release { consume: false, .. }
                | Op::Claim { target: Target::Token(..), .. }
        ),
        Request::ChangeLease { .. } => false,
        _ => true,
    }
}

impl MetaClient {
    /// The session is a mount's. While that is stopped, changes fail with EROFS.
    pub(crate) fn set_presence(self: &Rc<Self>, stop: Option<Stop>) {
        self.announcer.presence.replace(Some(Presence::new(stop)));
        self.announcer.changes.set(self.announcer.changes.get() + 1);
        self.announce_presence();
    }

    pub(crate) fn stop(&self) -> Option<Stop> {
        self.announcer.presence.borrow().as_ref()?.stop.clone()
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.is_ousted()
            || self.announcer.presence.borrow().as_ref().is_some_and(|presence| presence.stop.is_some())
    }

    /// Whether a stop keeps the request from being sent.
    pub(super) fn refuses(&self, request: impl FnOnce() -> Request) -> bool {
        self.is_stopped() && {
            let request = request();
            is_change(&request) || (self.is_ousted() && is_locking(&request))
        }
    }

    /// Ties the mount to the session of this generation.
    pub(crate) fn stop_after(&self, generation: u64) {
        self.announcer.exclusive_in.set(Some(generation));
    }

    pub(crate) fn is_exclusive(&self) -> bool {
        self.announcer.exclusive_in.get().is_some()
    }

    /// Whether an [exclusive](crate::exclusive) mount has lost its session. Nothing ends this stop.
    pub(crate) fn is_ousted(&self) -> bool {
        self.announcer.exclusive_in.get().is_some_and(|generation| generation != self.generation())
    }

    /// Tells the leader, ahead of later requests, unless it knows. Repeat this: it may not be accepted.
    pub(super) fn announce_presence(self: &Rc<Self>) {
        let Some(Attachment { number, link }) = self.attachment.borrow().clone() else { return };
        let Some(presence) = self.announcer.presence.borrow().clone() else { return };
        let (client, moment) = (self.clone(), Some((number, self.announcer.changes.get())));
        if self.announcer.accepted.get() != moment {
            start_in_order(async move {
                if let Ok(Ok(Reply::Announced(true))) = link.call(&Request::Announce(presence).into()).await {
                    client.announcer.accepted.set(moment);
                }
            });
        }
    }
}
