//! The cluster's protocol version, and the format of the state that goes with it.
//!
//! Postcard ignores trailing bytes, so a server would silently drop the newer fields of a row that it rewrites. Hence no
//! transaction writes anything newer than the cluster's version, and no server runs in a cluster that is newer than itself.

use crate::cluster::Transaction;
use crate::state::key::{self, Key};
use crate::state::{FORMAT_VERSION, Result, StoreError, View, encode, load};
use protocol::version;

/// The newest format that a cluster of this protocol version may have.
fn format_of(version: u16) -> u32 {
    match version {
        ..=22 => 9,
        23 => 10,
        24 => 11,
        25 => 12,
        _ => FORMAT_VERSION,
    }
}

/// Where the version is.
pub(crate) fn row() -> Key {
    key::system("protocol_version")
}

/// The cluster's protocol version in `view`.
pub(crate) fn cluster_version(view: &dyn View) -> std::result::Result<u16, StoreError> {
    Ok(load(view, &row())?.unwrap_or(version::OLDEST))
}

/// Raises the cluster's protocol version; it never falls. The caller knows that every server speaks it.
pub(crate) fn raise_version(txn: &mut dyn Transaction, to: u16) -> Result<()> {
    if to > cluster_version(txn.draft())? {
        txn.put(row(), encode(&to));
        txn.raise_format();
    }
    Ok(())
}

pub(crate) fn finish_format(txn: &mut dyn Transaction) -> Result<()> {
    let format = format_of(cluster_version(txn.draft())?);
    if txn.load(&key::system("format_version"))? != Some(format) {
        txn.put(key::system("format_version"), encode(&format));
    }
    Ok(())
}
