//! `.zabfs/fenced/LOCK/TOKEN/`: the tree, for as long as the token holds the lock.
//!
//! A *view* has node ids of its own, which the kernel never caches. Its requests are those of the ordinary nodes, behind a
//! gate. The mount has a claim on the token. When that is revoked it closes the gate, waits for the changes that have
//! passed, releases the view's file locks, and then the claim; only then, or when its session is fenced, is the lock granted again. Like an unlock,
//! the release first commits what `cache=full` has deferred.

use super::kernel::fence::Effect;
use super::kernel::names::Named;
use super::kernel::pages::ViewMappings;
use super::open::FILE_FLAGS;
use super::{Answer, ROOT_NODE, UNCACHED, ZabFs};
use crate::fuse::operation::{LockKind, LockRequest};
use crate::fuse::{Entry, Filesystem, Interrupt, Opened, Operation, Reply, RequestHeader};
use crate::meta::coordination::Claim;
use crate::special::{NAME, Node};
use crate::watch;
use protocol::coordination::Target;
use protocol::{Attr, EntryName, Errno, InodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use tokio::sync::Mutex;

/// A set of nodes that stand for ordinary ones. The default stands for the ordinary nodes themselves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ViewId {
    /// The number of the token's view.
    pub(crate) gate: Option<u64>,
    /// For a twin and what lies below it: the request that it has answered.
    pub(crate) twin: Option<u64>,
}

/// The views of one mount.
#[derive(Default)]
pub(crate) struct Views {
    /// Those whose gates are open, by number. There is one per token that holds a lock, at most.
    open: RefCell<BTreeMap<u64, Rc<View>>>,
    entering: Mutex<()>,
    /// The changes that have passed a gate, by request, with their views.
    changes: watch::Sender<BTreeMap<u64, ViewId>>,
}

struct View {
    lock: EntryName,
    token: u64,
    claim: Claim,
    is_closed: watch::Sender<bool>,
}

/// A change between its gate and its end.
struct Passed<'a>(&'a Views, u64);

impl Drop for Passed<'_> {
    fn drop(&mut self) {
        self.0.changes.send_modify(|changes| _ = changes.remove(&self.1));
    }
}

impl Views {
    pub(in crate::fs) fn check_open(&self, view: ViewId) -> Result<(), Errno> {
        let Some(gate) = view.gate else { return Ok(()) };
        let is_open = self.open.borrow().get(&gate).is_some_and(|view| view.claim.has_session());
        if is_open { Ok(()) } else { Err(Errno::ESTALE) }
    }

    /// Below the mount point, with a slash at its end.
    pub(in crate::fs) fn path(&self, view: ViewId) -> Option<Vec<u8>> {
        let open = self.open.borrow();
        let View { lock, token, .. } = &**open.get(&view.gate.filter(|_| view.twin.is_none())?)?;
        Some([NAME, b"/fenced/", lock.as_bytes(), format!("/{token}/").as_bytes()].concat())
    }

    /// Whether a change is made in a view.
    pub(in crate::fs) fn has_passed(&self, request: RequestHeader) -> bool {
        self.changes.borrow().contains_key(&request.unique)
    }

    fn pass(&self, request: RequestHeader, view: ViewId) -> Passed<'_> {
        self.changes.send_modify(|changes| _ = changes.insert(request.unique, view));
        Passed(self, request.unique)
    }

    fn find(&self, lock: &EntryName, token: u64) -> Option<u64> {
        let open = self.open.borrow();
        let is_it = |view: &View| view.lock == *lock && view.token == token && view.claim.has_session();
        open.iter().find(|(_, view)| is_it(view)).map(|(number, _)| *number)
    }
}

impl ZabFs {
    /// The lookup of `TOKEN` in `fenced/LOCK`.
    pub(crate) async fn enter_view(self: &Rc<Self>, lock: EntryName, token: &[u8]) -> Answer {
        let digits = std::str::from_utf8(token).ok().filter(|text| !text.starts_with(['0', '+']));
        let token = digits.and_then(|digits| digits.parse().ok()).ok_or(Errno::ENOENT)?;
        let view = match self.views.find(&lock, token) {
            Some(view) => view,
            None => self.open_view(lock, token).await?,
        };
        let view = ViewId { gate: Some(view), twin: None };
        Ok(Reply::Entry(self.view_entry(view, ROOT_NODE, self.attr(ROOT_NODE).await?)))
    }

    async fn open_view(self: &Rc<Self>, lock: EntryName, token: u64) -> Result<u64, Errno> {
        let _entering = self.views.entering.lock().await;
        if let Some(view) = self.views.find(&lock, token) {
            return Ok(view);
        }
        let claim = Claim::make(&self.meta, Target::Token(lock.clone(), token), false).await?;
        let (fs, number, view) = (
            self.clone(),
            self.engine.files.next_number(),
            Rc::new(View { lock, token, claim, is_closed: Default::default() }),
        );
        self.views.open.borrow_mut().insert(number, view.clone());
        // From here on, changes are bound to the session that has the claim.
        self.engine.locks.note_locked(number);
        tokio::task::spawn_local(async move {
            view.claim.ended().await;
            fs.views.open.borrow_mut().remove(&number);
            view.is_closed.send_replace(true);
            let is_drained =
                |changes: &BTreeMap<u64, ViewId>| changes.values().all(|of| of.gate != Some(number));
            let _ = fs.views.changes.subscribe().wait_for(is_drained).await;
            fs.release_locks_in(number).await;
            fs.lift_fence(number);
            view.claim.release(false).await;
        });
        Ok(number)
    }

    /// Releases the locks that were taken in a closed view. Its descriptors can change nothing any more, and the token's
    /// successor needs those files.
    async fn release_locks_in(self: &Rc<Self>, gate: u64) {
        let mut files = self.handles.files();
        files.retain(|file| {
            file.view_pages.get().is_some_and(|pages| self.outside(pages.inode.0).0.gate == Some(gate))
        });
        let handles = files.iter().map(|file| file.open.number()).collect();
        let mut running = Vec::new();
        for file in &files {
            for release in self.engine.locks.revoke(&file.open, &handles) {
                running.push(self.unlock_behind(&file.pages, release, &file.users.get()));
            }
        }
        for release in running {
            let _ = release.await;
        }
    }

    /// Takes a file lock in a view. The end of the view ends the wait.
    async fn lock_in_view(
        self: &Rc<Self>,
        view: ViewId,
        request: RequestHeader,
        (wanted, waits): (LockRequest, bool),
        caller: Interrupt,
    ) -> Answer {
        let open =
            view.gate.and_then(|gate| self.views.open.borrow().get(&gate).cloned()).ok_or(Errno::ESTALE)?;
        let _passed = self.views.pass(request, view);
        let (mut locking, mut is_closed) =
            (pin!(self.setlk(request, wanted, waits, caller.clone())), open.is_closed.subscribe());
        let answer = tokio::select! {
            biased;
            answer = &mut locking => answer,
            () = async { _ = is_closed.wait_for(|is_closed| *is_closed).await } => {
                caller.signal();
                locking.await
            }
        };
        self.views.check_open(view).and(answer)
    }

    pub(in crate::fs) fn view_entry(&self, view: ViewId, node: u64, attr: Attr) -> Entry {
        let node = self.special.lookup(Node::Fenced(view, node));
        self.offer_permissions(node, &attr);
        self.note_entry_size(node, &attr);
        Entry { node, generation: 0, attr, entry_valid: UNCACHED, attr_valid: UNCACHED }
    }

    /// The node under which the caller of a change knows an inode.
    pub(in crate::fs) fn node_for(&self, request: RequestHeader, inode: InodeId) -> Option<u64> {
        match self.views.changes.borrow().get(&request.unique) {
            Some(view) => self.special.id(&Node::Fenced(*view, self.node_id(inode))),
            None => Some(self.node_id(inode)),
        }
    }

    /// An operation in a view. `request` names the node outside it.
    pub(crate) async fn view_operation(
        self: &Rc<Self>,
        view: ViewId,
        request: RequestHeader,
        mut operation: Operation,
        interrupt: Interrupt,
    ) -> Answer {
        self.waiting.retarget(request.unique, request.node, &operation);
        if Effect::of(&operation) == Effect::Changes {
            self.check_fence(request.pid, &interrupt).await?;
        }
        let listing_size = self.leave_view(view, request.node, &mut operation)?;
        if let Operation::SetLock { lock, wait } = operation
            && lock.lock.kind != LockKind::Unlock
            && view.gate.is_some()
        {
            return Box::pin(self.lock_in_view(view, request, (lock, wait), interrupt)).await;
        }
        let closes = matches!(
            operation,
            Operation::Release { .. }
                | Operation::ReleaseDir { .. }
                | Operation::Flush { .. }
                | Operation::SetLock { .. }
        );
        if !closes {
            self.views.check_open(view)?;
        }
        let passed = (Effect::of(&operation) == Effect::Changes).then(|| self.views.pass(request, view));
        let (named, removed) = (Named::by(request.node, &operation), removed_names(request.node, &operation));
        let answer = match (operation, self.special.id(&Node::Fenced(view, request.node))) {
            (Operation::Write(write), Some(node)) if write.from_cache => {
                Box::pin(ViewMappings(self).write_back(node, write, &interrupt)).await
            }
            (operation, _) => self.answer_here(request, operation, interrupt).await,
        };
        if passed.is_some() {
            // The kernel has another inode for the ordinary path, and does not know that this one has changed.
            self.kernel.invalidate_attributes(request.node);
        }
        let reply = self.names.vanished.judge(request.pid, named, answer)?;
        // The kernel does not know that its names outside the view are the same ones.
        for (parent, name) in removed {
            let fs = self.clone();
            let dropping =
                tokio::task::spawn_local(async move { fs.kernel.invalidate_entry(parent, &name).await });
            // A rename out of a twin holds the lock of an ordinary directory.
            if view.gate.is_some() {
                let _ = dropping.await;
            }
        }
        let inside = |entry: Entry| {
            // A snapshot needs no gate, and a twin has one.
            if crate::special::is_local(entry.node) {
                return entry;
            }
            self.forget(entry.node, 1);
            self.view_entry(view, entry.node, entry.attr)
        };
        Ok(match (reply, listing_size) {
            (Reply::Entry(entry), _) => Reply::Entry(inside(entry)),
            (Reply::Created(entry, opened), _) => Reply::Created(inside(entry), self.opened_in_view(opened)),
            (Reply::Opened(opened), _) => Reply::Opened(self.opened_in_view(opened)),
            (Reply::Directory(listing), Some(size)) => Reply::Directory(listing.into_plus(size)),
            (reply, _) => reply,
        })
    }

    /// No recall reaches the pages of a view, so its files bypass the page cache in every cache mode. Where io_uring needs
    /// that cache, the kernel asks for the mtime before each read.
    fn opened_in_view(&self, opened: Opened) -> Opened {
        let Ok(file) = self.handles.file(opened.handle) else { return opened };
        file.is_cached.set(false);
        file.writes_through.set(false);
        file.reads_pages.set(false);
        file.count_reader();
        Opened { flags: if file.saves_position.get() { 0 } else { FILE_FLAGS }, ..opened }
    }

    /// Turns an operation in a view into the one outside. Returns the size of the answer if it was a READDIRPLUS.
    fn leave_view(&self, view: ViewId, node: u64, operation: &mut Operation) -> Result<Option<u32>, Errno> {
        match operation {
            Operation::Lookup { name } if self.is_special(node, name) => return Err(Errno::ENOENT),
            Operation::Rename { new_parent: other, .. } | Operation::Link { source: other, .. } => {
                *other = match self.outside(*other) {
                    (of, node) if of.gate == view.gate => node,
                    _ => return Err(Errno::EXDEV),
                };
            }
            // The kernel then reads and writes, through the gate of each file.
            Operation::CopyFileRange { .. } => return Err(Errno::EOPNOTSUPP),
            // The view's pages are its own. They are read like any other data.
            Operation::Read { lock_owner, .. } => *lock_owner = lock_owner.or(Some(0)),
            Operation::ReadDir { size, plus: plus @ true, .. } => {
                *plus = false;
                // An entry without attributes takes about a quarter of the space.
                return Ok(Some(std::mem::replace(size, *size / 4)));
            }
            _ => {}
        }
        Ok(None)
    }
}

/// The names that no longer lead to the same inode after the operation.
fn removed_names(node: u64, operation: &Operation) -> Vec<(u64, Vec<u8>)> {
    match operation {
        Operation::Unlink { name } | Operation::RmDir { name } => vec![(node, name.clone())],
        Operation::Rename { name, new_parent, new_name, .. } => {
            vec![(node, name.clone()), (*new_parent, new_name.clone())]
        }
        _ => Vec::new(),
    }
}
