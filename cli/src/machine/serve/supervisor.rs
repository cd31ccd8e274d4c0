//! Keeps a machine's processes in line with its files, and tells systemd how they are.

use super::locks;
use super::plan::{self, Options, Process};
use crate::machine::{Machine, backups, known_settings, shutdown, stores, systemd, upkeep};
use crate::runtime::{self, Termination};
use anyhow::{Context as _, bail, ensure};
use protocol::identity::Role;
use protocol::settings::Values;
use protocol::text::escape_path;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Between the end of a server and its next start.
const RESTART_DELAY: Duration = Duration::from_secs(5);
/// A server that has run for so long has started.
const START_GRACE: Duration = Duration::from_secs(3);
/// A server that takes longer to stop is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two machines that restart their servers for a changed setting.
const RESTART_STAGGER: Duration = Duration::from_secs(4);
/// systemd starts a failed unit again within this time.
const RETRY_WITHIN: Duration = Duration::from_secs(60);

/// Runs the servers until a signal or `stop`, or until the machine has left its cluster.
pub(super) fn supervise(machine: &Machine, stop: impl Future<Output = ()>) -> anyhow::Result<()> {
    let _lock = locks::serve(machine)?;
    let mut supervisor = Supervisor {
        // The path stays that of the program when an upgrade has replaced the file.
        program: std::env::current_exe().context("cannot find this program's own file")?,
        options: Options::from_environment()?,
        settings: known_settings(&machine.dir),
        settings_due: None,
        machine: machine.clone(),
        services: Vec::new(),
    };
    let is_removed = upkeep::start_for_servers(&machine.dir);
    backups::start(&machine.dir);
    runtime::block_on_local(async {
        let (mut termination, mut stop) = (Termination::catch(), std::pin::pin!(stop));
        let (began, mut told) = (Instant::now(), None);
        let result = loop {
            if !supervisor.step() {
                break Ok(());
            }
            let mut problems = supervisor.problems();
            if is_removed.load(Ordering::Relaxed) {
                problems.push(upkeep::REMOVED.to_owned());
            }
            if began.elapsed() >= START_GRACE && told.as_ref() != Some(&problems) {
                if told.is_none()
                    && let Err(error) = supervisor.judge_start(&problems)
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
    program: PathBuf,
    options: Options,
    settings: Values,
    /// When changed settings take effect here.
    settings_due: Option<Instant>,
    machine: Machine,
    services: Vec<Service>,
}

impl Supervisor {
    /// Returns false once the machine has left.
    fn step(&mut self) -> bool {
        match Machine::load(&self.machine.dir) {
            Ok(Some(machine)) => self.machine = machine,
            Ok(None) if !self.machine.has_servers() => return false,
            // A file that is being edited stops nothing.
            Ok(None) | Err(_) => {}
        }
        // A disk that hangs must not stop the loop, so disks are looked at only before a start.
        let is_due = |service: &Service| service.child.is_none() && service.start_at <= Instant::now();
        if (self.services.is_empty() || self.services.iter().any(is_due))
            && let Err(error) = stores::follow_moves(&mut self.machine)
        {
            tracing::warn!("cannot look for disks that have moved: {error:#}");
        }
        self.follow_settings();
        let mut wanted = plan::processes(&self.machine, &self.settings, &self.options);
        if locks::is_paused(&self.machine) {
            wanted.retain(|process| process.role != Role::Metadata);
        }
        self.services.retain_mut(|service| {
            (service.stopping_since.is_none() && wanted.contains(&service.process)) || !service.stop()
        });
        for process in wanted {
            if self.services.iter().all(|service| service.process.name() != process.name()) {
                self.services.push(Service::new(process));
            }
        }
        for service in self.services.iter_mut().filter(|service| service.stopping_since.is_none()) {
            service.keep_running(&self.program, &self.machine);
        }
        true
    }

    /// Machines take turns, in the order of their metadata servers.
    fn follow_settings(&mut self) {
        let settings = known_settings(&self.machine.dir);
        if settings == self.settings {
            self.settings_due = None;
            return;
        }
        let listed = self.machine.cluster_file().map(|file| file.metadata).unwrap_or_default();
        let place =
            self.machine.metadata.as_ref().and_then(|own| listed.iter().position(|one| one.id == own.id));
        let turn = place.map_or_else(
            || listed.len() as u32 + self.machine.disks().next().map_or(0, |disk| disk.id % 8),
            |at| at as u32,
        );
        if *self.settings_due.get_or_insert_with(|| Instant::now() + RESTART_STAGGER * turn) <= Instant::now()
        {
            self.settings = settings;
        }
    }

    fn problems(&self) -> Vec<String> {
        let problem =
            |service: &Service| Some(format!("{} {}", service.process.name(), service.problem.as_ref()?));
        self.services.iter().filter_map(problem).collect()
    }

    /// Under systemd a start fails if any server does. The attempt that follows goes on with the others, so that one dead disk
    /// does not keep the machine down.
    fn judge_start(&self, problems: &[String]) -> anyhow::Result<()> {
        let marker = self.machine.dir.join("locks/failed-start");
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
                && self.services.iter().any(|service| service.process.role == role && service.child.is_some())
            {
                has_leader = shutdown::announce(&self.machine).await;
            }
            loop {
                self.services.retain_mut(|service| service.process.role != role || !service.stop());
                if self.services.iter().all(|service| service.process.role != role) {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL / 10).await;
            }
        }
    }
}

/// One server.
struct Service {
    process: Process,
    /// With the lock of a metadata server's directory.
    child: Option<(Child, Option<File>)>,
    /// When it was started, or will be.
    start_at: Instant,
    stopping_since: Option<Instant>,
    problem: Option<String>,
}

impl Service {
    fn new(process: Process) -> Self {
        Self { process, child: None, start_at: Instant::now(), stopping_since: None, problem: None }
    }

    fn keep_running(&mut self, program: &Path, machine: &Machine) {
        let problem = match &mut self.child {
            Some((child, _)) => child.try_wait().ok().flatten().map(|status| format!("has ended ({status})")),
            None if Instant::now() < self.start_at => None,
            None => self.start(program, machine).err().map(|error| format!("cannot start: {error:#}")),
        };
        if let Some(problem) = problem {
            if self.child.is_some() || self.problem.as_ref() != Some(&problem) {
                tracing::error!(
                    "{} {problem}; it is tried again every {} s",
                    self.process.name(),
                    RESTART_DELAY.as_secs()
                );
            }
            (self.child, self.start_at, self.problem) = (None, Instant::now() + RESTART_DELAY, Some(problem));
        } else if self.child.is_some() && self.start_at.elapsed() >= START_GRACE {
            self.problem = None;
        }
    }

    fn start(&mut self, program: &Path, machine: &Machine) -> anyhow::Result<()> {
        let Process { role, server, arguments, ports, .. } = &self.process;
        let cure = match role {
            Role::Data => format!(
                "'zabfs disk add' if it has moved, and 'zabfs disk replace {}' if it is dead",
                server.id
            ),
            _ => "'zabfs machine rebuild'".to_owned(),
        };
        ensure!(
            server.is_present(),
            "{} is missing; mount its disk, or see {cure}",
            escape_path(&server.identity_dir())
        );
        ensure!(
            protocol::transport::is_own_address(server.listen.ip()),
            "{} is not an address of this machine; see 'zabfs machine set-address'",
            server.listen.ip()
        );
        if let Some(owner) = stores::other_owner(machine, server) {
            bail!(
                "{owner} has taken its disk over; 'zabfs disk add {}' takes it back",
                escape_path(server.mountpoint())
            );
        }
        metadata_server::server::superseded(&server.dir).map_or(Ok(()), |why| Err(anyhow::anyhow!(why)))?;
        let lock = (*role == Role::Metadata).then(|| locks::metadata(machine)).transpose()?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).env_remove(systemd::SOCKET_VARIABLE);
        for (flag, address) in ports {
            match TcpListener::bind(address) {
                Ok(_) => _ = command.arg(format!("{flag}={address}")),
                Err(error) => {
                    tracing::error!("{} starts without {flag} {address}: {error}", self.process.name())
                }
            }
        }
        (self.child, self.start_at) = (Some((command.spawn()?, lock)), Instant::now());
        Ok(())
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
