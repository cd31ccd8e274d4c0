//! What the simulation of zab alone and the simulation of whole clusters share: the named invariants, and the
//! histories that they look at. The files are symbolic links to those of zab, which `cargo package` follows.
#![allow(dead_code, reason = "each of the two uses its own part")]

pub(crate) mod describe;
pub(crate) mod history;
pub(crate) mod invariants;
pub(crate) mod rng;
