//! A data server's primary lease: its right to answer as a primary without asking its members.
//!
//! It is far shorter than the session, so the leader can replace a silent primary long before that ends. Writes need no
//! lease, since members refuse an older configuration. `docs/internals/DATA.md` has the rules.

use crate::{DataServerId, MapEpoch, PgId};
use serde::{Deserialize, Serialize};

/// How long the lease lasts in milliseconds, from sending the request that the leader confirmed.
pub const PRIMARY_LEASE_MS: u64 = 1_500;
/// How often a data server renews it.
pub const RENEW_INTERVAL_MS: u64 = 250;
/// After so much silence a server's lease has ended for certain, even if clocks differ in speed by a tenth.
pub const UNRESPONSIVE_MS: u64 = 1_700;

/// The answer to [`Request::RenewPrimaryLease`](crate::call::Request::RenewPrimaryLease).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryLease {
    /// The lease counts only with a map that is at least this new.
    pub map_epoch: MapEpoch,
    /// The cluster's protocol version.
    pub cluster_version: u16,
}

/// A request to make a member certain again that was only away, so that it can take over. The primary asks; if there is
/// none, the member itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reinstatement {
    /// The group.
    pub pg: PgId,
    /// The version of its configuration.
    pub version: u64,
    /// The uncertain member.
    pub server: DataServerId,
}
