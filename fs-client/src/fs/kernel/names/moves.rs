//! Making the kernel follow directories that other mounts move, for `getcwd` and `rename`.
//!
//! The kernel learns a directory's new place only by looking it up there. So after the recall of a directory's name the mount
//! finds out where it went, and a thread of the mount looks that path up. The recall comes before the rename, and nothing
//! announces its commit: the mount asks repeatedly, and once more for each GETATTR of a directory. A path that leads through
//! a changed directory needs such a GETATTR, so the call that uses it finds the kernel up to date.

use crate::backoff::Backoff;
use crate::core::cache::Name;
use crate::fs::{ROOT_NODE, ZabFs};
use crate::fuse::RequestHeader;
use crate::{callers, os};
use futures_util::{StreamExt, stream};
use protocol::meta::{MetaReply, ReadOp};
use protocol::{EntryName, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::task::spawn_local;
use tokio::time::timeout;

/// Most directories that are followed at once. Further ones are left to the census.
const SUSPECTS_MAX: usize = 1024;
/// Most suspects that the leader is asked about at once.
const CONCURRENCY: usize = 64;
/// A rename can wait this long for other mounts' leases.
const FOLLOW_FOR: Duration = Duration::from_secs(5);
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(100);
/// A GETATTR waits this long. Its caller may hold a lock that the lookup needs.
const GETATTR_DELAY_MAX: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
struct Suspect {
    until: Duration,
    /// The kernel is known to have it in the wrong place.
    has_moved: bool,
}

#[derive(Default)]
pub(in crate::fs) struct Moves {
    /// Where the kernel has each directory that it knows.
    places: RefCell<BTreeMap<InodeId, Name>>,
    /// Of the names in `places`.
    name_bytes: Cell<usize>,
    suspects: RefCell<BTreeMap<InodeId, Suspect>>,
    /// Held during a round through the suspects.
    round: Arc<Mutex<()>>,
    /// When the current round began.
    round_began: Cell<Option<Duration>>,
    is_polling: Cell<bool>,
}

impl Moves {
    pub(in crate::fs) fn is_directory(&self, inode: InodeId) -> bool {
        self.places.borrow().contains_key(&inode)
    }

    /// While this holds, lookups give directories no attribute timeout, so that using one needs a GETATTR.
    pub(in crate::fs) fn has_suspects(&self) -> bool {
        !self.suspects.borrow().is_empty()
    }

    /// A round can wait for a dead mount's lease, and no GETATTR should then wait for it.
    fn is_stalled(&self, now: Duration) -> bool {
        self.round_began.get().is_some_and(|began| now >= began + GETATTR_DELAY_MAX)
    }

    pub(in crate::fs) fn parent(&self, directory: InodeId) -> Option<InodeId> {
        self.places.borrow().get(&directory).map(|(parent, _)| *parent)
    }

    /// The kernel is given a directory under this name.
    pub(in crate::fs) fn place(&self, directory: InodeId, parent: InodeId, name: &EntryName) {
        self.forget(directory);
        self.name_bytes.set(self.name_bytes.get() + name.as_bytes().len());
        self.places.borrow_mut().insert(directory, (parent, name.clone()));
    }

    /// How many directories the kernel knows, and the bytes of their names.
    pub(in crate::fs) fn size(&self) -> (usize, usize) {
        (self.places.borrow().len(), self.name_bytes.get())
    }

    /// This mount has renamed an inode, which the kernel knows.
    pub(in crate::fs) fn rename(&self, inode: Option<InodeId>, place: Name) {
        if let Some(inode) = inode.filter(|inode| self.is_directory(*inode)) {
            self.place(inode, place.0, &place.1);
        }
    }

    pub(in crate::fs) fn forget(&self, inode: InodeId) {
        if let Some((_, name)) = self.places.borrow_mut().remove(&inode) {
            self.name_bytes.set(self.name_bytes.get() - name.as_bytes().len());
        }
    }
}

impl ZabFs {
    /// Follows a directory that may be about to move, or has moved.
    pub(in crate::fs) fn suspect_move(self: &Rc<Self>, directory: InodeId, has_moved: bool) {
        let mut suspects = self.names.moves.suspects.borrow_mut();
        if suspects.len() >= SUSPECTS_MAX {
            return self.names.census.request();
        }
        suspects.insert(directory, Suspect { until: os::boottime() + FOLLOW_FOR, has_moved });
        if !self.names.moves.is_polling.replace(true) {
            spawn_local(self.clone().poll_suspects());
        }
    }

    async fn poll_suspects(self: Rc<Self>) {
        let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);
        while self.names.moves.has_suspects() {
            backoff.wait().await;
            let _round = self.names.moves.round.lock().await;
            self.follow_suspects().await;
        }
        self.names.moves.is_polling.set(false);
    }

    async fn follow_suspects(&self) {
        let suspects = self.names.moves.suspects.borrow().clone();
        self.names.moves.round_began.set(Some(os::boottime()));
        let follow = |(directory, suspect): (InodeId, Suspect)| async move {
            let is_settled = self.follow(directory, suspect.has_moved).await;
            let mut suspects = self.names.moves.suspects.borrow_mut();
            // Unless it was suspected again meanwhile.
            if (is_settled || os::boottime() >= suspect.until) && suspects.get(&directory) == Some(&suspect) {
                suspects.remove(&directory);
                if !is_settled {
                    self.names.census.request();
                }
            }
        };
        stream::iter(suspects).for_each_concurrent(CONCURRENCY, follow).await;
        self.names.moves.round_began.set(None);
    }

    /// Before a GETATTR: lets the kernel learn of the moves that have returned on other mounts.
    pub(in crate::fs) async fn await_moves(self: &Rc<Self>, request: RequestHeader) {
        if !self.names.moves.has_suspects()
            || self.names.moves.is_stalled(os::boottime())
            || (request.node != ROOT_NODE && !self.names.moves.is_directory(InodeId(request.node)))
            || callers::is_own(request.pid)
        {
            return;
        }
        let following = async {
            let (fs, round) = (self.clone(), self.names.moves.round.clone().lock_owned().await);
            spawn_local(async move {
                fs.follow_suspects().await;
                drop(round);
            })
            .await
        };
        let _ = timeout(GETATTR_DELAY_MAX, following).await;
    }

    /// Follows the directories among these, and those above them, whose names are not leased.
    pub(in crate::fs) async fn follow_in_use(&self, in_use: &BTreeSet<InodeId>) {
        let mut directories = BTreeSet::new();
        for mut inode in in_use.iter().copied() {
            while let Some(parent) = self.names.moves.parent(inode).filter(|_| directories.insert(inode)) {
                inode = parent;
            }
        }
        for directory in directories {
            if !self.follow(directory, false).await {
                self.names.census.request();
            }
        }
    }

    /// Has the kernel look a directory up if it has moved. `false` if it has not, and no lease will tell when it does.
    async fn follow(&self, directory: InodeId, has_moved: bool) -> bool {
        let Some((parent, name)) = self.names.moves.places.borrow().get(&directory).cloned() else {
            return true;
        };
        let is_leased = || self.meta.leased_target(parent, &name) == Some(directory);
        if !has_moved
            && (is_leased()
                || self.meta.lookup(parent, name.clone()).await.is_ok_and(|attr| attr.inode == directory))
        {
            return is_leased();
        }
        if let Some(path) = self.path_in_mount(directory).await {
            self.kernel.self_calls.look_up(path).await;
        }
        true
    }

    /// `None` if the directory is removed or outside the mount.
    pub(in crate::fs) async fn path_in_mount(&self, directory: InodeId) -> Option<Vec<u8>> {
        let path = async |inode| match self.meta.read(ReadOp::Path(inode)).await {
            Ok(MetaReply::Bytes(path)) => Some(path),
            _ => None,
        };
        let whole = path(directory).await?;
        if self.config.root == InodeId::ROOT {
            return Some(whole);
        }
        let below = whole.strip_prefix(&path(self.config.root).await?[..])?;
        below.starts_with(b"/").then(|| below.to_vec())
    }
}
