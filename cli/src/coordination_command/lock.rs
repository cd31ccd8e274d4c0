//! `zabfs lock` and `zabfs elect`: a command under a named lock.

use super::child::{self, INTERRUPTED, LOST};
use super::{in_session, name_parser};
use crate::client_arguments::ClientArguments;
use crate::runtime::Termination;
use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use fs_client::meta::MetaClient;
use fs_client::meta::coordination::{LockOptions, NamedLock};
use protocol::coordination::VALUE_BYTES_MAX;
use protocol::meta::LockResource;
use protocol::text::escape;
use protocol::{EntryName, Errno, units};
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// After this, a lock that cannot be released is left to expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct LockCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Take a shared lock
    #[arg(long, short, overrides_with = "exclusive")]
    shared: bool,
    /// Take an exclusive lock, which is the default
    #[arg(long, short = 'x', short_alias = 'e', overrides_with = "shared")]
    exclusive: bool,
    /// Fail instead of waiting
    #[arg(long, short, aliases = ["nb", "nonblocking"])]
    nonblock: bool,
    /// Fail after waiting this long; a bare number is seconds
    #[arg(long, short = 'w', alias = "wait", value_name = "DURATION", value_parser = timeout)]
    timeout: Option<Duration>,
    /// The exit status if the lock is not available
    #[arg(long, short = 'E', value_name = "NUMBER", default_value_t = 1)]
    conflict_exit_code: u8,
    /// Accepted as by flock(1); the command never inherits the lock
    #[arg(long, short = 'o')]
    close: bool,
    /// Report how long it took to get the lock, or why it was not taken
    #[arg(long)]
    verbose: bool,
    /// Run this with sh -c
    #[arg(long = "command", short = 'c', value_name = "SCRIPT", conflicts_with = "command")]
    script: Option<OsString>,
    /// The lock, as in .zabfs/locks
    #[arg(value_parser = name_parser())]
    name: EntryName,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, required_unless_present = "script")]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub(crate) struct ElectCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// What to publish as the leader, such as an address [default: the host name]
    #[arg(long, value_name = "TEXT", requires = "command")]
    value: Option<String>,
    /// The election, as in .zabfs/elections
    #[arg(value_parser = name_parser())]
    name: EntryName,
    /// The command and its arguments
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

fn timeout(text: &str) -> Result<Duration, units::UnitError> {
    units::duration(text, Duration::from_secs(1))
}

impl LockCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let command = self.script.map_or(self.command, |script| vec!["sh".into(), "-c".into(), script]);
        let job = Job {
            name: self.name,
            command,
            is_shared: self.shared,
            timeout: if self.nonblock { Some(Duration::ZERO) } else { self.timeout },
            conflict_status: self.conflict_exit_code,
            is_verbose: self.verbose,
            value: None,
        };
        in_session(&self.client, async |meta| job.run(meta).await).map(ExitCode::from)
    }
}

impl ElectCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let Self { client, value, name, command } = self;
        if command.is_empty() {
            let leader = in_session(&client, async |meta| {
                Ok(meta.lock_report(LockResource::Named(name)).await?.value)
            })?;
            io::stdout().write_all(&leader)?;
            return Ok(if leader.is_empty() { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }
        let value = value.map_or_else(crate::machine::host_name, |value| value.to_string()) + "\n";
        ensure!(value.len() <= VALUE_BYTES_MAX, "--value must be shorter than {VALUE_BYTES_MAX} bytes");
        let value = Some(value.into());
        let job = Job {
            name,
            command,
            is_shared: false,
            timeout: None,
            conflict_status: 1,
            is_verbose: false,
            value,
        };
        in_session(&client, async |meta| job.run(meta).await).map(ExitCode::from)
    }
}

struct Job {
    name: EntryName,
    /// Not empty.
    command: Vec<OsString>,
    is_shared: bool,
    timeout: Option<Duration>,
    conflict_status: u8,
    is_verbose: bool,
    value: Option<Bytes>,
}

impl Job {
    /// Returns the exit status.
    async fn run(&self, meta: &Rc<MetaClient>) -> anyhow::Result<u8> {
        let (mut signals, start, name) = (Termination::catch(), Instant::now(), escape(self.name.as_bytes()));
        let taken = tokio::select! {
            biased;
            () = signals.received() => return Ok(INTERRUPTED),
            taken = self.take(meta) => taken,
        };
        let lock = match taken {
            Ok(lock) => lock,
            Err(Errno::EAGAIN) => {
                if self.is_verbose {
                    eprintln!("zabfs: the lock {name} is held by another process");
                }
                return Ok(self.conflict_status);
            }
            Err(Errno::EROFS) => bail!("a read-only certificate can take only shared locks"),
            Err(Errno::ENOLCK) => bail!("the lock {name} has too many holders and waiters"),
            Err(errno) => bail!("cannot take the lock {name}: {errno}"),
        };
        if self.is_verbose {
            eprintln!(
                "zabfs: got the lock {name} after {:.3} s, with token {}",
                start.elapsed().as_secs_f64(),
                lock.token()
            );
        }
        let status = self.supervise(&lock, &mut signals).await;
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, lock.release()).await;
        status
    }

    async fn take(&self, meta: &Rc<MetaClient>) -> Result<NamedLock, Errno> {
        let mut options = LockOptions::default();
        options.is_shared = self.is_shared;
        options.is_nonblocking = self.timeout == Some(Duration::ZERO);
        options.command =
            Path::new(&self.command[0]).file_name().unwrap_or_default().to_string_lossy().into();
        let taking = NamedLock::take(meta, self.name.clone(), &options);
        match self.timeout.filter(|timeout| !timeout.is_zero()) {
            Some(timeout) => tokio::time::timeout(timeout, taking).await.unwrap_or(Err(Errno::EAGAIN)),
            None => taking.await,
        }
    }

    async fn supervise(&self, lock: &NamedLock, signals: &mut Termination) -> anyhow::Result<u8> {
        let name = escape(self.name.as_bytes());
        let mut lost = std::pin::pin!(lock.lost());
        let publishing = async {
            match &self.value {
                Some(value) => lock.publish(value.clone()).await,
                None => Ok(()),
            }
        };
        // This process may have been stopped since the grant.
        tokio::select! {
            biased;
            () = &mut lost => {
                eprintln!("zabfs: the lock {name} was lost before the command started");
                return Ok(LOST);
            }
            published = publishing => published.context("cannot publish the value")?,
        }
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).env("ZABFS_TOKEN", lock.token().to_string());
        child::supervise(&mut command, lost, signals, &format!("the lock {name}")).await
    }
}
