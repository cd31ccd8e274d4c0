//! Flags that several commands for a machine share.

use admin::{Command, DEFAULT_DIR, Mode, Site};
use clap::Args;
use protocol::transport::Host;
use std::path::PathBuf;
use std::process::ExitCode;

/// The machine that a command changes: this one.
#[derive(Debug, Args)]
pub(crate) struct Here {
    /// The directory that 'zabfs bootstrap' or 'zabfs join' wrote
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

impl Here {
    pub(super) fn run(&self, command: &Command, mode: Mode) -> anyhow::Result<ExitCode> {
        crate::procedure::on_machine(command, &self.dir, mode)
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DryRun {
    /// Only check whether it can be done, and change nothing
    #[arg(long)]
    dry_run: bool,
}

impl DryRun {
    pub(super) fn mode(self) -> Mode {
        if self.dry_run { Mode::DryRun } else { Mode::Apply }
    }
}

#[derive(Debug, Args)]
pub(super) struct MachineFlags {
    /// Where this machine's configuration and client certificates go
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    pub(super) dir: PathBuf,
    /// Where the metadata server's directory goes
    #[arg(long, value_name = "DIR", default_value = "/var/lib/zabfs")]
    state: PathBuf,
    /// Where a data server's directory goes; repeat it for each disk [default: that of --state]
    #[arg(long, value_name = "DIR")]
    pub(super) disk: Vec<PathBuf>,
    /// This machine's name; replicas go to machines of different names [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// The host name or IP address at which the other machines reach this one; a name is followed to a new address
    /// [default: found out]
    #[arg(long, value_name = "HOST")]
    address: Option<Host>,
    /// The metadata server listens on this UDP port + 1, the data servers from this port + 101 on
    #[arg(long, default_value_t = 7100, value_parser = clap::value_parser!(u16).range(1..=55_000))]
    base_port: u16,
    /// Run the servers here until SIGTERM or SIGINT, instead of under systemd
    #[arg(long, short)]
    pub(super) foreground: bool,
}

impl MachineFlags {
    pub(super) fn site(&self) -> Site {
        Site {
            state: self.state.clone(),
            disks: self.disk.clone(),
            name: self.name.clone(),
            address: self.address.clone(),
            base_port: self.base_port,
            foreground: self.foreground,
        }
    }
}
