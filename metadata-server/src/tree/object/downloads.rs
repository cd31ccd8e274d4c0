//! Files that gateways are reading, and how far only appends have followed. Such a download stays valid.
//!
//! This is the leader's memory. When it has forgotten a file, any change cuts its downloads.

use crate::state::{Inode, key, load};
use crate::tree::{Context, Flow};
use protocol::InodeId;
use protocol::object::Version;
use std::collections::{BTreeMap, VecDeque};

/// The file whose first download is oldest is forgotten first.
const FILES_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub(crate) struct Downloads {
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

    /// Runs a `commit`. If that only appends to a file, the downloads of the file stay valid.
    pub(crate) fn append(
        &mut self,
        cx: &mut Context<'_>,
        appended: Option<InodeId>,
        commit: impl FnOnce(&mut Context<'_>) -> Flow,
    ) -> Flow {
        let Some(inode) = appended else { return commit(cx) };
        let modified = |cx: &Context<'_>| {
            Some(load::<Inode>(&cx.replica.machine.proposed(), &key::inode(inode)).ok()??.modified)
        };
        let span = self.spans.get(&inode).copied();
        let (span, flow) = (span.filter(|(_, last)| modified(cx) == Some(*last)), commit(cx));
        if let Some(last) = span.and_then(|_| modified(cx)) {
            self.spans.entry(inode).and_modify(|span| span.1 = last);
        }
        flow
    }
}
