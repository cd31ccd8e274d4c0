//! Reads of rows that may be damaged.

use super::layers::{StoreError, View};
use serde::de::DeserializeOwned;

type Result<T> = std::result::Result<T, StoreError>;

/// A row as it is found.
pub(crate) enum Found<T> {
    Absent,
    Broken,
    Value(T),
}

impl<T> Found<T> {
    pub(crate) fn value(self) -> Option<T> {
        match self {
            Self::Value(value) => Some(value),
            Self::Absent | Self::Broken => None,
        }
    }
}

pub(crate) fn find<T: DeserializeOwned>(view: &dyn View, key: &[u8]) -> Result<Found<T>> {
    Ok(match view.get(key)? {
        None => Found::Absent,
        Some(bytes) => postcard::from_bytes(&bytes).map_or(Found::Broken, Found::Value),
    })
}

/// A row that does not decode counts as absent: `zabfs fsck` must be able to repair around it. Not for rows that are
/// rewritten, or that an answer rests on.
pub(crate) fn row<T: DeserializeOwned>(state: &dyn View, key: &[u8]) -> Result<Option<T>> {
    Ok(find(state, key)?.value())
}
