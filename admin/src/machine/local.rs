//! What other commands read of this machine.

use super::disks::stores;
use super::upkeep;
use crate::env::Env;
use crate::error::Error;
use crate::event::Operator;
use crate::plan::action::lock_path;
use crate::plan::{Catch as _, Facts, Plan};
use futures_util::future::LocalBoxFuture;
use protocol::settings::Values;
use protocol::transport::HostPort;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// A disk of the machine.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The number of its data server.
    pub id: u32,
    /// Where it is mounted.
    pub mountpoint: PathBuf,
    /// Where its data server listens.
    pub listen: SocketAddr,
    /// False while it is not mounted, or dead.
    pub is_present: bool,
}

/// A command that was interrupted, or has failed halfway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unfinished {
    /// The subcommand, such as `disk replace`.
    pub command: String,
    /// Its entry in the journal.
    pub file: PathBuf,
    /// No other command runs until this one has ended.
    pub is_exclusive: bool,
}

/// The machine in a directory. Every method fails if its files cannot be read. Those with a future need a local runtime.
pub struct LocalMachine(pub(crate) Env);

impl LocalMachine {
    /// The machine in `dir`, which need not have joined.
    pub fn new(dir: &Path, operator: Rc<dyn Operator>) -> Result<Self, Error> {
        Env::real(Some(dir), operator).map(Self)
    }

    fn drive<'a, T: 'a>(
        &'a self,
        planner: impl Fn(&Facts) -> Plan<T> + 'a,
    ) -> LocalBoxFuture<'a, Result<T, Error>> {
        Box::pin(self.0.drive(planner))
    }

    /// The directories of its servers; `None` if it has not joined.
    pub fn server_dirs(&self) -> Result<Option<Vec<PathBuf>>, Error> {
        Ok(self.0.machine()?.map(|machine| machine.servers().map(|server| server.dir.clone()).collect()))
    }

    /// The cluster's settings as it has last heard them; the defaults if it has not.
    pub fn settings(&self) -> Values {
        self.0.settings()
    }

    /// The commands that have begun on it, and do not run.
    pub fn unfinished(&self) -> Result<Vec<Unfinished>, Error> {
        let Env { host, dir, .. } = &self.0;
        let stopped = crate::journal::read(&self.0)?
            .into_iter()
            .filter(|entry| !host.is_locked(&lock_path(dir, &entry.lock())));
        Ok(stopped
            .map(|entry| Unfinished {
                file: entry.path(dir),
                is_exclusive: entry.is_exclusive,
                command: entry.command,
            })
            .collect())
    }

    /// Its disks.
    pub fn disks(&self) -> LocalBoxFuture<'_, Result<Vec<Disk>, Error>> {
        self.drive(|facts| {
            let describe = |disk: &super::state::Server| {
                Ok(Disk {
                    id: disk.id,
                    mountpoint: disk.mountpoint().to_owned(),
                    listen: disk.listen,
                    is_present: facts.is_present(disk)?,
                })
            };
            facts.machine()?.disks().map(describe).collect()
        })
    }

    /// Its scheduled backups that are not encrypted.
    pub fn clear_backups(&self) -> LocalBoxFuture<'_, Result<Vec<PathBuf>, Error>> {
        self.drive(|facts| {
            let mut found = std::collections::BTreeSet::new();
            for shelf in upkeep::backups::Shelf::all(facts)? {
                for (_, file) in shelf.list(facts)? {
                    found.extend((!facts.is_encrypted(&file)?).then_some(file));
                }
            }
            Ok(Vec::from_iter(found))
        })
    }

    /// Warns of each of its stores that the cluster has given up, and may need.
    pub fn warn_of_needed_stores(&self) -> LocalBoxFuture<'_, Result<(), Error>> {
        self.drive(|facts| {
            facts.machine()?.disks().try_for_each(|disk| {
                stores::check_unneeded(facts, disk).caught()?.or_else(|advice| facts.warn(advice))
            })
        })
    }

    /// The hosts that have been seen to belong to its cluster, after these are added.
    pub fn hosts<'a>(&'a self, seen: &'a [HostPort]) -> LocalBoxFuture<'a, Result<Vec<String>, Error>> {
        self.drive(move |facts| upkeep::remember_hosts(facts, seen).and_then(|()| upkeep::known_hosts(facts)))
    }
}
