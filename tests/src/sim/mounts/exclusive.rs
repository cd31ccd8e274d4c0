//! An exclusive mount falls silent while it writes, and another may take its place.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use protocol::Errno;

use super::invariant::Invariant;
use super::process::Process;
use super::syscalls::Path;
use crate::sim::world::World;

/// Beyond a session's timeout, it has surely passed.
const MARGIN_MS: u64 = 2_000;
/// The holder goes on for so long after its silence, which is longer than a stopped mount waits to be resumed.
const RETURN_MS: u64 = 14_000;

/// What the first holder's program has done.
#[derive(Default)]
struct Writer {
    rounds: Cell<u64>,
    error: Cell<Option<Errno>>,
}

impl World {
    /// Both mounts start again afterwards.
    pub(crate) fn demand_exclusive_mounts(&mut self) -> Result<(), String> {
        let (ids, first) = (self.mount_ids(), self.rng.below(2) as usize);
        let (holder, rival, writer) = (ids[first], ids[1 - first], Rc::<Writer>::default());
        let path = Path { directory: format!("exclusive-{}", self.time), name: "file".to_owned() };
        let length = if self.mounts.env.has_contents && self.rng.chance(700) { 40_000 } else { 8 };
        self.expect_grant(holder, true)?;
        self.expect_grant(rival, false)?;
        self.host(holder).spawn(|process| write(process, path.clone(), length, writer.clone()));
        self.wait_for_mounts("the holder does not write", |_| {
            writer.rounds.get() > 1 || writer.error.get().is_some()
        })?;
        let (leaders, jitter) = (self.counts.leaders, self.rng.below(300));
        self.run_until(self.time + jitter)?;

        let stale_at = self.time + self.host(holder).session_timeout_ms + MARGIN_MS;
        let until = stale_at + 4_000;
        match self.rng.below(3) {
            0 => self.host(holder).freeze(until),
            1 => self.host(holder).suspend(until),
            _ => self.network.isolate(Some(holder)),
        }
        self.run_until(stale_at)?;
        let is_replaced = self.counts.leaders == leaders && self.rng.chance(700);
        if is_replaced {
            self.expect_grant(rival, true)?;
            let path = path.clone();
            self.run_program(rival, async move |process| put(process, &path, b'r', length).await)?;
        }
        self.run_until(until.max(self.time))?;
        self.network.isolate(None);
        let rounds = writer.rounds.get();
        self.run_until(self.time + RETURN_MS)?;

        let (done, error) = (writer.rounds.get() - rounds, writer.error.get());
        // A sync that the servers confirmed before the silence may return after it.
        if is_replaced && (done > 1 || error.is_none()) {
            return Err(Invariant::ExclusiveMountsExclude.violated(&format!("{done} writes, then {error:?}")));
        }
        if is_replaced {
            self.run_program(rival, async move |process| check(process, &path, length).await)?;
        } else if done == 0 {
            return Err(Invariant::SilenceCostsNoWork.violated(&format!("an exclusive mount got {error:?}")));
        }
        [holder, rival].into_iter().for_each(|id| self.kill_mount(id, self.time + 1));
        [holder, rival].into_iter().try_for_each(|id| self.step_mount(id))?;
        self.wait_for_idle_mounts()
    }

    fn expect_grant(&mut self, mount: u32, is_expected: bool) -> Result<(), String> {
        let is_granted = Rc::new(Cell::new(None));
        self.host(mount).make_exclusive(is_granted.clone());
        self.step_mount(mount)?;
        self.wait_for_mounts("an exclusive mount does not start", |_| is_granted.get().is_some())?;
        match is_granted.get() == Some(is_expected) {
            true => Ok(()),
            false => {
                Err(Invariant::ExclusiveMountsExclude.violated(&format!("mount {mount}: {is_granted:?}")))
            }
        }
    }
}

/// Overwrites the file, and syncs it.
async fn put(process: &Process, path: &Path, byte: u8, length: usize) -> Result<(), Errno> {
    let Process { kernel, caller, .. } = process;
    let file = kernel.open(*caller, path, libc::O_WRONLY).await?;
    let written = async {
        kernel.write(*caller, &file, Some(0), Bytes::from(vec![byte; length])).await?;
        kernel.fsync(*caller, &file).await
    };
    let written = written.await;
    kernel.close(*caller, file).await;
    written
}

/// It ignores errors, as a program may, and ends with its machine.
async fn write(process: Process, path: Path, length: usize, writer: Rc<Writer>) {
    let Process { kernel, caller, .. } = &process;
    let create = async {
        kernel.mkdir(*caller, &path.directory).await?;
        kernel.close(*caller, kernel.create(*caller, &path, 0o644).await?).await;
        kernel.fsync_directory(*caller, &path.directory).await
    };
    writer.error.set(create.await.err());
    loop {
        match put(&process, &path, b'h', length).await {
            Ok(()) => writer.rounds.set(writer.rounds.get() + 1),
            Err(errno) => writer.error.set(Some(errno)),
        }
        process.sleep(200).await;
    }
}

async fn check(process: &Process, path: &Path, length: usize) -> Result<(), Errno> {
    let Process { env, kernel, caller, .. } = process;
    let file = kernel.open(*caller, path, libc::O_RDONLY).await?;
    let bytes = kernel.pread(*caller, &file, 0, length as u64).await;
    kernel.close(*caller, file).await;
    env.exercise(Invariant::ExclusiveMountsExclude, true);
    if bytes? != vec![b'r'; length] {
        process.fail(Invariant::ExclusiveMountsExclude, "its predecessor has written");
    }
    Ok(())
}
