//! The cluster: data servers, pools, placement, machines and access. It knows no file.

pub(crate) mod access;
pub(crate) mod history;
pub(crate) mod interface;
pub(crate) mod machines;
pub(crate) mod map;
pub(crate) mod placement;
pub(crate) mod pools;
pub(crate) mod settings;
