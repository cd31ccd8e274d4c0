//! `zabfs serve`: runs a machine's servers as child processes, and restarts them.

use super::{CLUSTER_FILE, DEFAULT_DIR, Machine, Server, install, upkeep};
use crate::admin::{Admin, LOOK_EVERY};
use crate::runtime::{self, Termination};
use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use protocol::meta::ClusterStatus;
use protocol::text::escape_path;
use rustix::process::{Pid, Signal, kill_process};
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Between the end of a server and its next start.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// How long new servers may take to serve.
const START_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(crate) struct ServeCommand {
    /// The directory that 'zabfs bootstrap' or 'zabfs join' wrote
    #[arg(long, env = "ZABFS_DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

impl ServeCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let machine = Machine::load(&self.dir)?.with_context(|| {
            format!("{} has no machine.json; run 'zabfs bootstrap' or 'zabfs join'", escape_path(&self.dir))
        })?;
        supervise(&machine, std::future::pending())?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Starts the servers and runs `setup`. Returns then if they run under systemd, and otherwise after a signal.
pub(super) fn start(
    machine: &Machine,
    foreground: bool,
    setup: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<ExitCode> {
    install::mount_helper(machine);
    if !foreground && super::has_systemd() {
        install::service(machine)?;
        setup().context("'journalctl -u zabfs' has the servers' log")?;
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

/// Until the leader says that this machine's servers take part.
pub(super) fn wait_until_serving(machine: &Machine) -> anyhow::Result<ClusterStatus> {
    let missing = |status: &ClusterStatus| {
        let follows = |own: &Server| {
            let is_in_sync = |role: &str| ["leader", "follower", "observer"].contains(&role);
            status.metadata.iter().any(|server| server.id.0 == own.id && is_in_sync(&server.role))
        };
        let is_up = |own: &Server| status.data.iter().any(|server| server.id.0 == own.id && server.up);
        match () {
            () if status.leader != Some(status.answered_by) => Some("no metadata server leads"),
            () if !machine.metadata.iter().all(follows) => {
                Some("the leader does not reach this metadata server")
            }
            () if !machine.data.iter().all(is_up) => Some("the data server has not registered"),
            () => None,
        }
    };
    runtime::block_on_local(async {
        let (admin, deadline) = (Admin::new(&machine.client())?, Instant::now() + START_TIMEOUT);
        loop {
            let why = match admin.status().await {
                Ok(status) => match missing(&status) {
                    None => return Ok(status),
                    Some(why) => why.to_owned(),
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

/// Runs the servers until a signal or `stop`.
fn supervise(machine: &Machine, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    // The data server stops first, so that it can say so.
    let mut services = Vec::new();
    if let Some(server) = &machine.data {
        let host = format!("--host={}", machine.name);
        services.push(Service::new(machine, "data", server, &[host], "ZABFS_DATA_OPTIONS")?);
    }
    if let Some(server) = &machine.metadata {
        services.push(Service::new(machine, "metadata", server, &[], "ZABFS_METADATA_OPTIONS")?);
    }
    upkeep::start(&machine.dir, upkeep::SERVER_INTERVAL);
    runtime::block_on_local(async {
        let (mut termination, mut stop) = (Termination::catch(), std::pin::pin!(stop));
        loop {
            services.iter_mut().for_each(Service::keep_running);
            tokio::select! {
                biased;
                () = termination.received() => break,
                () = &mut stop => break,
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
        services.iter_mut().for_each(Service::stop);
        Ok(())
    })
}

/// One server.
struct Service {
    name: String,
    command: Command,
    child: Option<Child>,
    start_at: Instant,
}

impl Service {
    /// `variable` names the environment variable with further flags.
    fn new(
        machine: &Machine,
        role: &str,
        server: &Server,
        flags: &[String],
        variable: &str,
    ) -> anyhow::Result<Self> {
        let options = shlex::split(&std::env::var(variable).unwrap_or_default())
            .with_context(|| format!("{variable} has an unclosed quote"))?;
        let mut command =
            Command::new(std::env::current_exe().context("cannot find this program's own file")?);
        command.arg(format!("{role}-server")).stdin(Stdio::null());
        command.args(["--id", &server.id.to_string(), "--listen", &server.listen.to_string()]);
        command.arg("--dir").arg(&server.dir).arg("--cluster").arg(machine.dir.join(CLUSTER_FILE));
        command.args(flags).args(options);
        Ok(Self {
            name: format!("{role} server {}", server.id),
            command,
            child: None,
            start_at: Instant::now(),
        })
    }

    fn keep_running(&mut self) {
        let problem = match &mut self.child {
            Some(child) => child.try_wait().ok().flatten().map(|status| format!("has ended ({status})")),
            None if Instant::now() < self.start_at => None,
            None => self
                .command
                .spawn()
                .map(|child| self.child = Some(child))
                .err()
                .map(|error| format!("cannot start: {error}")),
        };
        if let Some(problem) = problem {
            tracing::error!("{} {problem}; it starts again in {} s", self.name, RESTART_DELAY.as_secs());
            (self.child, self.start_at) = (None, Instant::now() + RESTART_DELAY);
        }
    }

    fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // It may have ended already.
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            let _ = child.wait();
        }
    }
}
