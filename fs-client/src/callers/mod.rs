//! [`Callers`]: what `/proc` shows of the threads that use the mount. Nothing else reads other processes' files there.
//!
//! A look that fails means that nothing is known.
//!
//! | module | job |
//! |---|---|
//! | `caller` | whether a thread is seen; its status |
//! | `fate` | whether it is being killed |
//! | `progress` | whether it runs, and what it waits for |
//! | `files`, `users` | its descriptors and mappings; the users of one file |
//! | `rights` | its groups and capabilities |

mod caller;
pub(crate) mod fate;
pub(crate) mod files;
pub(crate) mod progress;
pub(crate) mod rights;
mod users;

pub(crate) use caller::proc_is_ours;
pub(crate) use caller::{Caller, command_of, is_own, is_runnable, is_running, process_of, status_field};

use crate::core::padding::{Activity, Progress, Verdict};
use crate::{self_calls, simulation};
use protocol::InodeId;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use users::Sought;

/// `/proc` does not show a process during its `exec`, which may be waiting for the mount.
const EXEC_TIMEOUT: Duration = Duration::from_millis(250);
/// The same for a search of all processes.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Threads that are examined in one turn of the mount.
pub(crate) const LOOKS_PER_TURN: usize = 16;

/// Major and minor number of a mount.
pub(crate) type Device = (u32, u32);

/// Those of one mount.
#[derive(Default)]
pub(crate) struct Callers {
    /// Stands for `/proc` in a simulation.
    model: OnceCell<Rc<dyn simulation::Kernel>>,
    device: Cell<Option<Device>>,
    sees_processes: Cell<bool>,
    sees_processor_time: Cell<bool>,
    searches: Cell<u64>,
}

impl Callers {
    pub(crate) fn set_model(&self, model: Rc<dyn simulation::Kernel>) {
        let _ = self.model.set(model);
    }

    pub(crate) fn set_device(&self, device: Device) {
        self.device.set(Some(device));
        self.sees_processes.set(proc_is_ours());
        self.sees_processor_time.set(progress::show_processor_time());
    }

    /// The number by which `/proc` names the mount; `None` if `/proc` does not show its callers.
    pub(crate) fn device(&self) -> Option<Device> {
        self.device.get().filter(|_| self.sees_processes.get())
    }

    /// How often all processes were searched.
    pub(crate) fn searches(&self) -> u64 {
        self.searches.get()
    }

    pub(crate) fn count_search(&self) {
        self.searches.update(|count| count + 1);
    }

    /// Whether the descriptors of a caller can be seen.
    pub(crate) fn sees(&self, caller: u32) -> bool {
        self.device.get().is_none() || (self.sees_processes.get() && files::shows_descriptors(caller))
    }

    /// Whether its progress can.
    pub(crate) fn sees_threads(&self, caller: u32) -> bool {
        match self.model.get() {
            Some(_) => caller != 0,
            None if self.sees_processor_time.get() => Caller::of(caller) != Caller::Unseen,
            None => self_calls::own(caller).is_some(),
        }
    }

    /// What a caller is doing, as far as that is known without a wait. It was seen when it called, or else is given as 0.
    pub(crate) fn activity(&self, thread: u32) -> Activity {
        match self.model.get() {
            _ if thread == 0 => Activity::Unseen,
            Some(model) => model.activity(thread),
            // Only the mount's own threads are ever seen then, and only during their calls.
            None if !(self.sees_processes.get() && self.sees_processor_time.get())
                && self_calls::own(thread).is_none() =>
            {
                Activity::Gone
            }
            None => progress::activity(thread),
        }
    }

    /// The same, but a sleep is confirmed, and a wait for a page is told from other uninterruptible ones.
    pub(crate) async fn examine(&self, thread: u32) -> Activity {
        let examined = match self.activity(thread) {
            activity if self.model.get().is_some() => Some(activity),
            Activity::MaySleep => look(move || progress::confirm_sleep(thread)).await,
            Activity::AwaitsPage => {
                look(move || progress::awaits_page(thread).then_some(Activity::AwaitsPage)).await.flatten()
            }
            activity => Some(activity),
        };
        examined.unwrap_or(Activity::Asleep)
    }

    /// A number for the wait for a page that the thread is in. Its next wait has another.
    pub(crate) fn wait_number(&self, thread: u32) -> Option<u64> {
        match self.model.get() {
            Some(model) => (model.activity(thread) == Activity::AwaitsPage).then_some(0),
            None => progress::wait_number(thread),
        }
    }

    /// Whether the kernel shows that a thread waits for a page for another reason than a size. It shows that only to root.
    pub(crate) async fn is_past_sizes(&self, thread: u32) -> bool {
        self.model.get().is_none() && look(move || progress::is_past_sizes(thread)).await == Some(true)
    }

    /// Whether a fill is known not to be the last attempt for a page fault of this caller, which would end in `SIGBUS`.
    pub(crate) async fn survives_failed_fill(&self, caller: u32, inode: InodeId) -> bool {
        if let Some(model) = self.model.get() {
            return model.lacks_mapping(caller);
        }
        let Some(device) = self.device().filter(|_| caller != 0) else { return false };
        if look(move || files::lacks_mapping(caller, inode, device)).await == Some(true) {
            return true;
        }
        if !self.sees_threads(caller) {
            return false;
        }
        let mut progress = Progress::default();
        loop {
            let activity = self.activity(caller);
            if !matches!(activity, Activity::Runnable(_)) {
                match look(move || progress::may_be_faulting(caller)).await {
                    Some(None) => {}
                    faulting => return faulting == Some(Some(false)),
                }
            } else if progress.judge(activity, Duration::ZERO) == Verdict::Passed {
                // It has left the fill to the background.
                return true;
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Those `among` these processes, or else among all, that have a descriptor of the file. `with_hidden`: also those that
    /// hide theirs. It waits for a process that is in `exec`.
    pub(crate) async fn holders(
        &self,
        (node, inode): (u64, InodeId),
        among: Option<BTreeSet<u32>>,
        with_hidden: bool,
    ) -> Vec<u32> {
        if among.is_none() {
            self.count_search();
        }
        if let Some(model) = self.model.get() {
            return [model.threads_with_descriptor(node), model.threads_with_descriptor(inode.0)].concat();
        }
        let Some(device) = self.device() else { return Vec::new() };
        let search = move || {
            Sought { device, inode, with_hidden }.holders(among.map_or_else(files::all, Vec::from_iter))
        };
        spawn_blocking(search).await.unwrap_or_default()
    }

    /// The threads of these processes that neither sleep nor have ended.
    pub(crate) async fn awake(&self, processes: BTreeSet<u32>) -> Vec<u32> {
        match self.model.get() {
            Some(model) => processes
                .into_iter()
                .filter(|thread| *thread != 0 && model.activity(*thread) != Activity::Asleep)
                .collect(),
            None if self.device().is_none() || !self.sees_processor_time.get() => Vec::new(),
            None => spawn_blocking(move || users::awake(processes)).await.unwrap_or_default(),
        }
    }
}

/// Reads what `/proc` shows of one process. Timed from its start: the pool may have no thread or processor for it at first.
async fn look<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (started, start) = tokio::sync::oneshot::channel();
    let working = spawn_blocking(move || started.send(()).ok().map(|()| read()));
    start.await.ok()?;
    timeout(EXEC_TIMEOUT, working).await.ok()?.ok()?
}
