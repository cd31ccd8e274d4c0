//! Which snapshots have an inode: its *coverage*. Only taking and deleting a snapshot change it.
//!
//! An inode is covered by its own snapshots, by those in its [`Cover`], and by those that cover any of its directories and are
//! newer than the last change of its links. So moving a tree writes one row, and creating a file none.

use super::rows::{self, Ledger};
use super::{Result, rows_below};
use crate::state::key::{self, Key};
use crate::state::{Inode, View, load, row};
use protocol::InodeId;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The snapshots of one directory with ids from `first` to `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Span {
    root: InodeId,
    first: u64,
    last: u64,
}

/// The value of [`key::COVER`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cover {
    /// Its links have been the same since this revision. Without it, the inode's `created` says so.
    pub(crate) since: Option<u64>,
    /// What covered it then.
    pub(crate) earlier: Vec<Span>,
    /// Of the present write leases, if there are any.
    pub(crate) data_stamp: u64,
    /// Data servers may have versions of its chunks.
    pub(crate) has_versions: bool,
}

impl Cover {
    pub(crate) fn key(id: InodeId) -> Key {
        key::prefix1(key::COVER, id.0)
    }

    pub(crate) fn load(state: &dyn View, id: InodeId) -> Result<Self> {
        Ok(load(state, &Self::key(id))?.unwrap_or_default())
    }
}

/// Finds the coverage of inodes in one state. It reads no directory twice, so a cycle in damaged state ends the walk.
pub(crate) struct Coverage<'a> {
    pub(super) state: &'a dyn View,
    ledger: Ledger,
    spans: RefCell<BTreeMap<InodeId, Rc<[Span]>>>,
    ids: RefCell<BTreeMap<InodeId, Rc<[u64]>>>,
}

impl<'a> Coverage<'a> {
    pub(crate) fn new(state: &'a dyn View) -> Result<Self> {
        Ok(Self { state, ledger: Ledger::load(state)?, spans: RefCell::default(), ids: RefCell::default() })
    }

    /// Whether no snapshot exists, not even one that is being deleted.
    pub(crate) fn is_idle(&self) -> bool {
        self.ledger.count == 0
    }

    fn ids(&self, root: InodeId) -> Result<Rc<[u64]>> {
        if let Some(known) = self.ids.borrow().get(&root) {
            return Ok(known.clone());
        }
        let ids: Rc<[u64]> = rows::of(self.state, root)?.into();
        self.ids.borrow_mut().insert(root, ids.clone());
        Ok(ids)
    }

    /// Each begins and ends with a snapshot that exists, and no two overlap.
    pub(crate) fn spans(&self, id: InodeId) -> Result<Rc<[Span]>> {
        let (mut chain, mut next) = (Vec::new(), (!self.is_idle()).then_some(id));
        while let Some(at) = next.take().filter(|at| !self.spans.borrow().contains_key(at)) {
            self.spans.borrow_mut().insert(at, Rc::default());
            let Some(inode) = row::<Inode>(self.state, &key::inode(at))? else { break };
            let cover = Cover::load(self.state, at)?;
            next = (inode.is_directory() && self.inherits(&inode, &cover)).then_some(inode.parent);
            chain.push((inode, cover));
        }
        for (inode, cover) in chain.iter().rev() {
            let spans = self.spans_with(inode, cover)?;
            self.spans.borrow_mut().insert(inode.attr.inode, spans.into());
        }
        Ok(self.spans.borrow().get(&id).cloned().unwrap_or_default())
    }

    fn inherits(&self, inode: &Inode, cover: &Cover) -> bool {
        let has_parent = inode.attr.nlink > 0 && inode.attr.inode != InodeId::ROOT;
        has_parent && cover.since.unwrap_or(inode.created) < self.ledger.newest
    }

    /// What an inode's coverage would be with this row.
    pub(crate) fn spans_with(&self, inode: &Inode, cover: &Cover) -> Result<Vec<Span>> {
        let (id, since) = (inode.attr.inode, cover.since.unwrap_or(inode.created));
        let mut all = cover.earlier.clone();
        all.extend(inode.is_directory().then_some(Span { root: id, first: 0, last: u64::MAX }));
        for parent in if self.inherits(inode, cover) { parents(self.state, inode)? } else { BTreeSet::new() }
        {
            all.extend(
                self.spans(parent)?.iter().map(|span| Span { first: span.first.max(since + 1), ..*span }),
            );
        }
        all.sort_unstable();
        let mut spans: Vec<Span> = Vec::new();
        for Span { root, first, last } in all {
            let ids = self.ids(root)?;
            let (from, to) = (ids.partition_point(|id| *id < first), ids.partition_point(|id| *id <= last));
            match spans.last_mut().filter(|before| before.root == root) {
                _ if from >= to => {}
                Some(before) if from == 0 || ids[from - 1] <= before.last => {
                    before.last = before.last.max(ids[to - 1])
                }
                _ => spans.push(Span { root, first: ids[from], last: ids[to - 1] }),
            }
        }
        Ok(spans)
    }

    pub(crate) fn covers(&self, id: InodeId, root: InodeId, snapshot: u64) -> Result<bool> {
        Ok(self
            .spans(id)?
            .iter()
            .any(|span| span.root == root && (span.first..=span.last).contains(&snapshot)))
    }

    /// The covering snapshots, each with its root.
    pub(crate) fn snapshots(&self, id: InodeId) -> Result<BTreeMap<u64, InodeId>> {
        let mut all = BTreeMap::new();
        for Span { root, first, last } in self.spans(id)?.iter() {
            all.extend(
                self.ids(*root)?.iter().filter(|id| (*first..=*last).contains(id)).map(|id| (*id, *root)),
            );
        }
        Ok(all)
    }

    /// The newest covering snapshot of each root.
    pub(crate) fn newest_by_root(&self, id: InodeId) -> Result<BTreeMap<InodeId, u64>> {
        Ok(self.spans(id)?.iter().map(|span| (span.root, span.last)).collect())
    }

    /// The newest covering snapshot, or 0.
    pub(crate) fn stamp(&self, id: InodeId) -> Result<u64> {
        Ok(self.spans(id)?.iter().map(|span| span.last).max().unwrap_or(0))
    }
}

/// Every directory in which an inode has a name.
pub(super) fn parents(state: &dyn View, inode: &Inode) -> Result<BTreeSet<InodeId>> {
    let limit = match inode.attr.nlink {
        0 => return Ok(BTreeSet::new()),
        _ if inode.is_directory() => return Ok(BTreeSet::from([inode.parent])),
        links => links as usize,
    };
    let links = rows_below(state, &key::prefix1(key::LINK, inode.attr.inode.0), limit)?;
    Ok(links.iter().filter_map(|(row, _)| key::number_at(row, 9)).map(InodeId).collect())
}

/// The stamp of a file's present write leases, or 0.
pub(crate) fn data_stamp(state: &dyn View, file: InodeId) -> Result<u64> {
    Ok(if Ledger::load(state)?.count == 0 { 0 } else { Cover::load(state, file)?.data_stamp })
}
