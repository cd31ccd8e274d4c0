//! One mount changes the mode and the owner of a file or a directory, in a cluster that has healed. On an overloaded one,
//! callers keep using it, perhaps in a fenced view.

use std::cell::Cell;
use std::rc::Rc;

use fs_client::fuse::operation::{SetAttr, TimeOrNow};
use fs_client::fuse::{Operation, Reply};
use protocol::Errno;

use super::invariant::Invariant;
use super::kernel::{Caller, Inode, Kernel};
use super::process::Process;
use super::syscalls::{File, Path};
use super::views::View;
use super::workloads::files::filled;
use crate::sim::world::World;

const ROUNDS: u32 = 6;
const USER: u32 = 1000;

struct Shared {
    path: Path,
    is_directory: bool,
    /// The mode that the overloaded mount has yet to check.
    unchecked: Cell<Option<u32>>,
    /// The user keeps making the file setuid.
    is_contested: Cell<bool>,
    is_finished: Cell<bool>,
    round_trip_ms: u64,
}

impl World {
    pub(crate) fn demand_current_permissions(&mut self) -> Result<(), String> {
        let [changer, user, ..] = self.mount_ids()[..] else { return Ok(()) };
        let round_trip_ms = 1 + 2 * self.network.weather.delay_max_ms + self.shape.sync_max_ms;
        for is_directory in [false, true] {
            let shared = Rc::new(Shared {
                path: Path::new(&format!("protected-{}/file", self.time)),
                is_directory,
                unchecked: Cell::new(None),
                is_contested: Cell::new(false),
                is_finished: Cell::new(false),
                round_trip_ms,
            });
            let made = shared.clone();
            self.run_program(changer, async move |Process { kernel, caller, .. }| {
                kernel.mkdir(*caller, &made.path.directory).await?;
                kernel.close(*caller, kernel.create(*caller, &made.path, 0o644).await?).await;
                kernel.fsync_directory(*caller, &made.path.directory).await
            })?;
            self.host(user).set_overloaded(true);
            for id in [changer, user] {
                self.host(id).spawn(|process| take_part(process, shared.clone(), id == changer));
                self.step_mount(id)?;
            }
            self.wait_for_idle_mounts()?;
            self.host(user).set_overloaded(false);
        }
        self.demand_lasting_revocations((changer, user), round_trip_ms)
    }
}

async fn take_part(process: Process, shared: Rc<Shared>, is_changer: bool) {
    let (Process { env, kernel, status, .. }, _active) = (&process, process.activate());
    let losses = status.losses();
    let work = async {
        if kernel.library.get().is_some() {
            Ok(())
        } else if is_changer {
            shared.change(&process).await
        } else if env.chance(700) {
            shared.keep_using(&process, &shared.path).await
        } else {
            let view = View::enter(&process, &shared.path).await?;
            let result = shared.keep_using(&process, &view.path).await;
            view.leave(&process).await;
            result
        }
    };
    let result = work.await;
    shared.is_finished.set(true);
    if let Err(errno) = result {
        process.check_error("a call beside chmod", errno, losses);
    }
}

/// The mount cannot see one in four.
fn new_caller(Process { env, caller, .. }: &Process) -> Caller {
    Caller { pid: if env.chance(250) { 0 } else { env.fresh_value() as u32 }, ..*caller }
}

/// Its caller may be starved before it takes the answer.
async fn touch(kernel: &Kernel, caller: Caller, inode: &Rc<Inode>) -> Result<(), Errno> {
    let _lock = inode.lock.write().await;
    let change = Operation::SetAttr(SetAttr { atime: Some(TimeOrNow::Now), ..SetAttr::default() });
    let Reply::Attributes(attr, valid) = kernel.request(caller, inode.node, change).await? else {
        return Err(Errno(libc::EPROTO));
    };
    if kernel.env.chance(300) {
        kernel.starve(caller).await;
    }
    kernel.take_attributes(caller, inode, (attr.into(), valid), None).await;
    Ok(())
}

impl Shared {
    async fn inode(&self, Process { kernel, caller, .. }: &Process, path: &Path) -> Result<Rc<Inode>, Errno> {
        let dentry = match self.is_directory {
            true => kernel.directory(*caller, &path.directory, false).await?,
            false => kernel.resolve(*caller, path, false).await?,
        };
        Ok(dentry.inode.clone())
    }

    async fn pause(&self, process: &Process) {
        process.sleep(1 + process.env.below(2 * self.round_trip_ms)).await;
    }

    async fn change(&self, process: &Process) -> Result<(), Errno> {
        let (Process { env, kernel, caller, .. }, inode) = (process, self.inode(process, &self.path).await?);
        let set = async |mode, uid| {
            kernel
                .setattr(*caller, &inode, SetAttr { mode: Some(mode), uid: Some(uid), ..SetAttr::default() })
                .await
        };
        for _ in 0..ROUNDS {
            let mode = 0o700 + 0o11 * env.below(3) as u32;
            if env.chance(300) {
                set(0o777, USER).await?;
            }
            set(mode, USER).await?;
            self.unchecked.set(Some(mode));
            while self.unchecked.get().is_some() && !self.is_finished.get() {
                self.pause(process).await;
            }
        }
        self.is_contested.set(true);
        process.sleep(env.below(8 * self.round_trip_ms)).await;
        set(0o700, 0).await?;
        process.sleep(8 * self.round_trip_ms).await;
        let mode = kernel.attributes(*caller, &inode, None).await?.mode;
        if mode != 0o700 {
            process.fail(Invariant::FormerOwnersChangeNothing, &format!("root's file has the mode {mode:o}"));
        }
        Ok(())
    }

    async fn keep_using(&self, process: &Process, path: &Path) -> Result<(), Errno> {
        let inode = self.inode(process, path).await?;
        let file = process.kernel.open(process.caller, path, libc::O_RDWR).await?;
        let repeat = async |is_checker: bool| {
            let mut result = Ok(());
            while result.is_ok() && !self.is_finished.get() {
                result = if is_checker {
                    self.check(process, &inode).await
                } else {
                    self.disturb(process, &inode, &file).await
                };
                self.pause(process).await;
            }
            self.is_finished.set(true);
            result
        };
        let (checked, first, second) = tokio::join!(repeat(true), repeat(false), repeat(false));
        process.kernel.close(process.caller, file).await;
        checked.and(first).and(second)
    }

    async fn check(&self, process: &Process, inode: &Rc<Inode>) -> Result<(), Errno> {
        let (Process { env, kernel, .. }, user) = (process, Caller { uid: USER, ..new_caller(process) });
        if let Some(set) = self.unchecked.get() {
            for _ in 0..2 {
                kernel.attributes(user, inode, None).await?;
                let kept = inode.stat.get().mode;
                if kept != set {
                    process.fail(
                        Invariant::AccessFollowsModes,
                        &format!("the kernel has the mode {kept:o}, not {set:o}"),
                    );
                }
            }
            env.exercise(Invariant::AccessFollowsModes, true);
            self.unchecked.set(None);
        } else if self.is_contested.get() {
            match kernel.setattr(user, inode, SetAttr { mode: Some(0o4777), ..SetAttr::default() }).await {
                // The mount's refusal of a caller whose capabilities it cannot see.
                Err(Errno::ESTALE) => env.exercise(Invariant::FormerOwnersChangeNothing, true),
                Err(Errno::EPERM) => {}
                result => result?,
            }
        }
        Ok(())
    }

    async fn disturb(&self, process: &Process, inode: &Rc<Inode>, file: &File) -> Result<(), Errno> {
        let (Process { env, kernel, .. }, caller) = (process, new_caller(process));
        match env.below(if self.is_directory { 3 } else { 5 }) {
            0 => touch(kernel, caller, inode).await,
            1 | 2 => kernel.attributes(caller, inode, None).await.map(drop),
            3 => kernel.ftruncate(caller, file, env.below(100)).await,
            _ => kernel.write(caller, file, Some(env.below(100)), filled(1, u64::MAX)).await,
        }
    }
}
