//! Shared mappings of files in a [view](crate::fs::fenced).
//!
//! The kernel has a second copy of their pages, under the view's node, which no recall reaches. As with any mapping, only the
//! bytes that a program has changed are written back, and a lock flushes and refreshes the pages that it covers.

use crate::fs::kernel::pages::bare::Comparison;
use crate::fs::kernel::pages::exclusion::Keeper;
use crate::fs::kernel::pages::write_back::WriteBack;
use crate::fs::kernel::pages::{FilePages, WHOLE_FILE};
use crate::fs::{Answer, ZabFs};
use crate::fuse::operation::Write;
use crate::fuse::{Interrupt, Reply};
use bytes::Bytes;
use protocol::InodeId;
use std::rc::Rc;

pub(in crate::fs) struct ViewMappings<'a>(pub(in crate::fs) &'a Rc<ZabFs>);

impl ViewMappings<'_> {
    /// The pages of a view's node, if they can be mapped for writing.
    fn writable(&self, node: u64) -> Option<Rc<FilePages>> {
        self.0.pages.find(InodeId(node)).filter(|pages| pages.mappers.get() > 0)
    }

    /// Returns when the node's pages may be filled.
    pub(super) async fn begin_fill(&self, node: u64) {
        if let Some(pages) = self.writable(node) {
            Keeper::ensure(self.0, &pages).await;
        }
    }

    /// The node has pages, which a lock or a `sync` may have to reach.
    fn track(&self, pages: &FilePages) {
        pages.cached_pages.fills.update(|count| count + 1);
        self.0.pages.mappings.views.borrow_mut().insert(pages.inode);
    }

    /// The kernel gets `parts` for `length` bytes of the node's pages.
    pub(super) fn note_fill(&self, node: u64, offset: u64, length: u32, parts: &[Bytes]) {
        let Some(pages) = self.0.pages.find(InodeId(node)).filter(|pages| pages.opened.get() > 0) else {
            return;
        };
        self.track(&pages);
        self.0.finish_fill(&pages, offset, length, parts);
    }

    /// The kernel has copied a `write` into the node's pages.
    pub(super) fn note_write_through(&self, node: u64, offset: u64, data: &[u8]) {
        if let Some(pages) = self.writable(node) {
            self.track(&pages);
            self.0.pages.mappings.baselines.borrow_mut().write_through(pages.inode, offset, data);
            self.0.pages.evict_baselines();
        }
    }

    /// Writes what has changed in pages of the node, which have passed the gate.
    pub(in crate::fs) async fn write_back(&self, node: u64, write: Write, caller: &Interrupt) -> Answer {
        let (fs, pages, inode) = (self.0, self.0.pages.get(InodeId(node)), self.0.file_of(node));
        let range = write.offset..write.offset.saturating_add(write.data.len() as u64);
        let (write_back, generation) = (WriteBack::begin(pages.clone(), range.clone()), fs.meta.generation());
        let changes =
            fs.pages.mappings.baselines.borrow_mut().take_changes(pages.inode, write.offset, &write.data);
        let (mut writes, comparison) = (changes.writes, Comparison::begin(&pages));
        let written = async {
            write_back.turn().await;
            writes.extend(comparison.run(fs, &changes.bare).await?);
            fs.engine.contents.write_back(inode, writes, generation, write.kill_suid_gid).await
        };
        written.await.inspect_err(|_| fs.roll_back_changes(changes.rollback))?;
        fs.pages.evict_baselines();
        if let Some(outside) = fs.pages.find(inode) {
            fs.refresh_pages(&outside, range, caller).await;
        }
        Ok(Reply::Written(write.data.len() as u32))
    }

    /// Has the kernel write back and drop what a lock may protect: `locked`, and the files that the processes `users` map.
    /// Returns those files.
    pub(in crate::fs) async fn refresh(
        &self,
        locked: Option<&Rc<FilePages>>,
        users: &[u32],
    ) -> Vec<Rc<FilePages>> {
        let fs = self.0;
        let mut nodes: Vec<_> =
            fs.pages.mappings.views.borrow().iter().filter_map(|node| fs.pages.find(*node)).collect();
        let is_locked =
            |node: &FilePages| locked.is_some_and(|locked| locked.inode == fs.file_of(node.inode.0));
        if !nodes.iter().all(|node| is_locked(node))
            && let Some(mapped) = fs.mapped_by(users).await
        {
            nodes.retain(|node| is_locked(node) || mapped.contains(&fs.file_of(node.inode.0)));
        }
        for node in &nodes {
            let _ = fs.invalidate(node.clone(), WHOLE_FILE).await;
            fs.settle_invalidated(node).await;
        }
        nodes
    }

    /// A descriptor of the node was released.
    pub(in crate::fs) fn release(&self, pages: &FilePages) {
        if pages.mappers.get() == 0 {
            self.0.pages.mappings.baselines.borrow_mut().forget(pages.inode);
            pages.exclusion.note_unmapped();
        }
        if pages.opened.get() == 0 {
            self.0.pages.mappings.views.borrow_mut().remove(&pages.inode);
        }
    }
}
