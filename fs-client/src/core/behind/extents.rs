//! The buffered writes of one file.

use bytes::Bytes;
use std::collections::BTreeMap;

/// Runs that one write touches are joined up to this size.
const RUN_BYTES_MAX: usize = 8 << 20;
/// A write is added to the end of a run up to this size, as a larger one is copied again when it grows. A file's first run
/// takes as much as can be staged.
const GROWN_BYTES_MAX: usize = 1 << 20;
pub(super) const FIRST_BYTES_MAX: usize = 4 << 20;
/// What a run counts for beside its bytes, which also limits the number of tiny ones.
const RUN_OVERHEAD: usize = 512;

#[derive(Debug)]
enum Run {
    Owned(Vec<u8>),
    /// The writer's own buffer, which is copied only if it is changed.
    Shared(Bytes),
}

impl std::ops::Deref for Run {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Owned(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }
}

impl Run {
    fn edit(&mut self, edit: impl FnOnce(&mut Vec<u8>)) {
        match self {
            Self::Owned(bytes) => edit(bytes),
            Self::Shared(bytes) => {
                *self = Self::Owned(bytes.to_vec());
                self.edit(edit);
            }
        }
    }

    fn into_bytes(self) -> Bytes {
        match self {
            Self::Owned(bytes) => bytes.into(),
            Self::Shared(bytes) => bytes,
        }
    }
}

/// Runs of bytes by offset. They do not overlap.
#[derive(Debug, Default)]
pub(crate) struct Extents {
    runs: BTreeMap<u64, Run>,
    bytes: usize,
}

fn grown_max(start: u64) -> usize {
    if start == 0 { FIRST_BYTES_MAX } else { GROWN_BYTES_MAX }
}

impl Extents {
    /// The memory that they take.
    pub(crate) fn cost(&self) -> usize {
        self.bytes + self.runs.len() * RUN_OVERHEAD
    }

    pub(crate) fn end(&self) -> u64 {
        self.runs.last_key_value().map_or(0, |(start, run)| start + run.len() as u64)
    }

    pub(crate) fn overlaps(&self, range: &std::ops::Range<u64>) -> bool {
        self.runs
            .range(..range.end)
            .next_back()
            .is_some_and(|(start, run)| start + run.len() as u64 > range.start)
    }

    /// Whether they begin at `start` and have no gap.
    pub(crate) fn is_all_from(&self, start: u64) -> bool {
        self.runs.first_key_value().is_some_and(|(first, _)| *first == start)
            && self.end() - start == self.bytes as u64
    }

    /// Their length, if they are one run from the start of the file.
    pub(crate) fn whole_length(&self) -> Option<usize> {
        self.runs.get(&0).filter(|_| self.runs.len() == 1).map(|run| run.len())
    }

    /// Whether a write would begin a second run.
    pub(crate) fn is_apart(&self, offset: u64, length: u64) -> bool {
        self.runs.first_key_value().is_some_and(|(start, _)| offset > self.end() || offset + length <= *start)
    }

    /// Runs are sent one by one, and a crash may come between them, so those that a write touches become one.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) {
        if !data.is_empty() {
            self.fill(offset, data);
            self.join(offset, offset + data.len() as u64);
        }
    }

    /// The same without a copy, if the write becomes a full run of its own.
    pub(crate) fn adopt(&mut self, offset: u64, data: &Bytes) {
        let is_own_run = data.len() >= GROWN_BYTES_MAX && offset >= FIRST_BYTES_MAX as u64;
        if is_own_run && !self.overlaps(&(offset..offset + data.len() as u64)) {
            self.runs.insert(offset, Run::Shared(data.clone()));
            self.bytes += data.len();
        } else {
            self.write(offset, data);
        }
    }

    /// Overwrites what is buffered in place, and fills the gaps.
    fn fill(&mut self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let next = self.runs.range(offset + 1..).next().map_or(u64::MAX, |(start, _)| *start);
            let gap = data.len().min(usize::try_from(next - offset).unwrap_or(usize::MAX));
            let before = self.runs.range_mut(..=offset).next_back().map(|(start, run)| (offset - start, run));
            let taken = match before {
                Some((at, run)) if at < run.len() as u64 => {
                    let overlap = data.len().min(run.len() - at as usize);
                    run.edit(|run| run[at as usize..][..overlap].copy_from_slice(&data[..overlap]));
                    overlap
                }
                Some((at, run)) if at == run.len() as u64 && run.len() + gap <= grown_max(offset - at) => {
                    run.edit(|run| run.extend_from_slice(&data[..gap]));
                    self.bytes += gap;
                    gap
                }
                _ => {
                    self.runs.insert(offset, Run::Owned(data[..gap].to_vec()));
                    self.bytes += gap;
                    gap
                }
            };
            (offset, data) = (offset + taken as u64, &data[taken..]);
        }
    }

    /// Joins the runs that cover `start..end` without a gap.
    fn join(&mut self, start: u64, end: u64) {
        let Some(mut first) = self.runs.range(..=start).next_back().map(|(first, _)| *first) else { return };
        while let Some((&next, run)) = self.runs.range(first + 1..).next().filter(|(next, _)| **next < end) {
            if (next - first) as usize + run.len() > RUN_BYTES_MAX {
                first = next;
            } else if let Some(run) = self.runs.remove(&next) {
                let joined = self.runs.get_mut(&first).expect("a run begins there");
                debug_assert_eq!(first + joined.len() as u64, next);
                joined.edit(|joined| joined.extend_from_slice(&run));
            }
        }
    }

    /// The range of the only run.
    pub(crate) fn only_run(&self) -> Option<std::ops::Range<u64>> {
        self.runs.first_key_value().filter(|_| self.runs.len() == 1).map(|(start, _)| *start..self.end())
    }

    /// A copy of them, in ascending order.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (u64, Bytes)> {
        self.runs.iter().map(|(offset, run)| (*offset, Bytes::copy_from_slice(run)))
    }

    /// In ascending order.
    pub(crate) fn into_runs(self) -> impl Iterator<Item = (u64, Bytes)> {
        self.runs.into_iter().map(|(offset, run)| (offset, run.into_bytes()))
    }
}
