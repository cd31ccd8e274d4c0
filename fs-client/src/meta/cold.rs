//! Questions about [erasure-coded and compressed data](protocol::cold).

use super::MetaClient;
use protocol::call::{Reply, Request};
use protocol::cold::{self, Status};
use protocol::{InodeId, PoolId, monitor};

/// Asks the leader about cold data.
pub struct ColdData<'a>(&'a MetaClient);

impl<'a> ColdData<'a> {
    /// It asks in this client's session.
    pub fn new(meta: &'a MetaClient) -> Self {
        Self(meta)
    }

    /// `None` if the leader does not tell this client.
    async fn cold_status(&self) -> Option<Status> {
        let request = Request::Monitor(monitor::Request::Cold(cold::Request::Status));
        match self.0.call(request, InodeId(0)).await.ok()?.1 {
            Reply::Monitor(monitor::Reply::Cold(cold::Reply::Status(status))) => Some(status),
            _ => None,
        }
    }

    /// Whether stripes are lost.
    pub(crate) async fn has_lost_stripes(&self) -> bool {
        self.cold_status().await.is_some_and(|status| status.pools.values().any(|pool| pool.tally.lost > 0))
    }

    /// Whether some of a pool's data may be erasure-coded or compressed. It may if the leader does not tell this client.
    pub async fn may_have_stripes(&self, pool: PoolId) -> bool {
        let may = |state: &cold::PoolState| state.tally.coded + state.queued > 0 || state.uncounted > 0;
        self.cold_status().await.is_none_or(|status| status.pools.get(&pool).is_some_and(may))
    }
}
