//! A mount's [presence](protocol::presence): its session may become stale, and it may be stopped.

use super::{Attachment, MetaClient, start_in_order};
use protocol::call::{Reply, Request};
use protocol::coordination::{Op, Target};
use protocol::meta::{MetaRequest, WriteOp};
use protocol::presence::{Presence, Stop};
use protocol::version::STALE_SESSIONS;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

#[derive(Default)]
pub(super) struct Announcer {
    /// `None` unless the session is a mount's.
    presence: RefCell<Option<Presence>>,
    changes: Cell<u64>,
    /// The attachment and the number of changes at which the leader last accepted it.
    accepted: Cell<Option<(u64, u64)>>,
}

/// Whether a stopped mount must not send it. Locks, and the return of leases, change nothing that was acknowledged.
pub(super) fn is_change(request: &Request) -> bool {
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
        self.announcer.presence.borrow().as_ref().is_some_and(|presence| presence.stop.is_some())
    }

    /// Tells the leader, ahead of later requests, unless it knows. Repeat this: it may not be accepted.
    pub(super) fn announce_presence(self: &Rc<Self>) {
        let Some(Attachment { number, link }) = self.attachment.borrow().clone() else { return };
        let Some(presence) = self.announcer.presence.borrow().clone() else { return };
        let (client, moment) = (self.clone(), Some((number, self.announcer.changes.get())));
        if self.announcer.accepted.get() != moment && link.version() >= STALE_SESSIONS {
            start_in_order(async move {
                if let Ok(Ok(Reply::Announced(true))) = link.call(&Request::Announce(presence).into()).await {
                    client.announcer.accepted.set(moment);
                }
            });
        }
    }
}
