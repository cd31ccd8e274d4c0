//! Workers on all mounts claim jobs by renaming them, in a cluster that has healed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::Caller;
use super::process::Process;
use super::syscalls::Path;
use crate::sim::world::World;

const JOBS: u64 = 12;
/// Longer than any timeout of the kernel.
const STALL_MS: u64 = 4_000;

/// The mount that has claimed each job.
type Claims = Rc<RefCell<BTreeMap<u64, u32>>>;

fn path(directory: &str, state: &str, job: u64) -> Path {
    Path { directory: directory.to_owned(), name: format!("{state}-{job}") }
}

impl World {
    /// The kernel looks up the two names of a rename one after the other, and random calls rarely put the same rename of
    /// another mount in between.
    pub(crate) fn demand_single_claims(&mut self) -> Result<(), String> {
        let (ids, claims) = (self.mount_ids(), Claims::default());
        let directory = format!("jobs-{}", self.time);
        let made = directory.clone();
        self.run_program(ids[0], async move |process| post(process, &made, 0..JOBS).await)?;
        let round_trip_ms = 2 * self.network.weather.delay_max_ms + self.shape.sync_max_ms;
        for job in 0..JOBS {
            if job == JOBS / 2 {
                self.claim_beside_a_stall(&directory, job, &claims)?;
                continue;
            }
            for id in &ids {
                let (directory, claims) = (directory.clone(), claims.clone());
                let delay_ms = self.rng.below(2 * round_trip_ms + 1);
                self.host(*id).spawn(|process| claim(process, directory, (job, delay_ms), claims));
                self.step_mount(*id)?;
            }
            self.wait_for_idle_mounts()?;
        }
        Ok(())
    }

    /// One kernel has the job's name cached, and its lookup of the new name is answered after that timeout.
    fn claim_beside_a_stall(&mut self, directory: &str, job: u64, claims: &Claims) -> Result<(), String> {
        let (ids, directory) = (self.mount_ids(), format!("{directory}/alone"));
        let (source, made) = (path(&directory, "new", job), directory.clone());
        self.run_program(ids[0], async move |process| post(process, &made, job..job + 1).await)?;
        // What was changed a moment ago may not be leased.
        self.run_until(self.time + 1_500)?;
        self.run_program(ids[1], async move |process| {
            process.kernel.stat(process.caller, &source).await.map(drop)
        })?;
        let until = self.time + STALL_MS;
        self.host(ids[1]).freeze(until);
        for id in [ids[1], ids[0]] {
            self.host(id).spawn(|process| claim(process, directory.clone(), (job, 0), claims.clone()));
            self.step_mount(id)?;
        }
        self.run_until(until)?;
        self.wait_for_idle_mounts()
    }

    /// A job that another mount has claimed can be opened, although the expiry of its old name and the kernel's retry are held up.
    pub(crate) fn demand_late_retries(&mut self) -> Result<(), String> {
        let ids = self.mount_ids();
        let Some(&opener) = ids[1..].iter().find(|id| !self.host(**id).is_library) else { return Ok(()) };
        let directory = format!("late-jobs-{}", self.time);
        let [source, target] = ["new", "taken"].map(|state| path(&directory, state, 0));
        let (cached, opened) = (source.clone(), target.clone());
        self.run_program(ids[0], async move |process| post(process, &directory, 0..1).await)?;
        self.run_program(opener, async move |process @ Process { kernel, caller, .. }| {
            // The first look recalls the creator's leases.
            kernel.stat(*caller, &cached).await?;
            process.sleep(STALL_MS).await;
            kernel.stat(*caller, &cached).await?;
            let directory = kernel.directory(*caller, &cached.directory, false).await?;
            kernel.scheduler.starved_directory.set(Some(directory.inode.node));
            Ok(())
        })?;
        self.run_program(ids[0], async move |Process { kernel, caller, .. }| {
            kernel.rename(*caller, &source, &target).await?;
            kernel.fsync_directory(*caller, &target.directory).await
        })?;
        self.run_program(opener, async move |process| {
            let result = open_beside_a_lock(process, &opened).await;
            process.kernel.scheduler.starved_directory.set(None);
            result
        })?;
        self.wait_for_idle_mounts()
    }
}

/// Another thread takes the directory's lock right after the first lookup.
async fn open_beside_a_lock(process: &Process, path: &Path) -> Result<(), Errno> {
    let Process { kernel, caller, .. } = process;
    let directory = kernel.directory(*caller, &path.directory, false).await?.inode.clone();
    let is_over = Cell::new(false);
    let opening = async {
        let file = kernel.open(*caller, path, libc::O_RDONLY).await;
        is_over.set(true);
        file
    };
    let holding = async {
        while !is_over.get() && !directory.children.borrow().contains_key(&path.name) {
            process.sleep(1).await;
        }
        let _lock = directory.lock.write().await;
        process.sleep(STALL_MS).await;
    };
    let (file, ()) = tokio::join!(biased; opening, holding);
    kernel.close(*caller, file?).await;
    Ok(())
}

async fn post(
    Process { kernel, caller, .. }: &Process,
    directory: &str,
    jobs: Range<u64>,
) -> Result<(), Errno> {
    kernel.mkdir(*caller, directory).await?;
    for job in jobs {
        let file = kernel.create(*caller, &path(directory, "new", job), 0o644).await?;
        kernel.close(*caller, file).await;
    }
    kernel.fsync_directory(*caller, directory).await
}

async fn claim(process: Process, directory: String, (job, delay_ms): (u64, u64), claims: Claims) {
    let (Process { env, kernel, caller, status }, _active) = (&process, process.activate());
    process.sleep(delay_ms).await;
    let losses = status.losses();
    let caller = Caller { pid: if env.chance(300) { 0 } else { caller.pid }, ..*caller };
    let renamed = kernel.rename(caller, &path(&directory, "new", job), &path(&directory, "taken", job)).await;
    match renamed {
        Ok(_) if status.losses() > losses => {}
        Ok(_) => {
            if let Some(other) = claims.borrow_mut().insert(job, kernel.mount) {
                process.fail(Invariant::RenamesSucceedOnce, &format!("mount {other} has job {job} too"));
            }
        }
        Err(Errno::ENOENT) => env.exercise(Invariant::RenamesSucceedOnce, true),
        Err(_) if status.refuses_name(renamed.map(drop)) => {}
        Err(errno) => process.check_error("a claim", errno, losses),
    }
}
