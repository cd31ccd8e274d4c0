//! Erasure coding and compression of cold data.
//!
//! Every write is replicated. A group's primary later moves a cold chunk into a *stripe* of immutable *fragments*, which
//! other data servers hold.
//!
//! | module | contents |
//! |---|---|
//! | `policy` | a pool's settings |
//! | `disks` | the disks that can hold a pool's fragments, and the codes that fit there |
//! | `report` | what primaries count, and what the metadata leader tells them |
//! | [`fragment`] | calls to the holders of fragments |
//! | [`referral`] | how a client reads from those holders |

mod disks;
pub mod fragment;
mod policy;
pub mod referral;
mod report;

pub use disks::{Disks, Domain};
pub use policy::{Code, Policy, Setting};
pub use report::{Counts, Fullness, Orders, PoolReport, PoolState, Report, Status, Tally};

use crate::meta::PoolChange;
use serde::{Deserialize, Serialize};

/// A chunk with fewer bytes of data stays replicated.
pub const STRIPE_BYTES_MIN: u32 = 256 << 10;

/// A request to the metadata leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Creates or changes a pool together with its policy; for administrators → [`Reply::Changed`]
    Change {
        /// A repeated request has the same one.
        nonce: u128,
        /// The pool, and its other settings.
        pool: PoolChange,
        /// The changes of its policy.
        settings: Vec<Setting>,
    },
    /// → [`Reply::Status`]
    Status,
    /// Of a data server, once a second → [`Reply::Orders`]
    Report(Report),
}

/// A successful answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The pool is changed.
    Changed {
        /// What becomes of its cold data, and which losses that survives.
        effect: String,
        /// What the administrator may not expect.
        warnings: Vec<String>,
    },
    /// The pools that have a policy or stripes.
    Status(Status),
    /// What a data server needs beside the map.
    Orders(Orders),
}
