//! Files that gateways are reading, and how far only appends have followed. Such a download stays valid.
//!
//! This is the leader's memory. When it has forgotten a file, any change cuts its downloads.

use super::Turn;
use super::flow::Flow;
use crate::state::key;
use crate::state::layers::Disk;
use crate::state::prep::load;
use crate::state::record::Inode;
use protocol::InodeId;
use protocol::object::Version;
use std::collections::{BTreeMap, VecDeque};

/// The file whose first download is oldest is forgotten first.
const FILES_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct Downloads {
    /// Two revisions of each file's bytes. All changes between them were appends.
    spans: BTreeMap<InodeId, (u64, u64)>,
    order: VecDeque<InodeId>,
}

impl Downloads {
    pub(super) fn begin(&mut self, Version { inode, modified }: Version) {
        let span = self.span_of(Version { inode, modified }).unwrap_or((modified, modified));
        if self.spans.insert(inode, span).is_none() {
            self.order.push_back(inode);
        }
        if self.order.len() > FILES_MAX {
            self.order.pop_front().and_then(|oldest| self.spans.remove(&oldest));
        }
    }

    fn span_of(&self, version: Version) -> Option<(u64, u64)> {
        self.spans
            .get(&version.inode)
            .copied()
            .filter(|(first, last)| (*first..=*last).contains(&version.modified))
    }

    /// The version of the revision `now` if that has grown from `version`, and otherwise `version`.
    pub(super) fn grown(&self, version: Version, now: u64) -> Version {
        let has_grown =
            self.span_of(version).is_some_and(|(_, last)| (version.modified..=last).contains(&now));
        if has_grown { Version { modified: now, ..version } } else { version }
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// Runs the `commit` of appends to a file.
    pub(super) fn append(&mut self, inode: InodeId, commit: impl FnOnce(&mut Self) -> Flow) -> Flow {
        let modified = |turn: &Self| {
            Some(load::<Inode>(&turn.core.machine.proposed(), &key::inode(inode)).ok()??.modified)
        };
        let span = self.core.leader.downloads.spans.get(&inode).copied();
        let (span, flow) = (span.filter(|(_, last)| modified(self) == Some(*last)), commit(self));
        if let Some(last) = span.and_then(|_| modified(self)) {
            self.core.leader.downloads.spans.entry(inode).and_modify(|span| span.1 = last);
        }
        flow
    }
}
