//! Access to files without a mount.

#[doc(hidden)]
pub mod path;
