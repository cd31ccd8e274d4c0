//! Another mount replaces a file whose kernel timeouts outlast its lease, in a cluster that has healed.

use std::cell::Cell;
use std::rc::Rc;

use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::Caller;
use super::process::Process;
use super::scheduler::Stall;
use super::syscalls::Path;
use crate::sim::world::World;

/// Longer than any timeout of the kernel.
const TERM_MS: u64 = 3_200;
const NEW_MODE: u32 = 0o600;

/// A directory with the files `file` and `new`.
#[derive(Default)]
struct Scene {
    directory: String,
    /// The first inode of `file`.
    old: Cell<u64>,
    /// The kernel has been given the timeouts.
    is_lent: Cell<bool>,
    /// Whether the other mount's changes have all returned and are durable.
    is_replaced: Cell<Option<bool>>,
}

impl Scene {
    fn path(&self, name: &str) -> Path {
        Path { directory: self.directory.clone(), name: name.to_owned() }
    }
}

impl World {
    pub(crate) fn demand_revoked_timeouts(&mut self) -> Result<(), String> {
        let ids = self.mount_ids();
        let Some(&reader) = ids[1..].iter().find(|id| !self.host(**id).is_library) else { return Ok(()) };
        let scene = Rc::new(Scene { directory: format!("late-{}", self.time), ..Scene::default() });
        let (made, replaced) = (scene.clone(), scene.clone());
        self.run_program(ids[0], async move |process| create(process, &made).await)?;
        let (is_starved, shared) = (self.rng.chance(700), scene.clone());
        self.host(reader).spawn(|process| async move {
            let (_active, losses) = (process.activate(), process.status.losses());
            let used =
                if is_starved { starve(&process, &shared).await } else { rename(&process, &shared).await };
            used.unwrap_or_else(|errno| process.check_error("a call beside a replacement", errno, losses));
            shared.is_lent.set(true);
        });
        self.step_mount(reader)?;
        let end = self.time + crate::sim::rounds::HEALING_MS;
        while !scene.is_lent.get() && self.time < end {
            self.run_until(self.time + 1)?;
        }
        if !is_starved {
            let until = self.time + 2 * TERM_MS;
            self.host(reader).suspend(until);
        }
        self.run_program(ids[0], async move |process| {
            let result = replace(process, &replaced).await;
            replaced.is_replaced.set(Some(result.is_ok()));
            result
        })?;
        self.wait_for_idle_mounts()
    }
}

async fn create(Process { kernel, caller, .. }: &Process, scene: &Scene) -> Result<(), Errno> {
    kernel.mkdir(*caller, &scene.directory).await?;
    for name in ["new", "file"] {
        let file = kernel.create(*caller, &scene.path(name), 0o644).await?;
        scene.old.set(file.last_stat().inode);
        kernel.close(*caller, file).await;
    }
    kernel.fsync_directory(*caller, &scene.directory).await
}

/// The old file keeps a name, so that a stale one finds it.
async fn replace(Process { kernel, caller, .. }: &Process, scene: &Scene) -> Result<(), Errno> {
    kernel.rename(*caller, &scene.path("file"), &scene.path("old")).await?;
    kernel.chmod(*caller, &scene.path("old"), NEW_MODE).await?;
    kernel.rename(*caller, &scene.path("new"), &scene.path("file")).await?;
    kernel.fsync_directory(*caller, &scene.directory).await
}

/// Recalls the creator's leases, and waits until the files can be leased again.
async fn visit(process: &Process, scene: &Scene) -> Result<(), Errno> {
    process.kernel.stat(process.caller, &scene.path("file")).await?;
    process.sleep(TERM_MS).await;
    Ok(())
}

async fn await_replacement(process: &Process, scene: &Scene) -> bool {
    scene.is_lent.set(true);
    while scene.is_replaced.get().is_none() {
        process.sleep(10).await;
    }
    scene.is_replaced.get() == Some(true)
}

/// Another thread stalls in a first lookup, or in the check of a known name.
async fn starve(process: &Process, scene: &Rc<Scene>) -> Result<(), Errno> {
    let Process { env, kernel, caller, .. } = process;
    visit(process, scene).await?;
    if env.chance(300) {
        kernel
            .root
            .children
            .borrow()
            .get(&scene.directory)
            .inspect(|dentry| drop(dentry.inode.children.take()));
    }
    let stall =
        env.pick(&[Stall::Starved, Stall::Starved, Stall::Unseen, Stall::Blocked, Stall::BlockedElsewhere]);
    let pid = if stall == Stall::Unseen { 0 } else { env.fresh_value() as u32 };
    // That disk answers when this function has returned.
    let (_hung_disk, disk_answer) = tokio::sync::oneshot::channel::<()>();
    let (starved, has_run) = (Caller { pid, uid: 0, gid: 0 }, Rc::new(Cell::new(false)));
    let borrower = (starved.pid, scene.old.get());
    kernel.scheduler.borrowers.borrow_mut().insert(borrower, (stall, 400 + env.below(2 * TERM_MS)));
    let (machine, path, ran) = (kernel.clone(), scene.path("file"), has_run.clone());
    kernel.executor.spawn(async move {
        let _ = machine.stat(starved, &path).await;
        ran.set(true);
        if stall == Stall::BlockedElsewhere {
            let _ = machine.scheduler.await_page(starved, disk_answer).await;
        }
    });
    while kernel.scheduler.borrowers.borrow().contains_key(&borrower) && !has_run.get() {
        process.sleep(1).await;
    }
    let was_starved = kernel.scheduler.borrowers.borrow_mut().remove(&borrower).is_none();
    let inode = kernel.inode(scene.old.get());
    let is_replaced = await_replacement(process, scene).await;
    while !has_run.get() {
        process.sleep(1).await;
    }
    env.exercise(Invariant::LateTimeoutsAreRevoked, is_replaced && was_starved);
    // What `fstat` would show.
    let cached =
        inode.filter(|inode| kernel.is_valid(&inode.expires)).map(|inode| inode.stat.get().mode & 0o777);
    let found = kernel.stat(*caller, &scene.path("file")).await?.inode;
    if is_replaced && (found == scene.old.get() || cached.is_some_and(|mode| mode != NEW_MODE)) {
        let details =
            format!("the name has inode {found}; inode {} has the mode {cached:?}", scene.old.get());
        process.fail(Invariant::LateTimeoutsAreRevoked, &details);
    }
    Ok(())
}

/// The rename takes its source from the kernel's cache, before the mount has noticed the suspension.
async fn rename(process: &Process, scene: &Scene) -> Result<(), Errno> {
    let Process { env, kernel, caller, .. } = process;
    visit(process, scene).await?;
    kernel.stat(*caller, &scene.path("file")).await?;
    if !await_replacement(process, scene).await {
        return Ok(());
    }
    let is_cached = kernel.peek(&scene.directory, Some("file")).is_some_and(|cached| cached.has_name);
    kernel.rename(*caller, &scene.path("file"), &scene.path("moved")).await?;
    env.exercise(Invariant::RenamesCarryNoStaleName, is_cached);
    if kernel.stat(*caller, &scene.path("moved")).await?.inode == scene.old.get() {
        process.fail(
            Invariant::RenamesCarryNoStaleName,
            "its target shows the file that had the source's name before",
        );
    }
    Ok(())
}
