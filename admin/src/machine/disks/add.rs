//! `zabfs disk add`: another disk for this machine, with a store of its cluster or empty.

use super::{
    check_disk, check_reachable, confirm_disk, disk_at, free_address, is_at, is_on_root, running, stores,
};
use crate::health::Health;
use crate::journal::Entry;
use crate::machine::certificates::{self, check_unused, spare_key};
use crate::machine::service;
use crate::machine::state::Server;
use crate::plan::{Catch as _, Facts, Plan, Procedure, action};
use protocol::identity::Role;
use protocol::text::escape_path;
use std::path::{Path, PathBuf};

struct AddDisks {
    disks: Vec<PathBuf>,
    take_back: bool,
    /// Tells this command's journal entry from those for other disks.
    digest: u32,
}

pub(crate) fn begin(facts: &Facts, disks: &[PathBuf], take_back: bool) -> Plan<Box<dyn Procedure>> {
    let paths = disks.iter().map(|disk| check_disk(facts, disk)).collect::<Plan<Vec<_>>>()?;
    paths.iter().try_for_each(|path| confirm_disk(facts, path))?;
    running(facts)?;
    let digest = protocol::crc32c::crc32c(format!("{paths:?}").as_bytes());
    Ok(Box::new(AddDisks { disks: disks.to_vec(), take_back, digest }))
}

impl Procedure for AddDisks {
    fn describe(&self) -> String {
        "the disks would be added".into()
    }

    fn entry(&self) -> Option<Entry> {
        Some(Entry::new(format!("disks-{:08x}", self.digest), "disk add", &self.disks))
    }

    fn next(&self, facts: &Facts) -> Plan {
        for disk in &self.disks {
            let (id, shown) = (add(facts, disk, None, self.take_back)?, escape_path(disk));
            facts.done(format_args!(
                "{shown} is data server {id}. 'zabfs recovery wait' waits until it has its share."
            ))?;
        }
        Ok(())
    }
}

/// Returns the number of the disk's data server, once that has registered. A disk that was added before stays as it is.
pub(crate) fn add(facts: &Facts, disk: &Path, replaced: Option<u32>, takes_back: bool) -> Plan<u32> {
    let (path, shown) = (check_disk(facts, disk)?, escape_path(disk));
    // Two commands at once would get the same number and port.
    facts.hold("disks", service::STOP_TIMEOUT, "another command is adding a disk")?;
    let old = facts.machine()?.disks().find(|disk| Some(disk.id) == replaced);
    old.map_or(Ok(()), |old| check_replacement(facts, path, old))?;
    let server = match stores::take_all(facts, path, takes_back, None)? {
        Some(taken) => taken,
        None => disk_at(facts, path, replaced)?.cloned().map_or_else(|| create(facts, path, old), Ok)?,
    };
    let id = server.id;
    ensure!(
        facts.is_present(&server)?,
        "{shown} had data server {id}, which is missing; mount its disk, or run 'zabfs disk replace {id}'"
    );
    // Only now: until the machine lists the disk, a repeated run needs the key to get the same number.
    let spare = spare_key(facts.machine()?, Role::Data);
    if facts.text(&spare)?.is_some()
        && facts.text(&spare)? == facts.text(&server.identity_dir().join("key.pem"))?
    {
        return facts.correct(action::delete(&spare));
    }
    let is_in = until_serving(facts, &server)?.data_server(id).is_some_and(|server| server.in_cluster);
    ensure!(is_in, "{shown} is data server {id}, which is out; 'zabfs data in {id}' takes it back");
    Ok(id)
}

pub(super) fn check_replacement(facts: &Facts, new: &Path, old: &Server) -> Plan {
    ensure!(
        !is_at(facts, old, new)? || !facts.is_present(old)?,
        "the old disk is still mounted on {}; mount the new one there instead, or name its mountpoint",
        escape_path(new)
    );
    Ok(())
}

/// Waits only for this disk: the others may be dead.
pub(super) fn until_serving<'a>(facts: &'a Facts, disk: &Server) -> Plan<&'a Health> {
    service::until_serving(facts, None, [disk])
        .during("the disk is added, but does not serve; the log of 'zabfs serve' says why")
}

/// Gives an empty disk a data server. A dead disk that is replaced hands its port over at once, since the firewall may know no other.
fn create(facts: &Facts, path: &Path, replaced: Option<&Server>) -> Plan<Server> {
    let machine = facts.machine()?;
    warn_of_sharing(facts, path, replaced)?;
    let (spare, status) = (free_address(facts)?, facts.cluster().leader()?);
    let dead = match replaced {
        Some(old)
            if !facts.is_present(old)? || !status.data_server(old.id).is_some_and(|server| server.up) =>
        {
            Some(old)
        }
        _ => None,
    };
    let (holder, credentials) = certificates::enroll(facts, Role::Data)?;
    if machine.disk(holder.id).is_some() || machine.retired.contains(&holder.id) {
        // An interrupted command has left the key of another disk.
        return facts.correct(action::delete(&spare_key(machine, Role::Data)));
    }
    let server = Server {
        id: holder.id,
        dir: path.join(format!("data-{}", holder.id)),
        listen: dead.map_or(spare, |old| old.listen),
    };
    check_unused(facts, &server.identity_dir(), &facts.cluster_file()?.cluster, holder)?;
    facts.once(action::install(&server.identity_dir(), credentials))?;
    check_reachable(facts, &server)?;
    facts.update_machine(|machine| {
        dead.into_iter().for_each(|old| machine.put_disk(Server { listen: spare, ..old.clone() }));
        machine.put_disk(server.clone());
    })?;
    Ok(server)
}

fn warn_of_sharing(facts: &Facts, path: &Path, replaced: Option<&Server>) -> Plan {
    let shown = escape_path(path);
    for other in facts.machine()?.disks().filter(|disk| Some(*disk) != replaced) {
        if facts.device(&other.dir)? == facts.device(path)? {
            return facts
                .warn(format_args!("{shown} is on the same file system as data server {}", other.id));
        }
    }
    if is_on_root(facts, path)? {
        facts.warn(format_args!("{shown} is on the root file system; is its disk mounted?"))?;
    }
    Ok(())
}
