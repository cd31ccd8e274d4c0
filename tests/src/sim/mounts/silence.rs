//! What a long silence costs a mount in a cluster that has healed: nothing, unless another mount needs what it has.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use fs_client::fuse::operation::LockKind;
use protocol::Errno;

use super::invariant::Invariant;
use super::process::Process;
use super::syscalls::{File, Path};
use crate::sim::world::{Happening, World};

const CONTENTS: &[u8] = b"written";
/// A session's timeout has surely passed this much later.
const MARGIN_MS: u64 = 2_000;

/// How far the silent mount's program is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Working,
    /// It has a lock, a nameless file and, with `cache=full`, deferred work.
    Ready,
    /// The silence is over, and has cost it nothing.
    Spared,
    /// Another mount took its lock.
    Fenced,
}

impl World {
    pub(crate) fn demand_harmless_silence(&mut self) -> Result<(), String> {
        let ids = self.mount_ids();
        let first = self.rng.below(2) as usize;
        let (silent, other) = (ids[first], ids[1 - first]);
        let (directory, stage) = (format!("silence-{}", self.time), Rc::new(Cell::new(Stage::Working)));
        let lock = Path { directory: directory.clone(), name: "lock".to_owned() };
        self.host(silent).spawn(|process| work(process, directory, stage.clone()));
        let end = self.time + crate::sim::rounds::HEALING_MS;
        while stage.get() == Stage::Working && self.time < end {
            self.run_until(self.time + 1)?;
        }
        let (leaders, stale_at) =
            (self.counts.leaders, self.time + self.host(silent).session_timeout_ms + MARGIN_MS);
        // The silence has to outlast an election.
        let kills_leader = self.rng.chance(300);
        let until = stale_at + if kills_leader { 30_000 } else { 4_000 };
        self.log(|| format!("mount {silent} is silent until {until}"));
        match self.rng.below(3) {
            0 => self.host(silent).freeze(until),
            1 => self.host(silent).suspend(until),
            _ => self.network.isolate(Some(silent)),
        }
        self.run_until(stale_at)?;
        let is_stale = self.counts.leaders == leaders;
        if let Some(leader) = self.leader().filter(|_| kills_leader) {
            self.kill(leader);
            self.schedule_in(1, Happening::Restart { server: leader });
        }
        let is_needed = is_stale && self.rng.chance(300);
        if is_needed {
            self.run_program(other, async move |process| take_lock(process, &lock).await)?;
        }
        self.run_until(until.max(self.time))?;
        self.network.isolate(None);
        stage.set(if is_needed { Stage::Fenced } else { Stage::Spared });
        self.wait_for_idle_mounts()
    }
}

async fn take_lock(process: &Process, path: &Path) -> Result<(), Errno> {
    let Process { env, kernel, caller, .. } = process;
    let file = kernel.open(*caller, path, libc::O_RDONLY).await?;
    env.exercise(Invariant::StaleSessionsYield, true);
    if let Err(errno) = kernel.flock(*caller, &file, LockKind::Write, false).await {
        process.fail(Invariant::StaleSessionsYield, &format!("flock gave {errno:?}"));
    }
    kernel.close(*caller, file).await;
    Ok(())
}

async fn work(process: Process, directory: String, stage: Rc<Cell<Stage>>) {
    let (_active, losses, mut files) = (process.activate(), process.status.losses(), Vec::new());
    let result = outlast(&process, &directory, &stage, &mut files).await;
    if stage.get() != Stage::Fenced {
        process.env.exercise(Invariant::SilenceCostsNoWork, true);
        if result.is_err() || process.status.losses() > losses {
            let lost = process.status.losses() - losses;
            process.fail(Invariant::SilenceCostsNoWork, &format!("{result:?}, and {lost} sessions are lost"));
        }
    }
    for file in files {
        process.kernel.close(process.caller, file).await;
    }
}

async fn outlast(
    process: &Process,
    directory: &str,
    stage: &Cell<Stage>,
    files: &mut Vec<File>,
) -> Result<(), Errno> {
    let Process { kernel, caller, .. } = process;
    let path = |name: &str| Path { directory: directory.to_owned(), name: name.to_owned() };
    kernel.mkdir(*caller, directory).await?;
    for name in ["lock", "nameless", "deferred"] {
        files.push(kernel.create(*caller, &path(name), 0o644).await?);
        kernel.write(*caller, &files[files.len() - 1], Some(0), Bytes::from_static(CONTENTS)).await?;
        match name {
            "lock" => kernel.flock(*caller, &files[0], LockKind::Write, false).await?,
            "nameless" => {
                kernel.unlink(*caller, &path(name)).await?;
                kernel.fsync_directory(*caller, directory).await?;
            }
            _ => {}
        }
    }
    stage.set(Stage::Ready);
    while stage.get() == Stage::Ready {
        process.sleep(500).await;
    }
    for file in files {
        kernel.fsync(*caller, file).await?;
        if kernel.pread(*caller, file, 0, 64).await? != CONTENTS {
            return Err(Errno::ENODATA);
        }
    }
    Ok(())
}
