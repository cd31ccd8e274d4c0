//! The cluster's protocol version, and the format of the state that goes with it.
//!
//! Postcard ignores trailing bytes, so a server would silently drop the newer fields of a row that it rewrites. Hence no
//! transaction writes anything newer than the cluster's version, and no server runs in a cluster that is newer than itself.

use crate::cluster::Transaction;
use crate::state::key::{self, Key};
use crate::state::{FORMAT_VERSION, Result, StoreError, View, encode, load};
use protocol::version;

/// Where the version is.
pub(crate) fn row() -> Key {
    key::system("protocol_version")
}

/// The version that `view` has recorded; 0 in a new state, and in one of the first release.
pub(crate) fn recorded_version(view: &dyn View) -> std::result::Result<u16, StoreError> {
    Ok(load(view, &row())?.unwrap_or(0))
}

/// The cluster's protocol version in `view`. The next transaction raises an older one.
pub(crate) fn cluster_version(view: &dyn View) -> std::result::Result<u16, StoreError> {
    Ok(recorded_version(view)?.max(version::OLDEST))
}

/// Raises the cluster's protocol version; it never falls. The caller knows that every server speaks it.
pub(crate) fn raise_version(txn: &mut dyn Transaction, to: u16) -> Result<()> {
    if to > recorded_version(txn.draft())? {
        txn.put(row(), encode(&to));
        txn.raise_format();
    }
    Ok(())
}

pub(crate) fn finish_format(txn: &mut dyn Transaction) -> Result<()> {
    if txn.load(&key::system("format_version"))? != Some(FORMAT_VERSION) {
        txn.put(key::system("format_version"), encode(&FORMAT_VERSION));
    }
    Ok(())
}
