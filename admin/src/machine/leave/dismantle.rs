//! The end of `zabfs leave`, which asks no cluster. It destroys what says which servers the machine had, so it lists them first.

use crate::machine::certificates::other_owner;
use crate::machine::disks::remove;
use crate::machine::service;
use crate::machine::state::{
    CLUSTER_FILE, HOSTS_FILE, JOINING, MACHINE_FILE, Machine, NEW_AUTHORITY, REJOINING, SETTINGS_FILE,
};
use crate::plan::action::{self, Service};
use crate::plan::{Facts, Plan, Wait, timestamp};
use protocol::text::escape_path;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;

/// All that a machine's directory has of its cluster, but `machine.json`.
const FILES: [&str; 10] = [
    "admin",
    "client",
    JOINING,
    REJOINING,
    NEW_AUTHORITY,
    "new-data.key",
    "new-client.key",
    HOSTS_FILE,
    SETTINGS_FILE,
    CLUSTER_FILE,
];
/// How long `zabfs serve` takes to see that no server is left.
const NOTICE_TIME: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Dismantling {
    pub(super) name: String,
    /// Where the machine's files go, so that an operator can undo this. Without it they are deleted, and so are the `servers`.
    keep_in: Option<PathBuf>,
    servers: Vec<ServerDir>,
}

#[derive(Serialize, Deserialize)]
struct ServerDir {
    path: PathBuf,
    /// The directories of a clone get other names. A join would take them over while their originals are down.
    renamed: Option<PathBuf>,
}

/// The first of these paths that does not exist.
fn unused(facts: &Facts, path: impl Fn(&str) -> PathBuf) -> Plan<PathBuf> {
    let mut found = path("");
    for number in 2.. {
        if !facts.exists(&found)? {
            break;
        }
        found = path(&format!("-{number}"));
    }
    Ok(found)
}

impl Dismantling {
    /// For a machine that the cluster has released. It has no disk any more.
    pub(super) fn deleting(facts: &Facts) -> Plan<Self> {
        let machine = facts.machine()?;
        let servers = machine
            .metadata
            .iter()
            .map(|server| ServerDir { path: server.dir.clone(), renamed: None })
            .collect();
        Ok(Self { name: machine.name.clone(), keep_in: None, servers })
    }

    /// For a machine whose servers the cluster may still need.
    pub(super) fn keeping(facts: &Facts, is_clone: bool) -> Plan<Self> {
        let (machine, seconds, mut servers) = (facts.machine()?, timestamp(facts.now()?).seconds, Vec::new());
        for server in machine.servers() {
            if other_owner(facts, server)?.is_none() && facts.exists(&server.dir)? {
                let renamed = is_clone
                    .then(|| unused(facts, |suffix| server.dir.with_extension(format!("clone{suffix}"))));
                servers.push(ServerDir { path: server.dir.clone(), renamed: renamed.transpose()? });
            }
        }
        let keep_in = Some(unused(facts, |suffix| machine.dir.join(format!("left-{seconds}{suffix}")))?);
        Ok(Self { name: machine.name.clone(), keep_in, servers })
    }

    pub(super) fn next(&self, facts: &Facts) -> Plan {
        let dir = facts.dir()?;
        facts.once(action::service(Service::Remove))?;
        if facts.machine_if_any()?.is_some() {
            self.stop_servers(facts)?;
        }
        for server in &self.servers {
            match (&server.renamed, &self.keep_in) {
                (Some(renamed), _) => *facts.once(action::rename(&server.path, renamed))?,
                (None, None) => remove::delete(facts, &server.path)?,
                (None, Some(_)) => {}
            }
        }
        for name in FILES {
            facts.once(match &self.keep_in {
                Some(kept) => action::rename(&dir.join(name), &kept.join(name)),
                None => action::delete(&dir.join(name)),
            })?;
        }
        for other in facts.unfinished()?.iter().filter(|entry| entry.command != super::COMMAND) {
            facts.once(action::delete(&other.path(dir)))?;
        }
        facts.once(action::delete(&dir.join(MACHINE_FILE)))?;
        facts.done(format_args!("{} has left its cluster, and can join again.", self.name))?;
        let Some(kept) = &self.keep_in else { return Ok(()) };
        let dirs =
            self.servers.iter().map(|server| server.renamed.as_ref().unwrap_or(&server.path)).chain([kept]);
        facts.done(format_args!(
            "These are kept; delete them once the cluster is known to do without them. While data is lost, 'zabfs disk add \
             --take-back' on a machine of the cluster uses a store again:{}",
            String::from_iter(dirs.map(|dir| format!("\n    {}", escape_path(dir))))
        ))
    }

    /// Empties `machine.json`, which `zabfs serve` follows.
    fn stop_servers(&self, facts: &Facts) -> Plan {
        let dir = facts.dir()?;
        if let Some(kept) = &self.keep_in
            && !facts.exists(&kept.join(MACHINE_FILE))?
        {
            let Some(text) = facts.text(&dir.join(MACHINE_FILE))? else { fail!("cannot read machine.json") };
            facts.once(action::create_dir(kept))?;
            facts.once(action::write(&kept.join(MACHINE_FILE), text.to_owned()))?;
        }
        // The upkeep would record a missing `system_id` again.
        facts.update_machine(|machine| {
            *machine = Machine {
                dir: dir.clone(),
                name: self.name.clone(),
                system_id: machine.system_id.take(),
                ..Machine::default()
            }
        })?;
        service::pause_metadata(facts)?;
        // It ends when the file goes, but only if it has seen it empty.
        if service::is_served(facts)? {
            facts.wait(Wait::new("serve", NOTICE_TIME))?;
        }
        Ok(())
    }
}
