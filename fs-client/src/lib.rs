//! The client library and the FUSE mount.
//!
//! | module | what |
//! |---|---|
//! | [`client`] | files without a mount, from any thread: start here |
//! | `engine` | what each operation on a file means, for the library and the mount |
//! | [`meta`] | the session with the metadata cluster: leader, exactly-once changes, locks |
//! | [`meta::znodes`] | znodes: create, get, set, delete, multi and watch |
//! | [`meta::coordination`] | named locks, watches of the tree, and transactions over files |
//! | `core` | leases and write buffers as pure state machines |
//! | [`data`] | reads and writes of chunks, routed by the cluster map |
//! | [`fs`] | the mount's adapter between FUSE and the engine |
//! | `callers`, `self_calls` | what `/proc` shows of the mount's users; its calls on its own files |
//! | [`special`] | the directory `.zabfs` |
//! | [`fuse`] | the kernel's edge: mount, requests, replies |
//! | [`mount`], [`mount_options`] | one mount from start to end; how it is asked for |
//! | [`mount_flags`], [`remount`] | the options that the kernel implements; changing them on a live mount |
//! | [`status_text`] | the state of the cluster as text |
//!
//! Apart from [`client`], everything runs on one thread, in a `LocalSet` of a `current_thread` runtime.

mod buffer;
mod callers;
pub mod client;
mod connection;
mod core;
pub mod data;
pub mod durable;
mod early_mount;
mod engine;
pub mod exclusive;
pub mod fs;
pub mod fuse;
mod interrupt;
pub mod map_holder;
pub mod meta;
mod metrics;
pub mod mount;
pub mod mount_flags;
pub mod mount_options;
mod net;
mod os;
pub mod remount;
mod renewal;
#[doc(hidden)]
pub mod rescue;
mod self_calls;
pub mod sequence;
#[doc(hidden)]
pub mod simulation;
pub mod snapshot;
pub mod special;
pub mod status_text;
#[cfg(test)]
mod testing;
mod watch;
mod weak_table;

use protocol::backoff;
