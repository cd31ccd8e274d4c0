//! Puts a file's new mode and owners in place before the kernel checks access. [`SentPermissions`] says when.

use crate::backoff::Backoff;
use crate::core::permissions::{Permissions, SentPermissions, State};
use crate::fs::ZabFs;
use crate::fs::open::is_plainly_allowed;
use crate::fuse::{Interrupt, Operation, Reply, RequestHeader};
use crate::os;
use protocol::{Attr, Errno, FileKind};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// For all attempts together. The kernel takes nothing during a truncation, which may be waiting for data servers.
const TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes whose writes wait, as each would void an attempt. One entry for each GETATTR.
#[derive(Default)]
pub(in crate::fs) struct WritePauses(RefCell<Vec<u64>>);

struct Pause<'a>(&'a WritePauses, u64);

impl WritePauses {
    fn begin(&self, node: u64) -> Pause<'_> {
        self.0.borrow_mut().push(node);
        Pause(self, node)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.0.borrow_mut().extract_if(.., |node| *node == self.1).next();
    }
}

impl ZabFs {
    fn with_permissions<T>(&self, node: u64, act: impl Fn(&mut SentPermissions) -> T) -> Option<T> {
        let mut result = self.pages.view_sizes.with_file(node, |file| act(&mut file.permissions));
        self.names.lending.amend(node, |given| result = Some(act(&mut given.permissions)));
        result
    }

    pub(in crate::fs) fn offer_permissions(&self, node: u64, attr: &Attr) -> State {
        self.with_permissions(node, |sent| sent.offer(Permissions::of(attr))).unwrap_or_default()
    }

    /// A request about the node has this answer.
    pub(in crate::fs) fn note_permissions(&self, node: u64, reply: &Reply, is_forced: bool) {
        match reply {
            Reply::Attributes(attr, _) if is_forced => {
                self.with_permissions(node, |sent| sent.force(Permissions::of(attr)));
            }
            Reply::Attributes(attr, _) | Reply::Statx(attr, _) => _ = self.offer_permissions(node, attr),
            _ => {}
        }
    }

    /// For a GETATTR that may precede a check of access. False if there was nothing to wait for.
    pub(in crate::fs) async fn settle_permissions(
        self: &Rc<Self>,
        thread: u32,
        node: u64,
        attr: &Attr,
    ) -> bool {
        let state = self.offer_permissions(node, attr);
        if state == State::Due && !self.has_forced_answer(node) {
            self.with_permissions(node, SentPermissions::note_taken);
            return false;
        }
        if state == State::InPlace || attr.kind != FileKind::File || os::is_own(thread) {
            return false;
        }
        let timeout = if state == State::Ignored { Duration::ZERO } else { TIMEOUT };
        Box::pin(self.correct_permissions(thread, node, *attr, os::boottime() + timeout)).await;
        true
    }

    async fn correct_permissions(self: &Rc<Self>, thread: u32, node: u64, mut attr: Attr, until: Duration) {
        let (mut pause, mut backoff) = (None, Backoff::short());
        let is_taken = loop {
            // A file that cannot be reached is left to the caller.
            if self.kernel.correct_permissions(node, thread, attr, ATTEMPT_TIMEOUT).await != Some(false) {
                break true;
            }
            if os::boottime() >= until {
                break false;
            }
            pause.get_or_insert_with(|| self.pages.write_pauses.begin(node));
            backoff.wait().await;
            let Ok(current) = self.attr(self.node_id(attr.inode)).await else { return };
            attr = current;
            if node != self.node_id(attr.inode) {
                // In a view, the mount's own GETATTR waits for nobody.
                self.outwait_rivals_in_view(node, &attr).await;
            }
        };
        self.with_permissions(node, |sent| sent.conclude(Permissions::of(&attr), is_taken));
    }

    /// Whether the operation has to pass [`await_permissions`](Self::await_permissions).
    pub(in crate::fs) fn needs_permissions(&self, node: u64, operation: &Operation) -> bool {
        match operation {
            // One through the page cache keeps the kernel from taking attributes while it waits.
            Operation::Write(write) if !write.from_cache => {
                self.pages.write_pauses.0.borrow().contains(&node)
                    && self.handles.file(write.handle).is_ok_and(|file| !file.is_cached.get())
            }
            Operation::Open { .. } => self.with_permissions(node, |sent| sent.are_ignored()) == Some(true),
            _ => false,
        }
    }

    pub(in crate::fs) async fn await_permissions(
        self: &Rc<Self>,
        request: RequestHeader,
        operation: &Operation,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        if let Operation::Open { flags, .. } = operation {
            let attr = self.attr(self.node_id(self.file_of(request.node))).await?;
            return if is_plainly_allowed(&attr, request, *flags) { Ok(()) } else { Err(Errno::ESTALE) };
        }
        let mut backoff = Backoff::short();
        while self.needs_permissions(request.node, operation) && !caller.is_abandoned() {
            backoff.wait().await;
        }
        Ok(())
    }
}
