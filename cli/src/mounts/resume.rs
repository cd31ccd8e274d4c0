//! `zabfs resume`.

use super::Mounted;
use anyhow::{Context as _, bail};
use clap::Args;
use protocol::text::{escape_message, escape_path};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// The mount answers without any server.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct ResumeCommand {
    /// The mountpoint
    mountpoint: PathBuf,
}

impl ResumeCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let mount = Mounted::at(&self.mountpoint)?;
        let shown = escape_path(&mount.path);
        let stop =
            mount.read("errors", PATIENCE).with_context(|| format!("cannot ask the mount on {shown}"))?;
        if stop.is_empty() {
            println!("{shown} is not stopped");
            return Ok(ExitCode::SUCCESS);
        }
        let control = mount.path.join(".zabfs/errors");
        match mount.ask(PATIENCE, move || std::fs::write(control, "resume")) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                bail!("only root and the user who has mounted {shown} may resume it")
            }
            Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
                bail!("{shown} is mounted read-only; run 'mount -o remount,rw' on it first")
            }
            Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {
                bail!(
                    "{shown} was exclusive, and another mount may have its directory now; unmount it, and mount again"
                )
            }
            written => written.with_context(|| format!("cannot resume {shown}"))?,
        }
        println!("{}\n{shown} takes changes again", escape_message(stop.trim_end()));
        Ok(ExitCode::SUCCESS)
    }
}
