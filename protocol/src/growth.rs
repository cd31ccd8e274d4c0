//! Fields that a message has from some protocol version on.
//!
//! ```
//! # use protocol::growth::{Since, speaking};
//! #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
//! struct Report {
//!     bytes: u8,
//!     files: Since<27, u8>,
//! }
//!
//! let report = Report { bytes: 1, files: Since(2) };
//! assert_eq!(speaking(27, || postcard::to_vec(&report)).unwrap(), [1, 2]);
//! assert_eq!(speaking(26, || postcard::to_vec(&report)).unwrap(), [1]);
//! assert_eq!(speaking(26, || postcard::from_bytes(&[1])), Ok(Report { bytes: 1, files: Since(0) }));
//! ```
//!
//! The transport sets the version around each message. `docs/internals/FORMATS.md` says where such a field may stand.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cell::Cell;

thread_local! {
    static SPOKEN: Cell<u16> = const { Cell::new(crate::version::NEWEST) };
}

/// Runs `coding`, which encodes or decodes messages of a connection of this `version`.
pub fn speaking<T>(version: u16, coding: impl FnOnce() -> T) -> T {
    let before = SPOKEN.replace(version);
    let result = coding();
    SPOKEN.set(before);
    result
}

/// A field since protocol version `FIRST`. On an older connection it is left out, and arrives as its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Since<const FIRST: u16, T>(pub T);

impl<const FIRST: u16, T: Serialize> Serialize for Since<FIRST, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if SPOKEN.get() < FIRST { serializer.serialize_unit() } else { self.0.serialize(serializer) }
    }
}

impl<'de, const FIRST: u16, T: Default + Deserialize<'de>> Deserialize<'de> for Since<FIRST, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if SPOKEN.get() < FIRST {
            <()>::deserialize(deserializer).map(|()| Self::default())
        } else {
            T::deserialize(deserializer).map(Self)
        }
    }
}
