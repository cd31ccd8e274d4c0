//! The cluster's settings and its protocol version.

mod leader;
pub(crate) mod rows;
mod upgrade;
mod version;

pub(crate) use leader::{change_setting, read_settings};
pub(crate) use rows::{
    buffer_bytes, configure, election_timeout_ms, parse_buffer, recall_timeout_ms, stale_seconds,
    trash_limit, trash_seconds, values,
};
pub(crate) use upgrade::{admit_data_server, begin_upgrade, check_version, show_versions};
pub(crate) use version::{cluster_version, finish_format, raise_version, recorded_version, row};
