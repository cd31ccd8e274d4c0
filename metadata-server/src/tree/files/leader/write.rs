//! A change of a file, a name or a lock.

use crate::replica::{Next, Pace};
use crate::state::PrepError;
use crate::tree::files::Prep;
use crate::tree::guard::{Guard, Verdict};
use crate::tree::leases::{self, Subjects};
use crate::tree::locks::Inquiries;
use crate::tree::pipeline::{Attempt, Ending, Growth, Operation, Sender};
use crate::tree::stuck::StuckSweeps;
use crate::tree::{Context, Step, sessions};
use protocol::call::Reply;
use protocol::meta::{MetaError, MetaReply, WriteOp};
use protocol::precondition::Precondition;
use protocol::qualifier::Qualifier;
use protocol::{FileView, SessionId};

/// A [`WriteOp`], whichever message it came in.
pub(crate) struct FileChange<'a> {
    pub(crate) op: &'a WriteOp,
    pub(crate) qualifier: Option<Qualifier>,
    pub(crate) preconditions: &'a [Precondition],
    /// The answer says what the change did to the sender's read leases.
    pub(crate) wants_update: bool,
    /// The sender's certificate is not read-only.
    pub(crate) may_write: bool,
    pub(crate) inquiries: &'a mut Inquiries,
    pub(crate) stuck: &'a StuckSweeps,
}

impl Operation for FileChange<'_> {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = true;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        match (self.op, self.qualifier) {
            // It is not admitted, wherever the lock is.
            (WriteOp::KeepLocks(_), _) if !self.may_write => Ok(()),
            (op, Some(qualifier)) => guard.qualified_change(op, qualifier),
            (op, None) => guard.change(op),
        }
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::of_change(self.op)
    }

    fn admit(&mut self, cx: &mut Context<'_>, _: Sender) -> Result<(), MetaError> {
        match self.op {
            // Its mount would grant exclusive locks.
            WriteOp::KeepLocks(_) if !self.may_write => Err(MetaError::Busy),
            WriteOp::Lock { resource, request, wait, .. } => {
                sessions::clear_stale_locks(cx, resource, request, (true, *wait))
            }
            op => self.stuck.check(cx, op).and_then(|()| leases::check_entering_quota(cx, op)),
        }
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<MetaReply, PrepError> {
        prep.execute_if(session, (self.op, self.qualifier), self.preconditions)
    }

    fn growth(&self) -> Growth {
        growth_of(self.op)
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender, attempt: Attempt<MetaReply>) -> Ending {
        match self.op {
            _ if matches!(attempt, Ok((_, None))) => {}
            WriteOp::Lock { resource, request, wait: false, .. } => {
                self.inquiries.inquire(cx, sender.session, resource, request, attempt.as_ref().err())?
            }
            WriteOp::ReturnLocks { resource, .. } => self.inquiries.answered(resource, sender.session),
            _ => {}
        }
        let (reply, effects) = attempt?;
        if let (Some(handle), MetaReply::Opened(view)) = (opened_handle(self.op), &reply) {
            // The handle counts from here: an unlink that is prepared next must see it.
            cx.replica.machine.open.open(sender.session, view.attr.inode, handle);
        }
        if !self.wants_update {
            return Ok(Step::Say(Ok(reply)));
        }
        let created = match (self.op, &reply) {
            (WriteOp::Create { .. }, MetaReply::Entry(attr) | MetaReply::Opened(FileView { attr, .. })) => {
                Some(attr.inode)
            }
            _ => None,
        };
        let changed = Step::then(move |cx| {
            Ok(Next::Answer(Reply::Changed(reply, leases::update_for(cx, sender, effects, created)?)))
        });
        Ok(changed.at(Pace::Urgent))
    }
}

/// Locks, holds and commits of what data servers have already are never refused, nor is truncating.
fn growth_of(op: &WriteOp) -> Growth {
    match op {
        WriteOp::Create { .. }
        | WriteOp::Tmpfile { .. }
        | WriteOp::Link { .. }
        | WriteOp::Setxattr { .. }
        | WriteOp::WriteInline { .. } => Growth::Limited,
        WriteOp::Unlink { .. } | WriteOp::Rmdir { .. } | WriteOp::Rename { .. } => Growth::IntoTrash,
        WriteOp::Setattr { .. }
        | WriteOp::Removexattr { .. }
        | WriteOp::CommitWrite { .. }
        | WriteOp::Hold(_)
        | WriteOp::Lock { .. }
        | WriteOp::Unlock { .. }
        | WriteOp::CancelWait { .. }
        | WriteOp::StopWaiting { .. }
        | WriteOp::BreakLock { .. }
        | WriteOp::KeepLocks(_)
        | WriteOp::ReturnLocks { .. } => Growth::Exempt,
        protocol::retired_write!(never) => match *never {},
    }
}

fn opened_handle(op: &WriteOp) -> Option<u64> {
    match op {
        WriteOp::Create { handle, .. } => *handle,
        WriteOp::Tmpfile { handle, .. } => Some(*handle),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_limits_links_and_not_holds() {
        let (inode, name) = (protocol::InodeId(2), protocol::EntryName::new("a").expect("a name"));
        assert_eq!(growth_of(&WriteOp::Link { inode, parent: inode, name }), Growth::Limited);
        assert_eq!(growth_of(&WriteOp::Hold(inode)), Growth::Exempt);
    }
}
