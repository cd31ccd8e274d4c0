//! Starting and pausing a machine's servers, and waiting for them.
//!
//! Commands and `zabfs serve` take turns by file locks. Those end with their process, so a command that is killed leaves nothing
//! stopped.

use super::state::Server;
use crate::event::Event;
use crate::health::Health;
use crate::plan::action::{self, Service, lock_path};
use crate::plan::{Catch as _, Facts, Plan, Wait, pause};
use protocol::MetadataServerId;
use protocol::diagnosis::Code;
use std::time::Duration;

/// The lock of `zabfs serve`.
pub(crate) const SERVE: &str = "serve";
/// The lock of whoever uses the metadata server's directory.
pub(crate) const METADATA: &str = "metadata";
/// The lock of a command that wants that directory.
pub(crate) const PAUSE: &str = "pause";

/// Others hold a lock for a moment to test it.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A server that does not stop is killed before.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// How long new servers may take to serve.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const LOG_HINT: &str = "'journalctl -u zabfs' has the servers' log";

pub(crate) fn is_held(facts: &Facts, lock: &str) -> Plan<bool> {
    facts.is_locked(&lock_path(facts.dir()?, lock))
}

/// Whether a `zabfs serve` runs that follows changes of `machine.json`. That of release 0.1.1 does not.
pub(crate) fn is_served(facts: &Facts) -> Plan<bool> {
    is_held(facts, SERVE)
}

/// Stops the metadata server until the stage ends.
pub(crate) fn pause_metadata(facts: &Facts) -> Plan {
    facts.hold(PAUSE, TEST_TIMEOUT, "another command is restoring this machine")?;
    facts.hold(METADATA, STOP_TIMEOUT, "the metadata server does not stop")
}

/// Has systemd start the servers, unless they are served. Returns whether they run.
pub(crate) fn ensure_running(facts: &Facts) -> Plan<bool> {
    if is_served(facts)? {
        return Ok(true);
    } else if !facts.has_unit()? {
        return Ok(false);
    }
    facts.once(action::service(Service::Restart)).during(LOG_HINT).map(|()| true)
}

/// Starts the servers after a change that they may not have run before. Without systemd somebody else has to.
pub(crate) fn start(facts: &Facts) -> Plan {
    if ensure_running(facts)? {
        return Ok(());
    }
    let notice =
        "Waiting for the servers: start 'zabfs serve' now, or start it again if it is of an earlier release.";
    facts.report(Event::Notice(notice.into()))
}

/// Starts a new machine's servers, under systemd or in this process, and goes on with `setup`.
pub(crate) fn install_and<T>(facts: &Facts, foreground: bool, setup: impl FnOnce() -> Plan<T>) -> Plan<T> {
    facts.once(action::service(Service::LinkHelpers))?;
    if foreground || !facts.has_systemd()? {
        facts.once(action::service(Service::ServeHere))?;
        return setup();
    }
    facts.once(action::service(Service::Install)).and_then(|()| setup()).during(LOG_HINT)
}

/// Waits until the leader says that all of the machine's servers take part.
pub(crate) fn until_all_serve(facts: &Facts) -> Plan<&Health> {
    let machine = facts.machine()?;
    until_serving(facts, machine.metadata.as_ref(), machine.disks())
}

/// Waits until the leader says that these servers take part, at their addresses. Missing disks are not waited for.
pub(crate) fn until_serving<'a, 'b>(
    facts: &'a Facts,
    metadata: Option<&Server>,
    disks: impl IntoIterator<Item = &'b Server>,
) -> Plan<&'a Health> {
    let why = match facts.cluster().health().caught()? {
        Err(error) => error.to_string(),
        Ok(status) if !status.is_leaders() => "no metadata server leads".to_owned(),
        Ok(status) => match metadata
            .filter(|own| !status.has_role(own.id, &["leader", "follower", "observer"]))
        {
            Some(own) => match status.codes.warnings(&Code::CatchingUp(MetadataServerId(own.id))).next() {
                Some(progress) => {
                    return pause(Duration::from_millis(200), Event::Waiting(progress.to_owned()));
                }
                None => "the leader does not reach this metadata server".to_owned(),
            },
            None if are_registered(facts, status, disks)? => return Ok(status),
            None => "a data server has not registered".to_owned(),
        },
    };
    facts.wait(Wait::new("serving", START_TIMEOUT))?;
    fail!("after {} s, {why}; check that UDP passes between the machines", START_TIMEOUT.as_secs())
}

fn are_registered<'b>(
    facts: &Facts,
    status: &Health,
    disks: impl IntoIterator<Item = &'b Server>,
) -> Plan<bool> {
    for disk in disks {
        if !status.data_server(disk.id).is_some_and(|server| server.up && server.address == disk.listen)
            && facts.is_present(disk)?
        {
            return Ok(false);
        }
    }
    Ok(true)
}
