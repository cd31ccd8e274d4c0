//! Cache hits, misses and recalls of a session.

use protocol::call::Notice;
use protocol::lease::Fetch;
use protocol::meta::Push;
use std::cell::Cell;

/// What is cached.
#[derive(Clone, Copy)]
pub(crate) enum CacheKind {
    Attributes,
    Name,
    Listing,
    Layout,
    Open,
    Blocks,
}

impl CacheKind {
    pub(crate) const ALL: [Self; 6] =
        [Self::Attributes, Self::Name, Self::Listing, Self::Layout, Self::Open, Self::Blocks];

    pub(crate) fn name(self) -> &'static str {
        ["attributes", "name", "listing", "layout", "open", "blocks"][self as usize]
    }
}

#[derive(Default)]
pub(crate) struct Counts {
    hits: [Cell<u64>; CacheKind::ALL.len()],
    misses: [Cell<u64>; CacheKind::ALL.len()],
    recalls: Cell<u64>,
}

impl Counts {
    pub(crate) fn hit(&self, kind: CacheKind) {
        self.hits[kind as usize].update(|count| count + 1);
    }

    pub(super) fn miss(&self, fetch: &Fetch) {
        let kind = match fetch {
            Fetch::Entry { .. } => CacheKind::Name,
            Fetch::Entries { .. } => CacheKind::Listing,
            Fetch::View { .. } => CacheKind::Layout,
            Fetch::Open { .. } => CacheKind::Open,
            _ => CacheKind::Attributes,
        };
        self.miss_of(kind);
    }

    pub(crate) fn miss_of(&self, kind: CacheKind) {
        self.misses[kind as usize].update(|count| count + 1);
    }

    pub(super) fn notice(&self, notice: &Notice) {
        if let Notice::Recall(_)
        | Notice::ReturnWriteBehind(_)
        | Notice::Meta(Push::RecallHold(_) | Push::Settle(_) | Push::ReturnLocks(_)) = notice
        {
            self.recalls.update(|count| count + 1);
        }
    }

    /// Hits and misses.
    pub(crate) fn of(&self, kind: CacheKind) -> (u64, u64) {
        (self.hits[kind as usize].get(), self.misses[kind as usize].get())
    }

    pub(crate) fn recalls(&self) -> u64 {
        self.recalls.get()
    }
}
