//! Calls in a view whose size the kernel takes in any case. Each waits for the callers with smaller ones.

use crate::core::padding::{Outcome, Sizing, Untaken, ViewSize};
use crate::fs::kernel::pages::grace::pauses;
use crate::fs::kernel::pages::sizes::extension;
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Entry, Interrupt, Operation, Reply};
use std::rc::Rc;

#[derive(Clone, Copy)]
pub(super) enum Resize {
    /// From this offset on.
    Write(u64),
    /// To this end.
    Allocation(u64),
    Truncation(u64),
    /// `O_TRUNC`
    Emptying,
    /// To the size in the answer's attributes.
    Refresh,
}

impl Resize {
    /// With the node whose size it is.
    pub(super) fn of(id: u64, operation: &Operation) -> Option<(u64, Self)> {
        Some(match operation {
            Operation::Write(write) if !write.from_cache => (id, Self::Write(write.offset)),
            Operation::Open { flags, .. } if *flags as i32 & libc::O_TRUNC != 0 => (id, Self::Emptying),
            Operation::SetAttr(change) => (id, change.size.map_or(Self::Refresh, Self::Truncation)),
            Operation::Link { source, .. } => (*source, Self::Refresh),
            Operation::Fallocate { .. } => (id, Self::Allocation(extension(id, operation)?.1)),
            _ => return None,
        })
    }

    fn outcome(self, reply: &Reply) -> Option<Outcome> {
        match (self, reply) {
            (Self::Write(offset), Reply::Written(length @ 1..)) => {
                Some(Outcome::Raises(offset.saturating_add((*length).into())))
            }
            (Self::Allocation(end), _) => Some(Outcome::Extends(end)),
            (Self::Emptying, _) => Some(Outcome::Sets(0)),
            (_, Reply::Attributes(attr, _) | Reply::Entry(Entry { attr, .. })) => {
                Some(Outcome::Sets(attr.size))
            }
            _ => None,
        }
    }
}

impl ZabFs {
    pub(super) async fn resize_in_view(
        self: &Rc<Self>,
        (id, resize): (u64, Resize),
        thread: u32,
        answering: impl Future<Output = Answer>,
        caller: &Interrupt,
    ) -> Answer {
        let (sizes, mut backoff) = (&self.pages.view_sizes, pauses());
        while matches!(resize, Resize::Write(_))
            && sizes.with(id, |size| size.holds_up_writes()) == Some(true)
        {
            backoff.wait().await;
        }
        if sizes.with(id, ViewSize::begin).is_none() {
            return answering.await;
        }
        let admitted = async {
            if let Resize::Truncation(size) = resize {
                self.admit_size(id, size, caller).await?;
            }
            answering.await
        };
        let answer = admitted.await;
        let outcome = answer.as_ref().ok().and_then(|reply| resize.outcome(reply));
        if let Some(outcome) = outcome {
            let (size, sizing) = match outcome {
                Outcome::Raises(end) | Outcome::Extends(end) => (end, Sizing::Raises),
                Outcome::Sets(size) => (size, Sizing::Sets),
            };
            tokio::select! {
                biased;
                () = self.outwait_smaller_in_view(id, size) => self.note_answer(thread, (id, size), sizing),
                () = caller.abandoned() => {}
            }
        }
        sizes.with(id, |size| size.end(outcome.filter(|_| !caller.is_abandoned())));
        answer
    }

    async fn outwait_smaller_in_view(self: &Rc<Self>, id: u64, size: u64) {
        let is_meant = |answer: &Untaken| answer.precedes_size(size);
        let smaller: Vec<_> = self.pages.answers.borrow().of(id).filter(is_meant).collect();
        if !smaller.is_empty() {
            self.outwait_seen(&self.pages.get(self.inode(id)), &smaller).await;
        }
    }
}
