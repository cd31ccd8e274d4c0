//! What is left of dropped work: files to save, and a list of the changes. Pure.

use super::manifest::{Contents, Item, Work};
use crate::core::behind::{Dropped, DroppedChange, Place, Unsent};
use bytes::Bytes;
use protocol::text::escape_word;
use protocol::{EntryName, InodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

const PREFACE: &str = "\
# A zabfs mount had acknowledged this work, and ended or lost its session before the cluster confirmed it.
# A first part of the changes may have arrived all the same. Paths are from the root of the cluster.
# whole/ has complete files. parts/ has only the listed bytes of files whose other bytes are in the cluster.
";

/// What the mount has of one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Remnant {
    pub(super) inode: InodeId,
    pub(super) place: Place,
    pub(super) size: u64,
    /// Offsets and bytes. Later ones overwrite earlier ones.
    pub(super) runs: Vec<(u64, Bytes)>,
    /// Whatever is not in the runs is zero.
    is_whole: bool,
    was_growing: bool,
    revision: Option<u64>,
}

impl Remnant {
    /// Of a file that had `size` and perhaps `inline` bytes, and then the `buffered` writes.
    pub(crate) fn new(
        (inode, place): (InodeId, Place),
        (size, inline): (u64, Option<Vec<u8>>),
        buffered: Vec<(u64, Bytes)>,
    ) -> Self {
        let is_inline = inline.is_some();
        let runs: Vec<_> = inline.map(|bytes| (0, bytes.into())).into_iter().chain(buffered).collect();
        let mut remnant =
            Self { inode, place, size, runs, is_whole: is_inline, was_growing: false, revision: None };
        let ranges = remnant.ranges();
        remnant.is_whole |=
            size == 0 || ranges.first().is_some_and(|(start, end)| *start == 0 && *end >= size);
        remnant.size = ranges.last().map_or(size, |(_, end)| size.max(*end));
        remnant
    }

    /// If the mount's write lease covers the size. `revision` is that of its newest view.
    pub(crate) fn growing(self, was_growing: bool, revision: u64) -> Self {
        Self { was_growing, revision: Some(revision), ..self }
    }

    /// The starts and ends of what the runs cover.
    fn ranges(&self) -> Vec<(u64, u64)> {
        let sorted: BTreeSet<_> =
            self.runs.iter().map(|(offset, run)| (*offset, offset + run.len() as u64)).collect();
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        for (start, end) in sorted {
            match ranges.last_mut() {
                Some((_, last)) if start <= *last => *last = end.max(*last),
                _ => ranges.push((start, end)),
            }
        }
        ranges
    }

    /// Copying a part over the real file would destroy that, so parts are kept apart.
    pub(super) fn folder(&self) -> &'static str {
        if self.is_whole { "whole" } else { "parts" }
    }
}

/// Everything that is left of one loss.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Remains {
    pub(super) inodes: Vec<Unsent>,
    pub(super) files: Vec<Remnant>,
    pub(super) changes: Vec<DroppedChange>,
    /// The paths that the leader has named.
    pub(super) anchors: BTreeMap<InodeId, Vec<u8>>,
}

impl Remains {
    /// `remnant` gives what the client has of a file with this size and inline bytes.
    pub(crate) fn new(
        Dropped { mut inodes, changes }: Dropped,
        remnant: impl Fn(InodeId, Place, (u64, Option<Vec<u8>>)) -> Remnant,
    ) -> Self {
        let written = inodes.iter_mut().filter(|unsent| unsent.lacks_bytes);
        let files = written
            .filter_map(|unsent| Some(remnant(unsent.inode, unsent.place.clone(), unsent.file.take()?)))
            .collect();
        Self { inodes, files, changes, anchors: [(InodeId::ROOT, b"/".to_vec())].into() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.inodes.is_empty()
    }

    /// What a restore needs. `saved` has the name under which each file is saved.
    pub(super) fn work(&self, saved: &[Vec<u8>]) -> Work {
        let contents = |(file, name): (&Remnant, &Vec<u8>)| {
            let ranges = (!file.is_whole).then(|| file.ranges());
            (
                file.inode,
                Contents {
                    file: name.clone(),
                    size: file.size,
                    ranges,
                    was_growing: file.was_growing,
                    revision: file.revision,
                },
            )
        };
        let mut contents: BTreeMap<_, _> = self.files.iter().zip(saved).map(contents).collect();
        let plain = |(parent, name): &(InodeId, EntryName)| (*parent, name.as_bytes().to_vec());
        let item = |unsent: &Unsent| Item {
            path: self.path(&unsent.place),
            attr: unsent.attr,
            names: unsent.names.iter().map(plain).collect(),
            sets_permissions: unsent.settings.permissions,
            sets_mtime: unsent.settings.mtime,
            xattrs: unsent.settings.xattrs.clone().into_iter().collect(),
            creation: unsent.creation.clone(),
            contents: contents.remove(&unsent.inode),
        };
        Work {
            items: self.inodes.iter().map(item).collect(),
            vacated: self.changes.iter().flat_map(|change| &change.vacated).map(plain).collect(),
        }
    }

    fn describe(&self, DroppedChange { verb, places, detail, .. }: &DroppedChange) -> String {
        let words =
            places.iter().map(|place| self.path(place)).chain((!detail.is_empty()).then(|| detail.clone()));
        let words: Vec<String> = words.map(|word| escape_word(&word).to_string()).collect();
        format!("{verb} {}", words.join(" "))
    }

    /// From the root of the cluster, or from a directory whose path is not known.
    pub(super) fn path(&self, place: &Place) -> Vec<u8> {
        let unknown = || format!("/inode-{}", place.anchor).into_bytes();
        let mut path = self.anchors.get(&place.anchor).cloned().unwrap_or_else(unknown);
        for name in &place.names {
            path.pop_if(|last| *last == b'/');
            path.push(b'/');
            path.extend(name.as_bytes());
        }
        path
    }

    /// The list. `saved` has the name under which each file is saved.
    pub(super) fn list(&self, saved: &[Vec<u8>]) -> String {
        let mut text = format!("{PREFACE}\n# Dropped changes, oldest first\n");
        for change in &self.changes {
            _ = writeln!(text, "{}", self.describe(change));
        }
        text += "\n# Files with dropped writes: path, where it is saved, bytes\n";
        for (file, saved) in self.files.iter().zip(saved) {
            let ranges = if file.is_whole { vec![(0, file.size)] } else { file.ranges() };
            let ranges: Vec<String> = ranges.iter().map(|(start, end)| format!("{start}..{end}")).collect();
            _ = writeln!(
                text,
                "file {} {} {}",
                escape_word(&self.path(&file.place)),
                escape_word(saved),
                ranges.join(",")
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remnant(size: u64, inline: Option<&[u8]>, buffered: &[(u64, &'static [u8])]) -> Remnant {
        let place = Place { anchor: InodeId(1), names: vec![EntryName::new("a\nb").expect("a name")] };
        let buffered = buffered.iter().map(|(offset, run)| (*offset, Bytes::from_static(run))).collect();
        Remnant::new((InodeId(2), place), (size, inline.map(<[u8]>::to_vec)), buffered)
    }

    #[test]
    fn a_file_is_whole_only_if_the_cluster_has_none_of_its_bytes() {
        let judged = |remnant: Remnant| (remnant.folder(), remnant.size);
        assert_eq!(judged(remnant(9, Some(b"ab"), &[(10, b"c")])), ("whole", 11));
        assert_eq!(judged(remnant(3, None, &[(2, b"cd"), (0, b"ab")])), ("whole", 4));
        assert_eq!(judged(remnant(3, None, &[(0, b"ab")])), ("parts", 3));
        assert_eq!(judged(remnant(3, None, &[(3, b"d")])), ("parts", 4));
    }

    #[test]
    fn the_list_has_one_line_for_each_file_whatever_its_name() {
        let files = vec![remnant(9, None, &[(1, b"x"), (5, b"yz")])];
        let remains = Remains { files, anchors: [(InodeId(1), b"/".to_vec())].into(), ..Remains::default() };
        let list = remains.list(&[b"parts/inode-2".to_vec()]);
        let last = list.lines().last().expect("a line");
        assert!(last.starts_with("file /a") && last.ends_with("b parts/inode-2 1..2,5..7"), "{last}");
    }
}
