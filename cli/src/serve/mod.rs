//! `zabfs serve`: runs a machine's servers as child processes, and restarts them.

mod arguments;
pub(crate) mod background;
mod supervisor;

use admin::DEFAULT_DIR;
use anyhow::anyhow;
use clap::Args;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use supervisor::supervise;
use tokio::sync::oneshot;

#[derive(Debug, Args)]
pub(crate) struct ServeCommand {
    /// The directory that 'zabfs bootstrap' or 'zabfs join' wrote
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

impl ServeCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        supervise(&self.dir, std::future::pending())?;
        Ok(ExitCode::SUCCESS)
    }
}

/// The servers of a setup that runs without systemd, below this process.
pub(crate) struct Foreground {
    stop: oneshot::Sender<()>,
    is_setting_up: Arc<AtomicBool>,
    supervisor: JoinHandle<anyhow::Result<()>>,
}

impl Foreground {
    pub(crate) fn start(dir: &Path) -> Self {
        let ((stop, stopped), is_setting_up) = (oneshot::channel::<()>(), Arc::new(AtomicBool::new(true)));
        let supervisor = std::thread::spawn({
            let (dir, is_setting_up) = (dir.to_owned(), is_setting_up.clone());
            move || {
                let result = supervise(&dir, async { drop(stopped.await) });
                if is_setting_up.load(Ordering::Relaxed) {
                    let why = result
                        .err()
                        .map_or_else(|| "stopped by a signal".to_owned(), |error| format!("{error:#}"));
                    eprintln!("zabfs: {why}; run this command again to finish the setup");
                    std::process::exit(1);
                }
                result
            }
        });
        Self { stop, is_setting_up, supervisor }
    }

    /// Runs the servers until a signal, or stops them if the `setup` has failed.
    pub(crate) fn go_on(self, setup: anyhow::Result<()>) -> anyhow::Result<()> {
        self.is_setting_up.store(false, Ordering::Relaxed);
        match &setup {
            Ok(()) => {
                println!("\nThe servers run until this command is stopped. 'zabfs serve' starts them again.")
            }
            Err(_) => _ = self.stop.send(()),
        }
        setup.and(self.supervisor.join().map_err(|_| anyhow!("the supervisor has failed"))?)
    }
}
