//! Puts the requests of a [view](crate::fs::fenced) through the same order of sizes as any other, under the view's nodes.

mod mappings;

pub(in crate::fs) use mappings::ViewMappings;

use super::extension;
use crate::fs::kernel::names::Named;
use crate::fs::open::Opening;
use crate::fs::{Answer, UNCACHED, ViewId, ZabFs};
use crate::fuse::{Entry, Interrupt, Opened, Operation, Reply, RequestHeader};
use protocol::{Attr, InodeId};
use std::rc::Rc;

/// The order of sizes takes a node from its attributes.
fn as_node(node: u64, attr: Attr) -> Attr {
    Attr { inode: InodeId(node), ..attr }
}

impl ZabFs {
    /// Whether the kernel also has the file under a view's node.
    pub(in crate::fs) fn is_in_some_view(&self, inode: InodeId) -> bool {
        self.known_sizes().nodes_from(InodeId::LOCAL_BASE).any(|node| self.file_of(node) == inode)
    }

    /// As [`view_operation`](Self::view_operation), for a request that names the view's node.
    pub(crate) async fn answer_in_view(
        self: &Rc<Self>,
        (view, outside): (ViewId, u64),
        request: RequestHeader,
        operation: Operation,
        caller: Interrupt,
    ) -> Answer {
        let RequestHeader { node: id, pid, .. } = request;
        self.divert_from_twin(id, pid, &operation).await?;
        let (growth, extension) = (self.note_growth(request, &operation), extension(id, &operation));
        let run = |operation| {
            Box::pin(self.view_operation(
                view,
                RequestHeader { node: outside, ..request },
                operation,
                caller.clone(),
            ))
        };
        let impose = async |node, attr: &mut Attr, is_truncation| {
            attr.size =
                Box::pin(self.impose_size(pid, as_node(node, *attr), is_truncation, &caller)).await.size;
        };
        if let Operation::Write(write) = &operation
            && !write.from_cache
            && self.handles.file(write.handle).is_ok_and(|file| file.saves_position.get())
        {
            ViewMappings(self).note_write_through(id, write.offset, &write.data);
        }
        let reply = match operation {
            Operation::Read { offset, size, lock_owner: None, .. } => {
                ViewMappings(self).begin_fill(id).await;
                let reply = run(operation).await?;
                if let (Reply::DataParts(parts), false) = (&reply, caller.is_abandoned()) {
                    ViewMappings(self).note_fill(id, offset, size, parts);
                }
                reply
            }
            Operation::GetAttr { handle } => {
                return self.stat_in_view(view, request, handle, Reply::Attributes).await;
            }
            Operation::Statx { .. } => return self.stat_in_view(view, request, None, Reply::Statx).await,
            Operation::Open { flags, kill_suid_gid } => {
                let opening = Opening { request, flags, kill_suid_gid, caller: &caller };
                if opening.may_map() && self.has_loose_size(id) {
                    return Err(self.refuse_stores(id));
                }
                let Reply::Opened(opened) = run(operation).await? else {
                    unreachable!("OPEN has one answer")
                };
                if opening.has(libc::O_TRUNC) {
                    self.sizes().note_cut(id, 0);
                }
                self.count_in_view(id, opened);
                Reply::Opened(self.admit_opener(id, opening, opened).await?)
            }
            Operation::SetAttr(ref change) => {
                let size = change.size;
                let _truncating = size.map(|_| self.pages.truncations.begin(id, pid));
                if let Some(size) = size {
                    self.admit_size(id, size, &caller).await?;
                }
                let mut reply = self.pages.get(InodeId(id)).resize(run(operation)).await?;
                if let Reply::Attributes(attr, _) = &mut reply {
                    impose(id, attr, size.is_some()).await;
                }
                reply
            }
            Operation::Write(ref write) if let Some(growth) = &growth => {
                let (offset, reply) = (write.offset, run(operation).await?);
                growth.await_turn(&caller).await;
                if !caller.is_abandoned() {
                    self.note_written(id, offset, &reply);
                }
                reply
            }
            Operation::Fallocate { .. } if let Some(growth) = &growth => {
                let reply = self.pages.get(InodeId(id)).resize(run(operation)).await?;
                growth.drop_padding(&caller).await;
                reply
            }
            _ => {
                let is_lookup = matches!(operation, Operation::Lookup { .. });
                let is_link = matches!(operation, Operation::Link { .. });
                let mut reply = run(operation).await?;
                if let Reply::Created(entry, opened) = &reply {
                    self.count_in_view(entry.node, *opened);
                }
                if let Reply::Entry(entry) | Reply::Created(entry, _) = &mut reply {
                    let attr = as_node(entry.node, entry.attr);
                    self.sizes().creations.note_found_in(entry.node, id);
                    match (is_lookup, is_link) {
                        (true, _) => self.offer_entry(pid, id, &Entry { attr, ..*entry }),
                        (_, true) => impose(entry.node, &mut entry.attr, false).await,
                        _ => self.note_creation(request, &attr),
                    }
                }
                reply
            }
        };
        extension
            .filter(|_| !caller.is_abandoned())
            .into_iter()
            .for_each(|end| self.note_extended(end, &reply));
        Ok(reply)
    }

    async fn stat_in_view(
        self: &Rc<Self>,
        view: ViewId,
        request: RequestHeader,
        handle: Option<u64>,
        reply: fn(Attr, std::time::Duration) -> Reply,
    ) -> Answer {
        let attr = Box::pin(self.stat_for_kernel(request, handle)).await;
        let answer = attr.map(|attr| reply(Attr { inode: self.file_of(request.node), ..attr }, UNCACHED));
        self.views.check_open(view)?;
        // A caller that looks at a twin has not reached the end of its path.
        let named = if view.twin.is_some() && answer.is_ok() { Named::Other } else { Named::Inode };
        self.names.vanished.judge(request.pid, named, answer)
    }

    fn count_in_view(&self, id: u64, opened: Opened) {
        if let Ok(file) = self.handles.file(opened.handle) {
            file.count(file.view_pages.get_or_init(|| self.pages.get(InodeId(id))), 1);
        }
    }
}
