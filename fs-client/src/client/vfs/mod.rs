//! What a kernel does for a mount, done for the library on the engine's thread.
//!
//! | module | job |
//! |---|---|
//! | `order` | later calls wait for changes whose callers are gone |
//! | `walk` | paths, with search permissions, inside the root |
//! | `names`, `open`, `attributes` | the checks of each system call, in Linux's order |
//! | `contents`, `locks` | calls on open files |
//! | `objects` | files by their inode, for the S3 gateway |

mod attributes;
mod contents;
mod locks;
mod names;
mod objects;
mod open;
mod order;
mod walk;

pub(super) use attributes::XattrCall;
pub(super) use order::{Order, Ticket};
pub(super) use walk::Subject;

use super::CacheMode;
use super::thread::Caller;
use crate::core::cache::Name;
use crate::core::removers::{Act, Removers};
use crate::data::DataClient;
use crate::engine::permissions::Policy;
use crate::engine::{Change, Engine, EngineConfig, Listing, OpenFile};
use crate::interrupt::Interrupt;
use crate::meta::MetaClient;
use crate::mount_options::CacheOptions;
use crate::weak_table::{InodeTable, WeakTable};
use crate::{callers, os};
use futures_util::future::LocalBoxFuture;
use order::Running;
use protocol::meta::LockHolderInfo;
use protocol::{Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::{Mutex, RwLock};

/// How long closing waits for the changes in progress.
const CALLS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Settings {
    pub(super) root: InodeId,
    pub(super) read_only: bool,
    pub(super) name: String,
    pub(super) cache: CacheMode,
    pub(super) outlasts_silence: bool,
}

/// One client's state on the engine's thread.
pub(super) struct Vfs {
    engine: Rc<Engine>,
    meta: Rc<MetaClient>,
    root: InodeId,
    policy: Policy,
    /// How others see this client's locks.
    holder: LockHolderInfo,
    running: Rc<Running>,
    files: RefCell<BTreeMap<u64, Rc<OpenFile>>>,
    listings: RefCell<BTreeMap<u64, Rc<Listing>>>,
    /// Shared for writes at an offset, and exclusive for every other change of a file.
    inode_locks: InodeTable<RwLock<()>>,
    /// Held from the lookup of a name to the end of its change.
    name_locks: WeakTable<Name, Mutex<()>>,
    removers: RefCell<Removers>,
    /// How many of the engine's losses a sync of everything has reported.
    reported: Cell<u64>,
}

impl Vfs {
    /// Less than a mount has, as the program has buffers of its own.
    const BLOCK_BYTES_MAX: usize = 48 << 20;

    pub(super) fn new(
        data: Rc<DataClient>,
        Settings { root, read_only, name, cache, outlasts_silence }: Settings,
        policy: Policy,
    ) -> Rc<Self> {
        let meta = data.meta().clone();
        let engine =
            Engine::start(meta.clone(), data, EngineConfig { read_only, name, outlasts_silence }, None);
        engine.set_cache_options(&CacheOptions { mode: Some(cache), ..CacheOptions::default() });
        engine.files.block_bytes_max.set(Self::BLOCK_BYTES_MAX);
        Rc::new(Self {
            engine,
            meta,
            root,
            policy,
            holder: LockHolderInfo {
                host: os::host_name(),
                command: callers::command_of(std::process::id()),
            },
            running: Rc::default(),
            files: RefCell::default(),
            listings: RefCell::default(),
            inode_locks: InodeTable::default(),
            name_locks: WeakTable::default(),
            removers: RefCell::default(),
            reported: Cell::new(0),
        })
    }

    pub(super) fn enable_rescues(&self, cluster: String) {
        self.engine.files.rescues().enable(None, cluster);
    }

    /// Lists a call that has left the queue.
    pub(super) fn admit(&self, order: Order, caller: Weak<()>) -> Ticket {
        self.running.admit(order, caller)
    }

    /// Fails with a sentence unless every change is durable.
    pub(super) async fn shut_down(&self) -> Result<(), String> {
        let has_finished = tokio::time::timeout(CALLS_TIMEOUT, self.running.changes_finished()).await.is_ok();
        match self.engine.shut_down(self.reported.get()).await? && has_finished {
            true => Ok(()),
            false => {
                Err("the servers have not confirmed that the last changes are on stable storage".to_owned())
            }
        }
    }
}

/// One call in progress.
///
/// The methods that handles call return boxed futures. Otherwise every crate that uses the library would compile the engine.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    vfs: &'a Vfs,
    pub(super) from: &'a Caller,
    ticket: &'a Ticket,
    interrupt: &'a Interrupt,
    /// Taken when the call begins, so that no wait carries a change under a lock into the next session.
    permit: Result<Change<'a>, Errno>,
}

impl<'a> Call<'a> {
    /// Returns when the call may begin.
    pub(super) async fn start(
        vfs: &'a Vfs,
        from: &'a Caller,
        ticket: &'a Ticket,
        interrupt: &'a Interrupt,
    ) -> Self {
        ticket.turn().await;
        Self { vfs, from, ticket, interrupt, permit: vfs.engine.begin(interrupt) }
    }

    /// Permission to change something. EROFS with a read-only certificate, and after a loss of deferred work.
    fn change(self) -> Result<Change<'a>, Errno> {
        if self.vfs.meta.is_stopped() { Err(Errno::EROFS) } else { self.permit }
    }

    /// The trash groups removals by what the program does between them. The whole client counts as one process.
    fn note(self, act: Act) {
        self.vfs.removers.borrow_mut().begin(os::boottime(), 0, act, |process| process);
    }

    pub(super) fn sync_all(self) -> LocalBoxFuture<'a, Result<(), Errno>> {
        Box::pin(async move {
            let synced = self.vfs.engine.files.sync_all().await;
            let losses = self.vfs.engine.files.losses();
            self.vfs.engine.files.hear_losses();
            if self.vfs.reported.replace(losses) == losses { synced } else { Err(Errno::EIO) }
        })
    }

    pub(super) fn resume(self) {
        if self.vfs.engine.files.resume() {
            self.vfs.reported.set(self.vfs.engine.files.losses());
        }
    }
}
