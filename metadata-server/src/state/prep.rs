//! Prep: a request becomes a transaction, or an error. Runs on the leader only, against the speculative state.
//!
//! This module has what all features share.

pub use crate::tree::files::Prep;

use super::layers::{StoreError, View};
use super::record::SessionKind;
use protocol::meta::{ClientInfo, MetaError};
use protocol::{Errno, PoolId};
use serde::de::DeserializeOwned;

/// The pool that new files go to.
pub const DEFAULT_POOL: PoolId = PoolId(1);
/// Name at the root that every mount reserves.
pub(crate) const RESERVED_NAME: &[u8] = b".zabfs";

/// Why a request did not become a transaction.
#[derive(Debug, thiserror::Error)]
pub enum PrepError {
    /// The client's answer.
    #[error(transparent)]
    Refused(#[from] MetaError),
    /// The store failed: the server has to leave its role.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Errno> for PrepError {
    fn from(errno: Errno) -> Self {
        Self::Refused(MetaError::Errno(errno))
    }
}

pub(crate) type Result<T> = std::result::Result<T, PrepError>;

/// Reads and decodes a value.
pub fn load<T: DeserializeOwned>(view: &dyn View, key: &[u8]) -> std::result::Result<Option<T>, StoreError> {
    match view.get(key)? {
        None => Ok(None),
        Some(bytes) => postcard::from_bytes(&bytes)
            .map(Some)
            .map_err(|e| StoreError(format!("the record under key {key:02x?} does not decode: {e}"))),
    }
}

/// A session to open.
pub struct NewSession {
    /// Drawn by the client; the same nonce gives the same session.
    pub nonce: u128,
    /// Milliseconds of silence after which it expires.
    pub timeout_ms: u32,
    /// Name in the certificate.
    pub certificate: String,
    /// Who, for people.
    pub info: ClientInfo,
    /// Mount or data server.
    pub kind: SessionKind,
}

pub(crate) fn refused<T>(why: String) -> Result<T> {
    Err(MetaError::Refused(why).into())
}
