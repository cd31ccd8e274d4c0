//! `zabfs disk replace`: a new disk is added, and then the old one is removed.

use super::add::{add, check_replacement, until_serving};
use super::remove::{Intent, retire};
use super::{check_disk, confirm_disk, running, stores};
use crate::client::Order;
use crate::cluster::removal::{self, Removal};
use crate::command::Mode;
use crate::journal::Entry;
use crate::machine::state::Server;
use crate::plan::{Catch as _, Facts, Plan, Procedure, enter};
use protocol::DataServerId;
use protocol::text::{escape, escape_path};
use std::path::{Path, PathBuf};

const COMMAND: &str = "disk replace";

#[derive(Clone)]
struct ReplaceDisk {
    old: Intent,
    /// Where the new disk is mounted.
    path: PathBuf,
    stage: Stage,
}

/// No stage is recorded. A repeated run passes the finished ones, and so makes the checks again.
#[derive(Clone)]
enum Stage {
    Add,
    /// The new data server has this number.
    Check(u32),
    Remove(u32, Removal),
}

pub(crate) fn begin(facts: &Facts, old: &str, new: Option<&Path>, mode: Mode) -> Plan<Box<dyn Procedure>> {
    running(facts)?;
    let old = Intent::find(facts, COMMAND, old)?;
    let disk = &old.disk;
    stores::check_unneeded(facts, disk)?;
    ensure!(
        new.is_some() || facts.is_mountpoint(disk.mountpoint())?,
        "nothing is mounted on {}; mount the new disk there, or name the directory that is to take its place",
        escape_path(disk.mountpoint())
    );
    let path = new.unwrap_or(disk.mountpoint()).to_owned();
    check_replacement(facts, check_disk(facts, &path)?, disk)?;
    // Without --dry-run the new disk is added in any case: a salvage needs it.
    if mode == Mode::DryRun {
        let verdict = removal::awaited(facts, &[DataServerId(disk.id)])?;
        verdict.map_err(|why| {
            format!("{why}. Without --dry-run the new disk would be added, and the old one kept")
        })?;
    } else {
        confirm_disk(facts, &path)?;
    }
    Ok(Box::new(ReplaceDisk { old, path, stage: Stage::Add }))
}

impl Procedure for ReplaceDisk {
    fn describe(&self) -> String {
        format!(
            "{} would replace data server {}, if it turns out to have the room",
            escape_path(&self.path),
            self.old.disk.id
        )
    }

    fn entry(&self) -> Option<Entry> {
        Some(self.old.entry(COMMAND))
    }

    fn next(&self, facts: &Facts) -> Plan {
        let old = self.old.disk.id;
        let failure = |new| {
            format!(
                "data server {new} is added ('zabfs disk remove {new}' undoes that), and the removal of {old} has failed"
            )
        };
        match &self.stage {
            Stage::Add => match add(facts, &self.path, Some(old), false)? {
                new if new != old => enter(Self { stage: Stage::Check(new), ..self.clone() }),
                _ => facts.done(format_args!(
                    "{} has the store of data server {old}, which is back. Nothing is replaced.",
                    escape_path(&self.path)
                )),
            },
            Stage::Check(new) => {
                inherit_class(facts, old, *new)?;
                let removal = self.old.check(facts).and_then(|verdict| Ok(verdict?)).during(failure(new))?;
                enter(Self { stage: Stage::Remove(*new, removal), ..self.clone() })
            }
            Stage::Remove(new, removal) => {
                let machine = facts.machine()?;
                let Some(disk) = machine.disk(*new) else { fail!("data server {new} was removed meanwhile") };
                // Firewalls open a machine's first ports.
                let listen = machine.disk(old).map_or(disk.listen, |old| old.listen.min(disk.listen));
                let successor = Server { listen, ..disk.clone() };
                removal
                    .drain(facts)
                    .and_then(|()| retire(facts, removal, old, Some(&successor)))
                    .during(failure(new))?;
                until_serving(facts, &successor)?;
                facts.done(format_args!("Data server {new} has replaced {old}. 'zabfs recovery wait' waits until all replicas are back."))
            }
        }
    }
}

/// Only a machine with an administrator's certificate can do it.
fn inherit_class(facts: &Facts, old: u32, new: u32) -> Plan {
    let status = facts.cluster().first_health()?;
    let class_of = |id| status.data_server(id).and_then(|server| server.class.as_ref());
    let (Some(class), None) = (class_of(old), class_of(new)) else { return Ok(()) };
    match facts.cluster().order(Order::SetClass(DataServerId(new), class.clone())).caught()? {
        Ok(()) => {
            facts.done(format_args!("Data server {new} has the class {}, as {old} had.", escape(class)))
        }
        Err(error) => facts.warn(format_args!(
            "the new disk still needs 'zabfs data class {new} {}': {error}",
            escape(class)
        )),
    }
}
