//! One `zabfs mount`, whose log goes into the mounter's.

use crate::mounts::{self, Device};
use protocol::text::escape_path;
use rustix::process::{Pid, Signal, kill_process};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::{Notify, watch};

/// Between two looks for the new mount.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longer lines of the log are split.
const LINE_BYTES_MAX: u64 = 8 << 10;
/// `zabfs` begins its reason for failing with this.
const LAST_WORDS: &str = "zabfs: ";

pub(super) struct Process {
    pub(super) mountpoint: PathBuf,
    /// Set when its mount has appeared.
    device: OnceLock<Device>,
    is_ending: AtomicBool,
    end: Notify,
    outcome: watch::Sender<Option<Result<(), String>>>,
}

impl Process {
    /// Nothing may be mounted at `mountpoint`.
    pub(super) fn start(mut command: Command, mountpoint: &Path) -> io::Result<Arc<Self>> {
        command.arg("--").arg(mountpoint).stdin(Stdio::null()).stderr(Stdio::piped());
        // A signal for the mounter's group must not end the mount.
        let child = command.process_group(0).spawn()?;
        let process = Arc::new(Self {
            mountpoint: mountpoint.to_owned(),
            device: OnceLock::new(),
            is_ending: AtomicBool::new(false),
            end: Notify::new(),
            outcome: watch::Sender::new(None),
        });
        tokio::spawn(process.clone().supervise(child));
        Ok(process)
    }

    pub(super) fn device(&self) -> Option<Device> {
        self.device.get().copied()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.outcome.borrow().is_some()
    }

    pub(super) fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Relaxed)
    }

    /// Whether somebody has detached its mount. It serves the remaining bind mounts, and ends with the last.
    pub(super) fn is_detached(&self) -> bool {
        !self.is_ending()
            && self
                .device()
                .is_some_and(|own| mounts::zabfs_at(&self.mountpoint).is_ok_and(|top| top != Some(own)))
    }

    /// Tells it to save and commit its work, and to unmount.
    pub(super) fn end(&self) {
        if !self.is_ending.swap(true, Ordering::Relaxed) {
            self.end.notify_one();
        }
    }

    pub(super) async fn ended(&self) -> Result<(), String> {
        let mut outcome = self.outcome.subscribe();
        let outcome = outcome.wait_for(Option::is_some).await.expect("this has the sender");
        outcome.clone().expect("it was waited for")
    }

    /// Waits for the mount. The error is the process's reason for ending.
    pub(super) async fn mounted(&self) -> Result<(), String> {
        while self.device().is_none() && !self.has_ended() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match self.has_ended() {
            true => Err(self.ended().await.err().unwrap_or_else(|| "the mount has ended".into())),
            false => Ok(()),
        }
    }

    async fn supervise(self: Arc<Self>, mut child: Child) {
        let log = tokio::spawn(forward(child.stderr.take().expect("it is piped"), self.mountpoint.clone()));
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                () = self.end.notified() => {
                    let pid = child.id().and_then(|pid| Pid::from_raw(pid as i32));
                    _ = pid.map(|pid| kill_process(pid, Signal::TERM));
                }
                () = tokio::time::sleep(POLL_INTERVAL), if self.device().is_none() => {
                    if let Ok(Some(device)) = mounts::zabfs_at(&self.mountpoint) {
                        _ = self.device.set(device);
                    }
                }
            }
        };
        let last_words =
            tokio::time::timeout(Duration::from_secs(1), log).await.ok().and_then(Result::ok).flatten();
        let outcome = match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => Err(last_words.unwrap_or_else(|| format!("the mount has ended with {status}"))),
            Err(error) => Err(format!("cannot wait for the mount: {error}")),
        };
        tracing::info!(?outcome, "the mount at {} has ended", escape_path(&self.mountpoint));
        self.outcome.send_replace(Some(outcome));
    }
}

/// Copies the log, and returns the reason for a failure.
async fn forward(log: ChildStderr, mountpoint: PathBuf) -> Option<String> {
    let volume = escape_path(Path::new(mountpoint.parent()?.file_name()?)).to_string();
    let (mut log, mut line, mut last_words) = (BufReader::new(log), Vec::new(), None);
    while (&mut log).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await.is_ok_and(|length| length > 0) {
        let text = String::from_utf8_lossy(&line);
        eprintln!("{volume}: {}", text.trim_end());
        if let Some(reason) =
            text.trim_end().strip_prefix(LAST_WORDS).filter(|reason| !reason.starts_with("warning: "))
        {
            last_words = Some(reason.to_owned());
        }
        line.clear();
    }
    last_words
}
