//! Finds and repairs damage in the namespace, for `zabfs fsck` and in the background.

pub mod examine;
pub mod mend;

pub(crate) use mend::{Mended, fsck_file, mend_counts, mend_objects};
