//! Finds and repairs damage in the namespace, for `zabfs fsck` and in the background.

mod audit;
pub mod examine;
mod leader;
pub mod mend;

pub(crate) use audit::Audit;
pub(crate) use leader::fsck;
pub use mend::{mend_counts, mend_objects};
