//! The namespace.

pub(crate) mod check;
mod claim;
pub(crate) mod coordination;
pub(crate) mod description;
pub(crate) mod files;
pub(crate) mod guard;
mod interface;
pub(crate) mod leases;
mod locks;
pub(crate) mod object;
pub(crate) mod quota;
pub(crate) mod sessions;
pub(crate) mod snapshot;
pub(crate) mod trash;
pub(crate) mod znode;
