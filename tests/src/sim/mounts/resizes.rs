//! One mount follows a file through its page cache while it or another cuts and extends it, in a cluster that has healed.
//! Often the first is overloaded, and has processes that write to the file, examine it and send it. Some of those may be in
//! another pid namespace.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::Caller;
use super::models::WORD;
use super::process::Process;
use super::syscalls::{File, Path};
use super::workloads::files::{filled, words_of};
use crate::sim::world::World;

const RESIZES: u64 = 40;
/// No further one begins after this time. On a slow network each waits long for the other writers.
const RESIZING_MS_MAX: u64 = 30_000;
const WORDS_MAX: u64 = 12;
/// Sometimes the file rests for so long, while starved readers catch up.
const REST_MS_MAX: u64 = 500;
const READERS: usize = 2;
const WRITES_MAX: u64 = 48;

#[derive(Clone, Copy)]
enum Part {
    Resizer,
    /// One on each mount empties the file, and appends to it.
    Emptier,
    Reader,
    Appender,
    Overwriter,
    Examiner,
    /// It changes the mode, and the kernel takes the size with that.
    Toucher,
    /// It uses `sendfile`, from a new thread each time.
    Sender,
}

/// A file that never holds a zero.
struct Log {
    path: Path,
    /// Its sizes in words without the other writers, each noted before the call that sets it.
    sizes: RefCell<Vec<u64>>,
    /// The index of the last size whose call has returned.
    settled: Cell<usize>,
    is_finished: Cell<bool>,
    pause_ms: u64,
    /// The mount cannot see some of those who change the size.
    has_unseen: Cell<bool>,
    /// Another mount cuts the file while the reader's resizes it or has `write_through`, so a read may have to be repeated
    /// (CACHING.md).
    is_cut_beside_resizes: Cell<bool>,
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
            has_unseen: Cell::new(false),
            is_cut_beside_resizes: Cell::new(false),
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
        let env = self.mounts.env.clone();
        let mut part = env.pick(&[Part::Reader, Part::Reader, Part::Reader, Part::Sender]);
        for _ in 0..READERS {
            self.host(ids[1]).spawn(|process| take_part(process, log.clone(), part));
            part = env.pick(&[part, part, part, Part::Sender]);
        }
        self.step_mount(ids[1])?;
        self.run_until(self.time + 8 * log.pause_ms)?;
        self.host(ids[1]).set_overloaded(env.chance(750));
        log.has_unseen.set(env.chance(350));
        let writes_through = env.chance(250);
        self.host(ids[1]).set_write_through(writes_through);
        let place = |process: Process| match log.has_unseen.get() && env.chance(750) {
            true => Process { caller: Caller { pid: 0, ..process.caller }, ..process },
            false => process,
        };
        let others = [Part::Appender, Part::Overwriter, Part::Examiner, Part::Toucher];
        for part in others.into_iter().filter(|_| env.chance(500)) {
            self.host(ids[1]).spawn(|process| take_part(place(process), log.clone(), part));
        }
        self.step_mount(ids[1])?;
        let resizing = ids[usize::from(env.chance(250))];
        let resizers = match resizing != ids[1] && env.chance(300) {
            true => vec![(ids[1], Part::Emptier), (resizing, Part::Emptier)],
            false => vec![(resizing, Part::Resizer)],
        };
        log.is_cut_beside_resizes.set(writes_through && resizing != ids[1] || resizers.len() > 1);
        for (id, part) in resizers {
            self.host(id).spawn(|process| take_part(place(process), log.clone(), part));
            self.step_mount(id)?;
        }
        self.wait_for_idle_mounts()?;
        self.host(ids[1]).set_overloaded(false);
        self.host(ids[1]).set_write_through(false);
        Ok(())
    }
}

async fn take_part(process: Process, log: Rc<Log>, part: Part) {
    let (Process { kernel, caller, status, .. }, _active) = (&process, process.activate());
    let losses = status.losses();
    let flags = match part {
        Part::Resizer | Part::Overwriter => libc::O_RDWR,
        Part::Appender | Part::Emptier => libc::O_RDWR | libc::O_APPEND,
        _ => libc::O_RDONLY,
    };
    let work = async {
        let file = kernel.open(*caller, &log.path, flags).await?;
        let result = match part {
            Part::Resizer => log.resize(&process, &file).await,
            Part::Emptier => log.empty(&process, &file).await,
            Part::Reader => log.follow(&process, &file).await,
            Part::Appender => log.write(&process, &file, None).await,
            Part::Overwriter => log.write(&process, &file, Some(0)).await,
            Part::Examiner => log.examine(&process).await,
            Part::Toucher => log.touch(&process).await,
            Part::Sender => log.send(&process, &file).await,
        };
        kernel.close(*caller, file).await;
        result
    };
    let result = work.await;
    log.is_finished.set(true);
    if let Err(errno) = result {
        process.check_error("a call on a resized file", errno, losses);
    }
}

/// A cached write gives way to a thread that has a size to take and waits for its page (KERNEL.md).
async fn write_words(process: &Process, file: &File, offset: Option<u64>, words: u64) -> Result<(), Errno> {
    loop {
        match process.kernel.write(process.caller, file, offset, filled(words, u64::MAX)).await {
            Err(Errno::EINTR) if !file.is_direct => process.sleep(1).await,
            written => return written,
        }
    }
}

impl Log {
    async fn resize(&self, process: &Process, file: &File) -> Result<(), Errno> {
        let (Process { env, kernel, caller, .. }, mut size) = (process, WORDS_MAX);
        let until = env.time.get() + RESIZING_MS_MAX;
        for _ in (0..RESIZES).take_while(|_| env.time.get() < until) {
            let next =
                if size < WORDS_MAX && (size == 0 || env.chance(650)) { size + 2 } else { size / 4 * 2 };
            self.sizes.borrow_mut().push(next);
            if next > size {
                write_words(process, file, Some(size * WORD), next - size).await?;
            } else {
                kernel.ftruncate(*caller, file, next * WORD).await?;
            }
            size = next;
            self.settled.update(|index| index + 1);
            process.sleep(env.below(env.pick(&[1, self.pause_ms, REST_MS_MAX]))).await;
        }
        kernel.fsync(*caller, file).await
    }

    async fn empty(&self, process: &Process, file: &File) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        let until = env.time.get() + RESIZING_MS_MAX;
        self.sizes.borrow_mut().push(0);
        for _ in (0..RESIZES / 2).take_while(|_| env.time.get() < until) {
            kernel.ftruncate(*caller, file, 0).await?;
            write_words(process, file, None, WORDS_MAX / 2).await?;
            process.sleep(env.below(4 * self.pause_ms)).await;
        }
        kernel.fsync(*caller, file).await
    }

    async fn write(&self, process: &Process, file: &File, offset: Option<u64>) -> Result<(), Errno> {
        let (Process { env, kernel, caller, .. }, mut writes) = (process, 0);
        while !self.is_finished.get() {
            if writes < WRITES_MAX {
                write_words(process, file, offset, 1).await?;
                writes += 1;
            }
            process.sleep(1 + env.below(self.pause_ms)).await;
        }
        kernel.fsync(*caller, file).await
    }

    async fn examine(&self, process: &Process) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        while !self.is_finished.get() {
            kernel.stat(*caller, &self.path).await?;
            process.sleep(1 + env.below(self.pause_ms)).await;
        }
        Ok(())
    }

    async fn touch(&self, process: &Process) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        while !self.is_finished.get() {
            kernel.chmod(*caller, &self.path, env.pick(&[0o644, 0o664])).await?;
            process.sleep(1 + env.below(REST_MS_MAX)).await;
        }
        Ok(())
    }

    async fn send(&self, process: &Process, file: &File) -> Result<(), Errno> {
        let Process { env, kernel, .. } = process;
        let mut caller = process.caller;
        while !self.is_finished.get() {
            // The mount finds a later heir only by its requests (LIMITS.md).
            if !kernel.scheduler.searched.borrow().contains(&file.dentry.inode.node) {
                caller = kernel.hand_over(file);
            } else if env.chance(100) {
                caller = kernel.hand_over(file);
                kernel.ask_attributes(caller, &file.dentry.inode, None).await?;
            }
            if env.chance(300) {
                kernel.fstat(caller, file).await?;
            }
            let words = match kernel.sendfile(caller, file, (WORDS_MAX + WRITES_MAX) * WORD).await {
                Err(Errno::EINTR) => Vec::new(),
                bytes => words_of(&bytes?),
            };
            if words.contains(&0) {
                let details = format!("sendfile found {words:x?} in a file without zeros");
                process.fail(Invariant::ReadsEndWithTheFile, &details);
            }
            process.sleep(1 + env.below(self.pause_ms)).await;
        }
        Ok(())
    }

    async fn follow(&self, process: &Process, file: &File) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        let mut hurried = 0_u32;
        while !self.is_finished.get() {
            let settled = self.settled.get();
            let words = match kernel.pread(*caller, file, 0, (WORDS_MAX + WRITES_MAX) * WORD).await {
                Err(Errno::EINTR) if self.has_unseen.get() || self.is_cut_beside_resizes.get() => {
                    continue;
                }
                bytes => words_of(&bytes?),
            };
            let sizes = self.sizes.borrow()[settled..].to_vec();
            if words.contains(&0) || sizes.iter().all(|size| *size > words.len() as u64) {
                let details = format!("a read found {words:x?} in a file without zeros of {sizes:?} words");
                process.fail(Invariant::ReadsEndWithTheFile, &details);
            }
            env.exercise(Invariant::ReadsEndWithTheFile, !file.is_direct && sizes.len() > 1);
            // A run of reads ends the mount's watch.
            hurried = if hurried == 0 && env.chance(20) { 70 } else { hurried.max(1) - 1 };
            if hurried == 0 {
                process.sleep(1 + env.below(self.pause_ms)).await;
            }
        }
        Ok(())
    }
}
