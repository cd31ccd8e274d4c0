//! Deletes the records and permissions of private names whose directory was removed. Everything else ends with its session.

use super::prep::queue::discard_records;
use super::prep::set_permissions;
use super::rows;
use crate::state::key::{self, Key};
use crate::state::{Inode, Result, View, row};
use crate::tree::{Context, Prep};
use protocol::EntryName;
use protocol::coordination::private::{MARK, PrivateNames};

/// Between two steps that found nothing to delete.
const PAUSE_MS: u64 = 1_000;
/// Most rows that one step examines, and most records that it deletes.
const ROWS_MAX: usize = 256;
/// The queues, and the permissions of each kind.
const TABLES: usize = 1 + rows::KINDS.len();

/// The leader's place in an endless walk over the rows of private names.
#[derive(Default)]
pub(crate) struct Leftovers {
    due_at: u64,
    table: usize,
    /// The key to go on from, unless the table's first.
    from: Option<Key>,
}

impl Leftovers {
    /// A step that fails is taken again later.
    pub(crate) fn tend(&mut self, cx: &mut Context<'_>) {
        if cx.now.ms < self.due_at {
            return;
        }
        self.due_at = cx.now.ms + PAUSE_MS;
        let table = match self.table.checked_sub(1) {
            None => vec![key::QUEUE],
            Some(kind) => rows::permissions(&(rows::KINDS[kind], None)).expect("it is a known kind"),
        };
        let found = examine(&cx.replica.machine.proposed(), &table, self.from.as_deref());
        let Ok((dead, next)) = cx.replica.stored(found) else { return };
        if !dead.is_empty() {
            match cx.propose(|prep| delete(prep, self.table, &dead)) {
                Ok(true) => {}
                Ok(false) => return self.due_at = cx.now.ms,
                Err(_) => return,
            }
        }
        if next.is_none() {
            self.table = (self.table + 1) % TABLES;
        }
        self.from = next;
    }
}

/// The names without a directory in one page of a table, and the key of the next page.
fn examine(
    state: &dyn View,
    table: &[u8],
    from: Option<&[u8]>,
) -> std::result::Result<(Vec<EntryName>, Option<Key>), crate::state::StoreError> {
    let first = [table, MARK].concat();
    let page = state.scan(from.unwrap_or(&first), &key::prefix_end(&first), ROWS_MAX)?;
    let mut dead = Vec::new();
    for name in page.iter().filter_map(|(found, _)| EntryName::new(&found[table.len()..]).ok()) {
        let Some((names, _)) = PrivateNames::split(&name) else { continue };
        let directory = key::inode(names.directory());
        // A row that does not decode is not a removed directory.
        let is_unlinked = row::<Inode>(state, &directory)?.is_some_and(|inode| inode.attr.nlink == 0);
        if is_unlinked || state.get(&directory)?.is_none() {
            dead.push(name);
        }
    }
    Ok((dead, page.get(ROWS_MAX - 1).map(|(last, _)| [&last[..], &[0]].concat())))
}

/// Returns whether nothing is left that could be deleted now.
fn delete(prep: &mut Prep<'_>, table: usize, names: &[EntryName]) -> Result<bool> {
    let mut budget = ROWS_MAX;
    for name in names {
        match table.checked_sub(1) {
            None => budget -= discard_records(prep, name, budget)?,
            Some(kind) => set_permissions(prep, &(rows::KINDS[kind], Some(name.clone())), None)?,
        }
    }
    Ok(budget > 0)
}
