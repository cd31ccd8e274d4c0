//! Procedures of one machine that `zabfs bootstrap` or `zabfs join` sets up. Pure.
//!
//! ```text
//! DIR/machine.json             its name and its servers
//! DIR/cluster.json             the metadata servers, kept up to date
//! DIR/settings.json            the cluster's settings, likewise
//! DIR/hosts.json               the hosts that have been seen to belong to the cluster
//! DIR/unfinished-KEY.json      the journal
//! DIR/client/tls  admin/tls    certificates
//! DIR/joining/                 keys that wait for certificates; present until the setup is complete
//! DIR/locks/                   by which commands and `zabfs serve` take turns
//! STATE/metadata-N  DISK/data-N
//! ```
//!
//! Each procedure has a folder. The files beside them are what several share.

pub(crate) mod address;
pub(crate) mod certificates;
pub(crate) mod clones;
pub(crate) mod cluster_file;
pub(crate) mod disks;
pub(crate) mod leave;
pub(crate) mod local;
pub(crate) mod rebuild;
pub(crate) mod restore;
pub(crate) mod service;
pub(crate) mod setup;
pub(crate) mod state;
pub(crate) mod upkeep;
