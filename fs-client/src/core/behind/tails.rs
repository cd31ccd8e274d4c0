//! Tails: a synchronous change of a name shares the commit of the deferred writes that it would wait for.
//!
//! In a directory that other mounts use, a creation is a tail for a second reason: it brings the lease on the new file. That
//! lease is *brief*: the first batch after the file's `close` returns it. So a small file costs one commit there.

use super::policy::NEW_FILES;
use super::{Behind, State};
use protocol::InodeId;
use protocol::batch::changes_names;
use protocol::handle::Purpose;
use protocol::meta::WriteOp;
use protocol::ticket::Ticket;
use std::time::Duration;

/// A file that stays open for longer keeps its lease like any other.
pub(super) const BRIEF_FOR: Duration = Duration::from_secs(1);

/// The file that a batch's tail creates.
#[derive(Clone, Copy)]
pub(super) struct NewFile {
    pub(super) inode: InodeId,
    pub(super) ticket: Option<Ticket>,
}

/// A batch that has been sealed for a tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Carrier {
    pub(crate) batch: u64,
    /// The number of the file that the tail creates.
    pub(crate) created: Option<InodeId>,
}

impl Behind {
    /// Has the open batch leave with `op` as its tail, if that saves a commit. `op` has to [begin](Self::begin_change) next.
    pub(crate) fn carry(&mut self, now: Duration, op: &WriteOp) -> Option<Carrier> {
        let open = &self.stream.open;
        if !self.stream.has_room()
            || !changes_names(op)
            || open.batch.changes.iter().any(|change| changes_names(&change.op))
        {
            return None;
        }
        let is_new_file = match op {
            WriteOp::Create { parent, handle: Some(handle), .. } => {
                // Batches leave one at a time, and synchronous changes side by side.
                let is_next = open.changes > 0 || self.stream.sealed.is_empty();
                let writes = Purpose::of(*handle) == Purpose::Writing;
                (writes && is_next && self.wants_new_file(now, *parent)).then_some(true)?
            }
            _ => (open.changes > 0).then_some(false)?,
        };
        self.return_closed();
        let created = is_new_file.then(|| self.take_number());
        self.stream.open.created =
            created.map(|inode| NewFile { inode, ticket: self.staging.take_ticket(inode) });
        let batch = self.stream.open_number();
        self.seal();
        Some(Carrier { batch, created })
    }

    fn wants_new_file(&self, now: Duration, parent: InodeId) -> bool {
        !self.has_lease(parent)
            && self.policy.is_shared(parent)
            && !self.policy.is_paused(now, NEW_FILES)
            && !self.numbers.is_empty()
            && self.has_room(now)
    }

    /// A tail did not get its new file. Once, that may have been a taken name, or a reader of the directory.
    pub(crate) fn note_refused_file(&mut self, now: Duration) {
        if std::mem::replace(&mut self.was_file_refused, true) {
            self.policy.note_refusal(now, NEW_FILES);
        }
    }

    /// Whether a tail on its way creates this file.
    pub(crate) fn is_creating(&self, inode: InodeId) -> bool {
        self.stream.sealed.iter().any(|pending| pending.created.is_some_and(|new| new.inode == inode))
    }

    /// Whether the file's lease is about to be returned. What the kernel caches under it would cost the next user a recall.
    pub(crate) fn is_brief(&self, now: Duration, inode: InodeId) -> bool {
        self.leases.get(&inode).is_some_and(|lease| now < lease.brief_until && lease.state == State::Held)
    }

    /// A handle of the file is closed.
    pub(crate) fn note_close(&mut self, now: Duration, inode: InodeId) {
        if self.is_brief(now, inode) {
            self.closed.insert(inode);
        }
    }

    /// Another session wants the inode. If that happens to new files, their leases cost more than they save.
    pub(super) fn note_demand(&mut self, now: Duration, inode: InodeId) {
        if self.is_brief(now, inode) || self.is_creating(inode) {
            self.policy.note_refusal(now, NEW_FILES);
        }
    }

    /// Has the open batch return the brief leases of closed files.
    pub(super) fn return_closed(&mut self) {
        for inode in std::mem::take(&mut self.closed) {
            if self.leases.get(&inode).is_some_and(|lease| lease.state == State::Held) {
                self.give_up(inode, false);
                self.policy.note_success(NEW_FILES);
            }
        }
    }
}
