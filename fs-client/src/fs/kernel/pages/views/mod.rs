//! The sizes of files in [fenced views](crate::fs::fenced). [`ViewSize`] has the rules.
//!
//! Untaken answers are kept under the view's node, and awaited like those of any other.

mod forced;
mod offers;

use crate::core::padding::ViewSize;
use crate::fs::{Answer, ViewId, ZabFs};
use crate::fuse::{Interrupt, Operation, Reply, RequestHeader};
use forced::Resize;
use protocol::{Errno, InodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

pub(in crate::fs) struct ViewFile {
    pub(super) inode: InodeId,
    /// The node in which the kernel found it first.
    directory: u64,
    size: ViewSize,
    pub(super) has_loose_size: bool,
}

/// By the view's node, for as long as the kernel has that.
#[derive(Default)]
pub(in crate::fs) struct ViewSizes(RefCell<BTreeMap<u64, ViewFile>>);

impl ViewSizes {
    pub(in crate::fs) fn with_file<T>(&self, id: u64, act: impl FnOnce(&mut ViewFile) -> T) -> Option<T> {
        self.0.borrow_mut().get_mut(&id).map(act)
    }

    pub(super) fn with<T>(&self, id: u64, act: impl FnOnce(&mut ViewSize) -> T) -> Option<T> {
        self.with_file(id, |file| act(&mut file.size))
    }

    pub(in crate::fs) fn has_inode(&self, inode: InodeId) -> bool {
        self.0.borrow().values().any(|file| file.inode == inode)
    }

    pub(super) fn forget(&self, id: u64) {
        self.0.borrow_mut().remove(&id);
    }
}

impl ZabFs {
    /// As [`view_operation`](Self::view_operation) for the view's node `id`.
    pub(crate) async fn answer_in_view(
        self: &Rc<Self>,
        (view, id): (ViewId, u64),
        request: RequestHeader,
        operation: Operation,
        caller: Interrupt,
    ) -> Answer {
        self.divert_from_twin(id, request.pid, &operation).await?;
        if let Operation::Open { flags, .. } = operation {
            self.admit_opener_in_view(id, flags as i32 & libc::O_ACCMODE, &caller).await?;
        }
        let (resize, ended) =
            (Resize::of(id, &operation), self.pages.view_sizes.with(id, |size| size.ended()));
        let is_lookup = matches!(operation, Operation::Lookup { .. });
        let is_release = matches!(operation, Operation::Release { .. });
        let has_lock = matches!(operation, Operation::GetAttr { handle: Some(_) });
        let answering = Box::pin(self.view_operation(view, request, operation, caller.clone()));
        if let Some(resize) = resize {
            return self.resize_in_view(resize, request.pid, answering, &caller).await;
        }
        let reply = answering.await?;
        if let (Reply::Attributes(attr, _) | Reply::Statx(attr, _), false) = (&reply, has_lock) {
            self.settle_permissions(RequestHeader { node: id, ..request }, attr).await?;
        }
        match (&reply, ended) {
            (Reply::Attributes(attr, _) | Reply::Statx(attr, _), Some(ended)) => {
                self.stat_in_view(offers::Stat { view, id, thread: request.pid, has_lock, ended }, attr)
                    .await?;
            }
            (Reply::Entry(entry) | Reply::Created(entry, _), _) => {
                self.lend_in_view(request.pid, id, entry, is_lookup)
            }
            _ if is_release
                && self.pages.find(self.file_of(id)).is_none_or(|node| node.writers.get() == 0) =>
            {
                self.pages.answers.borrow_mut().note_closed(id);
            }
            _ => {}
        }
        Ok(reply)
    }

    async fn admit_opener_in_view(
        self: &Rc<Self>,
        id: u64,
        access: i32,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        if access != libc::O_WRONLY {
            tokio::select! {
                biased;
                () = self.outwait_creator(id) => {}
                () = caller.abandoned() => return Err(Errno::EINTR),
            }
        }
        if access == libc::O_RDWR && self.has_loose_size(id) { Err(self.refuse_stores(id)) } else { Ok(()) }
    }
}
