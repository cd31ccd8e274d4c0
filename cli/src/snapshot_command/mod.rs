//! `zabfs snapshot`.
//!
//! | module | job |
//! |---|---|
//! | `catalog` | finding, taking and deleting snapshots |
//! | `report` | `list`, `schedule`, `diff` and `usage` |
//! | `transfer` | `send`, and the pipe between a cluster and a local directory |
//! | `receive` | `receive` |
//! | `mirror` | `mirror` and `mirrors` |
//! | `job` | `run` |
//! | `restore` | `restore` |
//! | `import` | `import` |

mod catalog;
mod import;
mod job;
mod mirror;
mod receive;
mod report;
mod restore;
mod transfer;

use crate::client_arguments::ClientArguments;
use crate::znode_session::{INTERRUPTED, until_signal, with_session};
use anyhow::{Context as _, Result};
use catalog::Catalog;
use clap::{Args, Subcommand};
use fs_client::client::{CacheMode, Client, Credentials};
use protocol::snapshot::{Holder, Retention};
use protocol::text::escape;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Take a snapshot of a directory tree; it appears as .snap/NAME in each of its directories
    Create(With<Create>),
    /// List snapshots
    #[command(visible_alias = "ls")]
    List(With<List>),
    /// Delete a snapshot; its space comes back in the background
    #[command(visible_alias = "rm")]
    Delete(With<Delete>),
    /// Keep a snapshot: retention spares it, and deleting it takes --force
    Hold(With<Named>),
    /// End the holds of 'hold', of mirrors, and of unfinished restores
    Release(With<Named>),
    /// Take snapshots regularly and keep the newest, or show the schedules
    Schedule(With<Schedule>),
    /// List what was added (+), removed (-), renamed (R) and modified (M) between two snapshots
    Diff(With<Diff>),
    /// Show how much space deleting some snapshots would free
    Usage(With<Usage>),
    /// Put a directory, or a path in it, back as a snapshot has it
    ///
    /// It first checks space, quotas, flags, locks and writers. What it replaces is kept in a new snapshot,
    /// before-restore-TIME. The same command continues an interrupted run.
    Restore(With<restore::Restore>),
    /// Write a snapshot, or its changes since another, to standard output
    Send(With<transfer::Send>),
    /// Apply what 'send' wrote to a local directory; this needs no cluster
    ///
    /// An interrupted directory has .zabfs-incomplete, and the same command goes on where it stopped.
    Receive(receive::Receive),
    /// Take a snapshot, and bring a local directory up to date with it
    Mirror(With<mirror::Mirror>),
    /// Take a snapshot, mount it, and run a command such as a backup program
    ///
    /// The mount is /run/zabfs/jobs/JOB, which ZABFS_SNAPSHOT names too. Its inode numbers are the same in every run. The exit status is
    /// the command's, or 75 if the mount was lost. 'mirrors' lists the last success, and the cluster warns when a job is late.
    Run(With<job::Job>),
    /// List the mirrors and jobs with their last successes
    Mirrors(With<mirror::Mirrors>),
    /// Bring a mirror or a restored backup into this cluster, with its znodes, S3 headers, quotas, pools and flags
    Import(With<import::Import>),
}

/// A command's own arguments, and the cluster.
#[derive(Debug, Args)]
pub(crate) struct With<T: Args> {
    #[command(flatten)]
    own: T,
    #[command(flatten)]
    client: ClientArguments,
}

#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The directory: on a mount, or from the root of the file system
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The snapshot's name, or its id
    name: OsString,
}

#[derive(Debug, Args)]
pub(crate) struct Create {
    /// The directory: on a mount, or from the root of the file system
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The name of the new snapshot
    name: OsString,
    /// As JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only those of this directory [default: all]
    #[arg(value_name = "DIR")]
    directory: Option<PathBuf>,
    /// As JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    #[command(flatten)]
    snapshot: Named,
    /// Also if it is held
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Schedule {
    /// The directory [default: show all schedules]
    #[arg(value_name = "DIR")]
    directory: Option<PathBuf>,
    /// How many of each period: minutely, hourly, daily, weekly, monthly; such as hourly=24,daily=30. 'none' ends the schedule
    #[arg(long, value_name = "COUNTS", requires = "directory")]
    keep: Option<Retention>,
    /// As JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Diff {
    /// The directory
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// A snapshot's name or id
    old: OsString,
    /// Another one
    new: OsString,
    /// As JSON, one object on each line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Usage {
    /// The directory
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// One snapshot, or all from one to another
    #[arg(value_name = "FIRST[..LAST]")]
    snapshots: OsString,
    /// As JSON
    #[arg(long)]
    json: bool,
}

impl SnapshotCommand {
    pub(crate) fn run(self) -> Result<ExitCode> {
        let result = match self {
            Self::Run(command) => return command.own.run(&command.client),
            Self::Create(command) => command.run(Create::run),
            Self::List(command) => command.run(report::list),
            Self::Delete(command) => command.run(Delete::run),
            Self::Hold(command) => command.run(Named::hold),
            Self::Release(command) => command.run(Named::release),
            Self::Mirrors(command) => command.run(mirror::Mirrors::run),
            Self::Schedule(command) => command.run(report::schedule),
            Self::Diff(command) => command.run(report::diff),
            Self::Usage(command) => command.run(report::usage),
            Self::Restore(command) => {
                command.run(async |own, catalog| own.run(catalog, &command.client).await)
            }
            Self::Import(command) => {
                command.run(async |own, catalog| own.run(catalog, &command.client).await)
            }
            Self::Send(command) => command.run(transfer::Send::run),
            Self::Receive(command) => command.run(),
            Self::Mirror(command) => command.run(mirror::Mirror::run),
        };
        match result {
            // As if SIGPIPE had ended it, which would have left the session open.
            Err(error) if crate::fs_command::is_broken_pipe(&error) => {
                Ok(ExitCode::from(128 + libc::SIGPIPE as u8))
            }
            result => result.map(|()| ExitCode::SUCCESS),
        }
    }
}

impl<T: Args> With<T> {
    fn run(&self, body: impl AsyncFnOnce(&T, &Catalog) -> Result<()>) -> Result<()> {
        with_session(self.client.resolve(&["admin", "client"])?, async |znodes, endpoint| {
            until_signal(body(&self.own, &Catalog::new(znodes, endpoint))).await.context(INTERRUPTED)?
        })
    }
}

/// A client of the library that acts as root.
async fn connect(arguments: &ClientArguments, name: &str) -> Result<Client> {
    let builder = Client::builder(arguments.directory().unwrap_or_default()).servers(&arguments.metadata);
    let builder = builder
        .identity(arguments.resolve(&["admin", "client"])?.identity)
        .credentials(Credentials::new(0, 0));
    Ok(builder.cache(CacheMode::Full).name(name).connect().await?)
}

impl Named {
    async fn hold(&self, catalog: &Catalog) -> Result<()> {
        let snapshot = catalog.ready(&self.directory, &self.name).await?;
        catalog.hold(&snapshot, Holder::Administrator, true).await?;
        println!("Snapshot {} is held.", catalog.label(&snapshot));
        Ok(())
    }

    async fn release(&self, catalog: &Catalog) -> Result<()> {
        let snapshot = catalog.find(&self.directory, &self.name).await?;
        catalog.hold(&snapshot, Holder::Administrator, false).await?;
        catalog.set_held(&snapshot, false).await?;
        println!("Released snapshot {}.", catalog.label(&snapshot));
        Ok(())
    }
}

impl Create {
    async fn run(&self, catalog: &Catalog) -> Result<()> {
        let snapshot = catalog.take(&self.directory, self.name.as_encoded_bytes(), false).await?;
        match self.json {
            true => println!("{:#}", report::as_json(&snapshot)),
            false => println!("Took snapshot {} of {}.", catalog.label(&snapshot), escape(&snapshot.path)),
        }
        Ok(())
    }
}

impl Delete {
    async fn run(&self, catalog: &Catalog) -> Result<()> {
        let snapshot = catalog.find(&self.snapshot.directory, &self.snapshot.name).await?;
        catalog.delete(&snapshot, self.force).await?;
        println!("Deleted snapshot {} of {}.", catalog.label(&snapshot), escape(&snapshot.path));
        Ok(())
    }
}
