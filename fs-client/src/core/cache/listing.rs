//! What is known of a directory's entries under its body lease.

use protocol::lease::Target;
use protocol::{EntryName, FileKind, InodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Most entries that are kept of one directory; the rest is fetched each time.
const ENTRIES_MAX: usize = 65_536;
/// Most absent names that are kept of one directory.
const ABSENT_MAX: usize = 1024;
/// Estimated bytes per name, beside its own.
const NAME_OVERHEAD: usize = 96;

/// All entries up to a cookie, and some absent names.
#[derive(Default)]
pub(super) struct Listing {
    entries: BTreeMap<u64, (EntryName, InodeId, FileKind)>,
    cookies: BTreeMap<EntryName, u64>,
    /// Every entry up to this cookie is there; `u64::MAX` if that is all.
    upto: u64,
    absent: BTreeSet<EntryName>,
    bytes: usize,
}

fn cost(name: &EntryName) -> usize {
    NAME_OVERHEAD + name.as_bytes().len()
}

impl Listing {
    /// Of a directory that has just been made.
    pub(super) fn empty() -> Self {
        Self { upto: u64::MAX, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> usize {
        // Small B-trees take a whole node each.
        1024 + self.bytes
    }

    pub(super) fn is_absent(&self, name: &EntryName) -> bool {
        self.absent.contains(name) || (self.upto == u64::MAX && !self.cookies.contains_key(name))
    }

    /// The known entries after `cookie`. `None` if the next one is not known.
    pub(super) fn after(&self, cookie: u64) -> Option<impl Iterator<Item = (&EntryName, Target)>> {
        let entries = self.entries.range(cookie.saturating_add(1)..);
        let is_known = self.upto == u64::MAX || entries.clone().next().is_some();
        let entries = entries.map(|(cookie, (name, inode, kind))| (name, (*inode, *kind, *cookie)));
        is_known.then_some(entries)
    }

    pub(super) fn continues_at(&self, cookie: u64) -> bool {
        cookie <= self.upto && self.entries.len() < ENTRIES_MAX
    }

    /// Adds the entries that follow `cookie`, if that leaves no gap.
    pub(super) fn add_page<'a>(
        &mut self,
        cookie: u64,
        page: impl Iterator<Item = (&'a EntryName, Target)>,
        end: bool,
    ) {
        if !self.continues_at(cookie) {
            return;
        }
        for (name, target) in page {
            if self.entries.len() >= ENTRIES_MAX {
                return;
            }
            if target.2 > self.upto {
                self.upto = target.2;
                self.set(name, Some(target));
            }
        }
        if end {
            self.upto = u64::MAX;
        }
    }

    /// What `name` refers to from now on.
    pub(super) fn set(&mut self, name: &EntryName, target: Option<Target>) {
        if let Some(cookie) = self.cookies.remove(name) {
            // The other name of an exchange may have taken its place already.
            if self.entries.get(&cookie).is_some_and(|(listed, ..)| listed == name) {
                self.entries.remove(&cookie);
            }
            self.bytes -= 2 * cost(name);
        }
        if self.absent.remove(name) {
            self.bytes -= cost(name);
        }
        match target {
            Some((.., cookie)) if cookie > self.upto => {}
            Some(_) if self.entries.len() >= ENTRIES_MAX => *self = Self::default(),
            Some((inode, kind, cookie)) => {
                self.entries.insert(cookie, (name.clone(), inode, kind));
                self.cookies.insert(name.clone(), cookie);
                self.bytes += 2 * cost(name);
            }
            None if self.upto == u64::MAX => {}
            None => {
                if self.absent.len() >= ABSENT_MAX {
                    self.bytes -= std::mem::take(&mut self.absent).iter().map(cost).sum::<usize>();
                }
                self.absent.insert(name.clone());
                self.bytes += cost(name);
            }
        }
    }
}
