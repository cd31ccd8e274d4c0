//! Compares the recursive totals and the quotas of one revision with its inodes and links.
//!
//! Inodes are taken a [`Part`] at a time. Each part yields *shares*: amounts whose sum is zero for a directory with right totals.
//! A caller that keeps the shares on disk needs no memory for the directories of other parts.

use super::Part;
use crate::state::key;
use crate::state::record::{Inode, encode};
use crate::tree::quota::{LINKS_MAX, Ledger, Phase, Quota, Usage};
use bytes::Bytes;
use protocol::InodeId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
struct Directory {
    /// `None` for the root and for a directory without a name.
    parent: Option<u64>,
    totals: Usage,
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
    /// Of the current part.
    files: BTreeMap<u64, File>,
    directories: BTreeMap<u64, Directory>,
    /// What each directory's rows say, less what is in it.
    excess: BTreeMap<u64, Usage>,
    pending: Vec<(u64, Usage)>,
    /// What each quota has used, less its directory's totals.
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
                *self.excess.entry(id).or_default() += usage;
                match table {
                    key::TOTALS => self.directories.entry(id).or_default().totals = usage,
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

    /// All rows were handed in for one part. Hands out its shares, for [`Self::add_share`]. There are none while the tree is being counted.
    pub fn take_shares(&mut self) -> impl Iterator<Item = (InodeId, Bytes)> + use<> {
        self.charge_part();
        let is_complete = self.ledger.phase == Phase::Complete;
        let shares = std::mem::take(&mut self.excess).into_iter().filter(move |_| is_complete);
        shares.map(|(directory, share)| (InodeId(directory), encode(&share)))
    }

    /// Takes back a share, after all parts have ended.
    pub fn add_share(&mut self, directory: InodeId, share: &[u8]) {
        match postcard::from_bytes::<Usage>(share) {
            Ok(share) => *self.excess.entry(directory.0).or_default() += share,
            Err(_) => _ = self.wrong.insert(directory.0),
        }
    }

    /// The directories that have got any share back have got all of theirs.
    pub fn end_shares(&mut self) {
        let unequal =
            std::mem::take(&mut self.excess).into_iter().filter(|(_, excess)| *excess != Usage::ZERO);
        self.wrong.extend(unequal.map(|(id, _)| id));
    }

    /// Charges the files and directories of the current part to their directories.
    fn charge_part(&mut self) {
        for file in std::mem::take(&mut self.files).into_values() {
            let Some((_, directory)) = file.oldest else { continue };
            *self.excess.entry(directory).or_default() += -file.usage;
            if directory != file.home && self.ledger.phase == Phase::Complete {
                self.wrong.insert(directory);
            }
        }
        for (id, Directory { parent, totals }) in std::mem::take(&mut self.directories) {
            self.quotas.entry(id).and_modify(|used| *used += -totals);
            if let Some(parent) = parent {
                *self.excess.entry(parent).or_default() += -(totals + Usage::DIRECTORY);
            }
        }
    }

    /// The directories whose totals or quota are wrong by themselves, not through a subdirectory. `None` if the tree was being
    /// counted. `parents` has each named directory with its parent, and is sorted.
    pub fn finish(mut self, parents: &[(u64, u64)]) -> Option<Vec<InodeId>> {
        if self.ledger.phase != Phase::Complete {
            return None;
        }
        self.end_shares();
        if self.wrong.is_empty() {
            self.compare_quotas(parents);
        }
        Some(self.wrong.into_iter().map(InodeId).collect())
    }

    fn compare_quotas(&mut self, parents: &[(u64, u64)]) {
        let parent = |id: &u64| Some(parents[parents.binary_search_by_key(id, |(child, _)| *child).ok()?].1);
        for (start, usage) in &self.pending {
            // The bound ends a cycle of directories.
            for id in std::iter::successors(Some(*start), parent).take(parents.len() + 1) {
                self.quotas.entry(id).and_modify(|used| *used += -*usage);
            }
        }
        self.wrong
            .extend(self.quotas.iter().filter(|(_, excess)| **excess != Usage::ZERO).map(|(id, _)| *id));
        if self.quotas.len() != self.ledger.quotas as usize {
            self.wrong.insert(InodeId::ROOT.0);
        }
    }
}
