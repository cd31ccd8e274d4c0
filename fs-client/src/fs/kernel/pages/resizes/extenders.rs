//! A SETATTR whose answer has a larger size than the kernel.
//!
//! Since 2026 its caller raises the size, and then drops the pages between the old size and the new one, even if a mapping has
//! stored into them meanwhile. So the mount raises the size first, and the caller finds nothing to drop.
//!
//! The same step of the kernel erases what a mapping has stored behind the old end, and nothing else can during a truncation. If
//! that page is cached, the caller therefore remains an *extender*, for which users of mappings wait.

use crate::fs::ZabFs;
use crate::fuse::Interrupt;
use crate::special;
use protocol::{Attr, FileKind};
use std::rc::Rc;

impl ZabFs {
    /// [`impose_size`](Self::impose_size) for a SETATTR.
    pub(in crate::fs) async fn impose_set_size(
        self: &Rc<Self>,
        thread: u32,
        attr: Attr,
        is_truncation: bool,
        caller: &Interrupt,
    ) -> Attr {
        let id = self.node_id(attr.inode);
        let attr = self.impose_size(thread, attr, is_truncation, caller).await;
        if attr.kind != FileKind::File || caller.is_abandoned() || !self.falls_short(id, attr.size) {
            return attr;
        }
        let node = self.pages.get(attr.inode);
        // The mount does not know a view's padding.
        let is_padded = node.padding().below(attr.size).is_some() || special::is_local(id);
        if is_truncation && is_padded && node.mappers.get() > 0 {
            let thread = if self.kernel.callers().sees_threads(thread) { thread } else { 0 };
            self.sizes().answers.note_extension(thread, id);
        } else {
            self.kernel.raise_size(id, attr.size);
        }
        attr
    }

    /// Returns when no earlier caller will drop pages that it has added, or the file cannot be reached.
    pub(in crate::fs) async fn outwait_extenders(self: &Rc<Self>, id: u64) {
        let extenders: Vec<_> = self.known_sizes().answers.extenders(id).collect();
        if !extenders.is_empty() {
            let node = self.pages.get(self.inode(id));
            Box::pin(self.outwait_seen(&node, &extenders)).await;
            Box::pin(self.outwait_unseen(&node, &extenders)).await;
        }
    }
}
