//! Calls about [snapshots](protocol::snapshot). They wait while there is no leader.

use super::{MetaClient, MetaFailure};
use protocol::snapshot::{Reply, Request};
use protocol::{InodeId, call};

impl MetaClient {
    /// Whether the session has an administrator's certificate, which most requests about snapshots need.
    pub fn is_administrator(&self) -> bool {
        self.network.is_administrator()
    }

    /// Makes one request about snapshots.
    pub async fn snapshot(&self, request: Request) -> Result<Reply, MetaFailure> {
        match self.call(call::Request::Snapshot(request), InodeId(0)).await?.1 {
            call::Reply::Snapshot(reply) => Ok(reply),
            _ => Err(MetaFailure::Unexpected("a request about snapshots")),
        }
    }
}
