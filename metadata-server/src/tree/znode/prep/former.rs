//! Editors, `git`, `tar` and `install` save a file by removing its name and making it anew. So the ACL and the long name of a znode
//! that a mount removes are remembered by path, for the next file that a mount puts there.

use super::Result;
use crate::state::key::{self, Key};
use crate::state::{View, encode};
use crate::tree::Prep;
use crate::tree::znode::record::Access;
use protocol::znode::path;
use serde::{Deserialize, Serialize};

/// Beyond so many bytes of rows the oldest are forgotten.
const BYTES_MAX: u64 = 64 << 20;

/// The value of [`key::FORMER`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Former {
    /// In its row of [`key::FORMER_AGE`].
    number: u64,
    pub(super) access: Access,
    pub(super) long_name: Option<String>,
}

/// It exists while there is a [`Former`].
#[derive(Default, Serialize, Deserialize)]
struct Ledger {
    next_number: u64,
    bytes: u64,
}

fn ledger_key() -> Key {
    key::system("former")
}

fn row_of(path: &str) -> Key {
    [&[key::FORMER], path::entry_path(path).as_bytes()].concat()
}

fn bytes_of(row: &[u8], value: &[u8]) -> u64 {
    (2 * row.len() + value.len()) as u64
}

pub(super) fn put_former(
    prep: &mut Prep<'_>,
    path: &str,
    access: Access,
    long_name: Option<String>,
) -> Result<()> {
    take_former(prep, path)?;
    if access == Access::Inherited && long_name.is_none() {
        return Ok(());
    }
    let mut ledger: Ledger = prep.load(&ledger_key())?.unwrap_or_default();
    let (row, value) = (row_of(path), encode(&Former { number: ledger.next_number, access, long_name }));
    prep.draft.put(key::prefix1(key::FORMER_AGE, ledger.next_number), row[1..].to_vec().into());
    (ledger.next_number, ledger.bytes) = (ledger.next_number + 1, ledger.bytes + bytes_of(&row, &value));
    prep.draft.put(row, value);
    prep.draft.put(ledger_key(), encode(&ledger));
    // Two for each new one bring it back below the limit.
    let excess = if ledger.bytes > BYTES_MAX { 2 } else { 0 };
    for (_, oldest) in prep.draft.scan(&[key::FORMER_AGE], &[key::FORMER_AGE + 1], excess)? {
        take_former(prep, &String::from_utf8_lossy(&oldest))?;
    }
    Ok(())
}

pub(super) fn take_former(prep: &mut Prep<'_>, path: &str) -> Result<Option<Former>> {
    let Some(mut ledger) = prep.load::<Ledger>(&ledger_key())? else { return Ok(None) };
    let row = row_of(path);
    let Some(former) = prep.load::<Former>(&row)? else { return Ok(None) };
    ledger.bytes = ledger.bytes.saturating_sub(bytes_of(&row, &encode(&former)));
    prep.draft.delete(key::prefix1(key::FORMER_AGE, former.number));
    prep.draft.delete(row);
    match ledger.bytes {
        0 => prep.draft.delete(ledger_key()),
        _ => prep.draft.put(ledger_key(), encode(&ledger)),
    }
    Ok(Some(former))
}
