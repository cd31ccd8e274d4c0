//! The file locks by which commands learn that `zabfs serve` runs, and have it stop the metadata server for a while. They end with
//! their process, so a command that is killed leaves nothing stopped.

use crate::machine::Machine;
use anyhow::{Context as _, bail};
use protocol::text::escape_path;
use std::fs::{File, TryLockError};
use std::time::{Duration, Instant};

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Others hold a lock for a moment to test it.
const TEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A server that does not stop is killed before.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// Held by `zabfs serve`.
const SERVE: &str = "serve";
/// Held by whoever uses the metadata server's directory.
const METADATA: &str = "metadata";
/// Held by a command that wants that.
const PAUSE: &str = "pause";
/// Held by a command that adds a disk.
const DISKS: &str = "disks";

/// `None` if another process has it for all of `timeout`.
fn take(machine: &Machine, name: &str, timeout: Duration) -> anyhow::Result<Option<File>> {
    let (dir, began) = (machine.dir.join("locks"), Instant::now());
    let open = || {
        std::fs::create_dir_all(&dir)
            .and_then(|()| File::options().create(true).append(true).open(dir.join(name)))
    };
    let file = open().with_context(|| format!("cannot write in {}; run this as root", escape_path(&dir)))?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(Some(file)),
            Err(TryLockError::WouldBlock) if began.elapsed() >= timeout => return Ok(None),
            Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_INTERVAL),
            Err(TryLockError::Error(error)) => bail!("cannot lock a file in {}: {error}", escape_path(&dir)),
        }
    }
}

fn is_held(machine: &Machine, name: &str) -> bool {
    let file = File::open(machine.dir.join("locks").join(name));
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

pub(super) fn serve(machine: &Machine) -> anyhow::Result<File> {
    take(machine, SERVE, TEST_TIMEOUT)?
        .with_context(|| format!("another 'zabfs serve' runs for {}", escape_path(&machine.dir)))
}

pub(in crate::machine) fn is_served(machine: &Machine) -> bool {
    is_held(machine, SERVE)
}

pub(super) fn is_paused(machine: &Machine) -> bool {
    is_held(machine, PAUSE)
}

pub(super) fn metadata(machine: &Machine) -> anyhow::Result<File> {
    take(machine, METADATA, Duration::ZERO)?.context("a command uses its directory")
}

/// The metadata server does not run until the result is dropped.
pub(in crate::machine) fn pause(machine: &Machine) -> anyhow::Result<[File; 2]> {
    let pause = take(machine, PAUSE, TEST_TIMEOUT)?.context("another command is restoring this machine")?;
    Ok([take(machine, METADATA, STOP_TIMEOUT)?.context("the metadata server does not stop")?, pause])
}

/// Two commands at once would get the same number and port.
pub(in crate::machine) fn add_disk(machine: &Machine) -> anyhow::Result<File> {
    take(machine, DISKS, STOP_TIMEOUT)?.context("another command is adding a disk")
}
