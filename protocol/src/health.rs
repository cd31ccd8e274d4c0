//! What data servers and mounts tell the leader, so that it can tell the sick from the busy.

use serde::{Deserialize, Serialize};

/// A data server reports its disk once a second while a sync takes so many milliseconds or more.
pub const REPORTED_SYNC_MS: u32 = 20;

/// It holds for a few seconds, and is repeated as long as it is true.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// Of a data server: each of its last syncs took so many milliseconds, beside the time for its bytes.
    SlowSyncs(u32),
    /// Of a mount: the most silent of the data servers that it waits for has not answered for so many milliseconds. It is sent
    /// by one that writes during a recall, and by any after some seconds of such silence.
    Writing(u32),
    /// Of a client: it cannot connect to this data server.
    Unreachable(crate::DataServerId),
    /// Of a data server: so many of its groups have missed two scrubs.
    OverdueScrubs(u32),
}
