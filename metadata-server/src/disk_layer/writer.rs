//! Everything that writes to a running server's state file: checkpoints, and bounded steps of maintenance between them.
//!
//! * **Conversion** walks a file once, counts its rows, and splits the large ones in place.
//! * **Compaction** copies a mostly empty file, and gives the copy its name. Checkpoints meanwhile go to both.
//!
//! Invariant: maintenance changes no row. So a crash may leave either file under the name, until the next checkpoint syncs the
//! directory.

use super::usage::{StateSpace, Usage};
use super::{Opened, STATE, Shared, splits_values};
use crate::quorum::StateError;
use crate::state::key::{self, Key};
use crate::state::record::encode;
use crate::state::rows::Changes;
use redb::{Durability, ReadableDatabase, ReadableTable, TableDefinition, TableError, WriteTransaction};
use std::cell::Cell;
use std::ops::Bound;
use std::path::PathBuf;
use std::sync::Arc;

/// The name of the copy that a compaction makes.
pub(crate) const COMPACTION: &str = "compaction.redb";

/// The one row with the file's [`Usage`].
const USAGE: TableDefinition<'static, (), &[u8]> = TableDefinition::new("usage");

/// Bounds of the bytes that a conversion rewrites between two durable commits. Each of those writes redb's whole allocator,
/// and until then the old pages stay taken.
const UNSYNCED_MIN: u64 = 16 << 20;
const UNSYNCED_MAX: u64 = 256 << 20;

type Rows = Vec<(Key, Vec<u8>)>;

pub(super) struct Writer {
    /// `None` while the state's format is that of a release which neither keeps it nor reads split values.
    pub(super) usage: Option<Usage>,
    unsynced: u64,
    compaction: Option<Compaction>,
    /// Files that compactions have replaced, until their last readers are gone.
    retired: Vec<Arc<Opened>>,
}

/// A copy under way. It has exactly the rows that its usage counts.
struct Compaction {
    copy: Opened,
    usage: Usage,
}

/// The rows of one step of a walk.
struct Stretch {
    rows: Rows,
    /// Bytes that all rows of the stretch take, also those that were not selected.
    footprint: u64,
    /// Where the next step begins; `None` at the end.
    next: Option<Key>,
}

impl Writer {
    pub(super) fn open(file: &Opened) -> Result<Self, redb::Error> {
        let read = file.database.begin_read()?;
        let stored = match read.open_table(USAGE) {
            Err(TableError::TableDoesNotExist(_)) => None,
            table => table?.get(())?.and_then(|usage| postcard::from_bytes(usage.value()).ok()),
        };
        let format = STATE.read(&read)?.get(&key::system("format_version"))?;
        let usage = format.is_some_and(|row| allows_splits(&row)).then(|| stored.unwrap_or_default());
        Ok(Self { usage, unsynced: 0, compaction: None, retired: Vec::new() })
    }

    /// Makes `changes` durable.
    pub(super) fn checkpoint(&mut self, shared: &Shared, changes: &Changes) -> Result<(), StateError> {
        let rows = || changes.iter().map(|(key, value)| (key, value.as_deref()));
        if self.usage.is_none() {
            let format = key::system("format_version");
            let is_raised = rows().any(|(key, value)| key == format && value.is_some_and(allows_splits));
            self.usage = is_raised.then(Usage::default);
        }
        let file = shared.current();
        let mut write = file.database.begin_write()?;
        // Otherwise a server that was killed reads the whole file before it starts.
        write.set_quick_repair(true);
        match &mut self.usage {
            Some(usage) => apply(&write, usage, rows())?,
            None => STATE.write(&write, false)?.apply(rows(), |_, _| {})?,
        }
        write.commit()?;
        self.unsynced = 0;
        if let Some(Err(error)) = self.compaction.as_mut().map(|compaction| compaction.follow(rows())) {
            tracing::warn!("the compaction of the state begins anew: {error}");
            self.abandon(shared);
        }
        Ok(())
    }

    /// Gives back the space that maintenance no longer needs, or must not keep.
    pub(super) fn release(&mut self, shared: &Shared, space: StateSpace) {
        // Closing a large file takes long, and would otherwise fall to its last reader.
        self.retired.retain(|file| Arc::strong_count(file) > 1 || file.has_readers());
        if space.working_space() == 0 && self.compaction.is_some() {
            tracing::warn!("the compaction of the state is given up, because its disk is nearly full");
            self.abandon(shared);
        }
    }

    /// Takes a step of about `bytes`. `false` if there is nothing to do, or no space for it.
    pub(super) fn maintain(
        &mut self,
        shared: &Shared,
        space: StateSpace,
        bytes: u64,
    ) -> Result<bool, StateError> {
        let file = shared.current();
        let Some(usage) = self.usage.as_ref().filter(|_| space.working_space() > 0 && !file.is_damaged())
        else {
            return Ok(false);
        };
        if let Some(from) = usage.uncounted.clone() {
            self.convert(&file, (&from, bytes), space)?;
        } else if self.compaction.is_some() || space.calls_for_compaction() {
            self.compact(shared, &file, bytes).inspect_err(|_| self.abandon(shared))?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Ends a compaction, and removes its copy or that of an earlier process.
    pub(super) fn abandon(&mut self, shared: &Shared) {
        self.compaction = None;
        if let Err(error) = shared.files.remove(&copy_path(shared)) {
            tracing::warn!("{} cannot be removed: {error}", copy_path(shared).display());
        }
    }

    fn convert(
        &mut self,
        file: &Opened,
        (from, bytes): (&[u8], u64),
        space: StateSpace,
    ) -> Result<(), StateError> {
        let Stretch { rows, footprint, next } = read_stretch(file, from, bytes, true)?;
        let mut usage = self.usage.clone().expect("only a file with a usage is converted");
        (usage.rows, usage.uncounted) = (usage.rows + footprint, next);
        // A step that only counts leaves its progress to the next commit.
        if !rows.is_empty() || usage.uncounted.is_none() {
            let unsynced = self.unsynced + footprint;
            let unsynced_max =
                (space.length / 256).clamp(UNSYNCED_MIN, UNSYNCED_MAX).min(space.working_space() / 4);
            let is_durable = usage.uncounted.is_none() || unsynced >= unsynced_max;
            let mut write = file.database.begin_write()?;
            match is_durable {
                true => write.set_quick_repair(true),
                false => write.set_durability(Durability::None)?,
            }
            // Replaced in place, each head would keep a page to itself.
            apply(&write, &mut usage, rows.iter().map(|(key, _)| (&key[..], None)))?;
            apply(&write, &mut usage, insertions(&rows))?;
            write.commit()?;
            self.unsynced = if is_durable { 0 } else { unsynced };
        }
        self.usage = Some(usage);
        Ok(())
    }

    fn compact(&mut self, shared: &Shared, file: &Arc<Opened>, bytes: u64) -> Result<(), StateError> {
        let mut compaction = match self.compaction.take() {
            Some(compaction) => compaction,
            None => {
                tracing::info!("the state's file is mostly empty, and is being compacted");
                shared.files.remove(&copy_path(shared))?;
                Compaction { copy: Opened::new(&*shared.files, &copy_path(shared))?, usage: Usage::default() }
            }
        };
        let from = compaction.usage.uncounted.take().expect("a complete copy has replaced its original");
        let Stretch { rows, next, .. } = read_stretch(file, &from, bytes, false)?;
        compaction.usage.uncounted = next;
        let mut write = compaction.copy.database.begin_write()?;
        // No restart opens the copy before it is complete.
        write.set_quick_repair(compaction.usage.uncounted.is_none());
        apply(&write, &mut compaction.usage, insertions(&rows))?;
        write.commit()?;
        if compaction.usage.uncounted.is_some() {
            self.compaction = Some(compaction);
            return Ok(());
        }
        let Compaction { copy, usage } = compaction;
        let (found, wanted) = (copy.view()?.rows()?, file.view()?.rows()?);
        if found != wanted {
            return Err(format!("the copy has {found} rows, and the state {wanted}").into());
        }
        debug_assert_eq!(usage.total(), self.usage.as_ref().and_then(Usage::total), "both are counted alike");
        shared.files.replace(&copy_path(shared), &shared.path)?;
        tracing::info!("the state's file is compacted: its rows take {} MiB", usage.rows >> 20);
        self.usage = Some(usage);
        self.retired.push(shared.switch_to(copy));
        Ok(())
    }
}

impl Compaction {
    /// Applies the changes of the rows that are copied already.
    fn follow<'a>(
        &mut self,
        rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Result<(), redb::Error> {
        let (write, copied) = (self.copy.database.begin_write()?, self.usage.clone());
        apply(&write, &mut self.usage, rows.take_while(|(key, _)| copied.counts(key)))?;
        Ok(write.commit()?)
    }
}

fn copy_path(shared: &Shared) -> PathBuf {
    shared.path.with_file_name(COMPACTION)
}

/// Whether a state with this row `format_version` may have split values.
fn allows_splits(format: &[u8]) -> bool {
    postcard::from_bytes(format).is_ok_and(splits_values)
}

fn insertions(rows: &Rows) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
    rows.iter().map(|(key, value)| (&key[..], Some(&value[..])))
}

/// Writes `rows`, and the usage after them.
fn apply<'a>(
    write: &WriteTransaction,
    usage: &mut Usage,
    rows: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
) -> Result<(), redb::Error> {
    let (total, counted) = (Cell::new(0), Cell::new(0));
    STATE.write(write, true)?.apply(rows, |key, bytes| {
        total.update(|sum| sum + bytes);
        counted.update(|sum| sum + if usage.counts(key) { bytes } else { 0 });
    })?;
    usage.grow(total.get(), counted.get());
    write.open_table(USAGE)?.insert((), &encode(&*usage)[..])?;
    Ok(())
}

/// Reads about `bytes` of rows from `from` on, and selects all or `only_unsplit` ones.
fn read_stretch(file: &Opened, from: &[u8], bytes: u64, only_unsplit: bool) -> Result<Stretch, StateError> {
    let (view, mut stretch) = (file.view()?, Stretch { rows: Vec::new(), footprint: 0, next: None });
    for row in view.table.range((Bound::Included(from), Bound::Unbounded))? {
        let row = row?;
        if stretch.footprint >= bytes {
            stretch.next = Some(row.key().to_vec());
            break;
        }
        stretch.footprint += row.footprint()?;
        if !only_unsplit || row.is_unsplit() {
            stretch.rows.push((row.key().to_vec(), row.value()?.into_owned()));
        }
    }
    Ok(stretch)
}
