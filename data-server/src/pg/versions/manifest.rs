//! The list of a chunk's versions, and how it is stored: a format byte, then records in postcard. Pure.
//!
//! Records are appended, so a manifest is valid after each of them, and an append that is sent again has the same bytes.

use super::Pruning;
use rangemap::RangeSet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

const FORMAT: u8 = 1;

/// One step in the life of a manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::pg) enum Record {
    /// A version begins, without any bytes.
    Version { stamp: u64, size: u32, truncate_seq: u64, name: u64 },
    /// Its saved object has these bytes, or their holes.
    Saved { stamp: u64, bytes: Range<u32> },
}

/// A chunk before the first change with some stamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::pg) struct Version {
    /// 0 if there was no object.
    pub(in crate::pg) size: u32,
    pub(in crate::pg) truncate_seq: u64,
    /// Of its [saved object](super::saved_object).
    pub(in crate::pg) name: u64,
    pub(in crate::pg) saved: RangeSet<u32>,
}

/// Versions by their stamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::pg) struct Manifest(BTreeMap<u64, Version>);

impl Record {
    /// What follows a stored manifest of this length.
    pub(in crate::pg) fn encode_after(&self, length: usize) -> Vec<u8> {
        let mut bytes = if length == 0 { vec![FORMAT] } else { Vec::new() };
        postcard::to_extend(self, &mut bytes).expect("encoding into memory does not fail");
        bytes
    }
}

impl Manifest {
    /// `None` unless all of it is understood. No bytes are a manifest without versions.
    pub(in crate::pg) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut manifest = Self::default();
        let mut rest = if bytes.is_empty() { bytes } else { bytes.strip_prefix(&[FORMAT])? };
        while !rest.is_empty() {
            let record;
            (record, rest) = postcard::take_from_bytes(rest).ok()?;
            manifest.apply(record)?;
        }
        Some(manifest)
    }

    /// In as few records as possible.
    pub(in crate::pg) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (&stamp, &Version { size, truncate_seq, name, ref saved }) in &self.0 {
            let saved = saved.iter().map(|bytes| Record::Saved { stamp, bytes: bytes.clone() });
            for record in std::iter::once(Record::Version { stamp, size, truncate_seq, name }).chain(saved) {
                bytes.extend(record.encode_after(bytes.len()));
            }
        }
        bytes
    }

    /// `None`, and nothing changes, if the record cannot follow the earlier ones.
    pub(in crate::pg) fn apply(&mut self, record: Record) -> Option<()> {
        match record {
            Record::Version { stamp, size, truncate_seq, name } => {
                (stamp > 0 && name < 1 << 62 && !self.0.contains_key(&stamp)).then_some(())?;
                self.0.insert(stamp, Version { size, truncate_seq, name, saved: RangeSet::new() });
            }
            Record::Saved { stamp, bytes } => {
                let fits = |version: &&mut Version| !bytes.is_empty() && bytes.end <= version.size;
                self.0.get_mut(&stamp).filter(fits)?.saved.insert(bytes);
            }
        }
        Some(())
    }

    pub(in crate::pg) fn get(&self, stamp: u64) -> Option<&Version> {
        self.0.get(&stamp)
    }

    pub(in crate::pg) fn versions(&self) -> impl Iterator<Item = (u64, &Version)> {
        self.0.iter().map(|(stamp, version)| (*stamp, version))
    }

    /// The version that a snapshot of this revision takes its size from, and that a change with this stamp saves into.
    pub(in crate::pg) fn first_from(&self, revision: u64) -> Option<(u64, &Version)> {
        self.0.range(revision..).next().map(|(stamp, version)| (*stamp, version))
    }

    /// Where a snapshot finds these bytes, in their order: in the saved object of a name, or in the live one.
    pub(in crate::pg) fn sources(&self, revision: u64, bytes: Range<u32>) -> Vec<(Range<u32>, Option<u64>)> {
        let (mut found, mut missing) = (Vec::new(), set_of(bytes));
        for version in self.0.range(revision..).map(|(_, version)| version) {
            found.extend(
                take(&mut missing, &version.saved).into_iter().map(|part| (part, Some(version.name))),
            );
        }
        found.extend(missing.into_iter().map(|part| (part, None)));
        found.sort_by_key(|(part, _)| part.start);
        found
    }

    /// The first part of these bytes that must be saved before a change with this stamp.
    pub(in crate::pg) fn unsaved(&self, stamp: u64, bytes: Range<u32>) -> Option<Range<u32>> {
        let (_, version) = self.first_from(stamp).expect("the version is added first");
        let mut sources = self.sources(stamp, bytes.start..bytes.end.min(version.size)).into_iter();
        sources.find(|(_, name)| name.is_none()).map(|(part, _)| part)
    }

    /// The bytes that were saved from one revision up to another.
    pub(in crate::pg) fn saved_between(&self, revisions: Range<u64>) -> RangeSet<u32> {
        self.0.range(revisions).flat_map(|(_, version)| version.saved.iter().cloned()).collect()
    }

    /// Without what no snapshot reads.
    pub(in crate::pg) fn pruned(&self, Pruning { snapshots, revision, .. }: &Pruning) -> Self {
        let (mut kept, mut wanted, mut before) = (Self::default(), RangeSet::new(), 0);
        for (stamp, version) in self.versions() {
            let is_first = snapshots.iter().any(|snapshot| (before + 1..=stamp).contains(snapshot));
            let gives_size = is_first || stamp > *revision;
            if gives_size && version.size > 0 {
                wanted.insert(0..version.size);
            }
            let saved = take(&mut wanted, &version.saved);
            if gives_size || !saved.is_empty() {
                kept.0.insert(stamp, Version { saved, ..*version });
            }
            before = stamp;
        }
        kept
    }
}

fn set_of(bytes: Range<u32>) -> RangeSet<u32> {
    Some(bytes).filter(|bytes| !bytes.is_empty()).into_iter().collect()
}

/// Removes what both have from `wanted`, and returns it.
fn take(wanted: &mut RangeSet<u32>, offered: &RangeSet<u32>) -> RangeSet<u32> {
    let taken: RangeSet<u32> = wanted.intersection(offered).collect();
    taken.iter().for_each(|part| wanted.remove(part.clone()));
    taken
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use protocol::InodeId;

    /// Versions as stamp, size and saved bytes. A version's name is its stamp.
    fn manifest(versions: &[(u64, u32, Range<u32>)]) -> Manifest {
        let mut manifest = Manifest::default();
        for (stamp, size, bytes) in versions.iter().cloned() {
            manifest.apply(Record::Version { stamp, size, truncate_seq: 0, name: stamp }).unwrap();
            if !bytes.is_empty() {
                manifest.apply(Record::Saved { stamp, bytes }).unwrap();
            }
        }
        manifest
    }

    fn pruning(snapshots: &[u64], revision: u64) -> Pruning {
        Pruning { inode: InodeId(1), snapshots: snapshots.to_vec(), revision, fence: Default::default() }
    }

    #[test]
    fn each_byte_comes_from_the_first_version_that_has_it() {
        let manifest = manifest(&[(10, 64, 8..16), (20, 64, 0..24)]);
        assert_eq!(
            manifest.sources(5, 4..30),
            [(4..8, Some(20)), (8..16, Some(10)), (16..24, Some(20)), (24..30, None)]
        );
        assert_eq!(manifest.sources(11, 8..16), [(8..16, Some(20))]);
        assert_eq!(manifest.sources(21, 8..16), [(8..16, None)]);
        assert_eq!((manifest.unsaved(10, 0..24), manifest.unsaved(10, 16..99)), (None, Some(24..64)));
    }

    #[test]
    fn pruning_keeps_what_is_read_and_what_is_newer_than_its_list() {
        let all = manifest(&[(10, 16, 8..16), (20, 64, 0..24), (30, 64, 8..16)]);
        assert_eq!(all.pruned(&pruning(&[10], 40)), manifest(&[(10, 16, 8..16), (20, 64, 0..8)]));
        assert_eq!(all.pruned(&pruning(&[15], 40)), manifest(&[(20, 64, 0..24)]));
        assert_eq!(all.pruned(&pruning(&[], 29)), manifest(&[(30, 64, 8..16)]));
        assert_eq!(all.pruned(&pruning(&[31], 40)).encode(), []);
    }

    #[test]
    fn the_format_stays() {
        let stored = [1, 0, 10, 64, 0, 10, 1, 10, 8, 16];
        assert_eq!(manifest(&[(10, 64, 8..16)]).encode(), stored);
        assert_eq!(Manifest::decode(&stored), Some(manifest(&[(10, 64, 8..16)])));
        let wrong: [&[u8]; 5] = [
            &[2],
            &stored[..9],
            &[1, 0, 0, 0, 0, 0],
            &[1, 1, 10, 8, 16],
            &[1, 0, 10, 9, 0, 10, 1, 10, 8, 16],
        ];
        assert_eq!(wrong.map(Manifest::decode), [const { None }; 5]);
    }

    proptest! {
        #[test]
        fn what_decodes_encodes_to_the_same(records in prop::collection::vec(0..4_u8, 0..20)) {
            if let Some(manifest) = Manifest::decode(&[&[FORMAT], &records[..]].concat()) {
                prop_assert_eq!(Manifest::decode(&manifest.encode()), Some(manifest));
            }
        }

        #[test]
        fn pruning_changes_nothing_for_the_snapshots_that_stay(
            versions in prop::collection::btree_map(1..12_u64, (0..9_u32, 0..9_u32, 0..9_u32), 0..6),
            snapshots in prop::collection::vec(1..12_u64, 0..4),
            revision in 0..12_u64,
        ) {
            let rows: Vec<_> = versions.into_iter().map(|(stamp, (size, from, to))| (stamp, size, from..to.min(size))).collect();
            let all = manifest(&rows);
            let kept = all.pruned(&pruning(&snapshots, revision));
            for snapshot in snapshots.into_iter().chain(revision + 1..13) {
                let shown = |manifest: &Manifest| {
                    manifest.first_from(snapshot).map(|(_, first)| (first.size, manifest.sources(snapshot, 0..first.size)))
                };
                prop_assert_eq!(shown(&kept), shown(&all));
            }
        }
    }
}
