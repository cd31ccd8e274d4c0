//! The sizes of files in [fenced views](crate::fs::fenced). [`ViewSize`] has the rules.

use super::corrections::patience;
use super::grace::pauses;
use super::sizes::extension;
use crate::core::padding::{Outcome, ViewSize};
use crate::fs::{Answer, ZabFs};
use crate::fuse::{Interrupt, Operation, Reply, RequestHeader};
use crate::os;
use protocol::{Attr, FileKind};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// By the view's node, for as long as the kernel has that.
#[derive(Default)]
pub(in crate::fs) struct ViewSizes(RefCell<BTreeMap<u64, ViewSize>>);

impl ViewSizes {
    fn with<T>(&self, id: u64, act: impl FnOnce(&mut ViewSize) -> T) -> Option<T> {
        self.0.borrow_mut().get_mut(&id).map(act)
    }

    pub(in crate::fs) fn forget(&self, id: u64) {
        self.0.borrow_mut().remove(&id);
    }
}

/// A call that changes the size under the inode's lock.
#[derive(Clone, Copy)]
enum Resize {
    /// From this offset on.
    Write(u64),
    /// To this end.
    Allocation(u64),
    Truncation(u64),
}

impl Resize {
    fn of(operation: &Operation) -> Option<Self> {
        match operation {
            Operation::Write(write) if !write.from_cache => Some(Self::Write(write.offset)),
            Operation::Open { flags, .. } if *flags as i32 & libc::O_TRUNC != 0 => Some(Self::Truncation(0)),
            Operation::SetAttr(change) => change.size.map(Self::Truncation),
            Operation::Fallocate { .. } => extension(0, operation).map(|(_, end)| Self::Allocation(end)),
            _ => None,
        }
    }

    fn outcome(self, reply: &Reply) -> Option<Outcome> {
        match (self, reply) {
            (Self::Write(offset), Reply::Written(length @ 1..)) => {
                Some(Outcome::Raises(offset.saturating_add((*length).into())))
            }
            (Self::Write(_), _) => None,
            (Self::Allocation(end), _) => Some(Outcome::Extends(end)),
            (Self::Truncation(size), _) => Some(Outcome::Sets(size)),
        }
    }
}

impl ZabFs {
    /// As [`view_operation`](Self::view_operation) for the view's node `id`.
    pub(crate) async fn answer_in_view(
        self: &Rc<Self>,
        (view, id): (u64, u64),
        request: RequestHeader,
        operation: Operation,
        caller: Interrupt,
    ) -> Answer {
        let (sizes, resize) = (&self.pages.view_sizes, Resize::of(&operation));
        let is_stat = matches!(operation, Operation::GetAttr { handle: None } | Operation::Statx { .. })
            && !os::is_own(request.pid);
        let mut backoff = pauses();
        while matches!(resize, Some(Resize::Write(_)))
            && sizes.with(id, |size| size.holds_up_writes()) == Some(true)
        {
            backoff.wait().await;
        }
        if resize.is_some() {
            sizes.with(id, ViewSize::begin);
        }
        let answer = self.view_operation(view, request, operation, caller.clone()).await;
        if let Some(resize) = resize {
            let reply = answer.as_ref().ok().filter(|_| !caller.is_abandoned());
            sizes.with(id, |size| size.end(reply.and_then(|reply| resize.outcome(reply))));
        }
        match &answer {
            Ok(Reply::Attributes(attr, _) | Reply::Statx(attr, _)) if is_stat => {
                self.raise_in_view((view, id), request.pid, attr).await;
                self.views.check_open(view)?;
                self.offer_in_view(id, attr);
            }
            // The kernel takes these in any case, or has been made to ask.
            Ok(Reply::Attributes(attr, _) | Reply::Statx(attr, _)) => {
                _ = sizes.with(id, |size| size.offer(attr.size))
            }
            _ => {}
        }
        answer
    }

    /// The view's node is in an entry with these attributes, in a reply that follows without a wait.
    pub(in crate::fs) fn lend_in_view(&self, id: u64, attr: &Attr) {
        if attr.kind == FileKind::File {
            self.pages.view_sizes.0.borrow_mut().entry(id).or_insert(ViewSize::new(attr.size));
            self.offer_in_view(id, attr);
        }
    }

    fn offer_in_view(&self, id: u64, attr: &Attr) {
        if self.pages.view_sizes.with(id, |size| size.offer(attr.size)) == Some(true) {
            self.kernel.invalidate_attributes(id);
        }
    }

    /// Returns when no extension can hide this size from `stat`, or the view has ended.
    async fn raise_in_view(self: &Rc<Self>, (view, id): (u64, u64), thread: u32, attr: &Attr) {
        let (sizes, mut wanted, mut backoff) = (&self.pages.view_sizes, attr.size, pauses());
        let mut contends = false;
        for round in (0..).take_while(|_| self.views.check_open(view).is_ok()) {
            let Some(begun) = sizes.with(id, |size| size.begun()) else { break };
            let falls_short = || sizes.with(id, |size| size.falls_short(wanted)) == Some(true);
            while falls_short() && sizes.with(id, |size| size.has_ended(begun)) == Some(false) {
                backoff.wait().await;
            }
            if !falls_short() {
                break;
            }
            match self.kernel.raise_view_size((id, attr.inode), thread, wanted, patience(round)).await {
                Some(believed) if believed < wanted => {}
                believed => {
                    // A call that has begun since may have cut the file.
                    let is_alone = |size: &ViewSize| believed.is_some() && size.begun() == begun;
                    sizes.with(id, |size| is_alone(size).then(|| size.note_raised(wanted)));
                    break;
                }
            }
            if !std::mem::replace(&mut contends, true) {
                sizes.with(id, |size| size.count_contender(1));
            }
            backoff.wait().await;
            let Ok(current) = self.attr(self.node_id(attr.inode)).await else { break };
            wanted = wanted.min(current.size);
        }
        sizes.with(id, |size| size.count_contender(-i32::from(contends)));
    }
}
