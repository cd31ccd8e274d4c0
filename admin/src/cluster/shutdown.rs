//! `zabfs cluster stop`, and the same for one machine: mounts commit their deferred work before servers stop.

use crate::client::Order;
use crate::plan::{Facts, Plan, Procedure, Remote, Wait};
use protocol::fleet::Shutdown;
use protocol::text::escape;
use std::time::Duration;

pub(crate) struct Stop {
    pub(crate) cancel: bool,
    pub(crate) timeout: Duration,
}

impl Procedure for Stop {
    fn describe(&self) -> String {
        format!("a shutdown would be {}", if self.cancel { "cancelled" } else { "prepared" })
    }

    fn next(&self, facts: &Facts) -> Plan {
        if self.cancel {
            facts.cluster().order(Order::CancelStop)?;
            return facts.done("No shutdown is prepared.");
        }
        match prepare(facts, &facts.cluster(), Shutdown::Cluster, self.timeout)? {
            Some(left) => fail!("the stop is prepared, but {left}"),
            None => facts.done("All work is committed. Power the machines off within an hour, in any order."),
        }
    }
}

/// Waits for mounts to commit their work. Returns a sentence about those that have not finished.
pub(crate) fn prepare(
    facts: &Facts,
    cluster: &Remote<'_>,
    what: Shutdown,
    timeout: Duration,
) -> Plan<Option<String>> {
    let mounts = cluster.prepare_stop(what)?;
    let Some((_, is_stale)) = mounts.first() else { return Ok(None) };
    // Live mounts come first, and a stale one is not waited for.
    if !is_stale {
        facts.wait(Wait::new("deferring mounts", timeout))?;
    }
    let named =
        mounts.iter().map(|(mount, _)| format!("{} on {}", escape(&mount.mountpoint), escape(&mount.host)));
    Ok(Some(format!(
        "these mounts may still have deferred work: {}; see 'zabfs session list'",
        Vec::from_iter(named).join(", ")
    )))
}
