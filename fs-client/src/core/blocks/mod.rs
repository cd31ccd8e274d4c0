//! The block cache: bytes of chunked files as the data servers have them.
//!
//! A file's blocks are served only directly after an [observation](Blocks::observe), which shares a lease with the one before.
//! So no other session has written since they were cached. Each change of this session is a [transfer](Blocks::begin).
//!
//! Invariant: no block overlaps a change in flight.

mod shelf;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use protocol::InodeId;
use shelf::Shelf;
use std::collections::BTreeMap;
use std::ops::Range;

/// Further files are not cached.
const FILES_MAX: usize = 8192;

/// The leases that keep other writers from a file now. Equal numbers mean that a lease has lasted in between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cover {
    pub(crate) read: Option<u64>,
    pub(crate) exclusive: Option<(u64, u64)>,
    pub(crate) write_behind: Option<(u64, u64)>,
    /// It changes whenever data servers may have lost writes that were not synced.
    pub(crate) upsets: u64,
}

impl Cover {
    fn continues(&self, earlier: &Self) -> bool {
        let has_lasted = (self.read.is_some() && self.read == earlier.read)
            || (self.exclusive.is_some() && self.exclusive == earlier.exclusive)
            || (self.write_behind.is_some() && self.write_behind == earlier.write_behind);
        has_lasted && self.upsets == earlier.upsets
    }
}

struct File {
    cover: Cover,
    truncate_seq: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Read,
    Write,
}

struct Transfer {
    range: Range<u64>,
    direction: Direction,
    /// What it carries may not be what the data servers have at its end.
    is_spoiled: bool,
}

pub(crate) type TransferId = (InodeId, u64);

/// See the module. It keeps nothing until it is [given memory](Self::set_bytes_max).
#[derive(Default)]
pub(crate) struct Blocks {
    files: BTreeMap<InodeId, File>,
    shelf: Shelf,
    bytes_max: usize,
    transfers: BTreeMap<TransferId, Transfer>,
    begun: u64,
}

impl Blocks {
    pub(crate) fn set_bytes_max(&mut self, bytes: usize) {
        self.bytes_max = bytes;
        self.shelf.shrink_to(bytes);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.shelf.bytes
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(crate) fn files(&self) -> Vec<InodeId> {
        self.files.keys().copied().collect()
    }

    pub(crate) fn has_blocks(&self, inode: InodeId) -> bool {
        self.shelf.has(inode)
    }

    /// The file is about to be used under this truncation. Returns whether it is cached.
    pub(crate) fn observe(&mut self, inode: InodeId, cover: Cover, truncate_seq: u64) -> bool {
        if let Some(file) = self.files.get_mut(&inode) {
            let has_lasted = cover.continues(&file.cover);
            if has_lasted && file.truncate_seq == truncate_seq {
                file.cover = cover;
                return true;
            }
            self.forget(inode);
        }
        let is_cached = cover.continues(&cover) && self.files.len() < FILES_MAX;
        if is_cached {
            self.files.insert(inode, File { cover, truncate_seq });
        }
        is_cached
    }

    /// Passes an unused file's blocks on to its newer leases, or frees them.
    pub(crate) fn review(&mut self, inode: InodeId, cover: Cover) {
        let is_wanted = self.shelf.has(inode) || self.transfers_of(inode).next().is_some();
        match self.files.get_mut(&inode) {
            Some(file) if is_wanted && cover.continues(&file.cover) => file.cover = cover,
            _ => self.forget(inode),
        }
    }

    pub(crate) fn forget(&mut self, inode: InodeId) {
        self.files.remove(&inode);
        self.shelf.clear(inode, 0..u64::MAX);
        self.transfers_of(inode).for_each(|transfer| transfer.is_spoiled = true);
    }

    /// All of these bytes, or nothing.
    pub(crate) fn read(&mut self, inode: InodeId, range: Range<u64>) -> Option<Vec<Bytes>> {
        self.shelf.read(inode, range)
    }

    fn transfers_of(&mut self, inode: InodeId) -> impl Iterator<Item = &mut Transfer> {
        self.transfers.range_mut((inode, 0)..=(inode, u64::MAX)).map(|(_, transfer)| transfer)
    }

    /// Data servers are about to be asked. It has to [end](Self::end).
    pub(crate) fn begin(
        &mut self,
        (inode, truncate_seq): (InodeId, u64),
        range: Range<u64>,
        direction: Direction,
    ) -> TransferId {
        let mut is_spoiled = self.files.get(&inode).is_none_or(|file| file.truncate_seq != truncate_seq);
        for other in self.transfers_of(inode) {
            let overlaps = other.range.start < range.end && range.start < other.range.end;
            if overlaps && [direction, other.direction].contains(&Direction::Write) {
                (is_spoiled, other.is_spoiled) = (true, true);
            }
        }
        if direction == Direction::Write {
            self.shelf.clear(inode, range.clone());
            // The two halves of a block can cost more than the whole.
            self.shelf.shrink_to(self.bytes_max);
        }
        self.begun += 1;
        self.transfers.insert((inode, self.begun), Transfer { range, direction, is_spoiled });
        (inode, self.begun)
    }

    /// It has carried these bytes, from the beginning of its range. There are none if it has failed.
    pub(crate) fn end(&mut self, id @ (inode, _): TransferId, parts: &[Bytes]) {
        let Transfer { mut range, is_spoiled, .. } =
            self.transfers.remove(&id).expect("a transfer ends once");
        for part in parts.iter().filter(|_| !is_spoiled) {
            assert!(self.files.contains_key(&inode), "blocks live under a lease");
            self.shelf.put(inode, range.start, part);
            range.start += part.len() as u64;
            assert!(range.start <= range.end, "no change beyond its range would have spoiled it");
        }
        self.shelf.shrink_to(self.bytes_max);
    }
}
