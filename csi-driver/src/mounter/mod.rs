//! The mounter: owns a node's mount processes, so that the node plugin can restart without them.
//!
//! It has no configuration of the cluster and no access to Kubernetes. After SIGTERM it outlasts the pods that use its mounts.

pub(crate) mod address;
pub(crate) mod message;
mod process;

use crate::{mounts, socket};
use address::Address;
use anyhow::{Context as _, ensure};
use clap::Args;
use fs_client::fuse::mountinfo;
use message::{Reply, Request};
use process::Process;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::process::Command;

/// Most mounts of one node.
pub(crate) const MOUNTS_MAX: usize = 1024;
/// Between two looks for unused mounts while the mounter ends.
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The driver's directory on this node, as for the node plugin
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Where mounts save work that they could not commit; it has to be on the node's disk
    #[arg(long, value_name = "DIR", default_value = "/var/lib/zabfs-rescue")]
    rescue_dir: String,
    /// The program that mounts
    #[arg(long, value_name = "PROGRAM", default_value = "zabfs")]
    zabfs: PathBuf,
    /// The UID of its pod, so that it can run beside other mounters [default: it listens on mounter.sock]
    #[arg(long, value_name = "UID")]
    pod_uid: Option<String>,
}

struct Mounter {
    arguments: Arguments,
    processes: Mutex<Vec<Arc<Process>>>,
    is_ending: AtomicBool,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let termination = crate::termination()?;
    ensure!(!arguments.rescue_dir.contains(','), "--rescue-dir cannot have a comma");
    std::fs::create_dir_all(&arguments.dir).context("cannot make the driver's directory")?;
    let address = arguments.pod_uid.as_deref().map(Address::of_pod).unwrap_or_default();
    let dir = &arguments.dir;
    let (socket, lock, mark) = (address.socket(dir), address.lock(dir), address.ending_mark(dir));
    let _lock = socket::lock(&lock)?;
    _ = std::fs::remove_file(&mark);
    let listener = socket::listen(&socket)?;
    let mounter =
        Arc::new(Mounter { arguments, processes: Mutex::default(), is_ending: AtomicBool::new(false) });
    let serving = mounter.clone();
    tokio::spawn(async move {
        loop {
            tokio::spawn(serving.clone().answer(socket::accept(&listener).await));
        }
    });
    termination.await;
    _ = std::fs::write(&mark, "");
    mounter.drain().await;
    _ = std::fs::remove_file(mark);
    if address != Address::default() {
        [socket, lock].iter().for_each(|file| _ = std::fs::remove_file(file));
    }
    Ok(())
}

impl Mounter {
    fn processes(&self) -> MutexGuard<'_, Vec<Arc<Process>>> {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The process that has this mountpoint, or is about to have or to leave it.
    fn owner(&self, mountpoint: &Path) -> Option<Arc<Process>> {
        let last = self.processes().iter().rfind(|process| process.mountpoint == mountpoint).cloned();
        last.filter(|process| !process.is_detached())
    }

    async fn answer(self: Arc<Self>, mut stream: UnixStream) {
        let request = message::receive(&mut stream).await;
        let work = async {
            match request.map_err(|error| format!("the mounter does not know this request: {error}"))? {
                Request::Mount { mountpoint, arguments } => self.mount(&mountpoint, &arguments).await,
                Request::Unmount { mountpoint } => self.unmount(&mountpoint).await,
            }
        };
        let result = tokio::select! {
            result = work => result,
            // The plugin has given up. It finds the process again with its next request.
            _ = stream.read_u8() => return,
        };
        _ = message::send(&mut stream, &result.map_or_else(Reply::Failed, |()| Reply::Done)).await;
    }

    async fn mount(&self, mountpoint: &Path, arguments: &[String]) -> Result<(), String> {
        if let Some(leaving) = self.owner(mountpoint).filter(|process| process.is_ending()) {
            _ = leaving.ended().await;
        }
        if self.is_ending.load(Ordering::Relaxed) {
            return Err("its mounter is terminating, and waits for the pods that use its mounts; delete this volume's other pods on this node".into());
        }
        let process = match self.owner(mountpoint).filter(|process| !process.has_ended()) {
            Some(process) => process,
            None => self.start(mountpoint, arguments).map_err(|error| format!("{error:#}"))?,
        };
        process.mounted().await
    }

    fn start(&self, mountpoint: &Path, arguments: &[String]) -> anyhow::Result<Arc<Process>> {
        let mut processes = self.processes();
        // The outcome of an unmount is kept until the plugin asks again.
        processes.retain(|old| {
            !old.has_ended()
                || (old.is_ending()
                    && old.mountpoint != mountpoint
                    && old.mountpoint.parent().is_some_and(Path::exists))
        });
        ensure!(processes.len() < MOUNTS_MAX, "a node has at most {MOUNTS_MAX} volumes");
        mounts::detach(mountpoint).context("cannot detach a dead mount")?;
        let mut command = Command::new(&self.arguments.zabfs);
        command
            .args(["mount", "--foreground", "-o", &format!("rescue_dir={}", self.arguments.rescue_dir)])
            .args(arguments);
        let process = Process::start(command, mountpoint).context("cannot run zabfs")?;
        processes.push(process.clone());
        Ok(process)
    }

    async fn unmount(&self, mountpoint: &Path) -> Result<(), String> {
        let Some(process) = self.owner(mountpoint) else { return Ok(()) };
        // One that never had a mount has lost nothing.
        let had_mount = process.device().is_some();
        process.end();
        let outcome = process.ended().await;
        self.processes().retain(|other| !Arc::ptr_eq(other, &process));
        if had_mount { outcome } else { Ok(()) }
    }

    /// Ends each mount when no bind mount of it is left. A mount that is told to end cuts its users off.
    async fn drain(&self) {
        self.is_ending.store(true, Ordering::Relaxed);
        tracing::info!("the mounter ends when no pod uses its mounts");
        loop {
            // The plugin may be about to bind a mount that it was just given.
            tokio::time::sleep(DRAIN_INTERVAL).await;
            let running: Vec<_> =
                self.processes().iter().filter(|process| !process.has_ended()).cloned().collect();
            if running.is_empty() {
                return;
            }
            let Ok(all) = mountinfo::all() else { continue };
            for process in running.iter().filter(|process| !process.is_detached()) {
                let is_bind = |mount: &mountinfo::MountInfo| {
                    Some((mount.major, mount.minor)) == process.device()
                        && mount.mountpoint != process.mountpoint
                };
                if !all.iter().any(is_bind) {
                    process.end();
                }
            }
        }
    }
}
