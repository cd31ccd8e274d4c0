//! What commands show and check of [erasure-coded and compressed data](protocol::cold).

mod checks;
mod show;

pub(crate) use checks::Stripes;
pub(crate) use show::{json, lines};

use crate::admin::{Admin, PATIENCE, WRONG_KIND};
use crate::progress::Progress;
use crate::recovery_command::LOOK_EVERY;
use anyhow::{anyhow, bail, ensure};
use fs_client::status_text::bytes;
use protocol::cold::Status;
use protocol::meta::{MetaReply, MetaRequest};
use protocol::{DataServerId, MapEpoch, fleet};
use std::time::{Duration, Instant};

/// How long a check waits for groups that are counting their stripes.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);
/// A drain is given up when no stripe has changed for so long.
const STUCK_AFTER: Duration = Duration::from_secs(60);

pub(crate) async fn status(admin: &Admin) -> anyhow::Result<Status> {
    admin.monitor().cold_status(PATIENCE).await.map_err(|why| anyhow!(why))
}

pub(crate) fn uncounted(status: &Status) -> u32 {
    status.pools.values().map(|pool| pool.uncounted).sum()
}

/// What the checks before a removal or a maintenance need.
pub(crate) async fn stripes(admin: &Admin) -> anyhow::Result<Stripes> {
    let (began, mut cold) = (Instant::now(), status(admin).await?);
    while uncounted(&cold) > 0 && began.elapsed() < COUNT_TIMEOUT {
        tokio::time::sleep(LOOK_EVERY).await;
        cold = status(admin).await?;
    }
    // An older leader does not tell them.
    let rooms = match admin.fleet(fleet::Request::Rooms).await {
        Ok(fleet::Reply::Rooms(rooms)) => rooms,
        _ => Default::default(),
    };
    if cold.pools.is_empty() {
        return Ok(Stripes { rooms, ..Stripes::default() });
    }
    let MetaReply::Map(map) = admin.ask(&MetaRequest::SubscribeMap { known: MapEpoch(0) }).await? else {
        bail!(WRONG_KIND)
    };
    Ok(Stripes { status: cold, map, rooms })
}

/// Waits until a server that is out holds no fragment.
pub(crate) async fn wait_until_empty(
    admin: &Admin,
    id: DataServerId,
    progress: &mut Progress,
    is_late: impl Fn() -> bool,
) -> anyhow::Result<()> {
    let mut unchanged = (Vec::new(), Instant::now());
    loop {
        let cold = status(admin).await?;
        let left = match cold.holders.get(&id) {
            None => {
                let is_out = cold.pools.is_empty()
                    || admin.leader_status().await?.data.iter().all(|one| one.id != id || !one.in_cluster);
                ensure!(is_out, "data server {id} was taken in again");
                return Ok(());
            }
            Some(0) => format!("{} placement groups have not counted their fragments yet", uncounted(&cold)),
            Some(held) if cold.pools.values().any(|pool| pool.tally.lost > 0) => format!(
                "{} of fragments are still on data server {id} (those of lost files may stay until you remove the files; 'zabfs fsck' names them)",
                bytes(*held)
            ),
            Some(held) => format!("{} of fragments are still on data server {id}", bytes(*held)),
        };
        progress.show(cold.holders[&id], &left);
        let figures = Vec::from_iter(
            cold.pools.values().map(|pool| (pool.tally.unclean, pool.tally.held.get(&id).copied())),
        );
        if figures != unchanged.0 || uncounted(&cold) > 0 {
            unchanged = (figures, Instant::now());
        }
        ensure!(!is_late(), "data server {id} is out and not empty yet: {left}");
        ensure!(
            unchanged.1.elapsed() < STUCK_AFTER,
            "{left}, and cannot move. Start the data servers that are down, free space or add a disk, and the drain goes on; \
             or take this one back with 'zabfs data in {id}'. 'zabfs status' says more"
        );
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
