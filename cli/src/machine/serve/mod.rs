//! `zabfs serve`: runs a machine's servers as child processes, and restarts them.

pub(super) mod locks;
mod plan;
mod supervisor;

use super::{DEFAULT_DIR, Machine, Server, has_systemd, install, naming};
use crate::admin::{Admin, LOOK_EVERY};
use crate::metadata_command::catch_up_of;
use crate::runtime;
use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use protocol::meta::ClusterStatus;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use supervisor::supervise;
use tokio::sync::oneshot;

/// How long new servers may take to serve.
const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(crate) struct ServeCommand {
    /// The directory that 'zabfs bootstrap' or 'zabfs join' wrote
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Only bring the systemd unit that an earlier release has written up to date; nothing is restarted
    #[arg(long)]
    update_unit: bool,
}

impl ServeCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let mut machine = Machine::open(&self.dir)?;
        match self.update_unit {
            true => install::update_unit(&machine)?,
            false => {
                // The upkeep tries again, and logs the cause.
                _ = naming::follow_name(&mut machine);
                supervise(&machine, std::future::pending())?
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Sees to it that a `zabfs serve` of this release runs, which follows changes of `machine.json`. Returns whether one does.
pub(super) fn ensure_running(machine: &Machine) -> anyhow::Result<bool> {
    if locks::is_served(machine) {
        return Ok(true);
    }
    let is_startable = has_systemd() && install::is_unit_for(machine);
    if is_startable {
        install::restart(machine).context("'journalctl -u zabfs' has the servers' log")?;
    }
    Ok(is_startable)
}

/// Starts the servers and runs `setup`. Returns then if they run under systemd, and otherwise after a signal.
pub(super) fn start(
    machine: &Machine,
    foreground: bool,
    setup: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<ExitCode> {
    install::mount_helper(machine);
    if !foreground && has_systemd() {
        install::service(machine)
            .and_then(|()| setup())
            .context("'journalctl -u zabfs' has the servers' log")?;
        return Ok(ExitCode::SUCCESS);
    }
    let (stop, stopped) = oneshot::channel::<()>();
    let is_setting_up = Arc::new(AtomicBool::new(true));
    let supervisor = std::thread::spawn({
        let (machine, is_setting_up) = (machine.clone(), is_setting_up.clone());
        move || {
            let result = supervise(&machine, async { drop(stopped.await) });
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
    let result = setup();
    is_setting_up.store(false, Ordering::Relaxed);
    match &result {
        Ok(()) => {
            println!("\nThe servers run until this command is stopped. 'zabfs serve' starts them again.")
        }
        Err(_) => _ = stop.send(()),
    }
    let supervised = supervisor.join().map_err(|_| anyhow!("the supervisor has failed"))?;
    result.and(supervised).map(|()| ExitCode::SUCCESS)
}

/// Until the leader says that this machine's servers take part, at their addresses. Missing disks are not waited for.
pub(super) fn wait_until_serving(machine: &Machine) -> anyhow::Result<ClusterStatus> {
    let missing = |status: &ClusterStatus| {
        let follows = |own: &Server| {
            let is_in_sync = |role: &str| ["leader", "follower", "observer"].contains(&role);
            status.metadata.iter().any(|server| server.id.0 == own.id && is_in_sync(&server.role))
        };
        let is_up = |own: &Server| {
            status
                .data
                .iter()
                .any(|server| server.id.0 == own.id && server.up && server.address == own.listen)
        };
        match () {
            () if status.leader != Some(status.answered_by) => Some("no metadata server leads"),
            () if !machine.metadata.iter().all(follows) => {
                Some("the leader does not reach this metadata server")
            }
            () if !machine.disks().filter(|disk| disk.is_present()).all(is_up) => {
                Some("a data server has not registered")
            }
            () => None,
        }
    };
    runtime::block_on_local(async {
        let (admin, mut deadline) = (Admin::new(&machine.client())?, Instant::now() + START_TIMEOUT);
        let mut progress = crate::progress::Progress::on_stderr();
        loop {
            let why = match admin.status().await {
                Ok(status) => match missing(&status) {
                    None => {
                        progress.clear();
                        return Ok(status);
                    }
                    Some(why) => {
                        let own = machine.metadata.as_ref();
                        if let Some(text) = own.and_then(|own| catch_up_of(status.warnings, own.id)) {
                            progress.show(1, &text);
                            deadline = Instant::now() + START_TIMEOUT;
                        }
                        why.to_owned()
                    }
                },
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                bail!(
                    "after {} s, {why}; check that UDP passes between the machines",
                    START_TIMEOUT.as_secs()
                );
            }
            tokio::time::sleep(LOOK_EVERY * 2).await;
        }
    })
}
