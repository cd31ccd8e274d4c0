//! `zabfs leave`: this machine hands its data over, and forgets its cluster.

mod dismantle;

use super::disks::{remove, stores};
use super::{clones, state::Machine};
use crate::cluster::removal::{Removal, end_maintenance, refused};
use crate::journal::Entry;
use crate::plan::{Catch as _, Facts, Plan, Procedure, enter};
use dismantle::Dismantling;
use protocol::text::escape;
use protocol::{DataServerId, MetadataServerId};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

pub(crate) const COMMAND: &str = "leave";
const NOT_LEFT: &str = "this machine has not left (--force leaves without asking the cluster)";

struct Leave {
    name: String,
    stage: Stage,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    /// The servers leave the cluster. A repeated run makes the checks again.
    HandOver(#[serde(skip)] Option<Removal>),
    /// The cluster has none of the servers. It revokes the certificates, and cannot be asked afterwards.
    Release,
    Dismantle(Dismantling),
}

pub(crate) fn begin(facts: &Facts, force: bool) -> Plan<Box<dyn Procedure>> {
    let recorded = facts.unfinished()?.iter().find_map(|entry| entry.intent_of(COMMAND));
    let stage = match recorded {
        Some(Stage::Dismantle(begun)) => Stage::Dismantle(begun),
        _ if force => Stage::Dismantle(Dismantling::keeping(facts, clones::suspicion(facts)?.is_some())?),
        recorded => {
            let machine = clones::original(facts)?;
            match check(facts, machine).caught()? {
                Ok(removal) => Stage::HandOver(Some(removal)),
                Err(error) if !error.is_revoked() || !is_locked_out(facts)? => {
                    return Err(error.prefixed(NOT_LEFT).into());
                }
                Err(_) if matches!(recorded, Some(Stage::Release)) => {
                    Stage::Dismantle(Dismantling::deleting(facts)?)
                }
                Err(_) => Stage::Dismantle(Dismantling::keeping(facts, false)?),
            }
        }
    };
    let name =
        if let Stage::Dismantle(begun) = &stage { &begun.name } else { &facts.machine()?.name }.clone();
    Ok(Box::new(Leave { name, stage }))
}

fn check(facts: &Facts, machine: &Machine) -> Plan<Removal> {
    let (status, mut names) = (facts.cluster().leader()?, Vec::new());
    for tls in facts.identity_dirs()? {
        names.extend(facts.holder(tls)?.map(|holder| &holder.name));
    }
    for client in status
        .sessions
        .iter()
        .filter(|session| names.contains(&&session.certificate))
        .map(|session| &session.info)
    {
        // A mount names its mountpoint, and any other client its program.
        ensure!(
            !client.mountpoint.starts_with('/'),
            "{} is mounted; unmount it first",
            escape(&client.mountpoint)
        );
        let is_gateway = ["(zabfs-s3)", "(zabfs-nbd)"].contains(&client.mountpoint.as_str());
        ensure!(
            !is_gateway || !facts.exists(&PathBuf::from(format!("/proc/{}", client.pid)))?,
            "process {} {} serves here; stop and disable it first",
            client.pid,
            client.mountpoint
        );
    }
    machine.disks().try_for_each(|disk| stores::check_unneeded(facts, disk))?;
    let data = Vec::from_iter(machine.disks().map(|disk| DataServerId(disk.id)));
    let metadata = machine.metadata.as_ref().map(|server| MetadataServerId(server.id));
    Ok(Removal::check(facts, Some(&machine.name), metadata, &data)?.map_err(refused)?)
}

/// Whether all its certificates are revoked. While one of a server is not, the cluster may count on that.
fn is_locked_out(facts: &Facts) -> Plan<bool> {
    for tls in facts.identity_dirs()? {
        if !facts.cluster().by(tls).health().caught()?.is_err_and(|error| error.is_revoked()) {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Leave {
    fn enter(&self, stage: Stage) -> Plan {
        enter(Self { name: self.name.clone(), stage })
    }

    /// Stores are deleted while the cluster can still be asked whether it needs them.
    fn hand_over(&self, facts: &Facts, removal: &Removal) -> Plan {
        removal.drain(facts)?;
        for disk in facts.machine()?.disks() {
            let is_here = facts
                .cluster()
                .hosts()?
                .data
                .get(&DataServerId(disk.id))
                .is_none_or(|host| *host == self.name);
            ensure!(
                !is_here || removal.data.contains(&DataServerId(disk.id)),
                "a disk was added meanwhile; run this again"
            );
            remove::retire(facts, removal, disk.id, None)?;
        }
        removal.remove_metadata(facts)?;
        end_maintenance(facts, &self.name)
    }
}

impl Procedure for Leave {
    fn describe(&self) -> String {
        format!("{} would leave its cluster", self.name)
    }

    fn entry(&self) -> Option<Entry> {
        let mut entry = Entry::new("leave", COMMAND, &self.stage)
            .outlasting_failure(!matches!(self.stage, Stage::HandOver(_)));
        // Any other command would take the machine's remains for a machine.
        entry.is_exclusive = matches!(self.stage, Stage::Dismantle(_));
        Some(entry)
    }

    fn next(&self, facts: &Facts) -> Plan {
        match &self.stage {
            Stage::HandOver(removal) => match self
                .hand_over(facts, removal.as_ref().expect("a run begins with its checks"))
                .caught()?
            {
                Ok(()) => self.enter(Stage::Release),
                // A machine that has only a data server's certificate loses that with its disk.
                Err(_) if is_locked_out(facts)? => {
                    self.enter(Stage::Dismantle(Dismantling::keeping(facts, false)?))
                }
                Err(error) => Err(error.prefixed(NOT_LEFT).into()),
            },
            Stage::Release => {
                facts.cluster().leave().during(NOT_LEFT)?;
                self.enter(Stage::Dismantle(Dismantling::deleting(facts)?))
            }
            Stage::Dismantle(dismantling) => dismantling.next(facts),
        }
    }
}
