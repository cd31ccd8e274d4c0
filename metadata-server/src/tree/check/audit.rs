//! Finds rows of totals, quotas and the trash that do not decode. Requests work around such rows or fail on them, so
//! nothing else would tell an administrator.

use crate::state::View;
use crate::state::key::{self, Key};
use crate::tree::Context;
use crate::tree::quota::{Quota, Usage};
use crate::tree::trash::{Kept, Trashed};
use protocol::InodeId;
use serde::de::DeserializeOwned;

/// Rows that one tick reads.
const STEP_ROWS: usize = 128;
const PAUSE_MS: u64 = 10_000;
/// Most findings that are reported.
const FINDINGS_MAX: usize = 16;

/// Leader memory.
#[derive(Debug, Default)]
pub(crate) struct Audit {
    /// Where the pass that is under way goes on, and what it has found.
    next: Option<Key>,
    found: Vec<String>,
    begins_at: u64,
    /// What the last pass found.
    warnings: Vec<String>,
}

fn finding(row: &[u8], value: &[u8]) -> Option<String> {
    fn is_damaged<T: DeserializeOwned>(value: &[u8]) -> bool {
        postcard::from_bytes::<T>(value).is_err()
    }
    let id = key::number_at(row, 1)?;
    let recount = || format!("the totals of inode {id} do not decode: run 'zabfs fsck --repair'");
    match row[0] {
        key::TOTALS | key::PENDING => is_damaged::<Usage>(value).then(recount),
        key::HOME => is_damaged::<InodeId>(value).then(recount),
        key::QUOTA => is_damaged::<Quota>(value).then(|| {
            format!("the quota of inode {id} does not decode, so nothing can grow there: 'zabfs quota list' names it")
        }),
        key::TRASH => is_damaged::<Trashed>(value).then(|| format!("entry {id} of the trash does not decode, and is kept")),
        key::TRASHED => is_damaged::<Kept>(value).then(|| format!("the trash's count of the names of inode {id} does not decode, so the inode is kept")),
        _ => None,
    }
}

impl Audit {
    pub(crate) fn findings(&self) -> Vec<String> {
        self.warnings.clone()
    }

    pub(crate) fn audit(&mut self, cx: &mut Context<'_>) {
        if cx.now.ms < self.begins_at {
            return;
        }
        let from = self.next.take().unwrap_or(vec![key::TOTALS]);
        let rows = cx.replica.machine.committed().scan(&from, &[key::TRASHED + 1], STEP_ROWS);
        let Ok(rows) = cx.replica.stored(rows) else { return };
        self.found.extend(rows.iter().filter_map(|(row, value)| finding(row, value)));
        self.found.truncate(FINDINGS_MAX);
        self.next = rows.get(STEP_ROWS - 1).map(|(row, _)| [row, &[0][..]].concat());
        if self.next.is_none() {
            let found = std::mem::take(&mut self.found);
            found.iter().filter(|new| !self.warnings.contains(new)).for_each(|new| tracing::error!("{new}"));
            (self.warnings, self.begins_at) = (found, cx.now.ms + PAUSE_MS);
        }
    }
}
