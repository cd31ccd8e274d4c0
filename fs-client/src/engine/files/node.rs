//! What the engine knows about one inode while it has something to do with it.

use super::leasing::Lease;
use super::privileges::Privileges;
use super::sync::SyncHabit;
use crate::weak_table::InodeTable;
use protocol::inode_flags::Flags;
use protocol::{Attr, FileView, InodeId, Layout, PoolId};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::{Rc, Weak};
use tokio::sync::{Notify, RwLock};

/// Most bytes of inline files that nodes keep in their views. Beyond it, the oldest views go: the cache may still have them.
const INLINE_BYTES_MAX: usize = 4 << 20;

/// The views with inline bytes that nodes were given, oldest first. Some may be gone by now.
#[derive(Default)]
struct InlineViews {
    given: RefCell<VecDeque<(Weak<Node>, usize)>>,
    bytes: Cell<usize>,
}

impl InlineViews {
    fn charge(&self, node: Weak<Node>, bytes: usize) {
        let (mut given, cost) = (self.given.borrow_mut(), bytes + size_of::<Node>());
        let mut total = self.bytes.get() + cost;
        while total > INLINE_BYTES_MAX
            && let Some((oldest, cost)) = given.pop_front()
        {
            total -= cost;
            if let Some(oldest) = oldest.upgrade() {
                oldest.view.borrow_mut().take_if(|view| view.layout != Layout::Chunks);
            }
        }
        given.push_back((node, cost));
        self.bytes.set(total);
    }
}

/// One inode in use.
pub(in crate::engine) struct Node {
    pub(in crate::engine) inode: InodeId,
    /// No other node has had it.
    pub(super) number: u64,
    this: Weak<Node>,
    inline_views: Rc<InlineViews>,
    /// Exclusive for whatever changes size or layout, shared for overwrites. Reads do not take it.
    pub(in crate::engine) gate: RwLock<()>,
    view: RefCell<Option<Rc<FileView>>>,
    /// The newest view number seen: an answer that was overtaken by a newer one is ignored.
    pub(super) newest: Cell<u64>,
    /// Pool and size of a file whose bytes went into the znode last: the next write may go there without a view.
    inline: Cell<Option<(PoolId, u64)>>,
    /// Its inline limit, once a write lease has shown that it is not that of its pool.
    pub(in crate::engine) inline_limit: Cell<Option<u32>>,
    /// As of the last open for writing, or this session's last change of them.
    pub(in crate::engine) flags: Cell<Flags>,
    /// What this session may do to its chunks.
    pub(in crate::engine) lease: Lease,
    /// Members answered the last read in a primary's place: that is right only if the metadata leader is asked, too.
    pub(in crate::engine) members_answer: Cell<bool>,
    /// Its writes do not start to fill the block cache.
    pub(in crate::engine) is_upload: Cell<bool>,
    /// Handles that may write.
    pub(in crate::engine) writers: Cell<u32>,
    /// Open handles of this session.
    pub(in crate::engine) opened: Cell<u32>,
    /// Whether a write has any to take.
    pub(in crate::engine) privileges: Privileges,
    /// When programs sync it.
    pub(super) sync_habit: SyncHabit,
    /// The tenure of the exclusive lease in which a sync of all its groups last began and succeeded.
    pub(super) synced_in: Cell<Option<u64>>,
    /// Rung when a round of its buffered writes has ended.
    pub(super) round_ended: Notify,
    /// Synchronous changes of the size that are under way. The end of the file is not known meanwhile, so no write is buffered.
    pub(in crate::engine) resizes: Cell<u32>,
    /// The bytes that reads are under way for. A round lands run by run, so no overwrite of them is buffered.
    pub(super) reads: RefCell<Vec<Range<u64>>>,
}

impl Node {
    fn new(inode: InodeId, number: u64, this: Weak<Node>, inline_views: Rc<InlineViews>) -> Self {
        Self {
            inode,
            number,
            this,
            inline_views,
            gate: RwLock::new(()),
            view: RefCell::default(),
            newest: Cell::new(0),
            inline: Cell::new(None),
            inline_limit: Cell::new(None),
            flags: Cell::default(),
            lease: Lease::new(inode),
            members_answer: Cell::new(false),
            is_upload: Cell::new(false),
            writers: Cell::new(0),
            opened: Cell::new(0),
            privileges: Privileges::default(),
            sync_habit: SyncHabit::default(),
            synced_in: Cell::new(None),
            round_ended: Notify::new(),
            resizes: Cell::new(0),
            reads: RefCell::default(),
        }
    }

    /// The view at hand, current as of some moment. Under the hold it is current.
    pub(in crate::engine) fn view(&self) -> Option<Rc<FileView>> {
        self.view.borrow().clone()
    }

    /// Takes a view unless a newer one was seen, and returns it in any case.
    pub(in crate::engine) fn note_view(&self, mut view: FileView) -> Rc<FileView> {
        assert_eq!(view.attr.inode, self.inode, "a node takes only views of its own inode");
        view.attr.size = self.lease.get().size(view.attr.size);
        let view = Rc::new(view);
        if view.data_revision >= self.newest.get() {
            if let Layout::Inline(bytes) = &view.layout {
                self.inline_views.charge(self.this.clone(), bytes.len());
            }
            self.newest.set(view.data_revision);
            *self.view.borrow_mut() = Some(view.clone());
        }
        view
    }

    /// A view that no longer holds is forgotten.
    pub(in crate::engine) fn forget_view(&self) {
        *self.view.borrow_mut() = None;
        self.inline.set(None);
    }

    /// Bytes went into the znode, which is so long now. What else happened to it the view at hand does not know.
    pub(in crate::engine) fn note_inline(&self, size: u64) {
        let pool = self.view().map(|view| view.pool).or(self.inline.get().map(|(pool, _)| pool));
        self.forget_view();
        self.inline.set(pool.map(|pool| (pool, size)));
    }

    /// What [`note_inline`](Self::note_inline) noted. Only the leader knows whether it is still so.
    pub(in crate::engine) fn last_inline(&self) -> Option<(PoolId, u64)> {
        self.inline.get()
    }

    /// Appends up to here were answered; under the hold.
    pub(in crate::engine) fn grow(&self, end: u64) {
        let mut slot = self.view.borrow_mut();
        if let Some(view) = slot.as_ref().filter(|view| view.attr.size < end) {
            let attr = Attr { size: end, ..view.attr };
            *slot = Some(Rc::new(FileView { attr, ..FileView::clone(view) }));
        }
    }

    /// A write to chunks was committed. With `hold` nobody else changed the size or layout, so the view follows;
    /// without, it follows if its number is still the same, else it is forgotten.
    pub(in crate::engine) fn note_commit(&self, attr: Attr, data_revision: u64, hold: bool) {
        let mut slot = self.view.borrow_mut();
        let Some(view) = slot.as_ref() else { return };
        if data_revision < self.newest.get() {
            return;
        }
        if hold {
            let attr = Attr { size: self.lease.get().size(attr.size), ..attr };
            let view = FileView { attr, data_revision, layout: Layout::Chunks, ..FileView::clone(view) };
            self.newest.set(data_revision);
            *slot = Some(Rc::new(view));
        } else if view.data_revision != data_revision {
            *slot = None;
        }
    }
}

/// The inodes in use.
#[derive(Default)]
pub(super) struct Nodes {
    table: InodeTable<Node>,
    made: Cell<u64>,
    inline_views: Rc<InlineViews>,
}

impl Nodes {
    pub(super) fn get(&self, inode: InodeId) -> Rc<Node> {
        self.table.get_or(inode, || {
            self.made.update(|made| made + 1);
            Rc::new_cyclic(|this| Node::new(inode, self.made.get(), this.clone(), self.inline_views.clone()))
        })
    }

    pub(super) fn find(&self, inode: InodeId) -> Option<Rc<Node>> {
        self.table.find(inode)
    }

    pub(super) fn all(&self) -> Vec<Rc<Node>> {
        self.table.all()
    }

    /// What the nodes' inline views may take.
    pub(super) fn inline_bytes(&self) -> usize {
        self.inline_views.bytes.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::{chunk_view, inline_view};

    #[test]
    fn an_overtaken_view_is_not_taken() {
        let node = Nodes::default().get(InodeId(9));
        node.note_view(chunk_view(9, 100, 7));
        node.note_view(inline_view(9, b"old", 5));
        assert_eq!(node.view().map(|view| view.data_revision), Some(7));
        node.forget_view();
        node.note_view(inline_view(9, b"old", 5));
        assert_eq!(node.view(), None, "forgetting does not make old answers new");
    }

    #[test]
    fn a_commit_moves_the_view_under_the_hold_only() {
        let node = Nodes::default().get(InodeId(9));
        let view = node.note_view(inline_view(9, b"", 5));
        node.note_commit(Attr { size: 4096, ..view.attr }, 6, true);
        let now = node.view().expect("kept");
        assert_eq!((now.attr.size, now.data_revision, &now.layout), (4096, 6, &Layout::Chunks));
        node.note_commit(now.attr, 6, false);
        assert!(node.view().is_some(), "a plain overwrite leaves it");
        node.note_commit(now.attr, 8, false);
        assert_eq!(node.view(), None, "somebody else changed it");
    }

    #[test]
    fn after_a_write_into_the_znode_the_next_needs_no_view() {
        let node = Nodes::default().get(InodeId(9));
        node.note_inline(3);
        assert_eq!(node.last_inline(), None, "its pool is not known");
        let view = node.note_view(inline_view(9, b"abc", 5));
        node.note_inline(7);
        node.note_inline(9);
        assert_eq!((node.view(), node.last_inline()), (None, Some((view.pool, 9))));
        node.forget_view();
        assert_eq!(node.last_inline(), None, "the leader refused one");
    }
}
