//! The threads that do a machine's upkeep and its scheduled backups.

use crate::procedure::{Log, local_machine};
use crate::runtime;
use admin::{Backups, Upkeep};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use tokio::time::sleep;

/// Why the machine's servers are of no use, as the upkeep has last found.
pub(super) type Problem = Arc<Mutex<Option<&'static str>>>;

fn spawn(dir: &Path, work: impl AsyncFnOnce(PathBuf) -> anyhow::Result<()> + Send + 'static) {
    let dir = dir.to_owned();
    std::thread::spawn(move || {
        runtime::block_on_local(work(dir))
            .inspect_err(|error| tracing::error!("the machine's upkeep has ended: {error:#}"))
    });
}

fn start_upkeep(dir: &Path, serves: bool) -> Problem {
    let problem = Problem::default();
    let shared = problem.clone();
    spawn(dir, async move |dir| {
        let mut upkeep = Upkeep::new(&dir, serves, Rc::new(Log))?;
        loop {
            let pause = upkeep.round().await;
            *shared.lock().expect("nothing panics while the lock is held") = upkeep.problem();
            sleep(pause).await;
        }
    });
    problem
}

/// Does nothing unless `dir` is that of a machine that has joined.
pub(crate) fn start_for_client(dir: &Path) {
    match local_machine(dir).and_then(|machine| Ok(machine.server_dirs()?)) {
        Ok(Some(_)) => drop(start_upkeep(dir, false)),
        Ok(None) => {}
        Err(error) => tracing::warn!("certificates are not renewed: {error:#}"),
    }
}

pub(super) fn start_for_servers(dir: &Path) -> Problem {
    for makes in [true, false] {
        spawn(dir, async move |dir| {
            let mut backups = Backups::new(&dir, Rc::new(Log))?;
            loop {
                sleep(if makes { backups.make() } else { backups.thin() }.await).await;
            }
        });
    }
    start_upkeep(dir, true)
}
