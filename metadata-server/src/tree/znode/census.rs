//! Counts of znodes, for monitoring.

use super::record::export;
use crate::state::{StoreError, View, key, row};
use crate::tree::quota::{self, Usage};
use zookeeper::Census;

/// Most rows that are read for one count.
const ROWS_MAX: usize = 65_536;

/// The figures that the state has. The bytes lag by a moment, as all totals do.
pub(super) fn census(state: &dyn View) -> Result<Census, StoreError> {
    let rows = |table: u8| state.scan(&[table], &[table + 1], ROWS_MAX);
    let mut census = Census { sessions: rows(key::ZNODE_SESSION)?.len() as u64, ..Census::default() };
    let counts = rows(key::EPHEMERAL_COUNT)?;
    census.ephemerals = match counts.is_empty() {
        // A cluster of protocol version 23 does not count them.
        true => rows(key::EPHEMERAL)?.len() as u64,
        false => counts.iter().filter_map(|(_, value)| postcard::from_bytes::<u64>(value).ok()).sum(),
    };
    if let Some(export) = export(state)? {
        let fold = quota::fold(state)?;
        let totals = match fold.is_complete {
            true => fold.usage(state, export.directory)?,
            false => row::<Usage>(state, &key::totals(export.directory))?,
        };
        census.data_bytes = totals.unwrap_or_default().totals().bytes;
    }
    Ok(census)
}
