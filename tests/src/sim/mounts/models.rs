//! The sequential specifications that the calls of all mounts are compared with: a set of names, and a file.

use std::collections::BTreeMap;

use protocol::map::CHUNK_SIZE_DEFAULT;

/// Names that processes create, link, rename and remove.
pub(super) const NAMES: usize = 5;
/// Files are read and written in words of so many bytes. Offsets and sizes here count words.
pub(super) const WORD: u64 = 8;
pub(super) const CHUNK_WORDS: u64 = CHUNK_SIZE_DEFAULT as u64 / WORD;

/// A file is known by the group that its creator gave it, because a creator may never learn the inode. 0 is no file.
pub(super) type Tag = u32;

/// A change or an observation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Create(usize, Tag),
    Link(usize, Tag),
    Unlink(usize),
    Rename(usize, usize),
    Resolved(usize, Tag),
    Exists(usize),
    LinkCount(Tag, u32),

    Write {
        offset: u64,
        words: u64,
        value: u64,
    },
    /// A write that does not extend the file.
    Patch {
        offset: u64,
        words: u64,
        value: u64,
    },
    Append {
        words: u64,
        value: u64,
    },
    Truncate(u64),
    Chmod(u32),
    SetXattr(u64),
    Stat {
        size: u64,
        mode: u32,
    },
    Xattr(u64),
    Read {
        offset: u64,
        words: u64,
        found: Vec<u64>,
    },
    /// Through the page cache, where zeros follow the end of the file.
    Page {
        offset: u64,
        found: Vec<u64>,
    },
    /// What a `read` through the page cache found in one page. Zeros follow the end of the file.
    CachedRead {
        offset: u64,
        found: Vec<u64>,
    },
    /// How many words such a read returned.
    Length {
        offset: u64,
        words: u64,
        found: u64,
    },
    /// The point from which a [loss](super::losses) drops its mount's changes.
    Cut(usize),
}

impl Op {
    pub(super) fn is_observation(&self) -> bool {
        use Op::{CachedRead, Exists, Length, LinkCount, Page, Read, Resolved, Stat, Xattr};
        matches!(
            self,
            Resolved(..)
                | Exists(_)
                | LinkCount(..)
                | Stat { .. }
                | Xattr(_)
                | Read { .. }
                | Page { .. }
                | CachedRead { .. }
                | Length { .. }
        )
    }

    pub(super) fn is_write(&self) -> bool {
        matches!(self, Op::Write { .. } | Op::Append { .. })
    }

    /// The offsets and lengths of a write in each chunk, and its value.
    pub(super) fn pieces(&self) -> Vec<(u64, u64, u64)> {
        let Op::Write { offset, words, value } = *self else { return Vec::new() };
        let first = words.min(CHUNK_WORDS - offset % CHUNK_WORDS);
        [(offset, first, value), (offset + first, words - first, value)]
            .into_iter()
            .filter(|piece| piece.1 > 0)
            .collect()
    }
}

/// Of the names, or of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct State {
    names: [Tag; NAMES],
    size: u64,
    words: BTreeMap<u64, u64>,
    mode: u32,
    xattr: u64,
}

impl State {
    /// Whether `op` can have had its result in this state.
    pub(super) fn allows(&self, op: &Op) -> bool {
        let holds = |offset: u64, found: &[u64]| {
            (offset..).zip(found).all(|(at, word)| self.words.get(&at).unwrap_or(&0) == word)
        };
        match op {
            Op::Create(name, _) => self.names[*name] == 0,
            Op::Link(name, tag) => self.names[*name] == 0 && self.names.contains(tag),
            Op::Unlink(name) | Op::Rename(name, _) | Op::Exists(name) => self.names[*name] != 0,
            Op::Resolved(name, tag) => self.names[*name] == *tag,
            Op::LinkCount(tag, links) => {
                self.names.iter().filter(|other| *other == tag).count() == *links as usize
            }
            Op::Stat { size, mode } => (self.size, self.mode) == (*size, *mode),
            Op::Xattr(value) => self.xattr == *value,
            Op::Read { offset, words, found } => {
                found.len() as u64 == self.size.saturating_sub(*offset).min(*words) && holds(*offset, found)
            }
            Op::Page { offset, found } | Op::CachedRead { offset, found } => holds(*offset, found),
            Op::Length { offset, words, found } => *found == self.size.saturating_sub(*offset).min(*words),
            _ => true,
        }
    }

    pub(super) fn apply(&mut self, op: &Op) {
        match *op {
            Op::Create(name, tag) | Op::Link(name, tag) => self.names[name] = tag,
            Op::Unlink(name) => self.names[name] = 0,
            // Two names of one file both stay.
            Op::Rename(from, to) if self.names[from] != self.names[to] => {
                self.names[to] = std::mem::take(&mut self.names[from]);
            }
            Op::Write { offset, words, value } => {
                self.size = self.size.max(offset + words);
                self.apply(&Op::Patch { offset, words, value });
            }
            Op::Patch { offset, words, value } => {
                self.words.extend((offset..self.size.min(offset + words)).map(|at| (at, value)));
            }
            Op::Append { words, value } => self.apply(&Op::Write { offset: self.size, words, value }),
            Op::Truncate(size) => {
                self.size = size;
                self.words.split_off(&size);
            }
            Op::Chmod(mode) => self.mode = mode,
            Op::SetXattr(value) => self.xattr = value,
            _ => {}
        }
    }
}
