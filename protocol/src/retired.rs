//! Placeholders for the variants of messages that no supported release sends.
//!
//! Postcard numbers variants by position, so a deleted one keeps its place until the variants behind it go too.

use serde::{Deserialize, Serialize};

/// The contents of a retired variant. It has no value, so a message that names the variant does not decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retired {}

/// The pattern of the retired variants of [`WriteOp`](crate::meta::WriteOp).
#[macro_export]
macro_rules! retired_write {
    ($never:pat) => {
        $crate::meta::WriteOp::RetiredReleaseHold($never)
            | $crate::meta::WriteOp::RetiredDefer($never)
            | $crate::meta::WriteOp::RetiredSettle($never)
            | $crate::meta::WriteOp::RetiredSeal($never)
            | $crate::meta::WriteOp::RetiredCommitAppends($never)
    };
}
