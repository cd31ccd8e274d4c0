//! The check before the first change.

use super::assessment::Assessment;
use super::leader::Leader;
use super::walk::Walk;
use super::{Event, Host, fill};
use crate::source::{PARALLEL, WRONG_KIND};
use anyhow::{Result, bail};
use fs_client::status_text::bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use protocol::snapshot::restore::{Finding, Op, Outcome, Pass};
use protocol::text::escape;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The leader hears of a closed file a moment later, so a writer counts only after this time.
const SETTLING: Duration = Duration::from_secs(2);
const RECHECK_EVERY: Duration = Duration::from_millis(100);
const STATUS_PATIENCE: Duration = Duration::from_secs(10);
/// The estimated metadata of one change, with its history.
const CHANGE_BYTES: u64 = 512;

/// With `lists`, the host hears of each difference.
pub(super) async fn run(leader: &mut Leader, host: &mut dyn Host, lists: bool) -> Result<Assessment> {
    let settled = Instant::now() + SETTLING;
    let mut found = compare(leader, host, lists).await?;
    while found.may_settle() && Instant::now() < settled {
        sleep(RECHECK_EVERY).await;
        found = compare(leader, host, false).await?;
    }
    found.judge_quotas(&leader.job);
    if !found.fills.is_empty() {
        judge_pools(leader, &mut found).await?;
    }
    Ok(found)
}

async fn compare(leader: &mut Leader, host: &mut dyn Host, lists: bool) -> Result<Assessment> {
    let Outcome::Started { exists, metadata_room, .. } = leader.ask(Op::Start).await? else {
        bail!(WRONG_KIND)
    };
    let (mut found, mut walk) =
        (Assessment::new(exists, leader.reader.meta().quotas().await?), Walk::new(Pass::Check));
    while !walk.is_done() {
        for (directory, visited) in walk.step(leader).await? {
            found.add(&leader.job, &directory, &visited);
            for (name, finding) in visited.findings.iter().filter(|_| lists) {
                if let Finding::Change(change, kind) = finding {
                    host.report(Event::Difference(directory.path_of(name.as_ref()), *change, *kind));
                }
            }
        }
        host.report(Event::Checked(found.wanted.inodes));
    }
    let needed = found.changes * CHANGE_BYTES;
    if let Some(room) = metadata_room.filter(|room| *room < needed) {
        found.refusal.add(
            format!("it needs about {} on the metadata servers, which have {}", bytes(needed), bytes(room)),
            false,
        );
    }
    Ok(found)
}

async fn judge_pools(leader: &Leader, found: &mut Assessment) -> Result<()> {
    let status = loop {
        if let Some(status) = leader.reader.meta().cluster_status(STATUS_PATIENCE).await {
            break status;
        }
        sleep(RECHECK_EVERY).await;
    };
    let takes_safety = found.needs_safety(&leader.job);
    for pool in status.pools {
        let is_copied = |source| found.copies.get(source).is_some_and(Option::is_some);
        let fills = || found.fills.values().filter(|fill| fill.pool == pool.id && !is_copied(&fill.source));
        // Data servers are asked only if whole copies would not fit.
        let Some(free) = pool.available.filter(|free| *free < fills().map(|fill| fill.allocated).sum())
        else {
            continue;
        };
        let is_coded =
            fs_client::meta::cold::ColdData::new(leader.reader.meta()).may_have_stripes(pool.id).await;
        let each = stream::iter(fills())
            .map(|fill| fill::space(leader, fill, takes_safety, is_coded))
            .buffered(PARALLEL);
        let needed = each.try_fold(0, async |sum, bytes| Ok(sum + bytes)).await?;
        if needed > free {
            let advice = if takes_safety && !is_coded {
                "free some, or try --no-snapshot"
            } else {
                "free some, or restore single paths"
            };
            let cause = format!(
                "it needs {} of space in pool '{}', which has {}; {advice}",
                bytes(needed),
                escape(&pool.name),
                bytes(free)
            );
            found.refusal.add(cause, false);
        }
    }
    Ok(())
}
