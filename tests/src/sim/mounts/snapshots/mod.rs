//! Snapshots in a simulated world.
//!
//! | file | what |
//! |---|---|
//! | `model` | a small tree, its changes, and what a snapshot shows of it |
//! | `author` | the processes that change the real tree and the model, one at a time |
//! | `keeper` | those that take, mirror and delete snapshots |
//! | `reader` | those that read them below `.snap` |
//! | `restorer` | those that restore them |
//! | `rounds` | what is demanded when the world has healed |

mod author;
mod keeper;
mod model;
mod reader;
mod restorer;
mod rounds;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use protocol::SessionId;
use protocol::snapshot::Snapshot;

use super::env::Env;
use super::process::{Process, Status};
pub(super) use author::write;
pub(super) use keeper::{keep, mirror};
use model::{Model, View};
pub(super) use reader::read;
pub(super) use restorer::restore;

/// What is known of the tree and its snapshots. It outlives the processes.
#[derive(Default)]
pub(super) struct Album {
    /// Some snapshots are of the whole file system.
    covers_everything: bool,
    /// New snapshots are taken.
    is_open: Cell<bool>,
    /// `None` while the tree is not known.
    run: RefCell<Option<Rc<Run>>>,
    /// The last run, while the tree is not known.
    doubted: RefCell<Option<Rc<Run>>>,
    /// One has become ready in this step.
    is_new: Cell<bool>,
    is_written: Rc<Cell<bool>>,
    shots: RefCell<Vec<Rc<Shot>>>,
    /// The directory that receives snapshots.
    target: RefCell<Option<tempfile::TempDir>>,
    is_mirrored: Rc<Cell<bool>>,
    /// The snapshot of a restore that is unfinished, and the run before it. No author writes meanwhile.
    restoring: RefCell<Option<(Rc<Shot>, Rc<Run>)>>,
    restores: Cell<u64>,
    /// The sessions that their commands have begun to close.
    closing: RefCell<Vec<SessionId>>,
}

/// A time in which every change had a result, and none can have been lost.
struct Run {
    /// The last one may be on its way.
    states: RefCell<Vec<Model>>,
    is_changing: Cell<bool>,
    /// That change has returned, and its file is not closed yet.
    has_returned: Cell<bool>,
    /// Real inode numbers, by the model's.
    inodes: RefCell<BTreeMap<u64, u64>>,
    power_losses: u64,
    /// The mounts that took part: with their sessions, and their setbacks before.
    mounts: RefCell<BTreeMap<u32, Member>>,
}

type Member = (Rc<Status>, Option<SessionId>, usize);

/// A snapshot that is ready, or was.
struct Shot {
    snapshot: Snapshot,
    /// The directory whose `.snap` is read.
    directory: &'static str,
    /// One of them is right. There are none if the tree was not known.
    candidates: Vec<View>,
    seen: OnceCell<View>,
    /// Its deletion has begun.
    is_doomed: Cell<bool>,
}

/// The right to do something that one process does at a time.
struct Turn(Rc<Cell<bool>>);

impl Turn {
    fn take(flag: &Rc<Cell<bool>>) -> Option<Self> {
        (!flag.replace(true)).then(|| Self(flag.clone()))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

impl Album {
    pub(super) fn new(covers_everything: bool) -> Self {
        Self { covers_everything, ..Self::default() }
    }

    fn is_restoring(&self) -> bool {
        self.restoring.borrow().is_some()
    }

    fn pick(&self, env: &Env, is_wanted: impl Fn(&Shot) -> bool) -> Option<Rc<Shot>> {
        let shots: Vec<_> = self.shots.borrow().iter().filter(|shot| is_wanted(shot)).cloned().collect();
        shots.get(env.below(shots.len().max(1) as u64) as usize).cloned()
    }
}

impl super::Mounts {
    pub(crate) fn is_closing(&self, session: SessionId) -> bool {
        self.env.album.get().is_some_and(|album| album.closing.borrow().contains(&session))
    }
}

impl Run {
    fn join(&self, Process { kernel, status, .. }: &Process) {
        let member = || (status.clone(), status.session.get(), status.losses() + status.refusals.get());
        self.mounts.borrow_mut().entry(kernel.mount).or_insert_with(member);
    }

    fn holds(&self, env: &Env) -> bool {
        let is_whole = |(status, session, setbacks): &Member| {
            let lives = session.is_some_and(|session| !env.history.borrow().ended.contains_key(&session));
            lives && status.losses() + status.refusals.get() == *setbacks && !status.has_unread_refusal.get()
        };
        env.power_losses.get() == self.power_losses && self.mounts.borrow().values().all(is_whole)
    }
}
