//! What it means that a data server will never come back.

use serde::{Deserialize, Serialize};

/// What a declaration did; all 0 for a repetition of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossReport {
    /// Groups that do not wait for the server any more.
    pub freed: u32,
    /// Of these the ones with a member that has everything that was acknowledged.
    pub complete: u32,
    /// Groups that no other server is a member of: they stay down until they are salvaged.
    pub gone: u32,
}

/// What became of groups that had lost all their members; all 0 for a repetition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SalvageReport {
    /// They go on with an older copy.
    pub from_copies: u32,
    /// They begin anew.
    pub emptied: u32,
    /// They stay down.
    pub left: u32,
}
