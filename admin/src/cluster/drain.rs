//! `zabfs data drain` and `zabfs data remove`.

use super::removal::{forecast, refused};
use super::stripes::{self, Stripes};
use crate::client::Order;
use crate::event::Event;
use crate::health::describe_recovery;
use crate::plan::{Catch as _, Facts, Plan, Procedure, Wait, pause};
use fs_client::status_text::bytes;
use protocol::DataServerId;
use protocol::meta::DataServerStatus;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A drain is given up when its groups have had nowhere to go for so long.
const GROUPS_STUCK_AFTER: Duration = Duration::from_secs(30);
/// The same when no stripe has changed.
const STRIPES_STUCK_AFTER: Duration = Duration::from_secs(60);

struct Drain {
    server: DataServerId,
    timeout: Option<Duration>,
}

pub(crate) fn begin(
    facts: &Facts,
    server: DataServerId,
    timeout: Option<Duration>,
) -> Plan<Box<dyn Procedure>> {
    let (stripes, status, leaving) = (Stripes::of(facts)?, facts.cluster().leader()?, [server]);
    let growth = &forecast(facts, &leaving)?.growth;
    let checks = stripes.can_do_without(&leaving).and(stripes.has_places_without(&leaving));
    checks.and(stripes.has_room_without(&leaving, status, growth)).map_err(refused)?;
    Ok(Box::new(Drain { server, timeout }))
}

impl Procedure for Drain {
    fn describe(&self) -> String {
        format!("data server {} would be emptied", self.server)
    }

    fn next(&self, facts: &Facts) -> Plan {
        facts.cluster().order(Order::MarkOut(self.server))?;
        until_empty(facts, self.server, self.timeout.is_some_and(|timeout| facts.elapsed >= timeout))
    }
}

struct Remove(DataServerId);

pub(crate) fn begin_removal(facts: &Facts, server: DataServerId) -> Plan<Box<dyn Procedure>> {
    // The leader refuses while groups count their stripes.
    stripes::counted(facts)?;
    Ok(Box::new(Remove(server)))
}

impl Procedure for Remove {
    fn describe(&self) -> String {
        format!("data server {} would be removed, if it is empty", self.0)
    }

    fn next(&self, facts: &Facts) -> Plan {
        let server = self.0;
        facts.cluster().order(Order::Remove(server))?;
        facts.done(format_args!(
            "data server {server} is removed; a process that still runs for it stops, and its store is refused unless you run \
             'zabfs data take-back {server}' or 'zabfs disk add --take-back'"
        ))
    }
}

/// Waits until a server that is out belongs to no placement group and holds no fragment, or until it `is_late`.
pub(super) fn until_empty(facts: &Facts, id: DataServerId, is_late: bool) -> Plan {
    let status = match facts.cluster().leader().caught()? {
        Err(error) if !is_late && !error.is_rejection() => {
            return pause(POLL_INTERVAL, Event::Progress(0, error.to_string()));
        }
        status => status?,
    };
    let Some(server) = status.data_server(id.0) else { fail!("there is no data server {id}") };
    let groups = server.groups;
    if groups == 0 {
        until_no_fragments(facts, id, is_late)?;
        return facts
            .done(format_args!("data server {id} holds no placement group any more: it can be removed"));
    }
    let left = format!("{groups} groups still on data server {id}; {}", describe_recovery(status));
    ensure!(!is_late, "data server {id} is out and not empty yet: {left}");
    let progress = Event::Progress(groups.into(), left);
    let unchanged = ("groups", id, status.recovering + u64::from(groups));
    facts.wait(Wait::new(unchanged, GROUPS_STUCK_AFTER).every(POLL_INTERVAL).showing(progress.clone()))?;
    let is_full = |other: &&DataServerStatus| {
        other.up && other.in_cluster && other.used >= status.full_ratios.backfill_until(other.capacity).max(1)
    };
    if let Some(full) = status.data.iter().find(is_full) {
        fail!(
            "{groups} groups stay on data server {id}, as data server {} has no room for more. Free space or add a disk and the \
             drain goes on, or take this one back with 'zabfs data in {id}'",
            full.id
        );
    } else if !status.recovery.is_empty() {
        return pause(POLL_INTERVAL, progress);
    }
    ensure!(
        server.up,
        "{groups} groups wait for data server {id}, which is down and may have their only current copy. Bring it back, or give its \
         store up with 'zabfs data lost {id}', and run this again"
    );
    fail!(
        "{groups} groups stay on data server {id}: the other servers that are up and in are too few for the pool's replicas. Add a \
         data server and the drain goes on, or take this one back with 'zabfs data in {id}'"
    )
}

fn until_no_fragments(facts: &Facts, id: DataServerId, is_late: bool) -> Plan {
    let cold = facts.cluster().cold_status()?;
    let Some(&held) = cold.holders.get(&id) else {
        // The map is newer than the status, which a restore may have undone.
        let map = facts.cluster().map()?;
        let is_in = map.data_servers.get(&id).is_some_and(|server| server.reweight > 0);
        let has_groups = map.pgs.values().any(|group| group.in_sync_member(id).is_some());
        ensure!(!has_groups && (cold.pools.is_empty() || !is_in), "data server {id} was taken in again");
        return Ok(());
    };
    let uncounted = stripes::uncounted(cold);
    let left = match held {
        0 => format!("{uncounted} placement groups have not counted their fragments yet"),
        _ if cold.pools.values().any(|pool| pool.tally.lost > 0) => format!(
            "{} of fragments are still on data server {id} (those of lost files may stay until you remove the files; 'zabfs fsck' names them)",
            bytes(held)
        ),
        _ => format!("{} of fragments are still on data server {id}", bytes(held)),
    };
    ensure!(!is_late, "data server {id} is out and not empty yet: {left}");
    let progress = Event::Progress(held, left.clone());
    if uncounted > 0 {
        return pause(POLL_INTERVAL, progress);
    }
    let unchanged =
        Vec::from_iter(cold.pools.values().map(|pool| (pool.tally.unclean, pool.tally.held.get(&id))));
    facts.wait(
        Wait::new(("fragments", id, unchanged), STRIPES_STUCK_AFTER).every(POLL_INTERVAL).showing(progress),
    )?;
    fail!(
        "{left}, and cannot move. Start the data servers that are down, free space or add a disk, and the drain goes on; or take \
         this one back with 'zabfs data in {id}'. 'zabfs status' says more"
    )
}
