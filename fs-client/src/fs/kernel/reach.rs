//! Chooses how [`SelfCalls`](crate::self_calls::SelfCalls) reaches a node of any kind, and answers its private names.

use crate::fs::{Answer, ZabFs};
use crate::fuse::{Operation, Reply, RequestHeader};
use crate::self_calls::{self, LOOKUP_TIMEOUT, Miss, PRIVATE_NAME, Way, knock};
use crate::special;
use protocol::{Attr, Errno, FileKind, InodeId};
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

impl ZabFs {
    /// Has the kernel ask for the attributes of the request's node, unless it has this mode and these owners. Returns whether
    /// it has them then; `None` if the node cannot be reached.
    pub(in crate::fs) async fn correct_permissions(
        &self,
        request: RequestHeader,
        attr: Attr,
        patience: Duration,
    ) -> Option<bool> {
        if let Some(model) = self.kernel.model.get() {
            return model.correct_permissions(request.node, attr, patience).await;
        }
        let correct = move |file| self_calls::correct_permissions(file, &attr, patience);
        let result = self.call_for(request, &attr, correct).await;
        if result == Err(Miss::Late) { Some(false) } else { result.ok() }
    }

    /// As `SelfCalls::knock` for the request's node, of any kind. False if it cannot be reached.
    pub(in crate::fs) async fn knock_for(&self, request: RequestHeader, attr: &Attr) -> bool {
        match self.kernel.model.get() {
            Some(model) => model.knock(request.node).await,
            None => self.call_for(request, attr, knock).await != Err(Miss::Unreachable),
        }
    }

    /// As `SelfCalls::knock` for a directory.
    pub(in crate::fs) async fn knock_at_directory(&self, directory: InodeId) -> bool {
        let is_plain = !special::is_local(directory.0) || self.kernel.model.get().is_some();
        is_plain && self.kernel.self_calls.knock((directory.0, directory)).await
            || self.call_by_path(self.node_id(directory), 0, Duration::MAX, knock).await.is_ok()
    }

    /// Finds out whether io_uring loses positions on this mount, and says so.
    pub(crate) async fn check_positions(&self) {
        let Some((path, inode)) = self.path_of(special::local_report()).await else { return };
        let probing = self.kernel.self_calls.advances_position(path, inode);
        let loses_positions = tokio::time::timeout(2 * LOOKUP_TIMEOUT, probing).await == Ok(Some(false));
        self.kernel.limitations.update(|mut limitations| {
            limitations.loses_positions = loses_positions;
            limitations
        });
        if let Some(limit) = self.kernel.limitations().position_limit() {
            tracing::warn!("{limit}; have programs give offsets, or mount with -o write_through=always");
        }
    }

    async fn call_for<T: Send + 'static>(
        &self,
        RequestHeader { node, pid, .. }: RequestHeader,
        &Attr { inode, kind, .. }: &Attr,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        if node == inode.0 {
            match self.kernel.self_calls.call_by_handle(inode, call.clone()).await {
                Err(Miss::Unreachable) => {}
                result => return result,
            }
        }
        if kind == FileKind::Directory || special::is_local(inode.0) {
            self.call_by_path(node, pid, LOOKUP_TIMEOUT, call).await
        } else if node != inode.0 || self.is_in_some_view(inode) {
            // A descriptor does not show whether it is a view's.
            self.kernel
                .self_calls
                .call_one_way((inode, Way::PrivateName(node)), pid, LOOKUP_TIMEOUT, call)
                .await
        } else {
            self.kernel.self_calls.call_somehow((node, inode), pid, LOOKUP_TIMEOUT, call).await
        }
    }

    /// For a special file, or a directory, which may be in a view. `caller` may be 0.
    async fn call_by_path<T: Send + 'static>(
        &self,
        node: u64,
        caller: u32,
        limit: Duration,
        call: impl FnOnce(OwnedFd) -> Option<T> + Clone + Send + 'static,
    ) -> Result<T, Miss> {
        let (path, inode) = self.path_of(node).await.ok_or(Miss::Unreachable)?;
        match self.kernel.self_calls.call_one_way((inode, Way::Path(path.clone())), caller, limit, call).await
        {
            Err(Miss::Unreachable) => {}
            result => return result,
        }
        let has_moved = self.path_of(node).await.is_some_and(|(current, _)| current != path);
        Err(if has_moved { Miss::Late } else { Miss::Unreachable })
    }

    /// Below the mount point, with the inode's number that `stat` shows there.
    async fn path_of(&self, node: u64) -> Option<(Vec<u8>, InodeId)> {
        let (mut path, inode) = match self.special.node(node) {
            Some(special::Node::Fenced(view, node)) => (self.views.path(view)?, self.inode(node)),
            Some(special) => return Some((special.path()?, InodeId(node))),
            None => (Vec::new(), self.inode(node)),
        };
        if inode != self.config.root {
            path.extend(self.path_in_mount(inode).await?);
        }
        Some((path, inode))
    }

    /// The answer to a LOOKUP of a private name.
    pub(in crate::fs) async fn look_up_private(self: &Rc<Self>, node: u64) -> Answer {
        if let Some(special::Node::Fenced(view, outside)) = self.special.node(node) {
            let entry = self.view_entry(view, outside, self.attr(outside).await?);
            self.kernel.invalidate_attributes(entry.node);
            return Ok(Reply::Entry(entry));
        }
        let attr = self.attr(node).await?;
        if attr.kind == FileKind::Directory || !self.names.lending.is_known(node) {
            return Err(Errno::ENOENT);
        }
        let entry = self.made(attr, None);
        // Nobody has waited for this size.
        self.kernel.invalidate_attributes(node);
        Ok(Reply::Entry(entry))
    }
}

/// The node whose private name a request looks up.
pub(in crate::fs) fn privately_named(request: RequestHeader, operation: &Operation) -> Option<u64> {
    let (special::ROOT, Operation::Lookup { name }) = (request.node, operation) else { return None };
    self_calls::own(request.pid)?;
    str::from_utf8(name).ok()?.strip_prefix(PRIVATE_NAME)?.parse().ok()
}
