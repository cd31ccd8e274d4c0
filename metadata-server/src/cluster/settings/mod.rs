//! The cluster's settings and its protocol version.

pub(crate) mod values;
mod version;

pub(crate) use values::{
    buffer_bytes, configure, election_timeout_ms, parse_buffer, recall_timeout_ms, stale_seconds,
    trash_limit, trash_seconds,
};
pub(crate) use version::{cluster_version, finish_format, raise_version, row};
