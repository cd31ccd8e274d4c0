//! `zabfs cert rotate-ca`.

use admin::{Command, DEFAULT_DIR, Mode};
use clap::Args;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct RotateCommand {
    /// The directory that 'zabfs bootstrap', 'zabfs join' or 'zabfs init' wrote
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// The directory of 'zabfs cert export-ca': its authority and its certificates are replaced too
    #[arg(long, value_name = "DIR")]
    site: Option<PathBuf>,
    /// The old key is stolen or lost: trust nothing that it has signed. The cluster stops until its servers have the new authority
    #[arg(long)]
    compromised: bool,
    /// Do not wait for these machines or certificates, separated by commas; those without a new certificate have to join again
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    without: Vec<String>,
    /// How long to wait in each step: seconds, or a duration such as 5m; the same command goes on [default: without end]
    #[arg(long, value_name = "SECONDS", value_parser = protocol::units::seconds::<u64>)]
    timeout: Option<u64>,
    /// Only check whether it can be done, name the machines that it would wait for, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl RotateCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let Self { dir, site, compromised, without, timeout, dry_run } = self;
        let command = Command::RotateAuthority {
            site,
            compromised,
            without,
            timeout: timeout.map(Duration::from_secs),
        };
        crate::procedure::on_machine(&command, &dir, if dry_run { Mode::DryRun } else { Mode::Apply })
    }
}
