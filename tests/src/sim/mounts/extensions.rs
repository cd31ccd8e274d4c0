//! One mount extends a file. Then another examines it and begins to extend it further, in a cluster that has healed.
//! Each may also change its mode. The second may use a fenced view.

use std::cell::Cell;
use std::rc::Rc;

use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::Caller;
use super::models::WORD;
use super::process::Process;
use super::syscalls::{File, Path};
use super::views::View;
use super::workloads::files::filled;
use crate::sim::world::World;

const ROUNDS: u64 = 4;

/// A file that the two mounts extend in turn, by a word each.
struct Shared {
    path: Path,
    /// The size that the last call which has returned gave it.
    words: Cell<u64>,
    mode: Cell<u32>,
    is_finished: Cell<bool>,
    round_trip_ms: u64,
}

impl World {
    /// Random calls rarely begin an extension between the answer to a `stat` and the moment at which its caller wakes.
    pub(crate) fn demand_current_sizes(&mut self) -> Result<(), String> {
        let ids = self.mount_ids();
        if ids.len() < 2 {
            return Ok(());
        }
        let shared = Rc::new(Shared {
            path: Path::new(&format!("extended-{}/file", self.time)),
            words: Cell::new(0),
            mode: Cell::new(0o644),
            is_finished: Cell::new(false),
            round_trip_ms: 2 * self.network.weather.delay_max_ms + self.shape.sync_max_ms,
        });
        let made = shared.clone();
        self.run_program(ids[0], async move |Process { kernel, caller, .. }| {
            kernel.mkdir(*caller, &made.path.directory).await?;
            kernel.close(*caller, kernel.create(*caller, &made.path, 0o644).await?).await;
            kernel.fsync_directory(*caller, &made.path.directory).await
        })?;
        self.host(ids[1]).set_overloaded(true);
        for (id, parity) in [(ids[0], 1), (ids[1], 0)] {
            self.host(id).spawn(|process| take_part(process, shared.clone(), parity));
            self.step_mount(id)?;
        }
        self.wait_for_idle_mounts()?;
        self.host(ids[1]).set_overloaded(false);
        Ok(())
    }
}

/// It extends the file whenever the number of words has this parity.
async fn take_part(process: Process, shared: Rc<Shared>, parity: u64) {
    let (Process { env, kernel, status, .. }, _active) = (&process, process.activate());
    let losses = status.losses();
    let work = async {
        if parity == 1 || kernel.library.get().is_some() || env.chance(700) {
            return shared.take_turns(&process, &shared.path, parity).await;
        }
        let view = View::enter(&process, &shared.path).await?;
        let result = shared.take_turns(&process, &view.path, parity).await;
        view.leave(&process).await;
        result
    };
    let result = work.await;
    shared.is_finished.set(true);
    if let Err(errno) = result {
        process.check_error("a call on an extended file", errno, losses);
    }
}

impl Shared {
    async fn take_turns(&self, process: &Process, path: &Path, parity: u64) -> Result<(), Errno> {
        let file = process.kernel.open(process.caller, path, libc::O_WRONLY).await?;
        let mut result = Ok(());
        while result.is_ok() && !self.is_finished.get() && self.words.get() <= 2 * ROUNDS {
            match self.words.get() % 2 == parity {
                true => result = self.extend(process, &file).await,
                false => process.sleep(1 + self.round_trip_ms).await,
            }
        }
        process.kernel.close(process.caller, file).await;
        result
    }

    async fn extend(&self, process: &Process, file: &File) -> Result<(), Errno> {
        let (Process { env, kernel, caller, .. }, words) = (process, self.words.get());
        let examiner = Caller { pid: if env.chance(250) { 0 } else { env.fresh_value() as u32 }, ..*caller };
        let extending = async {
            process.sleep(env.below(2 * self.round_trip_ms + 1)).await;
            if env.chance(300) {
                kernel.write(*caller, file, Some(words * WORD), filled(1, u64::MAX)).await?;
            }
            kernel.ftruncate(*caller, file, (words + 1) * WORD).await?;
            kernel.fsync(*caller, file).await
        };
        let examining =
            async { kernel.fstat(examiner, file).await.inspect(|_| self.check_mode(process, file)) };
        let (stat, extended) = tokio::join!(examining, extending);
        let size = stat?.size;
        if size < words * WORD {
            let details = format!("it showed {size} bytes of a file that had {words} words before");
            process.fail(Invariant::StatShowsGrowth, &details);
        }
        env.exercise(Invariant::StatShowsGrowth, words > 0);
        extended?;
        if env.chance(300) {
            self.mode.update(|mode| mode ^ 0o044);
            kernel.chmod(*caller, &self.path, self.mode.get()).await?;
        }
        self.words.set(words + 1);
        Ok(())
    }

    fn check_mode(&self, process: &Process, file: &File) {
        let (kept, set) = (file.last_stat().mode, self.mode.get());
        let has_kernel = process.kernel.library.get().is_none();
        if has_kernel && kept != set {
            process.fail(
                Invariant::AccessFollowsModes,
                &format!("the kernel has the mode {kept:o}, not {set:o}"),
            );
        }
        process.env.exercise(Invariant::AccessFollowsModes, has_kernel && set != 0o644);
    }
}
