//! Starts the groups' background work, the most urgent first, and rests by its [pace](crate::driver::pace).

use super::calls::call;
use crate::driver::pace::Job;
use crate::driver::recovery::POLL_INTERVAL;
use crate::driver::{Access, Driver, TICK, now};
use crate::pg::cold::{Lane, OrphanSweep, Urgency, holder};
use crate::store::StoreError;
use bytes::Bytes;
use futures_util::future::join_all;
use protocol::PgId;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// Runs as long as the server lives. A job needs about three times its segment in memory, and two run at once.
pub(in crate::driver) async fn run(driver: Rc<Driver>) {
    let lanes = [(Lane::Scan, false), (Lane::Audit, false), (Lane::Job, false), (Lane::Job, true)];
    let workers =
        futures_util::future::try_join_all(lanes.map(|(lane, is_extra)| work(&driver, lane, is_extra)));
    if let Err(error) = tokio::try_join!(workers, sweep_orphans(&driver)) {
        driver.fail(&error.to_string());
    }
}

fn may_work(driver: &Driver) -> bool {
    driver.stripes.orders.borrow().is_some() && now() < driver.lease_until.get()
}

/// An extra worker converts nothing, and runs only while clients leave the server idle.
async fn work(driver: &Rc<Driver>, lane: Lane, is_extra: bool) -> Result<(), StoreError> {
    let mut last = None;
    loop {
        if !may_work(driver) || driver.stripes.pools.borrow().is_empty() {
            sleep(IDLE_INTERVAL).await;
            continue;
        }
        let load = |urgency| {
            if matches!(urgency, Urgency::Rebuild(0) | Urgency::Hurried) {
                0.0
            } else {
                driver.pace.borrow_mut().load(now().0)
            }
        };
        let is_repair = |urgency| urgency < Urgency::Conversion && urgency != Urgency::Hurried;
        let is_mine = |urgency| !is_extra || (is_repair(urgency) && load(urgency) == 0.0);
        let Some((urgency, pg)) = most_urgent(driver, lane, last).filter(|(urgency, _)| is_mine(*urgency))
        else {
            sleep(TICK).await;
            continue;
        };
        let (began, random) = (Instant::now(), driver.store.random()?);
        driver.step(pg, |replica, cx| replica.start_cold(cx, lane, random));
        while driver.groups.borrow().get(&pg).is_some_and(|replica| replica.is_busy_in(lane)) {
            _ = timeout(IDLE_INTERVAL, driver.stripes.stepped.notified()).await;
        }
        let job = match urgency {
            Urgency::Hurried | Urgency::Conversion => Job::Conversion,
            Urgency::Scrub => Job::Scrub,
            Urgency::Rebuild(_) | Urgency::Upkeep | Urgency::Move => Job::Recovery,
        };
        let load = load(urgency);
        let rest = driver.pace.borrow().rest(job, load, began.elapsed());
        sleep(rest.max(POLL_INTERVAL)).await;
        last = Some(pg);
    }
}

/// Groups of equal urgency take turns.
fn most_urgent(driver: &Driver, lane: Lane, last: Option<PgId>) -> Option<(Urgency, PgId)> {
    let (groups, now) = (driver.groups.borrow(), now());
    let wanted = groups.iter().filter_map(|(pg, replica)| Some((replica.wanted_cold(lane, now)?, *pg)));
    wanted.min_by_key(|(urgency, pg)| (*urgency, Some(*pg) <= last))
}

async fn sweep_orphans(driver: &Rc<Driver>) -> Result<(), StoreError> {
    let (mut sweep, mut occasion) = (OrphanSweep::default(), None);
    loop {
        // With a new session, this server may have been out while fragments were replaced.
        let current = driver.map.borrow().as_ref().and_then(|map| {
            Some((map.data_servers.get(&driver.me.server)?.session, map.removed_pools.len()))
        });
        if std::mem::replace(&mut occasion, current) != current || driver.stripes.may_have_orphans.take() {
            sweep = OrphanSweep::default();
        }
        if !may_work(driver) || !sweep.is_due(now()) {
            sleep(IDLE_INTERVAL).await;
            continue;
        }
        let began = Instant::now();
        let questions =
            driver.map.borrow().as_ref().map(|map| sweep.next(now(), &mut Access::new(&driver.store), map));
        let questions = questions.transpose()?.unwrap_or_default();
        let answers =
            join_all(questions.iter().map(|one| call(driver, one.primary, one.request(), Bytes::new())))
                .await;
        questions
            .iter()
            .zip(answers)
            .for_each(|(question, (response, _))| sweep.handle_answer(question, &response));
        for (pool, ids) in std::mem::take(&mut sweep.orphans) {
            tracing::info!("deleting {} fragments of pool {pool} that no chunk needs", ids.len());
            driver.store.keep(holder::deletion(pool, &ids)).await?;
        }
        let load = driver.pace.borrow_mut().load(now().0);
        let rest = driver.pace.borrow().rest(Job::Scrub, load, began.elapsed());
        sleep(rest.max(POLL_INTERVAL)).await;
    }
}
