//! All that crosses between the cluster and the namespace.
//!
//! The namespace uses only the items of this module. The cluster reaches the namespace only through its traits.

pub(crate) use crate::cluster::history::enter_generation;
pub(crate) use crate::cluster::map::{fence_session, finish_map, mark_down, raise_fence};
pub(crate) use crate::cluster::pools::{INLINE_LIMIT_MAX, create_default_pool, pool_named};
pub(crate) use crate::cluster::settings::{buffer_bytes, cluster_version, finish_format, trash_seconds};

use crate::state::key::Key;
use crate::state::layers::Draft;
use crate::state::prep::{NewSession, PrepError, load};
use bytes::Bytes;
use protocol::{PoolId, SessionId, Timestamp};
use serde::de::DeserializeOwned;

/// The transaction that both halves share, as the cluster sees it.
pub(crate) trait Transaction {
    /// The proposed state with this transaction's changes so far.
    fn draft(&self) -> &Draft<'_>;
    fn put(&mut self, key: Key, value: Bytes);
    fn delete(&mut self, key: Key);
    fn revision(&self) -> u64;
    fn time(&self) -> Timestamp;
    /// From this transaction on, only servers that know the format of the cluster's version read the state.
    fn raise_format(&mut self);
    fn open_session(&mut self, new: NewSession) -> Result<SessionId, PrepError>;
    /// Ends a session. A data server's is marked down.
    fn end_session(&mut self, id: SessionId, fenced: bool) -> Result<(), PrepError>;
    /// Refuses the removal of a pool that is in use.
    fn release_pool(&mut self, id: PoolId, name: &str) -> Result<(), PrepError>;
    /// A placement group goes on with data that may be old or missing.
    fn note_salvage(&mut self) -> Result<(), PrepError>;
}

impl dyn Transaction + '_ {
    pub(super) fn load<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, PrepError> {
        Ok(load(self.draft(), key)?)
    }
}
