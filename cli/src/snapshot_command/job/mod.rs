//! `zabfs snapshot run`: a command on a mounted snapshot, whose successes the cluster records as those of a mirror.
//!
//! A named lock keeps two runs of a job apart. Losing it with the session does not stop a run, because the snapshot's hold outlasts
//! that. If another run then deletes the snapshot, reads fail, and so does this run.

mod mount;
mod rules;

use super::catalog::{Catalog, now};
use super::mirror::records::{self, Place};
use crate::client_arguments::ClientArguments;
use crate::coordination_command::child;
use crate::runtime::Termination;
use crate::znode_session::{INTERRUPTED, with_session};
use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use fs_client::meta::coordination::{LockOptions, NamedLock};
use fs_client::snapshot::JobSnapshot;
use futures_util::FutureExt as _;
use mount::{Mount, Mountpoint};
use protocol::EntryName;
use protocol::snapshot::{MirrorChange, Snapshot, State};
use protocol::text::escape;
use rules::Name;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::{Command, ExitCode};
use std::time::Duration;
use tokio::time::timeout;

/// A job's snapshot is mounted below this, under the job's name.
const MOUNTS: &str = "/run/zabfs/jobs";
/// A killed run keeps its lock until its session expires.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// For each step after the command has ended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// For deleting the snapshot after a signal.
const INTERRUPTED_TIMEOUT: Duration = Duration::from_secs(5);
const NO_LEADER: &str = "no metadata leader answers";

#[derive(Debug, Args)]
pub(crate) struct Job {
    /// The directory: on a mount, or from the root of the file system
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// The job's name in the cluster: letters, digits, '.', '_' and '-'
    #[arg(long, value_name = "JOB")]
    name: Name,
    /// Where to mount the snapshot: a missing or empty directory [default: /run/zabfs/jobs/JOB]
    #[arg(long, value_name = "PATH")]
    at: Option<PathBuf>,
    /// From now on, the cluster warns after this time without a success, or 'never' [default: 2d]
    #[arg(long, value_name = "TIME", value_parser = records::parse_limit)]
    late_after: Option<u64>,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// The signals that ask a run to stop. Each is remembered.
struct Interruption {
    signals: Termination,
    has_come: bool,
}

impl Interruption {
    /// Fails if a signal has come, or comes before `work` has ended.
    async fn or<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        ensure!(!self.has_come, INTERRUPTED);
        self.or_again(work).await
    }

    /// Fails if a further signal comes before `work` has ended.
    async fn or_again<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.signals.received() => {
                self.has_come = true;
                Err(anyhow!(INTERRUPTED))
            }
            done = work => done,
        }
    }

    /// Takes note of the signals that came while the command ran.
    fn catch_up(&mut self) {
        self.has_come |= self.signals.received().now_or_never().is_some();
    }
}

struct Run<'a> {
    job: &'a Job,
    catalog: &'a Catalog,
    arguments: &'a ClientArguments,
    snapshot_name: String,
}

impl Job {
    pub(super) fn run(&self, arguments: &ClientArguments) -> Result<ExitCode> {
        // cron mails whatever a job prints.
        crate::logging::only_warnings_by_default();
        with_session(arguments.resolve(&["admin", "client"])?, async |znodes, endpoint| {
            let (catalog, snapshot_name) =
                (Catalog::new(znodes, endpoint), self.name.snapshot_prefix() + &now());
            Run { job: self, catalog: &catalog, arguments, snapshot_name }.run().await.map(ExitCode::from)
        })
    }
}

impl Run<'_> {
    /// Returns the exit status. The lock ends with the session.
    async fn run(&self) -> Result<u8> {
        let mut interruption = Interruption { signals: Termination::catch(), has_come: false };
        let (_lock, mountpoint) = interruption.or(self.prepare()).await?;
        let status = self.execute(&mountpoint.path, &mut interruption).await;
        let limit = if interruption.has_come { INTERRUPTED_TIMEOUT } else { FINISH_TIMEOUT };
        let delete = within(limit, self.delete(|name| name == self.snapshot_name.as_bytes()));
        if let Err(error) = interruption.or_again(delete).await {
            eprintln!(
                "zabfs: warning: snapshot {} may stay until the next run: {error:#}",
                self.snapshot_name
            );
        }
        status
    }

    /// Checks all that can be checked, and removes what earlier runs have left.
    async fn prepare(&self) -> Result<(NamedLock, Mountpoint)> {
        let (Job { name, at, late_after, .. }, catalog) = (self.job, self.catalog);
        ensure!(catalog.meta.is_administrator(), "only administrators run jobs on snapshots");
        let (path, directory) =
            crate::tree_command::path::directory(&catalog.meta, &self.job.directory).await?;
        let mountpoint = std::path::absolute(at.clone().unwrap_or(Path::new(MOUNTS).join(name.to_string())))?;
        mount::clear(&mountpoint)?;
        let (lock, place) = (self.lock().await?, Place::of_job(name));
        rules::check_directory(name, place.directory(catalog).await?.as_deref(), &path)?;
        // A job that never succeeds becomes late too.
        place.change(catalog, MirrorChange::Begin { directory, late_after: *late_after }).await?;
        let prefix = name.snapshot_prefix();
        self.delete(|name| name.starts_with(prefix.as_bytes())).await?;
        Ok((lock, Mountpoint::prepare(&mountpoint, at.is_none())?))
    }

    async fn lock(&self) -> Result<NamedLock> {
        let (name, mut options) = (&self.job.name, LockOptions::default());
        options.command = "snapshot-run".into();
        let taking =
            NamedLock::take(&self.catalog.meta, EntryName::new(format!("zabfs-job-{name}"))?, &options);
        let taken = timeout(LOCK_TIMEOUT, taking).await.ok();
        let taken =
            taken.with_context(|| format!("job {name} is running already: 'zabfs locks' shows where"))?;
        taken.with_context(|| format!("cannot take the lock of job {name}"))
    }

    /// Takes the snapshot, runs the command on it, and records a success.
    async fn execute(&self, mountpoint: &Path, interruption: &mut Interruption) -> Result<u8> {
        let (Job { name, directory, .. }, catalog) = (self.job, self.catalog);
        let client = self.arguments.resolve_with_warnings(&["admin", "client"])?.0;
        let snapshot = interruption.or(catalog.take(directory, self.snapshot_name.as_bytes(), true)).await?;
        let shown = JobSnapshot::new(catalog.cluster, &snapshot);
        let mut mount = Mount::start(client, shown.clone(), format!("job:{name}"), mountpoint)?;
        let status = self.supervise(&mut mount, mountpoint, interruption).await;
        let ended = within(FINISH_TIMEOUT, mount.end()).await.context("the snapshot's mount has failed");
        interruption.catch_up();
        let Some(status) = status? else {
            return ended.and(Err(anyhow!("the snapshot's mount was removed before the command started")));
        };
        if status != 0 {
            eprintln!("zabfs: job {name} has failed with status {status}");
            return Ok(status);
        }
        let record = async {
            if let Some(failure) = shown.failure() {
                anyhow::bail!("it could not read all of {}: {failure}", escape(&snapshot.path));
            }
            ended?;
            within(FINISH_TIMEOUT, self.record_success(&snapshot)).await
        };
        interruption.or(record).await.context("the command has exited with 0, but no success is recorded")?;
        Ok(0)
    }

    /// Returns the command's exit status, or `None` if there is no mount.
    async fn supervise(
        &self,
        mount: &mut Mount,
        mountpoint: &Path,
        interruption: &mut Interruption,
    ) -> Result<Option<u8>> {
        // A listener of its own, so that `interruption` sees the same signals.
        let mut signals = Termination::catch();
        if !interruption.or(mount.ready().map(Ok)).await? {
            return Ok(None);
        }
        let mut command = Command::new(&self.job.command[0]);
        command.args(&self.job.command[1..]).env("ZABFS_SNAPSHOT", mountpoint);
        let status =
            child::supervise(&mut command, pin!(mount.lost()), &mut signals, "the snapshot's mount").await?;
        if status == 0 && !mount.is_present() {
            eprintln!("zabfs: the snapshot's mount was lost while the command ran");
            return Ok(Some(child::LOST));
        }
        Ok(Some(status))
    }

    async fn record_success(&self, snapshot: &Snapshot) -> Result<()> {
        let is_intact =
            |found: &Snapshot| found.id == snapshot.id && found.state == State::Ready && !found.is_suspect;
        ensure!(
            self.catalog.all().await?.iter().any(is_intact),
            "its snapshot was deleted meanwhile, or the cluster was restored or salvaged"
        );
        let place = Place::of_job(&self.job.name);
        // The record may have been forgotten meanwhile.
        let begin = MirrorChange::Begin { directory: snapshot.directory, late_after: self.job.late_after };
        place.change(self.catalog, begin).await?;
        place.change(self.catalog, MirrorChange::Succeed).await
    }

    /// Deletes the snapshots with matching names. One that another holder keeps is left to a later run.
    async fn delete(&self, matches: impl Fn(&[u8]) -> bool) -> Result<()> {
        let catalog = self.catalog;
        for snapshot in catalog.all().await?.iter().filter(|snapshot| matches(snapshot.name.as_bytes())) {
            let deleted = match snapshot.state {
                State::Ready => {
                    catalog.set_held(snapshot, false).await.and(catalog.delete(snapshot, false).await)
                }
                State::Pending => catalog.delete(snapshot, true).await,
                _ => Ok(()),
            };
            if let Err(error) = deleted {
                eprintln!("zabfs: warning: {error:#}");
            }
        }
        Ok(())
    }
}

async fn within(limit: Duration, work: impl Future<Output = Result<()>>) -> Result<()> {
    timeout(limit, work).await.ok().context(NO_LEADER)?
}
