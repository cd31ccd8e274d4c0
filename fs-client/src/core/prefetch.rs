//! When a miss in a directory is answered by fetching a page of its entries.
//!
//! Misses and hits earn credit, which pages spend. A walk in the directory's order therefore doubles its page size, and
//! random access to a large directory costs [`MISS_CREDIT`] useless entries per miss.

use protocol::InodeId;
use std::collections::BTreeMap;
use std::time::Duration;

const MISS_CREDIT: u32 = 16;
const HIT_CREDIT: u32 = 2;
/// The second miss makes it a walk.
const START_CREDIT: u32 = 480;
const PAGE_MIN: u32 = 128;
const PAGE_MAX: u32 = 1024;
/// A walk without a miss for this long is over. After its last page, or one without leases, none is fetched for as long.
const WALK_TIMEOUT: Duration = Duration::from_secs(5);
/// Most walks that are tracked; beyond, all are forgotten.
const WALKS_MAX: usize = 4096;

/// What was missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wanted {
    Attributes,
    Views,
}

/// A page to fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Page {
    pub(crate) cookie: u64,
    pub(crate) limit: u32,
}

#[derive(Default)]
struct Walk {
    misses: u32,
    credit: u32,
    /// The cookie before the next page.
    cursor: u64,
    last_miss: Duration,
    paused_until: Duration,
}

#[derive(Default)]
pub(crate) struct Prefetch(BTreeMap<(InodeId, Wanted), Walk>);

impl Prefetch {
    pub(crate) fn hit(&mut self, directory: InodeId, wanted: Wanted) {
        if let Some(walk) = self.0.get_mut(&(directory, wanted)) {
            walk.credit = (walk.credit + HIT_CREDIT).min(PAGE_MAX);
        }
    }

    /// The page to fetch first, if any. Report its end by [`fetched`](Self::fetched).
    pub(crate) fn miss(&mut self, now: Duration, directory: InodeId, wanted: Wanted) -> Option<Page> {
        if self.0.len() >= WALKS_MAX && !self.0.contains_key(&(directory, wanted)) {
            self.0.clear();
        }
        let walk = self.0.entry((directory, wanted)).or_default();
        if now >= walk.last_miss + WALK_TIMEOUT {
            *walk = Walk::default();
        }
        (walk.last_miss, walk.misses) = (now, walk.misses.saturating_add(1));
        walk.credit =
            (walk.credit + MISS_CREDIT + if walk.misses == 2 { START_CREDIT } else { 0 }).min(PAGE_MAX);
        if walk.misses < 2 || walk.credit < PAGE_MIN || now < walk.paused_until {
            return None;
        }
        walk.paused_until = now + WALK_TIMEOUT;
        Some(Page { cookie: walk.cursor, limit: std::mem::take(&mut walk.credit) })
    }

    /// The page ended at `next`; `None` if it was the last, or of no use.
    pub(crate) fn fetched(&mut self, directory: InodeId, wanted: Wanted, next: Option<u64>) {
        if let Some(walk) = self.0.get_mut(&(directory, wanted)) {
            walk.cursor = next.unwrap_or(0);
            if next.is_some() {
                walk.paused_until = Duration::ZERO;
            }
        }
    }

    /// An entry that no page had brought is at `cookie`, in a directory of `size` entries. A large one is fetched from there.
    pub(crate) fn found(&mut self, directory: InodeId, wanted: Wanted, cookie: u64, size: u64) {
        if let Some(walk) = self.0.get_mut(&(directory, wanted)).filter(|_| size > PAGE_MAX.into()) {
            walk.cursor = cookie;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(7);
    const NOW: Duration = Duration::from_secs(100);

    /// Visits entries by cookie. Returns the requests made and the entries that pages brought.
    fn visit(size: u64, cookies: impl Iterator<Item = u64>) -> (u64, u64) {
        let (mut prefetch, mut cached) = (Prefetch::default(), std::collections::BTreeSet::new());
        let (mut requests, mut brought) = (0, 0);
        for cookie in cookies {
            if cached.contains(&cookie) {
                prefetch.hit(DIRECTORY, Wanted::Attributes);
                continue;
            }
            if let Some(page) = prefetch.miss(NOW, DIRECTORY, Wanted::Attributes) {
                let end = size.min(page.cookie + u64::from(page.limit));
                cached.extend(page.cookie + 1..=end);
                (requests, brought) = (requests + 1, brought + end - page.cookie);
                prefetch.fetched(DIRECTORY, Wanted::Attributes, Some(end).filter(|end| *end < size));
            }
            if cached.insert(cookie) {
                requests += 1;
                prefetch.found(DIRECTORY, Wanted::Attributes, cookie, size);
            }
        }
        (requests, brought)
    }

    #[test]
    fn one_lookup_fetches_nothing_more_and_a_walk_takes_few_requests() {
        assert_eq!(visit(300, [7].into_iter()), (1, 0));
        assert_eq!(visit(300, (1..=300).rev()), (2, 300));
        let (requests, _) = visit(100_000, 50_000..100_000);
        assert!(requests < 55, "{requests}");
    }

    #[test]
    fn random_access_to_a_large_directory_wastes_little() {
        let (_, brought) = visit(10_000_000, (1..=1000).map(|n| n * 7_654_321 % 10_000_000));
        assert!(brought <= 1000 * u64::from(MISS_CREDIT) + u64::from(PAGE_MAX), "{brought}");
    }
}
