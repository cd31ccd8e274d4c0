//! Processes map a growing file for a moment each, on an overloaded mount in a cluster that has healed. Others there create,
//! examine and touch it, and take its old sizes late. Any of them may be in another pid namespace. If all are, the mount may
//! also be unable to reach the file. If it extends the file itself, all may use a fenced view, and
//! some of the growth may bypass that.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::Caller;
use super::models::WORD;
use super::process::Process;
use super::syscalls::Path;
use super::views::View;
use super::workloads::files::{filled, words_of};
use crate::sim::world::World;

const APPENDS: u64 = 16;
/// No further one begins after this time.
const GROWING_MS_MAX: u64 = 15_000;
const PAUSE_MS_MAX: u64 = 300;

#[derive(Clone, Copy)]
enum Part {
    Creator,
    /// It gives the file the name that the rest use, and extends it.
    Grower,
    Examiner,
    /// It examines the file, and then waits for a page of another file system until the end.
    Bystander,
    Toucher,
    Mapper,
}

/// A file that is never cut or overwritten.
struct Growing {
    first: Path,
    path: Path,
    /// The path that the rest use, once it exists.
    linked: RefCell<Option<Path>>,
    is_fenced: Cell<bool>,
    /// Those who are in a call on that path.
    users: Cell<u32>,
    is_finished: Cell<bool>,
}

impl World {
    /// Where the kernel zeroes a mapped page, it would also drop what a program has stored there.
    pub(crate) fn demand_whole_mappings(&mut self) -> Result<(), String> {
        let (ids, env) = (self.mount_ids(), self.mounts.env.clone());
        if ids.len() < 2 {
            return Ok(());
        }
        let path = |directory| Path::new(&format!("{directory}-{}/file", self.time));
        let (linked, is_fenced, users, is_finished) = Default::default();
        let file = Rc::new(Growing {
            first: path("made"),
            path: path("mapped"),
            linked,
            is_fenced,
            users,
            is_finished,
        });
        let made = file.clone();
        self.run_program(ids[0], async move |Process { kernel, caller, .. }| {
            for path in [&made.first, &made.path] {
                kernel.mkdir(*caller, &path.directory).await?;
                kernel.fsync_directory(*caller, &path.directory).await?;
            }
            Ok(())
        })?;
        self.host(ids[1]).set_overloaded(true);
        let unseen = env.pick(&[0, 500, 1000]);
        self.host(ids[1]).set_detached(unseen == 1000 && env.chance(300));
        let place = |process: Process| match env.chance(unseen) {
            true => Process { caller: Caller { pid: 0, ..process.caller }, ..process },
            false => process,
        };
        let others = [Part::Examiner, Part::Bystander, Part::Toucher, Part::Mapper]
            .into_iter()
            .filter(|_| env.chance(600));
        for part in [Part::Creator, Part::Mapper].into_iter().chain(others) {
            self.host(ids[1]).spawn(|process| take_part(place(process), file.clone(), part));
        }
        self.step_mount(ids[1])?;
        let growing = ids[usize::from(env.chance(350))];
        file.is_fenced.set(growing == ids[1] && env.chance(400));
        self.host(growing).spawn(|process| take_part(place(process), file.clone(), Part::Grower));
        self.step_mount(growing)?;
        self.wait_for_idle_mounts()?;
        self.host(ids[1]).set_overloaded(false);
        self.host(ids[1]).set_detached(false);
        Ok(())
    }
}

async fn take_part(process: Process, file: Rc<Growing>, part: Part) {
    let (_active, losses) = (process.activate(), process.status.losses());
    while let Err(errno) = file.play(&process, part).await {
        // Such a mount refuses what it cannot make safe.
        let is_refused = errno == Errno::ESTALE && process.kernel.is_detached.get();
        if !is_refused || matches!(part, Part::Creator | Part::Grower) {
            file.is_finished.set(true);
        }
        if !is_refused {
            return process.check_error("a call on a mapped file", errno, losses);
        }
        process.sleep(PAUSE_MS_MAX).await;
    }
}

impl Growing {
    async fn play(&self, process: &Process, part: Part) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        while !self.is_finished.get() {
            let linked = self.linked.borrow().clone().filter(|_| kernel.library.get().is_none());
            match (part, &linked) {
                (Part::Creator, _) => {
                    let file = kernel.create(*caller, &self.first, 0o644).await?;
                    return kernel.checked_close(*caller, file).await;
                }
                (Part::Grower, _) => self.grow(process).await?,
                (_, None) => {}
                (_, Some(path)) => {
                    self.users.update(|users| users + 1);
                    let result = match part {
                        Part::Bystander => self.stand_by(process, path).await,
                        Part::Toucher => kernel.chmod(*caller, path, env.pick(&[0o644, 0o664])).await,
                        Part::Mapper => self.map(process, path).await,
                        _ => kernel.stat(*caller, path).await.map(drop),
                    };
                    self.users.update(|users| users - 1);
                    result?;
                }
            }
            process.sleep(1 + env.below(PAUSE_MS_MAX)).await;
        }
        Ok(())
    }

    async fn stand_by(&self, process: &Process, path: &Path) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        kernel.stat(*caller, path).await?;
        let stalled = async {
            while !self.is_finished.get() {
                process.sleep(PAUSE_MS_MAX).await;
            }
        };
        if env.chance(300) {
            kernel.scheduler.await_page(*caller, stalled).await;
        }
        Ok(())
    }

    async fn grow(&self, process: &Process) -> Result<(), Errno> {
        let Process { kernel, caller, .. } = process;
        match kernel.link(*caller, &self.first, &self.path, |_| ()).await {
            Err(Errno::ENOENT) => return Ok(()),
            linked => linked?,
        }
        if !self.is_fenced.get() || kernel.library.get().is_some() {
            return self.append(process, &self.path).await;
        }
        let view = View::enter(process, &self.path).await?;
        let appended = self.append(process, &view.path).await;
        self.is_finished.set(true);
        while self.users.get() > 0 {
            process.sleep(PAUSE_MS_MAX).await;
        }
        view.leave(process).await;
        appended
    }

    async fn append(&self, process: &Process, path: &Path) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        self.linked.replace(Some(path.clone()));
        let file = kernel.open(*caller, path, libc::O_WRONLY).await?;
        let outside = match path.directory != self.path.directory && env.chance(600) {
            true => Some(kernel.open(*caller, &self.path, libc::O_WRONLY).await),
            false => None,
        };
        let until = env.time.get() + GROWING_MS_MAX;
        let appending = async {
            for index in (0..APPENDS).take_while(|_| env.time.get() < until) {
                let file = match outside.as_ref().filter(|_| env.chance(600)) {
                    Some(outside) => outside.as_ref().map_err(|errno| *errno)?,
                    None => &file,
                };
                if env.chance(250) {
                    kernel.ftruncate(*caller, file, (index + 1) * WORD).await?;
                } else {
                    kernel.write(*caller, file, Some(index * WORD), filled(1, u64::MAX)).await?;
                }
                process.sleep(env.below(PAUSE_MS_MAX)).await;
            }
            kernel.fsync(*caller, &file).await
        };
        let appended = appending.await;
        if let Some(Ok(outside)) = outside {
            kernel.close(*caller, outside).await;
        }
        kernel.close(*caller, file).await;
        self.is_finished.set(true);
        appended
    }

    async fn map(&self, process: &Process, path: &Path) -> Result<(), Errno> {
        let Process { env, kernel, caller, .. } = process;
        let file = kernel.open(*caller, path, libc::O_RDWR).await?;
        let watching = async {
            for _ in 0..=env.below(env.pick(&[2, 2, APPENDS])) {
                if env.chance(500) {
                    kernel.fstat(*caller, &file).await?;
                }
                let page = kernel.take_page(*caller, &file, 0).await?;
                let mapped = file.last_stat().size as usize;
                // A store in the holes. The model writes no page back.
                page.borrow_mut()[..mapped].iter_mut().filter(|byte| **byte == 0).for_each(|byte| *byte = 1);
                let before = words_of(&page.borrow()[..mapped]);
                process.sleep(env.below(PAUSE_MS_MAX)).await;
                let after = words_of(&page.borrow()[..mapped]);
                if after != before {
                    let details = format!("a mapping had {before:x?}, and then {after:x?}");
                    process.fail(Invariant::MappingsKeepTheirBytes, &details);
                }
                env.exercise(Invariant::MappingsKeepTheirBytes, mapped > 0);
            }
            Ok(())
        };
        let watched = watching.await;
        kernel.close(*caller, file).await;
        watched
    }
}
