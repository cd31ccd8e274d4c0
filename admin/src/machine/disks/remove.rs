//! `zabfs disk remove`: a disk hands its data over, and its store is deleted.

use super::{find, running, stores};
use crate::client::Order;
use crate::cluster::removal::{Removal, refused};
use crate::journal::Entry;
use crate::machine::state::Server;
use crate::plan::{Catch as _, Facts, Plan, Procedure, Wait, action};
use protocol::DataServerId;
use protocol::text::escape_path;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;

const COMMAND: &str = "disk remove";
/// How many emptied disks a machine remembers.
const RETIRED_MAX: usize = 256;
/// How long an emptied disk's server may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a deletion is tried, as a server that is late in stopping may still write.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

/// The disk, and how the operator has named it. That finds it after `machine.json` has forgotten it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Intent {
    pub(super) named: String,
    pub(super) disk: Server,
}

impl Intent {
    pub(super) fn find(facts: &Facts, command: &str, named: &str) -> Plan<Self> {
        let (machine, unfinished) = (facts.machine()?, facts.unfinished()?.iter());
        let is_meant = |intent: &Self| intent.named == named && machine.disk(intent.disk.id).is_none();
        match unfinished.filter_map(|entry| entry.intent_of(command)).find(is_meant) {
            Some(intent) => Ok(intent),
            None => Ok(Self { named: named.to_owned(), disk: find(facts, named)?.clone() }),
        }
    }

    pub(super) fn entry(&self, command: &str) -> Entry {
        Entry::new(format!("disk-{}", self.disk.id), command, self)
    }

    pub(super) fn check(&self, facts: &Facts) -> Plan<Result<Removal, String>> {
        stores::check_unneeded(facts, &self.disk)?;
        Removal::check(facts, Some(&facts.machine()?.name), None, &[DataServerId(self.disk.id)])
    }
}

struct RemoveDisk {
    intent: Intent,
    removal: Removal,
}

pub(crate) fn begin(facts: &Facts, named: &str) -> Plan<Box<dyn Procedure>> {
    let (machine, intent) = (running(facts)?, Intent::find(facts, COMMAND, named)?);
    ensure!(
        machine.servers().any(|server| *server != intent.disk),
        "it has this machine's last server; see 'zabfs disk replace' and 'zabfs leave'"
    );
    Ok(Box::new(RemoveDisk { removal: intent.check(facts)?.map_err(refused)?, intent }))
}

impl Procedure for RemoveDisk {
    fn describe(&self) -> String {
        format!("this machine would do without data server {}", self.intent.disk.id)
    }

    fn entry(&self) -> Option<Entry> {
        Some(self.intent.entry(COMMAND))
    }

    fn next(&self, facts: &Facts) -> Plan {
        let disk = &self.intent.disk;
        self.removal.drain(facts)?;
        retire(facts, &self.removal, disk.id, None)?;
        if self.removal.data.is_empty() {
            return Ok(());
        }
        facts.done(format_args!(
            "Data server {} is removed, and {} can be unmounted.",
            disk.id,
            escape_path(disk.mountpoint())
        ))
    }
}

/// Removes a drained disk from the cluster and from the machine. One that has moved to another machine is only forgotten here.
/// The entry of its `successor` changes in the same write.
pub(crate) fn retire(facts: &Facts, removal: &Removal, id: u32, successor: Option<&Server>) -> Plan {
    let Some(disk) = facts.machine()?.disk(id) else { return Ok(()) };
    if removal.data.contains(&DataServerId(id)) {
        // This stops its server, and tells a restored cluster that it is gone.
        facts.update_machine(|machine| {
            machine.retired.extend((!machine.retired.contains(&id)).then_some(id));
            machine.retired.drain(..machine.retired.len().saturating_sub(RETIRED_MAX));
        })?;
        if facts.is_own_address(disk.listen.ip())? && facts.probe_port(disk.listen).caught()?.is_err() {
            facts.wait(Wait::new(("stop", id), STOP_TIMEOUT).every(Duration::from_millis(100)))?;
        }
        facts.cluster().order(Order::Retire(DataServerId(id)))?;
        // Before the machine forgets the disk, so that a repeated run still finds the store.
        dispose(facts, removal, disk)?;
    } else {
        facts.done(format_args!("Data server {id} has moved to another machine, and stays there."))?;
    }
    facts.update_machine(|machine| {
        machine.forget_disk(id);
        successor.into_iter().for_each(|new| machine.put_disk(new.clone()));
    })
}

fn dispose(facts: &Facts, removal: &Removal, disk: &Server) -> Plan {
    if facts.exists(&disk.dir.join("store"))? && !removal.may_delete(facts, DataServerId(disk.id))? {
        return facts.done(format_args!(
            "{} is kept, as it may have what other data lacks. 'zabfs disk add {} --take-back' uses it again. Delete it once the \
             cluster is healthy.",
            escape_path(&disk.dir),
            escape_path(disk.mountpoint())
        ));
    }
    delete(facts, &disk.dir)
}

/// Deletes the directory of a server that the cluster has removed. A failure is only a warning.
pub(crate) fn delete(facts: &Facts, dir: &Path) -> Plan {
    // An interrupted run may have removed it, and not have synced that.
    let deleted =
        if facts.exists(dir)? { facts.attempt(action::delete(dir)) } else { facts.once(action::delete(dir)) };
    if deleted.caught()?.is_err() || facts.exists(dir)? {
        facts.wait(Wait::new(("delete", dir), DELETE_TIMEOUT))?;
        facts.warn(format_args!("cannot delete {}, which is not needed any more", escape_path(dir)))?;
    }
    Ok(())
}
