//! Named locks, watches and transactions through a session, without a mount (`docs/use/COORDINATION.md`).
//!
//! Calls wait while there is no leader, and changes are applied exactly once. Owners and modes of names restrict the users
//! of mounts, not these calls.

mod claim;
mod lock;
mod private;
mod record;
mod watch;

pub(crate) use claim::Claim;
pub use lock::{LockOptions, NamedLock};
pub use record::QueueRecord;
pub use watch::TreeWatch;

use super::{Attachment, Attempt, MetaClient, MetaFailure};
use crate::backoff::Backoff;
use crate::core::cache::Targets;
use crate::map_holder::MapHolder;
use private::ShownNames;
use protocol::call::{Call, QueueTicket, Reply, Request};
use protocol::coordination::private::PrivateNames;
use protocol::coordination::transaction::{Failure, Step};
use protocol::coordination::{Kind, LockReport, Op, Permissions, Read, Reading, Subject, Topic};
use protocol::meta::{LockResource, MetaReply};
use protocol::{EntryName, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

const WRONG_REPLY: MetaFailure = MetaFailure::Unexpected("a request of coordination");

/// Who waits for the leader's notices.
#[derive(Default)]
pub(super) struct Listeners {
    claims: RefCell<BTreeMap<u64, Rc<Notify>>>,
    last_claim: Cell<u64>,
    shown: Cell<ShownNames>,
    /// Changes when the change log has grown.
    changes: crate::watch::Sender<()>,
    /// Changes when the leader asks about one of the session's locks.
    pub(super) lock_questions: crate::watch::Sender<()>,
    permissions: RefCell<BTreeMap<Subject, Permissions>>,
    permission_notices: Cell<u64>,
    /// The attachment and the number of notices at which `permissions` was read.
    permissions_read_at: Cell<Option<(u64, u64)>>,
}

impl Listeners {
    pub(super) fn notice(&self, topic: Topic) {
        match topic {
            Topic::Claim(number) => {
                self.claims.borrow().get(&number).into_iter().for_each(|one| one.notify_one())
            }
            Topic::Changes => self.changes.send_replace(()),
            Topic::Permissions => self.permission_notices.set(self.permission_notices.get() + 1),
        }
    }
}

impl MetaClient {
    /// Applies all of `steps`, or none. Together they may have 1 MiB.
    pub async fn transact(self: &Rc<Self>, steps: Vec<Step>) -> Result<Result<(), Failure>, MetaFailure> {
        match self.coordinate(None, Op::Transact(steps)).await? {
            MetaReply::Bytes(failure) => postcard::from_bytes(&failure).map(Err).map_err(|_| WRONG_REPLY),
            _ => Ok(Ok(())),
        }
    }

    /// The holders and waiters of a lock.
    pub async fn lock_report(&self, resource: LockResource) -> Result<LockReport, MetaFailure> {
        match self.read_coordination(Read::Lock(resource)).await? {
            Reading::Lock(report) => Ok(report),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Every lock that is held, waited for or delegated.
    pub async fn locks_in_use(&self) -> Result<Vec<LockResource>, MetaFailure> {
        let mut all = Vec::new();
        loop {
            match self.read_coordination(Read::Locks(all.last().cloned())).await? {
                Reading::Locks(page) if page.is_empty() => return Ok(all),
                Reading::Locks(page) => all.extend(page),
                _ => return Err(WRONG_REPLY),
            }
        }
    }

    pub(crate) fn map(&self) -> &MapHolder {
        &self.map
    }

    /// Shows the private names of `directory` in `.zabfs` from now on. It must precede every use of a name.
    pub(crate) async fn use_private_names(&self, directory: InodeId) -> Result<(), MetaFailure> {
        assert!(!self.knows_permissions(), "no name was used yet");
        self.listeners.shown.set(ShownNames(Some(PrivateNames::of(directory))));
        self.refresh_permissions().await
    }

    pub(crate) fn shown_names(&self) -> ShownNames {
        self.listeners.shown.get()
    }

    /// The names that are in use or have an owner or mode of their own.
    pub(crate) async fn names_in_use(&self, kind: Kind) -> Result<Vec<EntryName>, MetaFailure> {
        let read = self.shown_names().read_names(kind);
        let Reading::Names(mut names) = self.read_coordination(read).await? else {
            return Err(WRONG_REPLY);
        };
        self.refresh_permissions().await?;
        let permissions = self.listeners.permissions.borrow();
        names.extend(permissions.keys().filter(|(of, _)| *of == kind).filter_map(|(_, name)| name.clone()));
        names.sort();
        names.dedup();
        Ok(names)
    }

    /// As of the last [`refresh_permissions`](Self::refresh_permissions); `None` for the default.
    pub(crate) fn permissions(&self, subject: &Subject) -> Option<Permissions> {
        self.listeners.permissions.borrow().get(subject).copied()
    }

    pub(crate) fn knows_permissions(&self) -> bool {
        self.listeners.permissions_read_at.get().is_some()
    }

    /// Reads all owners and modes, unless the leader would have announced a change.
    pub(crate) async fn refresh_permissions(&self) -> Result<(), MetaFailure> {
        let listeners = &self.listeners;
        loop {
            let notices = listeners.permission_notices.get();
            let attachment = self.attachment.borrow().as_ref().map(|attachment| attachment.number);
            if attachment.is_some_and(|number| listeners.permissions_read_at.get() == Some((number, notices)))
            {
                return Ok(());
            }
            let read = self.shown_names().read_permissions();
            let (attachment, Reading::Permissions(all)) = self.read_on_attachment(read).await? else {
                return Err(WRONG_REPLY);
            };
            listeners.permissions.replace(all.into_iter().collect());
            listeners.permissions_read_at.set(Some((attachment, notices)));
        }
    }

    /// EAGAIN unless the subject has the `old` ones.
    pub(crate) async fn replace_permissions(
        self: &Rc<Self>,
        subject: Subject,
        old: Option<Permissions>,
        new: Option<Permissions>,
    ) -> Result<(), MetaFailure> {
        let result = self.coordinate(None, Op::ReplacePermissions { subject, old, new }).await;
        // The reply may overtake the notice.
        self.listeners.notice(Topic::Permissions);
        result.map(drop)
    }

    /// Executes `op` exactly once; with `generation`, only in that session.
    pub(crate) async fn coordinate(
        self: &Rc<Self>,
        generation: Option<u64>,
        op: Op,
    ) -> Result<MetaReply, MetaFailure> {
        let (mut backoff, mut ticket) = (Backoff::short(), None);
        loop {
            match self.coordinate_once(generation, &op, ticket.take()).await? {
                Attempt::Done(reply) => return Ok(reply),
                Attempt::Queued(wait) => {
                    ticket = Some(wait.ticket);
                    wait.woken().await;
                }
                Attempt::Busy => backoff.wait().await,
            }
        }
    }

    pub(super) async fn coordinate_once(
        self: &Rc<Self>,
        generation: Option<u64>,
        op: &Op,
        ticket: Option<QueueTicket>,
    ) -> Result<Attempt<MetaReply>, MetaFailure> {
        let call = |sequence, low_water| {
            Call::new(Request::Coordinate { sequence, low_water, op: op.clone() }, ticket)
        };
        let done = |reply| if let Reply::Meta(reply) = reply { Some(reply) } else { None };
        // No targets: the leader recalls this session's read leases like any other's.
        self.attempt(generation, Targets::default(), call, done).await
    }

    pub(crate) async fn read_coordination(&self, read: Read) -> Result<Reading, MetaFailure> {
        Ok(self.read_on_attachment(read).await?.1)
    }

    /// The reading comes with the number of the attachment on which its changes will be announced.
    async fn read_on_attachment(&self, read: Read) -> Result<(u64, Reading), MetaFailure> {
        match self.call(Request::ReadCoordination(read), InodeId(0)).await? {
            (attachment, Reply::Coordination(reading)) => Ok((attachment, reading)),
            _ => Err(WRONG_REPLY),
        }
    }

    /// Resolves when the attachment with this number has ended, so that notices may have been lost.
    async fn attachment_ended(&self, number: u64) {
        let has_ended = |now: &Option<Attachment>| now.as_ref().is_none_or(|now| now.number != number);
        let _ = self.attachment.subscribe().wait_for(has_ended).await;
    }
}
