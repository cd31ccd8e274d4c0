//! The end of a restore: waiting until the data servers are back and their groups serve.

use crate::client::Order;
use crate::health::Health;
use crate::plan::{Catch as _, Facts, Plan, Wait};
use protocol::history::Mark;
use protocol::text::escape;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the restored server may take to lead, and the data servers to register with it.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The status of the restored server, once that leads.
pub(super) fn leader(facts: &Facts) -> Plan<&Health> {
    let error = match facts.cluster().health().caught()? {
        Ok(status) if status.is_leaders() => return Ok(status),
        Ok(_) => "no metadata server leads; see 'zabfs status'".into(),
        Err(error) => error,
    };
    facts.wait(Wait::new("restored leader", START_TIMEOUT))?;
    Err(error.into())
}

/// Fails if all `awaited` hosts are back, and files still cannot be read. Returns the objection of a store that has seen a newer
/// generation.
pub(super) fn gather(facts: &Facts, awaited: BTreeSet<String>) -> Plan<Option<&String>> {
    let status = leader(facts)?;
    if let Some(leader) = facts.cluster().at_leader(status)
        && let Ok(standing) = leader.standing(Mark::default()).caught()?
        && standing.objection.is_some()
    {
        return Ok(standing.objection.as_ref());
    }
    let hosts = facts.cluster().hosts_at_leader(status)?;
    let down = status.data.iter().filter(|server| !server.up && server.in_cluster);
    let down =
        Vec::from_iter(down.map(|server| (server.id, hosts.and_then(|hosts| hosts.data.get(&server.id)))));
    let is_back = |host: &String| down.iter().all(|(_, own)| own.is_some_and(|own| own != host));
    let (back, absent): (Vec<_>, Vec<_>) = awaited.into_iter().partition(is_back);
    // The leader does that itself only after 'upgrade finish'.
    back.into_iter().try_for_each(|host| facts.cluster().order(Order::Maintain(host, false)))?;
    if !absent.is_empty() || status.groups_down() > 0 {
        facts.wait(Wait::new("data servers", REGISTER_TIMEOUT).every(POLL_INTERVAL))?;
    }
    facts.done(format_args!(
        "{} leads the restored cluster. Mounts come back by themselves; programs must open their files again.",
        facts.machine()?.name
    ))?;
    for (id, host) in down {
        let host = escape(host.map_or("its host", String::as_str));
        facts.done(format_args!("Data waits for the disks of {host}: start data server {id}, or give it up with 'zabfs data lost {id}'."))?;
    }
    let running = status.data.iter().filter(|server| server.up).count();
    if status.pools.iter().any(|pool| running < pool.size as usize) {
        facts.done("Join new machines with 'zabfs token create'; writes wait while a pool has fewer hosts than its min_size.")?;
    }
    ensure!(
        !absent.is_empty() || status.groups_down() == 0,
        "{} placement groups have no copy on the disks that run; start or mount the other disks, and see 'zabfs status', 'zabfs \
         disk add' and 'zabfs data salvage'",
        status.groups_down()
    );
    Ok(None)
}
