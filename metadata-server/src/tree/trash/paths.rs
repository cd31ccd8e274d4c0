//! The index of the trash by path.
//!
//! A listing comes in the order of ids, and goes on after one. So the index is divided into *segments* of consecutive ids, and
//! sorted by path within each. A search costs two lookups per segment, and a removal writes only to the newest.

use super::{PAGE_ROWS_MAX, decode};
use crate::state::key::{self, Key};
use crate::state::{Result, StoreError, View, encode, find};
use crate::tree::Prep;
use bytes::Bytes;

/// A segment has the ids that differ in so many low bits.
const SEGMENT_BITS: u32 = 14;
/// Segments that one page searches.
const SEGMENTS_MAX: usize = 256;
/// Bytes of a path that a key has.
const PATH_BYTES_MAX: usize = 200;

type Stored<T> = std::result::Result<T, StoreError>;

/// The start of the keys of the entries at and below `path` in a segment.
fn prefix(segment: u64, path: &[u8]) -> Key {
    let mut prefix = key::prefix1(key::TRASH_PATH, segment);
    prefix.extend(path.iter().chain(b"/").take(PATH_BYTES_MAX));
    prefix
}

/// The key of an entry. One whose path is unknown comes first in its segment.
fn row(id: u64, path: Option<&[u8]>) -> Key {
    let segment = id >> SEGMENT_BITS;
    let start = path.map_or_else(|| key::prefix1(key::TRASH_PATH, segment), |path| prefix(segment, path));
    [&start[..], &[0], &id.to_be_bytes()].concat()
}

/// The row that says below which id all entries are indexed; `u64::MAX` once all are.
fn progress_row() -> Key {
    key::system("trash_paths")
}

fn indexed_below(state: &dyn View) -> Stored<u64> {
    Ok(find(state, &progress_row())?.value().unwrap_or(0))
}

/// Whether entries that are older than the index may be missing from it.
pub(super) fn is_behind(state: &dyn View) -> Stored<bool> {
    Ok(indexed_below(state)? != u64::MAX)
}

pub(super) fn add(prep: &mut Prep<'_>, id: u64, path: &[u8]) -> Result<()> {
    prep.draft.put(row(id, Some(path)), Bytes::new());
    Ok(())
}

pub(super) fn remove(prep: &mut Prep<'_>, id: u64, path: &[u8]) -> Result<()> {
    prep.draft.delete(row(id, Some(path)));
    Ok(())
}

/// The next step of indexing the entries that are older than the index.
pub(super) fn catch_up(prep: &mut Prep<'_>) -> Result<()> {
    let rows = prep.draft.scan(&key::trash(indexed_below(&prep.draft)?), &[key::TRASH + 1], PAGE_ROWS_MAX)?;
    let id_of = |entry: &Key| key::number_at(entry, 1).unwrap_or_default();
    for (entry, value) in &rows {
        let path = decode(value).map(|(trashed, _)| trashed.entry.path);
        prep.draft.put(row(id_of(entry), path.as_deref()), Bytes::new());
    }
    let next = rows.get(PAGE_ROWS_MAX - 1).map_or(u64::MAX, |(last, _)| id_of(last) + 1);
    prep.draft.put(progress_row(), encode(&next));
    Ok(())
}

/// The rows of [`key::TRASH`] that one page examines.
pub(super) struct Candidates {
    /// In the order of their ids.
    pub(super) rows: Vec<(Key, Bytes)>,
    /// The id after which the next page starts.
    pub(super) next: Option<u64>,
}

/// The next entries after the id `after` that may be at or below `path`.
pub(super) fn candidates(state: &dyn View, path: &[u8], after: u64) -> Stored<Candidates> {
    if path == b"/" || indexed_below(state)? != u64::MAX {
        return all_after(state, after);
    }
    let (mut rows, mut reached) = (Vec::new(), after);
    for _ in 0..SEGMENTS_MAX {
        let from = key::prefix1(key::TRASH_PATH, reached.saturating_add(1) >> SEGMENT_BITS);
        let Some((first, _)) = state.scan(&from, &[key::TRASH_PATH + 1], 1)?.pop() else {
            return Ok(Candidates { rows, next: None });
        };
        let segment = key::number_at(&first, 1).unwrap_or_default();
        let prefix = prefix(segment, path);
        let found = state.scan(&prefix, &key::prefix_end(&prefix), PAGE_ROWS_MAX)?;
        // Reading the segment in order costs little more than its matches do, and reports the entries without a path.
        if found.len() == PAGE_ROWS_MAX || first.get(9) == Some(&0) {
            if rows.is_empty() {
                return all_after(state, reached.max((segment << SEGMENT_BITS).saturating_sub(1)));
            }
            break;
        }
        let ids = found.iter().filter_map(|(row, _)| key::number_at(row, row.len() - 8));
        let mut ids: Vec<_> = ids.filter(|id| *id > reached).collect();
        ids.sort_unstable();
        for entry in ids.into_iter().map(key::trash) {
            rows.extend(state.get(&entry)?.map(|value| (entry, value)));
        }
        reached = segment << SEGMENT_BITS | ((1 << SEGMENT_BITS) - 1);
        if rows.len() >= PAGE_ROWS_MAX {
            break;
        }
    }
    Ok(Candidates { rows, next: Some(reached) })
}

fn all_after(state: &dyn View, after: u64) -> Stored<Candidates> {
    let rows = state.scan(&key::trash(after.saturating_add(1)), &[key::TRASH + 1], PAGE_ROWS_MAX)?;
    let next = rows.get(PAGE_ROWS_MAX - 1).and_then(|(last, _)| key::number_at(last, 1));
    Ok(Candidates { rows, next })
}
