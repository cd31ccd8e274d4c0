//! One mount follows a file through its page cache while another cuts and extends it, in a cluster that has healed.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use protocol::Errno;

use super::invariant::Invariant;
use super::models::WORD;
use super::process::Process;
use super::syscalls::{File, Path};
use super::workloads::files::{filled, words_of};
use crate::sim::world::World;

const RESIZES: u64 = 24;
const WORDS_MAX: u64 = 12;
const READERS: usize = 2;

/// A file that never holds a zero.
struct Log {
    path: Path,
    /// Its sizes in words, each noted before the call that sets it.
    sizes: RefCell<Vec<u64>>,
    /// The index of the last size whose call has returned.
    settled: Cell<usize>,
    is_finished: Cell<bool>,
    pause_ms: u64,
}

impl World {
    /// The kernel discards a size that an invalidation overtakes, and random calls rarely read at that moment.
    pub(crate) fn demand_exact_ends(&mut self) -> Result<(), String> {
        let ids = self.mount_ids();
        let log = Rc::new(Log {
            path: Path { directory: format!("resized-{}", self.time), name: "log".to_owned() },
            sizes: RefCell::new(vec![WORDS_MAX]),
            settled: Cell::new(0),
            is_finished: Cell::new(false),
            pause_ms: 2 * self.network.weather.delay_max_ms + self.shape.sync_max_ms + 1,
        });
        let made = log.clone();
        self.run_program(ids[0], async move |Process { kernel, caller, .. }| {
            kernel.mkdir(*caller, &made.path.directory).await?;
            let file = kernel.create(*caller, &made.path, 0o644).await?;
            kernel.write(*caller, &file, Some(0), filled(WORDS_MAX, u64::MAX)).await?;
            kernel.close(*caller, file).await;
            kernel.fsync_directory(*caller, &made.path.directory).await
        })?;
        // A descriptor uses the page cache only if the file is at rest when it is opened.
        self.run_until(self.time + 2_500)?;
        for _ in 0..READERS {
            self.host(ids[1]).spawn(|process| take_part(process, log.clone(), libc::O_RDONLY));
        }
        self.step_mount(ids[1])?;
        self.run_until(self.time + 8 * log.pause_ms)?;
        self.host(ids[0]).spawn(|process| take_part(process, log.clone(), libc::O_RDWR));
        self.step_mount(ids[0])?;
        self.wait_for_idle_mounts()
    }
}

async fn take_part(process: Process, log: Rc<Log>, flags: i32) {
    let (Process { kernel, caller, status, .. }, _active) = (&process, process.activate());
    let (losses, writes) = (status.losses(), flags == libc::O_RDWR);
    let work = async {
        let file = kernel.open(*caller, &log.path, flags).await?;
        let result =
            if writes { log.resize(&process, &file).await } else { log.follow(&process, &file).await };
        kernel.close(*caller, file).await;
        result
    };
    let result = work.await;
    log.is_finished.set(true);
    if let Err(errno) = result {
        process.check_error("a call on a resized file", errno, losses);
    }
}

impl Log {
    async fn resize(&self, process: &Process, file: &File) -> Result<(), Errno> {
        let (Process { env, kernel, caller, .. }, mut size) = (process, WORDS_MAX);
        for _ in 0..RESIZES {
            let next =
                if size < WORDS_MAX && (size == 0 || env.chance(650)) { size + 2 } else { size / 4 * 2 };
            self.sizes.borrow_mut().push(next);
            if next > size {
                kernel.write(*caller, file, Some(size * WORD), filled(next - size, u64::MAX)).await?;
            } else {
                kernel.ftruncate(*caller, file, next * WORD).await?;
            }
            size = next;
            self.settled.update(|index| index + 1);
            process.sleep(env.below(env.pick(&[1, self.pause_ms]))).await;
        }
        kernel.fsync(*caller, file).await
    }

    async fn follow(&self, process: &Process, file: &File) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        while !self.is_finished.get() {
            let settled = self.settled.get();
            let words = words_of(&kernel.pread(*caller, file, 0, WORDS_MAX * WORD).await?);
            let sizes = self.sizes.borrow()[settled..].to_vec();
            if words.contains(&0) || sizes.iter().all(|size| *size > words.len() as u64) {
                let details = format!("a read found {words:x?} in a file without zeros of {sizes:?} words");
                process.fail(Invariant::ReadsEndWithTheFile, &details);
            }
            env.exercise(Invariant::ReadsEndWithTheFile, !file.is_direct && sizes.len() > 1);
            process.sleep(1 + env.below(self.pause_ms)).await;
        }
        Ok(())
    }
}
