//! Runs the procedures of the crate `admin`, and shows their events.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::progress::Progress;
use crate::runtime;
use crate::serve::Foreground;
use admin::{Command, ErrorKind, Event, LocalMachine, Mode, Operator, Target};
use protocol::text::escape_path;
use std::cell::RefCell;
use std::io::{IsTerminal as _, Write as _, stdin, stdout};
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Between two lines about what is waited for. A shorter wait gets none.
const WAITING_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a command for the machine in `dir`. If that has started its servers in this process, it returns after a signal.
pub(crate) fn on_machine(command: &Command, dir: &Path, mode: Mode) -> anyhow::Result<ExitCode> {
    let terminal = Rc::<Terminal>::default();
    let mut result = runtime::block_on_local(async {
        Ok(admin::run(command, Target::Machine(dir), mode, terminal.clone()).await)
    })?;
    terminal.end_progress();
    let Some(servers) = terminal.servers.take() else { return Ok(result.map(|()| ExitCode::SUCCESS)?) };
    // The servers of a restored cluster go on, whatever is missing.
    if let Err(error) = &result
        && error.kind() == ErrorKind::Incomplete
    {
        eprintln!("zabfs: {error}");
        result = Ok(());
    }
    servers.go_on(result.map_err(Into::into)).map(|()| ExitCode::SUCCESS)
}

/// Runs a command that needs only a cluster.
pub(crate) async fn on_cluster(command: Command, client: &ClientArguments, mode: Mode) -> anyhow::Result<()> {
    let terminal = Rc::<Terminal>::default();
    let result =
        admin::run(&command, Target::Cluster((*Admin::new(client)?).clone()), mode, terminal.clone()).await;
    terminal.end_progress();
    Ok(result?)
}

/// The machine in `dir`, for a command that reads it.
pub(crate) fn local_machine(dir: &Path) -> anyhow::Result<LocalMachine> {
    Ok(LocalMachine::new(dir, Rc::<Terminal>::default())?)
}

#[derive(Default)]
struct Terminal {
    progress: RefCell<Option<Progress>>,
    /// When the wait began or was last told, and what was told.
    waiting: RefCell<Option<(Instant, String)>>,
    servers: RefCell<Option<Foreground>>,
}

impl Terminal {
    fn end_progress(&self) {
        self.progress.take().into_iter().for_each(Progress::clear);
    }
}

impl Operator for Terminal {
    fn report(&self, event: Event) {
        if !matches!(event, Event::Progress(..)) {
            self.end_progress();
        }
        match event {
            // `join` and `bootstrap` outlive the reader of their output.
            Event::Done(text) => _ = writeln!(stdout(), "{text}"),
            Event::Checked(plan) => println!("The checks pass: {plan}. Nothing was changed."),
            Event::Notice(text) => eprintln!("{text}"),
            Event::Warning(text) | Event::Failure(text) => eprintln!("zabfs: warning: {text}"),
            Event::Progress(left, text) => {
                self.progress.borrow_mut().get_or_insert_with(Progress::new).show(left, &text)
            }
            Event::Waiting(why) => {
                let mut waiting = self.waiting.borrow_mut();
                let (since, told) = waiting.get_or_insert_with(|| (Instant::now(), String::new()));
                if *told != why && since.elapsed() >= WAITING_INTERVAL {
                    eprintln!("waiting: {why}");
                    (*since, *told) = (Instant::now(), why);
                }
            }
        }
    }

    fn accepts_root_disk(&self, path: &Path) -> bool {
        if !stdin().is_terminal() || !stdout().is_terminal() {
            return true;
        }
        print!(
            "{} is on the root file system, so its disk may not be mounted. Use it anyway? [y/N] ",
            escape_path(path)
        );
        let answer = stdout().flush().ok().and_then(|()| stdin().lines().next()?.ok()).unwrap_or_default();
        ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
    }

    fn serve(&self, dir: &Path) {
        self.servers.replace(Some(Foreground::start(dir)));
    }
}

/// The operator of background work, which has only the log.
pub(crate) struct Log;

impl Operator for Log {
    fn report(&self, event: Event) {
        match event {
            Event::Done(text) => tracing::info!("{text}"),
            Event::Warning(text) | Event::Notice(text) => tracing::warn!("{text}"),
            Event::Failure(text) => tracing::error!("{text}"),
            other => tracing::debug!("{other:?}"),
        }
    }
}
