//! Where an inode counts, and which directories are above it.

use super::{Ledger, Quota, Result};
use crate::state::{Inode, View, key, row};
use protocol::InodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Of a file's links only this many, in key order, are compared.
pub(crate) const LINKS_MAX: usize = 256;

/// The age and directory of each link. The first link of a file has the age 0, as have all from before format 9.
fn links(state: &dyn View, id: InodeId) -> Result<Vec<(u64, InodeId)>> {
    let prefix = key::prefix1(key::LINK, id.0);
    let rows = state.scan(&prefix, &key::prefix_end(&prefix), LINKS_MAX)?;
    let link = |(row, age): &(key::Key, bytes::Bytes)| {
        Some((postcard::from_bytes(age).unwrap_or(0), InodeId(key::number_at(row, 9)?)))
    };
    Ok(rows.iter().filter_map(link).collect())
}

/// The directory that an inode counts in, by its links. `None` for the root and for an inode without a name.
pub(crate) fn oldest_link(state: &dyn View, inode: &Inode) -> Result<Option<InodeId>> {
    if inode.attr.nlink == 0 || inode.attr.inode == InodeId::ROOT {
        return Ok(None);
    }
    if inode.is_directory() {
        return Ok(Some(inode.parent));
    }
    Ok(links(state, inode.attr.inode)?.into_iter().min().map(|(_, directory)| directory))
}

/// The same as [`oldest_link`], without a scan if the inode is counted.
pub(super) fn home(state: &dyn View, ledger: Ledger, inode: &Inode) -> Result<Option<InodeId>> {
    if inode.is_directory() || inode.attr.nlink == 0 || !ledger.counts(inode.attr.inode) {
        return oldest_link(state, inode);
    }
    Ok(Some(row(state, &key::home(inode.attr.inode))?.unwrap_or(inode.parent)))
}

/// `None` for the root and for a directory without a name.
pub(super) fn parent(state: &dyn View, directory: InodeId) -> Result<Option<InodeId>> {
    let inode = row::<Inode>(state, &key::inode(directory))?;
    Ok(inode.filter(|inode| inode.attr.nlink > 0 && directory != InodeId::ROOT).map(|inode| inode.parent))
}

/// Finds the marked directories above others. It reads no directory twice, so a cycle in damaged state ends the walk.
pub(crate) struct Ancestors<'a> {
    state: &'a dyn View,
    is_marked: Box<dyn Fn(InodeId) -> Result<bool> + 'a>,
    nearest: BTreeMap<InodeId, Option<InodeId>>,
}

impl<'a> Ancestors<'a> {
    pub(crate) fn new(state: &'a dyn View, is_marked: impl Fn(InodeId) -> Result<bool> + 'a) -> Self {
        Self { state, is_marked: Box::new(is_marked), nearest: BTreeMap::new() }
    }

    /// The directories with a quota are marked.
    pub(crate) fn with_quota(state: &'a dyn View) -> Self {
        Self::new(state, |directory| Ok(state.get(&key::quota(directory))?.is_some()))
    }

    /// The nearest marked directory at or above `directory`.
    pub(crate) fn nearest(&mut self, directory: InodeId) -> Result<Option<InodeId>> {
        let (mut next, mut passed) = (Some(directory), Vec::new());
        let found = loop {
            let Some(directory) = next else { break None };
            if let Some(known) = self.nearest.get(&directory) {
                break *known;
            }
            self.nearest.insert(directory, None);
            passed.push(directory);
            if (self.is_marked)(directory)? {
                break Some(directory);
            }
            next = parent(self.state, directory)?;
        };
        if found.is_some() {
            self.nearest.extend(passed.into_iter().map(|directory| (directory, found)));
        }
        Ok(found)
    }

    /// Every marked directory at or above `directory`, nearest first.
    pub(crate) fn all(&mut self, directory: InodeId) -> Result<Vec<InodeId>> {
        let (mut next, mut all) = (Some(directory), Vec::new());
        while let Some(directory) = next
            && let Some(marked) = self.nearest(directory)?.filter(|marked| !all.contains(marked))
        {
            all.push(marked);
            next = parent(self.state, marked)?;
        }
        Ok(all)
    }
}

/// The directory itself, or those in which a file has names.
fn places(state: &dyn View, ledger: Ledger, inode: &Inode) -> Result<Vec<InodeId>> {
    Ok(match inode.attr.nlink {
        _ if inode.is_directory() => vec![inode.attr.inode],
        0 | 1 => Vec::from_iter(home(state, ledger, inode)?),
        _ => links(state, inode.attr.inode)?.into_iter().map(|(_, directory)| directory).collect(),
    })
}

/// Whether the inode is a marked directory, or has any of its names below one.
pub(crate) fn is_within(ancestors: &mut Ancestors<'_>, ledger: Ledger, inode: &Inode) -> Result<bool> {
    for directory in places(ancestors.state, ledger, inode)? {
        if ancestors.nearest(directory)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The different nearest quotas of a file's names, or that of a directory's entries.
pub(crate) fn nearest_quotas(
    state: &dyn View,
    ledger: Ledger,
    inode: &Inode,
) -> Result<Vec<Option<InodeId>>> {
    let mut ancestors = Ancestors::with_quota(state);
    let places = if ledger.quotas > 0 { places(state, ledger, inode)? } else { Vec::new() };
    let nearest: Result<BTreeSet<_>> = places.into_iter().map(|place| ancestors.nearest(place)).collect();
    Ok(nearest?.into_iter().collect())
}

/// The quotas that a file counts against, or that a directory's entries do; nearest first.
pub(super) fn quotas_above(state: &dyn View, inode: &Inode) -> Result<Vec<(InodeId, Quota)>> {
    let ledger = Ledger::load(state)?;
    let start = match ledger.quotas {
        0 => None,
        _ if inode.is_directory() => Some(inode.attr.inode),
        _ => home(state, ledger, inode)?,
    };
    let Some(start) = start else { return Ok(Vec::new()) };
    let directories = Ancestors::with_quota(state).all(start)?;
    let quota = |directory| Ok(row(state, &key::quota(directory))?.map(|quota| (directory, quota)));
    directories.into_iter().filter_map(|directory| quota(directory).transpose()).collect()
}
