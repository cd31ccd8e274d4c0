//! Keeps a machine's processes in line with its files, and tells systemd how they are.

use super::arguments::{self, Options};
use super::background;
use crate::procedure::Log;
use crate::runtime::{self, Termination};
use crate::systemd;
use admin::{Duty, Lock, Supervision};
use anyhow::{Context as _, bail, ensure};
use protocol::identity::Role;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Between the end of a server and its next start.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// A server that has run for so long has started.
const START_GRACE: Duration = Duration::from_secs(3);
/// A server that takes longer to stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// systemd starts a failed unit again within this time.
const RETRY_WITHIN: Duration = Duration::from_secs(60);

/// Runs the servers until a signal or `stop`, or until the machine has left its cluster.
pub(super) fn supervise(dir: &Path, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    runtime::block_on_local(async {
        let mut supervisor = Supervisor {
            launcher: Launcher {
                supervision: Supervision::begin(dir, Rc::new(Log)).await?,
                // The path stays that of the program when an upgrade has replaced the file.
                program: std::env::current_exe().context("cannot find this program's own file")?,
                options: Options::from_environment()?,
            },
            services: Vec::new(),
        };
        let removal = background::start_for_servers(dir);
        let (mut termination, mut stop) = (Termination::catch(), std::pin::pin!(stop));
        let (began, mut told) = (Instant::now(), None);
        let result = loop {
            if !supervisor.step().await {
                break Ok(());
            }
            let mut problems = supervisor.problems();
            problems
                .extend(removal.lock().expect("nothing panics while the lock is held").map(str::to_owned));
            if began.elapsed() >= START_GRACE && told.as_ref() != Some(&problems) {
                if told.is_none()
                    && let Err(error) = supervisor.judge_start(dir, &problems)
                {
                    break Err(error);
                }
                let status =
                    if problems.is_empty() { "all servers run".to_owned() } else { problems.join("; ") };
                systemd::notify(&format!("READY=1\nSTATUS={}", protocol::text::escape_message(&status)));
                told = Some(problems);
            }
            tokio::select! {
                biased;
                () = termination.received() => break Ok(()),
                () = &mut stop => break Ok(()),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        };
        supervisor.stop_all().await;
        result
    })
}

struct Supervisor {
    launcher: Launcher,
    services: Vec<Service>,
}

/// Starts the servers' processes.
struct Launcher {
    supervision: Supervision,
    program: PathBuf,
    options: Options,
}

impl Launcher {
    async fn launch(&self, duty: &Duty) -> anyhow::Result<(Child, Option<Lock>)> {
        let lock = self.supervision.admit(duty).await?;
        let mut command = Command::new(&self.program);
        command.args(self.options.arguments(duty)).stdin(Stdio::null()).env_remove(systemd::SOCKET_VARIABLE);
        // A port that is taken is left out, so that no setting keeps a server from starting.
        for (flag, address) in arguments::ports(duty) {
            match TcpListener::bind(address) {
                Ok(_) => _ = command.arg(format!("{flag}={address}")),
                Err(error) => tracing::error!("{} starts without {flag} {address}: {error}", name(duty)),
            }
        }
        Ok((command.spawn()?, lock))
    }
}

fn name(duty: &Duty) -> String {
    format!("{} server {}", duty.role, duty.id)
}

impl Supervisor {
    /// Returns false once the machine has left.
    async fn step(&mut self) -> bool {
        let is_due = |service: &Service| service.child.is_none() && service.start_at <= Instant::now();
        let is_starting = self.services.is_empty() || self.services.iter().any(is_due);
        let Some(duties) = self.launcher.supervision.duties(is_starting).await else { return false };
        let wanted = Vec::from_iter(duties.into_iter().map(|duty| self.launcher.options.apply(duty)));
        self.services.retain_mut(|service| {
            (service.stopping_since.is_none() && wanted.contains(&service.duty)) || !service.stop()
        });
        for duty in wanted {
            if self.services.iter().all(|service| name(&service.duty) != name(&duty)) {
                self.services.push(Service::new(duty));
            }
        }
        for service in self.services.iter_mut().filter(|service| service.stopping_since.is_none()) {
            service.keep_running(&self.launcher).await;
        }
        true
    }

    fn problems(&self) -> Vec<String> {
        let problem =
            |service: &Service| Some(format!("{} {}", name(&service.duty), service.problem.as_ref()?));
        self.services.iter().filter_map(problem).collect()
    }

    /// Under systemd a start fails if any server does. The attempt that follows goes on with the others, so that one dead disk
    /// does not keep the machine down.
    fn judge_start(&self, dir: &Path, problems: &[String]) -> anyhow::Result<()> {
        let marker = dir.join("locks/failed-start");
        let age =
            std::fs::metadata(&marker).and_then(|file| file.modified()).ok().and_then(|at| at.elapsed().ok());
        _ = std::fs::remove_file(&marker);
        if problems.is_empty() || !systemd::is_watching() {
            return Ok(());
        }
        let runs_any = self.services.iter().any(|service| service.problem.is_none());
        ensure!(runs_any, "{}", problems.join("; "));
        if age.is_none_or(|age| age >= RETRY_WITHIN) && File::create(&marker).is_ok() {
            bail!("{}; the next start goes on with the other servers", problems.join("; "));
        }
        Ok(())
    }

    async fn stop_all(&mut self) {
        let mut has_leader = true;
        for role in [Role::Data, Role::Metadata] {
            // The data servers may take longer to stop than the announcement holds.
            if has_leader
                && self.services.iter().any(|service| service.duty.role == role && service.child.is_some())
            {
                has_leader = self.launcher.supervision.announce_stop().await;
            }
            loop {
                self.services.retain_mut(|service| service.duty.role != role || !service.stop());
                if self.services.iter().all(|service| service.duty.role != role) {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL / 10).await;
            }
        }
    }
}

/// One server.
struct Service {
    duty: Duty,
    /// With the lock of a metadata server's directory.
    child: Option<(Child, Option<Lock>)>,
    /// When it was started, or will be.
    start_at: Instant,
    stopping_since: Option<Instant>,
    problem: Option<String>,
}

impl Service {
    fn new(duty: Duty) -> Self {
        Self { duty, child: None, start_at: Instant::now(), stopping_since: None, problem: None }
    }

    async fn keep_running(&mut self, launcher: &Launcher) {
        let problem = match &mut self.child {
            Some((child, _)) => child.try_wait().ok().flatten().map(|status| format!("has ended ({status})")),
            None if Instant::now() < self.start_at => None,
            None => match launcher.launch(&self.duty).await {
                Ok(child) => {
                    (self.child, self.start_at) = (Some(child), Instant::now());
                    None
                }
                Err(error) => Some(format!("cannot start: {error:#}")),
            },
        };
        if let Some(problem) = problem {
            if self.child.is_some() || self.problem.as_ref() != Some(&problem) {
                tracing::error!(
                    "{} {problem}; it is tried again every {} s",
                    name(&self.duty),
                    RESTART_DELAY.as_secs()
                );
            }
            (self.child, self.start_at, self.problem) = (None, Instant::now() + RESTART_DELAY, Some(problem));
        } else if self.child.is_some() && self.start_at.elapsed() >= START_GRACE {
            self.problem = None;
        }
    }

    /// Returns whether it has ended. It never waits: a server may hang on its disk.
    fn stop(&mut self) -> bool {
        let Some((child, _)) = &mut self.child else { return true };
        if !matches!(child.try_wait(), Ok(None)) {
            return true;
        }
        match self.stopping_since {
            None => _ = kill_process(Pid::from_child(child), Signal::TERM),
            Some(since) if since.elapsed() >= STOP_TIMEOUT => _ = child.kill(),
            Some(_) => {}
        }
        self.stopping_since.get_or_insert_with(Instant::now);
        false
    }
}
