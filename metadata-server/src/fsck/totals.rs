//! Compares the recursive totals and the quotas of one revision with its inodes and links.
//!
//! Files are taken a [`Part`] at a time. Every directory takes about 300 bytes throughout.

use super::Part;
use crate::state::key;
use crate::state::record::Inode;
use crate::tree::quota::{LINKS_MAX, Ledger, Phase, Quota, Usage};
use protocol::InodeId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
struct Directory {
    /// `None` for the root and for a directory without a name.
    parent: Option<u64>,
    totals: Usage,
    /// What its rows say, less what is in it.
    excess: Usage,
}

/// An inode that has a name and is no directory.
struct File {
    usage: Usage,
    /// The directory that changes of it are charged to.
    home: u64,
    links: usize,
    /// Age and directory.
    oldest: Option<(u64, u64)>,
}

/// See the module. Hand it all rows, in key order, once for every part.
#[derive(Default)]
pub struct TotalsChecker {
    ledger: Ledger,
    files: BTreeMap<u64, File>,
    directories: BTreeMap<u64, Directory>,
    pending: Vec<(u64, Usage)>,
    quotas: BTreeMap<u64, Usage>,
    wrong: BTreeSet<u64>,
}

impl TotalsChecker {
    /// A row of the snapshot.
    pub fn row(&mut self, part: Part, row: &[u8], value: &[u8]) {
        let id = key::number_at(row, 1).unwrap_or_default();
        match row.first() {
            Some(&key::SYSTEM) if row == key::ledger() => {
                self.ledger = postcard::from_bytes(value).unwrap_or_default();
            }
            _ if !part.has(id) => {}
            Some(&key::INODE) => self.inode(id, value),
            Some(&key::LINK) => {
                if let Some(file) = self.files.get_mut(&id).filter(|file| file.links < LINKS_MAX) {
                    let link =
                        (postcard::from_bytes(value).unwrap_or(0), key::number_at(row, 9).unwrap_or(0));
                    (file.links, file.oldest) = (file.links + 1, Some(file.oldest.unwrap_or(link).min(link)));
                }
            }
            Some(&key::HOME) => match (self.files.get_mut(&id), postcard::from_bytes(value)) {
                (Some(file), Ok(home)) => file.home = home,
                _ => _ = self.wrong.insert(InodeId::ROOT.0),
            },
            Some(&table @ (key::TOTALS | key::PENDING)) => {
                let Ok(usage) = postcard::from_bytes::<Usage>(value) else {
                    self.wrong.insert(id);
                    return;
                };
                let directory = self.directories.entry(id).or_default();
                directory.excess += usage;
                match table {
                    key::TOTALS => directory.totals = usage,
                    _ => self.pending.push((id, usage)),
                }
            }
            Some(&key::QUOTA) => match postcard::from_bytes::<Quota>(value) {
                Ok(quota) => _ = self.quotas.insert(id, quota.used),
                Err(_) => _ = self.wrong.insert(id),
            },
            _ => {}
        }
    }

    fn inode(&mut self, id: u64, value: &[u8]) {
        let named = postcard::from_bytes::<Inode>(value).ok().filter(|inode| inode.attr.nlink > 0);
        let Some(inode) = named.filter(|_| id != InodeId::ROOT.0) else { return };
        if inode.is_directory() {
            self.directories.entry(id).or_default().parent = Some(inode.parent.0);
        } else {
            self.files
                .insert(id, File { usage: Usage::of(&inode), home: inode.parent.0, links: 0, oldest: None });
        }
    }

    /// All rows were handed in for one part.
    pub fn end_part(&mut self) {
        for file in std::mem::take(&mut self.files).into_values() {
            let Some((_, directory)) = file.oldest else { continue };
            self.directories.entry(directory).or_default().excess += -file.usage;
            if directory != file.home {
                self.wrong.insert(directory);
            }
        }
    }

    /// The directories whose totals or quota are wrong by themselves, not through a subdirectory. `None` if the tree was being
    /// counted.
    pub fn finish(mut self) -> Option<Vec<InodeId>> {
        if self.ledger.phase != Phase::Complete {
            return None;
        }
        let below = self.directories.values().filter_map(|child| Some((child.parent?, child.totals)));
        for (parent, totals) in below.collect::<Vec<_>>() {
            self.directories.entry(parent).or_default().excess += -(totals + Usage::DIRECTORY);
        }
        let unequal = self.directories.iter().filter(|(_, directory)| directory.excess != Usage::ZERO);
        self.wrong.extend(unequal.map(|(id, _)| *id));
        if self.wrong.is_empty() {
            self.compare_quotas();
        }
        Some(self.wrong.into_iter().map(InodeId).collect())
    }

    fn compare_quotas(&mut self) {
        let parent = |id: &u64| self.directories.get(id)?.parent;
        for (start, usage) in &self.pending {
            // The bound ends a cycle of directories.
            for id in std::iter::successors(Some(*start), parent).take(self.directories.len()) {
                self.quotas.entry(id).and_modify(|used| *used += -*usage);
            }
        }
        let totals = |id: &u64| self.directories.get(id).map_or(Usage::ZERO, |directory| directory.totals);
        self.wrong.extend(self.quotas.iter().filter(|(id, used)| **used != totals(id)).map(|(id, _)| *id));
        if self.quotas.len() != self.ledger.quotas as usize {
            self.wrong.insert(InodeId::ROOT.0);
        }
    }
}
