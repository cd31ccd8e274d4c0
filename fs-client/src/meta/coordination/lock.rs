//! A named lock that this process holds.

use crate::meta::{LockAsk, MetaClient, MetaFailure};
use crate::os;
use bytes::Bytes;
use protocol::coordination::Op;
use protocol::meta::{LockHolderInfo, LockRequest, LockResource};
use protocol::{EntryName, Errno};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// Timers stop while the machine is suspended, so the session's validity is checked at least this often.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// How to take a lock. By default it is exclusive and waited for.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LockOptions {
    /// Other shared holders may have it too.
    pub is_shared: bool,
    /// EAGAIN instead of a wait.
    pub is_nonblocking: bool,
    /// The command that listings show.
    pub command: String,
}

/// It is held until it is [released](Self::release) or the session ends.
pub struct NamedLock {
    meta: Rc<MetaClient>,
    name: EntryName,
    request: LockRequest,
    token: u64,
    generation: u64,
}

impl MetaClient {
    /// Resolves when the session of this generation is lost, or may expire within a tenth of its timeout.
    pub(super) async fn session_in_doubt(&self, generation: u64) {
        while let Some(session) = self.session().filter(|_| self.generation() == generation)
            && let Some(left) = session.valid_until.checked_sub(os::boottime())
        {
            sleep(left.min(CHECK_EVERY)).await;
        }
    }
}

impl NamedLock {
    /// Takes the lock. Cancelling the wait leaves the queue. A wait whose session expires queues again.
    pub async fn take(meta: &Rc<MetaClient>, name: EntryName, options: &LockOptions) -> Result<Self, Errno> {
        loop {
            let (generation, pid) = (meta.generation(), std::process::id());
            // The top bit is for the owners that ZooKeeper's clients get.
            let owner = os::random_u128() as u64 >> 1;
            let request = LockRequest { owner, exclusive: !options.is_shared, start: 0, end: u64::MAX, pid };
            let holder = LockHolderInfo { host: os::host_name(), command: options.command.clone() };
            let resource = LockResource::Named(name.clone());
            let (ask, uid) =
                (LockAsk { resource, request, holder, generation: Some(generation) }, os::own_ids().0);
            let taken = match options.is_nonblocking {
                true => meta.try_lock_as(ask, Some(uid)).await,
                false => meta.lock_as(ask, Some(uid)).await,
            };
            if meta.generation() == generation {
                return Ok(Self { meta: meta.clone(), name, request, token: taken?, generation });
            }
        }
    }

    /// Its fencing token.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Sets what readers of the election see. ESTALE unless the lock is held exclusively.
    pub async fn publish(&self, value: Bytes) -> Result<(), MetaFailure> {
        let op = Op::Publish(self.name.clone(), self.request.owner, value);
        self.meta.coordinate(Some(self.generation), op).await.map(drop)
    }

    /// Resolves when the work under the lock has to stop: it was broken, or its session may expire within a tenth of the
    /// session timeout. A broken lock is granted again only after [`release`](Self::release).
    pub async fn lost(&self) {
        tokio::select! {
            biased;
            () = self.meta.session_in_doubt(self.generation) => {}
            () = self.broken() => {}
        }
    }

    async fn broken(&self) {
        let mut questions = self.meta.listeners.lock_questions.subscribe();
        loop {
            questions.mark_unchanged();
            let attachment = self.meta.attachments();
            let report = self.meta.lock_report(LockResource::Named(self.name.clone())).await;
            if !report.is_ok_and(|report| report.holders.iter().any(|held| held.entry.token == self.token)) {
                return;
            }
            tokio::select! {
                biased;
                _ = questions.changed() => {}
                () = self.meta.attachment_ended(attachment) => {}
            }
        }
    }

    /// Releases the lock, if it is still held.
    pub async fn release(self) -> Result<(), Errno> {
        self.meta.unlock(LockResource::Named(self.name), self.request).await
    }
}
