//! A machine whose metadata server joins a cluster that another machine has restored.
//!
//! The command only stops the server. `zabfs serve` does the rest, so the progress is in `machine.json`, where every release reads it.

use super::survey::Running;
use crate::cluster::membership;
use crate::journal::Entry;
use crate::machine::address::{DEFAULT_PORT, Pointer};
use crate::machine::state::Following;
use crate::machine::{certificates, clones, service};
use crate::plan::{Catch as _, Facts, Plan, Procedure, action};
use protocol::MetadataServerId;
use protocol::transport::{Host, HostPort};

const KEY: &str = "follow";

/// With the machine that restores, if that has had no metadata server.
struct Follow(Option<Pointer>);

pub(crate) fn begin(facts: &Facts, host: Option<Host>, force: bool) -> Plan<Box<dyn Procedure>> {
    if let Some(own) = clones::original(facts)?.metadata.as_ref().filter(|_| !force) {
        let warning =
            Running::around(facts, Some(own)).caught()?.unwrap_or_default().admit_follower(own.id)?;
        warning.map_or(Ok(()), |warning| facts.warn(warning))?;
    }
    // The leader's list replaces this entry.
    let pointer = host.map(|host| Pointer::new(facts, u32::MAX - 1, HostPort::new(host, DEFAULT_PORT)));
    Ok(Box::new(Follow(pointer.transpose()?)))
}

impl Procedure for Follow {
    fn describe(&self) -> String {
        "this machine would wait for a restored cluster".into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, "machine restore --follow", &()))
    }

    fn next(&self, facts: &Facts) -> Plan {
        let machine = facts.machine()?;
        if machine.metadata.is_some() && machine.following.is_none() {
            // Once only: the upkeep may complete the change while this command still runs.
            facts.update_machine_once(|machine| {
                machine.following = machine.following.or(Some(Following::Waiting))
            })?;
        }
        self.0.iter().try_for_each(|pointer| pointer.apply(facts))?;
        if machine.has_servers() {
            service::start(facts)?;
        }
        if machine.metadata.is_none() {
            return facts.done("This machine goes on by itself when the restored cluster is there.");
        }
        service::pause_metadata(facts)?;
        facts.done("The metadata server is stopped. It joins the restored cluster when that is there, and keeps its state until then.")
    }
}

struct Cancel;

pub(crate) fn begin_cancel(facts: &Facts) -> Plan<Box<dyn Procedure>> {
    ensure!(
        clones::original(facts)?.following != Some(Following::Entering),
        "this machine has begun to follow a restored cluster"
    );
    Ok(Box::new(Cancel))
}

impl Procedure for Cancel {
    fn describe(&self) -> String {
        "this machine would follow no restore".into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(KEY, "machine restore --cancel", &()))
    }

    fn next(&self, facts: &Facts) -> Plan {
        facts
            .update_machine(|machine| _ = machine.following.take_if(|stage| *stage == Following::Waiting))?;
        ensure!(facts.machine()?.following.is_none(), "this machine has begun to follow a restored cluster");
        facts.done("This machine follows no restore.")
    }
}

/// The upkeep's part, once a leader has said whether it counts this machine's metadata server as a member.
pub(crate) fn follow(facts: &Facts, is_member: bool) -> Plan {
    let machine = facts.machine()?;
    let (Some(server), Some(stage)) = (&machine.metadata, machine.following) else { return Ok(()) };
    if stage == Following::Waiting {
        if is_member {
            return Ok(());
        }
        service::pause_metadata(facts)?;
        facts.once(action::set_aside(&server.dir))?;
        facts.update_machine(|machine| machine.following = Some(Following::Entering))?;
    }
    certificates::recertify(facts, server)?;
    membership::add(facts, MetadataServerId(server.id), server.listen)?;
    facts.done(format_args!("metadata server {} follows the restored cluster", server.id))?;
    facts.update_machine(|machine| machine.following = None)
}
