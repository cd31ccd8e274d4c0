//! Finds and repairs damage in the namespace, for `zabfs fsck` and in the background.

mod audit;
pub mod examine;
mod leader;
pub mod mend;

pub(crate) use audit::Audit;
pub(crate) use leader::fsck;
#[cfg(test)]
pub(crate) use mend::mend_counts;
pub use mend::mend_objects;
