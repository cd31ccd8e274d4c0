//! Telling a machine from a copy of it, which has the same certificates.

use super::state::Machine;
use crate::plan::{Catch as _, Facts, Plan};
use protocol::identity::Role;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// For a cluster that may be gone.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const CURE: &str = "'zabfs leave --force' lets a clone join anew, and changes nothing in the cluster";

pub(crate) fn system_id(facts: &Facts) -> Plan<Option<&str>> {
    Ok(facts.text(Path::new("/etc/machine-id"))?.map(str::trim).filter(|id| !id.is_empty()))
}

/// The machine, unless it is a clone. No command acts for servers that run elsewhere.
pub(crate) fn original(facts: &Facts) -> Plan<&Machine> {
    suspicion(facts)?.map_or_else(|| facts.machine(), |why| Err(why.into()))
}

/// Why the machine counts as a clone: one of its servers answers at an address that this system does not have, or the system
/// is another.
pub(crate) fn suspicion(facts: &Facts) -> Plan<Option<String>> {
    let machine = facts.machine()?;
    let mut elsewhere = Vec::new();
    for place in known_places(facts, machine)? {
        if !facts.is_own_address(place.0.ip())? && !elsewhere.contains(&place) {
            elsewhere.push(place);
        }
    }
    if !elsewhere.is_empty()
        && let Ok(Some(address)) = facts.cluster().first_answering(elsewhere).caught()?
    {
        return Ok(Some(format!(
            "this is a clone of {}, which runs at {}; {CURE}",
            machine.name,
            address.ip()
        )));
    }
    let is_copied = machine.system_id.as_ref().zip(system_id(facts)?).is_some_and(|(then, now)| then != now);
    Ok(is_copied.then(|| {
        format!(
            "this may be a clone: {} has joined on a system with another /etc/machine-id; {CURE}. If it is the only one, delete \
             \"system_id\" in machine.json",
            machine.name
        )
    }))
}

/// Where the machine's servers are by its own file, and by the cluster: the original may have moved since it was copied.
fn known_places(facts: &Facts, machine: &Machine) -> Plan<Vec<(SocketAddr, Role, u32)>> {
    let metadata = machine.metadata.iter().map(|own| (own.listen, Role::Metadata, own.id));
    let mut places =
        Vec::from_iter(metadata.chain(machine.disks().map(|disk| (disk.listen, Role::Data, disk.id))));
    if places.is_empty() {
        return Ok(places);
    }
    let Ok(status) = facts.cluster().within(STATUS_TIMEOUT).first_health().caught()? else {
        return Ok(places);
    };
    let own = status
        .metadata
        .iter()
        .filter(|server| machine.metadata.as_ref().is_some_and(|own| own.id == server.id.0));
    places.extend(own.map(|server| (server.address, Role::Metadata, server.id.0)));
    for server in status
        .data
        .iter()
        .filter(|server| machine.disk(server.id.0).is_some_and(|own| own.listen != server.address))
    {
        // A disk that another machine has taken over says nothing about this one.
        if facts
            .cluster()
            .hosts_at_leader(status)?
            .is_some_and(|hosts| hosts.data.get(&server.id) == Some(&machine.name))
        {
            places.push((server.address, Role::Data, server.id.0));
        }
    }
    Ok(places)
}
