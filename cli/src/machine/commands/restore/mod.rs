//! `zabfs machine restore`: one machine becomes the only voter of a restored cluster, and the others follow it.

mod follower;
mod gather;
mod new_system;
mod plan;
mod source;
mod survey;

use super::DryRun;
use super::address::point_to;
use crate::address::Seeds;
use crate::client_arguments::ClientArguments;
use crate::cluster_file::ServerEntry;
use crate::machine::backups::Shelf;
use crate::machine::flags::MachineFlags;
use crate::machine::serve::locks;
use crate::machine::{Following, Machine, Server, history, install};
use crate::metadata_backup_command::{self as backup, now};
use crate::runtime;
use anyhow::{Context as _, anyhow, ensure};
use clap::{ArgGroup, Args};
use follower::{begin_following, certify};
pub(in crate::machine) use follower::{follow, recertify, set_aside};
use metadata_server::backup::restore::Restore;
pub(in crate::machine) use plan::Restoring;
use plan::{Directory, Step};
use protocol::history::Mark;
use protocol::identity::Role;
use protocol::text::escape_path;
use protocol::transport::Host;
use source::Backup;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Numbers of metadata servers that may have been given out since the backup.
const IDS_SINCE_BACKUP: u32 = 100;
/// How many replaced metadata servers are told of the restore.
const SUPERSEDED_MAX: usize = 32;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").args(["file", "latest", "survivor", "follow", "cancel"]).required(true))]
pub(crate) struct RestoreCommand {
    /// A backup. Every change of the metadata since then is lost
    file: Option<PathBuf>,
    /// Take this machine's newest scheduled backup
    #[arg(long)]
    latest: bool,
    /// Go on with what this machine's metadata server has, as most of the others are lost for good
    #[arg(long)]
    survivor: bool,
    /// Stop this machine's metadata server, and let it join the restored cluster when that is there. HOST restores; it is needed
    /// only if that has had no metadata server
    #[arg(long, value_name = "HOST", num_args = 0..=1)]
    #[allow(clippy::option_option, reason = "clap's form of a flag with an optional value")]
    follow: Option<Option<Host>>,
    /// Undo --follow, before any machine has restored
    #[arg(long)]
    cancel: bool,
    /// Machines that are lost for good, with their disks, separated by commas: nothing waits for them, and they are revoked
    #[arg(long, value_name = "MACHINES", value_delimiter = ',', conflicts_with_all = ["follow", "cancel"])]
    lost: Vec<String>,
    /// Restore a backup although the cluster works, or on a new system without any of its disks. With --follow, give up
    /// newer metadata
    #[arg(long, conflicts_with_all = ["cancel", "survivor"])]
    force: bool,
    #[command(flatten)]
    dry: DryRun,
    #[command(flatten)]
    flags: MachineFlags,
}

impl RestoreCommand {
    pub(super) fn run(mut self) -> anyhow::Result<()> {
        self.lost = self.lost.iter().map(|name| name.trim().to_owned()).collect();
        if new_system::is_meant(&self)? {
            return new_system::run(&self);
        }
        let mut machine = super::open_original(&self.flags.dir)?;
        ensure!(
            self.flags.disk.is_empty() && !self.flags.foreground,
            "this machine is set up already; see 'zabfs disk add' and 'zabfs serve'"
        );
        ensure!(
            !self.dry.dry_run || !(self.cancel || self.follow.is_some()),
            "--dry-run is for the machine that restores"
        );
        if self.cancel {
            ensure!(
                machine.following != Some(Following::Entering),
                "this machine has begun to follow a restored cluster"
            );
            machine.update(|machine| {
                machine.following = machine.following.filter(|stage| *stage != Following::Waiting)
            })?;
            println!("This machine follows no restore.");
            return Ok(());
        }
        match self.follow.take() {
            Some(host) => {
                self.check_follower(&machine)?;
                begin_following(&mut machine, host)
            }
            None => self.restore(&mut machine),
        }
    }

    fn restore(&self, machine: &mut Machine) -> anyhow::Result<()> {
        ensure!(machine.has_servers(), "run this on a machine that has servers");
        ensure!(!self.lost.contains(&machine.name), "{} is this machine, which is not lost", machine.name);
        let (cluster, step) = (machine.cluster_file()?.cluster, self.next_step(machine));
        let open = |file: PathBuf| Backup::open(&file, Some(&cluster), &self.lost);
        let given = match &step {
            Step::Install(file) | Step::Gather(file) => Some(file.clone()),
            Step::Begin if self.latest => Some(latest(machine)?),
            Step::Begin => self.file.clone(),
        };
        let (given, is_installed) = (given.map(open).transpose()?, matches!(step, Step::Gather(_)));
        ensure!(
            given.is_some() || machine.metadata.is_some(),
            "this machine has no metadata server; run this on one that has"
        );
        if self.dry.dry_run && given.is_none() && !self.lost.is_empty() {
            eprintln!("zabfs: warning: only the restore itself checks the names of --lost");
        }
        let mut seen = history::seen(machine);
        if !is_installed {
            seen = seen.max(runtime::block_on_local(
                self.check_alone(&machine.client(), machine.metadata.as_ref()),
            )?);
        }
        if self.dry.ends(format_args!("{} would become the only voter of the restored cluster", machine.name))
        {
            return Ok(());
        }
        if !locks::is_served(machine) {
            install::stop(machine)?;
        }
        let paused = (!is_installed).then(|| locks::pause(machine)).transpose()?;
        let restored = given.map_or_else(|| open(salvage(machine)?), Ok).and_then(|mut backup| {
            backup.succession.seen = seen;
            self.install(machine, &backup, &step).map(|()| backup)
        });
        drop(paused);
        let started = super::start(machine);
        self.gather(machine, &restored.and_then(|backup| started.map(|()| backup))?)
    }

    /// Tells a repetition from another restore.
    fn order(&self) -> String {
        let file = self
            .file
            .as_ref()
            .map(|file| (file.canonicalize().ok(), file.metadata().and_then(|file| file.modified()).ok()));
        let arguments = format!("{file:?} {} {:?}", self.latest, BTreeSet::from_iter(&self.lost));
        format!("{:08x}", protocol::crc32c::crc32c(arguments.as_bytes()))
    }

    fn next_step(&self, machine: &Machine) -> Step {
        let directory = machine.metadata.as_ref().map(examine).unwrap_or_default();
        plan::next_step(machine.restoring.as_ref(), &self.order(), directory, now().seconds)
    }

    /// Returns the newest mark that a leader knows of.
    async fn check_alone(&self, client: &ClientArguments, own: Option<&Server>) -> anyhow::Result<Mark> {
        let (running, newest) = survey::run(client, own).await?;
        running
            .admit(own.map(|own| own.id), self.survivor, self.force)
            .map(|()| newest)
            .map_err(|why| anyhow!(why))
    }

    fn check_follower(&self, machine: &Machine) -> anyhow::Result<()> {
        let Some(own) = machine.metadata.as_ref().filter(|_| !self.force) else { return Ok(()) };
        let (running, _) =
            runtime::block_on_local(survey::run(&machine.client(), Some(own))).unwrap_or_default();
        if let Some(warning) = running.admit_follower(own.id).map_err(|why| anyhow!(why))? {
            eprintln!("zabfs: warning: {warning}");
        }
        Ok(())
    }

    /// Writes the metadata server's directory and this machine's files.
    fn install(&self, machine: &mut Machine, backup: &Backup, step: &Step) -> anyhow::Result<()> {
        let server = machine.metadata.clone().unwrap_or_else(|| {
            let (id, disk) = (
                backup.inventory.next_metadata_id + IDS_SINCE_BACKUP,
                machine.servers().next().expect("it has servers"),
            );
            let listen = SocketAddr::new(disk.listen.ip(), machine.first_data_port().saturating_sub(100));
            Server { id, dir: disk.dir.with_file_name(format!("metadata-{id}")), listen }
        });
        let former = Seeds::resolve(&machine.cluster_file()?.metadata_addresses()).addresses;
        if let Step::Gather(_) = step {
            println!("The metadata is restored already; going on with the interrupted run.");
            if machine.restoring.as_ref().is_some_and(|begun| begun.is_configured) {
                return Ok(());
            }
        } else {
            let (file, before) = (std::path::absolute(&backup.file)?, examine(&server).restored_at);
            machine.update(|machine| {
                machine.restoring = Some(Restoring {
                    order: self.order(),
                    file,
                    before,
                    began: now().seconds,
                    is_configured: false,
                });
            })?;
            certify(machine, &backup.authority, Role::Metadata, server.id, &server.identity_dir())?;
            certify(machine, &backup.authority, Role::Admin, server.id, &machine.dir.join("admin/tls"))?;
            backup.write_to(&server, &self.lost)?;
        }
        let entry = ServerEntry { id: server.id, address: server.listen.into() };
        machine.update(|machine| {
            machine.superseded.retain(|old| !former.contains(old));
            machine.superseded.splice(..0, former);
            machine.superseded.truncate(SUPERSEDED_MAX);
            (machine.metadata, machine.following) = (Some(server), None);
        })?;
        machine.change_cluster_file(|entries| *entries = vec![entry.clone()])?;
        point_to(machine, entry)?;
        machine.update(|machine| machine.restoring.iter_mut().for_each(|begun| begun.is_configured = true))
    }

    fn gather(&self, machine: &mut Machine, backup: &Backup) -> anyhow::Result<()> {
        let gathered = runtime::block_on_local(gather::run(machine, backup.succession.awaited.clone()));
        let objection = gathered.context("the metadata is restored, but the cluster is not whole")?;
        machine.update(|machine| machine.restoring = None)?;
        objection.map_or(Ok(()), |why| Err(anyhow!("{why}. Running this command again outranks that")))
    }
}

fn examine(server: &Server) -> Directory {
    Directory {
        restored_at: history::last_restore(server).restored_at,
        is_half_replaced: Restore::is_interrupted(&server.dir),
    }
}

fn latest(machine: &Machine) -> anyhow::Result<PathBuf> {
    let shelf = Shelf::of(machine)?;
    let newest = shelf.list().pop().map(|(_, file)| file);
    let newest = newest
        .with_context(|| format!("{} has no scheduled backup; name a file", escape_path(&shelf.dir)))?;
    println!("The newest backup is {}.", escape_path(&newest));
    Ok(newest)
}

/// A backup of what this machine's stopped metadata server has. It stays beside the scheduled ones.
fn salvage(machine: &Machine) -> anyhow::Result<PathBuf> {
    let server =
        machine.metadata.as_ref().context("this machine has no metadata server; run this on one that has")?;
    ensure!(
        machine.following != Some(Following::Entering),
        "this machine has set its state aside to follow a restored cluster"
    );
    let file = server.dir.join(format!("survivor-{}.bak", now().seconds));
    backup::write(&machine.client(), &file, Some(&server.dir))?;
    Ok(file)
}
