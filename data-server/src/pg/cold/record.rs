//! The *stripe record* of a chunk: a format byte, then [`Record`] in postcard. Every change replaces it as a whole.

use super::{overlap, total};
use crate::pg::group::touches;
use crate::pg::types::PgStore;
use crate::store::StoreError;
use bytes::Bytes;
use protocol::cold::Code;
use protocol::cold::fragment::{Damage, FragmentId};
use protocol::replication::{GroupObject, LogEntry, LogOp, Unit as LogUnit};
use protocol::{DataServerId, InodeId, PgId, StoreUuid};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const FORMAT: u8 = 1;
/// The range of [`Record::punch`] follows the record.
const FORMAT_WITH_PUNCH: u8 = 2;
/// The inode numbers of records. Each is its file's plus the first of these.
pub(crate) const RECORDS: Range<u64> = crate::store::STRIPE_RECORDS;

pub(crate) fn record_of(chunk: GroupObject) -> GroupObject {
    GroupObject { inode: InodeId(RECORDS.start | chunk.inode.0), ..chunk }
}

pub(in crate::pg) fn chunk_of(record: GroupObject) -> GroupObject {
    GroupObject { inode: InodeId(record.inode.0 - RECORDS.start), ..record }
}

pub(in crate::pg) fn any_record(pg: PgId, store: &mut dyn PgStore) -> Result<bool, StoreError> {
    let first = store.list(pg.to_u64(), Some((RECORDS.start - 1, u32::MAX)), 1)?;
    Ok(first.iter().any(|(key, _)| RECORDS.contains(&key.inode)))
}

/// Whether a prefix of these operations would lose data if each write were sent with the bytes that its object has now. That
/// is so if a record or a promotion is changed again, or a written range is freed for a stripe.
pub(in crate::pg) fn tail_overtakes<'a>(entries: impl IntoIterator<Item = &'a LogEntry>) -> bool {
    let (mut written, mut own) = (BTreeSet::new(), BTreeSet::new());
    entries.into_iter().any(|LogEntry { op, request, .. }| {
        let changes_own = own.iter().any(|object| touches(op.unit(), LogUnit::Object(*object)));
        match op {
            LogOp::Write { object, cut, .. } if object.inode.0 < RECORDS.end => {
                written.insert(*object);
                own.extend(request.is_none().then_some(*object));
                // Promotions fill different holes.
                changes_own && (request.is_some() || cut.is_some())
            }
            LogOp::Zero { object, cut: None, .. } if request.is_none() => written.contains(object),
            _ => changes_own,
        }
    })
}

/// Where a fragment is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::pg) struct Place {
    pub(in crate::pg) id: FragmentId,
    pub(in crate::pg) server: DataServerId,
    pub(in crate::pg) store: StoreUuid,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::pg) struct Fragment {
    pub(in crate::pg) place: Place,
    pub(in crate::pg) crc: u32,
    /// What its holder found at the last check.
    pub(in crate::pg) damage: Damage,
}

impl Fragment {
    pub(in crate::pg) fn is_damaged(&self) -> bool {
        !self.damage.is_empty()
    }
}

/// A run of a chunk's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::pg) struct Unit {
    pub(in crate::pg) bytes: Range<u32>,
    /// Its length in the stripe. If that is less than its own, it is a zstd frame.
    pub(in crate::pg) packed: u32,
    /// The checksum before compression.
    pub(in crate::pg) crc: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::pg) struct Stripe {
    /// Names its contents, whichever fragments are replaced.
    pub(in crate::pg) id: FragmentId,
    pub(in crate::pg) code: Code,
    pub(in crate::pg) per_domain: u8,
    pub(in crate::pg) is_compressed: bool,
    pub(in crate::pg) cell_bytes: u32,
    pub(in crate::pg) fragment_bytes: u32,
    pub(in crate::pg) units: Vec<Unit>,
    /// Data first, then parity.
    pub(in crate::pg) fragments: Vec<Fragment>,
    /// The bytes that it still supplies, in order. Each range begins with a block. It only shrinks.
    pub(in crate::pg) cover: Vec<Range<u32>>,
}

impl Stripe {
    pub(in crate::pg) fn k(&self) -> usize {
        self.code.k.into()
    }

    pub(in crate::pg) fn raw_bytes(&self) -> u64 {
        u64::from(self.fragment_bytes) * self.fragments.len() as u64
    }

    /// How many of some fragments are intact at the window's offset where the fewest are. Each offset decodes by itself.
    pub(super) fn intact(&self, window: &Range<u32>, counts: impl Fn(&Place) -> bool) -> usize {
        let fragments = || self.fragments.iter().filter(|one| counts(&one.place));
        let damage = Vec::from_iter(
            fragments().flat_map(|one| &one.damage).filter_map(|range| overlap(range, window)),
        );
        let worst = damage
            .iter()
            .map(|first| damage.iter().filter(|range| range.contains(&first.start)).count())
            .max();
        fragments().count() - worst.unwrap_or(0)
    }

    /// The size of its first cover.
    pub(in crate::pg) fn data_bytes(&self) -> u32 {
        total(self.units.iter().map(|unit| &unit.bytes))
    }

    /// The units that have any of these bytes.
    pub(in crate::pg) fn units_of(&self, bytes: &Range<u32>) -> Range<usize> {
        let first = self.units.partition_point(|unit| unit.bytes.end <= bytes.start);
        first..self.units.partition_point(|unit| unit.bytes.start < bytes.end)
    }

    /// From the first byte of some units to their last.
    pub(in crate::pg) fn span(&self, units: &Range<usize>) -> Range<u32> {
        self.units[units.start].bytes.start..self.units[units.end - 1].bytes.end
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::pg) struct Record {
    /// By the offsets of their segments.
    pub(in crate::pg) stripes: BTreeMap<u32, Stripe>,
    /// Fragments outside the stripes. Only the job that is writing one may adopt it; all others are to be deleted.
    pub(in crate::pg) loose: Vec<Place>,
    /// Segments that compression did not shrink enough, each with the chunk's version then.
    pub(in crate::pg) skipped: BTreeMap<u32, u64>,
    /// Freeing a segment gives the chunk this version, and leaves it cold.
    pub(in crate::pg) cold_version: u64,
    /// Bytes that leave the covers as soon as their first block, which is stored, becomes a hole. So a client's punch is one
    /// operation on the chunk, and needs no replicas of the rest.
    #[serde(skip)]
    pub(in crate::pg) punch: Option<Range<u32>>,
}

impl Record {
    /// `None` unless all of it is understood. No bytes are an empty record.
    pub(in crate::pg) fn decode(bytes: &[u8]) -> Option<Self> {
        let Some((format, body)) = bytes.split_first() else { return Some(Self::default()) };
        let (record, rest) = postcard::take_from_bytes::<Self>(body).ok()?;
        let (punch, rest) = match *format {
            FORMAT => (None, rest),
            FORMAT_WITH_PUNCH => {
                postcard::take_from_bytes(rest).ok().map(|(punch, rest)| (Some(punch), rest))?
            }
            _ => return None,
        };
        rest.is_empty().then_some(Self { punch, ..record })
    }

    pub(in crate::pg) fn encode(&self) -> Bytes {
        if self.stripes.is_empty() && self.loose.is_empty() && self.skipped.is_empty() {
            return Bytes::new();
        }
        assert!(
            self.fragments().all(|named| !self.loose.contains(&named.place)),
            "no needed fragment is loose"
        );
        let encoded = match &self.punch {
            None => postcard::to_vec(&(FORMAT, self)),
            Some(punch) => postcard::to_vec(&(FORMAT_WITH_PUNCH, self, punch)),
        };
        encoded.expect("encoding into memory does not fail").into()
    }

    pub(in crate::pg) fn fragments(&self) -> impl Iterator<Item = &Fragment> {
        self.stripes.values().flat_map(|stripe| &stripe.fragments)
    }

    /// Ends a stripe, whose fragments become loose.
    pub(in crate::pg) fn retire(&mut self, segment: u32) {
        let fragments = self.stripes.remove(&segment).into_iter().flat_map(|stripe| stripe.fragments);
        self.loose.extend(fragments.map(|fragment| fragment.place));
    }

    /// Takes bytes out of the covers, and ends the stripes that are left with none.
    pub(in crate::pg) fn uncover(&mut self, bytes: Range<u32>) {
        let (sides, mut empty) = ([0..bytes.start, bytes.end..u32::MAX], Vec::new());
        for (segment, stripe) in self.stripes.iter_mut().filter(|_| !bytes.is_empty()) {
            let left =
                stripe.cover.iter().flat_map(|range| sides.iter().filter_map(|side| overlap(range, side)));
            stripe.cover = left.collect();
            empty.extend(stripe.cover.is_empty().then_some(*segment));
        }
        empty.into_iter().for_each(|segment| self.retire(segment));
    }
}
