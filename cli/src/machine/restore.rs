//! `zabfs machine restore`.

use super::flags::{DryRun, MachineFlags};
use admin::{Command, Mode, Source};
use anyhow::ensure;
use clap::{ArgGroup, Args};
use protocol::transport::Host;
use std::path::PathBuf;
use std::process::ExitCode;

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
    /// The file with the private key of an encrypted backup
    #[arg(long, value_name = "FILE", conflicts_with_all = ["follow", "cancel", "survivor"])]
    key: Option<PathBuf>,
    #[command(flatten)]
    dry: DryRun,
    #[command(flatten)]
    flags: MachineFlags,
}

impl RestoreCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let (site, force, mode) = (self.flags.site(), self.force, self.dry.mode());
        if self.cancel || self.follow.is_some() {
            ensure!(
                site.disks.is_empty() && !site.foreground,
                "this machine is set up already; see 'zabfs disk add' and 'zabfs serve'"
            );
            ensure!(mode == Mode::Apply, "--dry-run is for the machine that restores");
        }
        let keys = crate::metadata_backup_command::load_keys(self.key.as_deref())?;
        let source =
            self.file.map_or(if self.latest { Source::Latest } else { Source::Survivor }, Source::File);
        let command = match self.follow {
            Some(host) => Command::Follow { host, force },
            None if self.cancel => Command::CancelFollow,
            None => Command::Restore { site, source, lost: self.lost, force, keys },
        };
        crate::procedure::on_machine(&command, &self.flags.dir, mode)
    }
}
