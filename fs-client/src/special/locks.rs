//! `.zabfs/locks/NAME`. `rwlocks/NAME` is the same lock, shared by those that open it for reading. So is `elections/NAME`,
//! whose holder writes a value for its readers.
//!
//! Opening for writing takes the lock, in the order of arrival over all mounts; closing the last descriptor
//! (RELEASE) gives it back. `O_NONBLOCK` answers EAGAIN, a signal ends the wait with EINTR, and a retry within
//! [`PARKED_FOR`] keeps its place. The holder reads its fencing token; whoever opens it read-only reads who holds it
//! and who waits.

use super::flock::Sharers;
use super::lines::LinesHandle;
use super::listing::Item;
use super::nodes::Report;
use super::queues::QueueHandle;
use super::services::Registration;
use super::watches::WatchHandle;
use super::{now, text};
use crate::callers::{self, Caller};
use crate::engine::RELEASE_TIMEOUT;
use crate::fs::{Handle, Loss, ZabFs};
use crate::fuse::{Interrupt, Opened, Reply, RequestHeader};
use crate::meta::{LockAsk, LockWait};
use crate::watch;
use bytes::Bytes;
use protocol::meta::{LockRequest, LockResource};
use protocol::{EntryName, Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;

/// An interrupted wait keeps its place in the queue for this long, if its process lives on.
const PARKED_FOR: Duration = Duration::from_secs(5);
/// The same for a caller that the mount cannot see, which may have been killed.
const UNSEEN_PARKED_FOR: Duration = Duration::from_millis(500);
/// How often the process of an interrupted wait is looked at.
const PARKED_LOOK: Duration = Duration::from_millis(50);
/// Most waits that keep their place; further ones give it up at once.
const PARKED_MAX: usize = 1024;

/// An open special file.
pub(crate) struct SpecialHandle {
    pub(super) number: u64,
    pub(crate) inode: InodeId,
    pub(super) what: What,
    /// What its reader gets.
    pub(super) text: RefCell<Bytes>,
    /// Where a read at offset 0 goes on, if the kernel does not advance the position.
    pub(super) position: Cell<Option<u64>>,
    standing: watch::Sender<Standing>,
    /// Held by the lock call that waits on this descriptor.
    pub(super) turn: Rc<Mutex<()>>,
    pub(super) sharers: Rc<Sharers>,
}

/// What has become of a handle's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Standing {
    Held,
    Releasing,
    /// Released, broken, or lost with the session.
    Gone,
}

/// What is open.
pub(super) enum What {
    Report(Report),
    /// What the file held when it was opened.
    Value(Bytes),
    Queue(Rc<QueueHandle>),
    Lines(LinesHandle),
    Instance(Rc<Registration>),
    Watch(Rc<WatchHandle>),
    LockState(EntryName),
    /// A lock that is held.
    Lock {
        name: EntryName,
        owner: u64,
        token: u64,
        process: u32,
        exclusive: bool,
        /// The descriptor is open for writing.
        is_writable: bool,
    },
    Directory(Vec<Item>),
}

impl SpecialHandle {
    pub(super) fn new(what: What) -> Self {
        let standing = watch::Sender::new(Standing::Held);
        Self {
            number: 0,
            inode: InodeId(0),
            what,
            text: RefCell::default(),
            position: Cell::default(),
            standing,
            turn: Rc::default(),
            sharers: Rc::default(),
        }
    }

    /// As handle `number` of a file.
    pub(super) fn on(self, number: u64, node: u64) -> Self {
        Self { number, inode: InodeId(node), ..self }
    }

    /// The same descriptor, once it has taken a lock.
    pub(super) fn with(&self, lock: What) -> Self {
        Self {
            turn: self.turn.clone(),
            sharers: self.sharers.clone(),
            ..Self::new(lock).on(self.number, self.inode.0)
        }
    }

    /// Whether it holds its lock, and exclusively if that is wanted.
    pub(super) fn holds(&self, wants_exclusive: bool) -> bool {
        matches!(self.what, What::Lock { exclusive, .. } if exclusive || !wants_exclusive)
            && *self.standing.borrow() == Standing::Held
    }

    pub(super) fn check(&self) -> Result<(), Errno> {
        if *self.standing.borrow() == Standing::Gone { Err(Errno::ESTALE) } else { Ok(()) }
    }

    /// The lock is taken away. `None` if the handle held none.
    pub(crate) fn lose(&self) -> Option<Loss> {
        let What::Lock { process, .. } = self.what else { return None };
        let loss = Loss { handle: self.number, inode: self.inode, users: vec![process] };
        self.leave(Standing::Gone).then_some(loss)
    }

    /// Whether the lock was held until now.
    fn leave(&self, next: Standing) -> bool {
        let is_held = *self.standing.borrow() == Standing::Held;
        if is_held {
            self.standing.send_replace(next);
        }
        is_held
    }
}

/// A request for a named lock.
pub(super) struct Asked {
    pub(super) name: EntryName,
    pub(super) owner: u64,
    pub(super) exclusive: bool,
    /// The descriptor is open for writing.
    pub(super) is_writable: bool,
    pub(super) waits: bool,
}

/// The process, its user, and whether it wants the lock exclusively.
type Wish = (u32, u32, bool);

/// A wait that was interrupted.
pub(super) struct Parked {
    id: u64,
    name: EntryName,
    wish: Wish,
    owner: u64,
    wait: LockWait,
}

impl ZabFs {
    /// Takes the lock for an opening. If its caller is gone by then, the dispatcher closes the handle again.
    pub(super) async fn take_lock(
        self: &Rc<Self>,
        request: RequestHeader,
        name: EntryName,
        flags: u32,
        interrupt: Interrupt,
    ) -> Result<Opened, Errno> {
        let (number, generation) = (self.engine.files.next_number(), self.meta.generation());
        let is_writable = flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
        let waits = flags as i32 & libc::O_NONBLOCK == 0;
        let asked = Asked { name, owner: number, exclusive: is_writable, is_writable, waits };
        let opened =
            self.special_opened(number, request.node, self.wait_for_lock(request, asked, &interrupt).await?);
        if let Err(errno) = self.confirm_grant(&self.special_handle(number)?, generation, &interrupt).await {
            self.special_release(number).await?;
            return Err(errno);
        }
        Ok(opened)
    }

    /// Returns the [`What::Lock`] that the leader has granted.
    pub(super) async fn wait_for_lock(
        self: &Rc<Self>,
        request: RequestHeader,
        Asked { name, owner, exclusive, is_writable, waits }: Asked,
        interrupt: &Interrupt,
    ) -> Result<What, Errno> {
        let process = callers::process_of(request.pid);
        let ask = || self.lock_ask(&name, LockRequest { exclusive, ..whole(owner, process) });
        let (owner, token) = if waits {
            let (owner, mut wait) = self
                .unpark(&name, (process, request.uid, exclusive))
                .unwrap_or_else(|| (owner, self.meta.lock_as(ask(), Some(request.uid))));
            tokio::select! {
                biased;
                taken = &mut wait => (owner, taken?),
                () = interrupt.any_signal() => {
                    self.park(name, (process, request.uid, exclusive), owner, wait);
                    return Err(Errno::EINTR);
                }
            }
        } else {
            self.named_releases_finished(&name).await;
            (owner, self.meta.try_lock_as(ask(), Some(request.uid)).await?)
        };
        Ok(What::Lock { name, owner, token, process, exclusive, is_writable })
    }

    /// Makes a handle's new lock count, which was asked for in this session `generation`.
    pub(super) async fn confirm_grant(
        self: &Rc<Self>,
        special: &Rc<SpecialHandle>,
        generation: u64,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        let What::Lock { process, .. } = special.what else { unreachable!("a grant is of a lock") };
        self.engine.locks.note_locked(special.number);
        // The grant may be of the session before.
        if self.meta.generation() != generation && self.confirm_held(special).await.is_err() {
            return Err(Errno::EIO);
        }
        self.fence.lifts_finished().await;
        self.refresh_after_locking(None, &[process], caller).await;
        Ok(())
    }

    /// Handles of this mount on the lock.
    fn handles_on(&self, wanted: &EntryName, standing: Standing) -> Vec<Rc<SpecialHandle>> {
        let mut specials = self.handles.specials();
        specials.retain(|special| {
            matches!(&special.what, What::Lock { name, .. } if name == wanted)
                && *special.standing.borrow() == standing
        });
        specials
    }

    pub(super) fn holders_of(&self, name: &EntryName) -> Vec<Rc<SpecialHandle>> {
        self.handles_on(name, Standing::Held)
    }

    /// Waits for a pending release of the lock by this mount: the kernel reports a close just after it has returned.
    pub(super) async fn named_releases_finished(&self, name: &EntryName) {
        for special in self.handles_on(name, Standing::Releasing) {
            let mut standing = special.standing.subscribe();
            let _ =
                tokio::time::timeout(RELEASE_TIMEOUT, standing.wait_for(|now| *now == Standing::Gone)).await;
        }
    }

    fn lock_ask(&self, name: &EntryName, request: LockRequest) -> LockAsk {
        LockAsk {
            resource: LockResource::Named(name.clone()),
            request,
            holder: self.lock_holder(request.pid),
            generation: None,
        }
    }

    /// Keeps the place of an interrupted wait, until its process comes back, ends, or takes too long.
    fn park(self: &Rc<Self>, name: EntryName, wish: Wish, owner: u64, wait: LockWait) {
        if self.special.parked.borrow().len() >= PARKED_MAX {
            return;
        }
        let id = self.engine.files.next_number();
        self.special.parked.borrow_mut().push(Parked { id, name, wish, owner, wait });
        let fs = self.clone();
        tokio::task::spawn_local(async move {
            let deadline = tokio::time::Instant::now() + PARKED_FOR;
            if Caller::of(wish.0) == Caller::Unseen {
                tokio::time::sleep(UNSEEN_PARKED_FOR).await;
            }
            while callers::is_running(wish.0) && tokio::time::Instant::now() < deadline {
                tokio::time::sleep(PARKED_LOOK).await;
            }
            // Dropping the wait cancels it, or gives back what was granted.
            fs.special.parked.borrow_mut().retain(|parked| parked.id != id);
        });
    }

    fn unpark(&self, name: &EntryName, wish: Wish) -> Option<(u64, LockWait)> {
        let mut parked = self.special.parked.borrow_mut();
        let index = parked.iter().position(|one| one.wish == wish && one.name == *name)?;
        let Parked { owner, wait, .. } = parked.remove(index);
        Some((owner, wait))
    }

    /// Answered when the lock is released: nobody waits for the answer, and what this mount asks for later is
    /// ordered behind it. Until then the mount counts as the holder.
    pub(super) async fn special_release(self: &Rc<Self>, handle: u64) -> Result<Reply, Errno> {
        self.lift_fence(handle);
        let released = match self.handles.get(handle) {
            Some(Handle::Special(special)) => {
                match &special.what {
                    What::Queue(queue) => queue.feed.close(),
                    What::Lines(lines) => lines.close(self).await,
                    What::Watch(watch) => {
                        self.special.replays.end(handle);
                        watch.feed.close();
                    }
                    What::Instance(registration) => registration.close().await,
                    _ => {}
                }
                self.release_named(&special, None).await
            }
            _ => Ok(()),
        };
        self.handles.remove(handle);
        released.map(|()| Reply::Done)
    }

    /// Releases a handle's lock, if it has one, once nobody writes any more who may have relied on it.
    pub(super) async fn release_named(
        self: &Rc<Self>,
        special: &SpecialHandle,
        caller: Option<&Interrupt>,
    ) -> Result<(), Errno> {
        let What::Lock { name, owner, process, .. } = &special.what else { return Ok(()) };
        if !special.leave(Standing::Releasing) {
            return Ok(());
        }
        let unlocking = self.unlocking(&[*process], caller);
        self.outlast(self.waiting.changes_by(*process)).await;
        self.flush_before_unlocking(None, &unlocking).await;
        let released = self.meta.unlock(LockResource::Named(name.clone()), whole(*owner, *process)).await;
        special.standing.send_replace(Standing::Gone);
        released
    }

    pub(super) async fn lock_text(&self, name: &EntryName) -> Result<String, Errno> {
        let report = self.meta.lock_report(LockResource::Named(name.clone())).await?;
        Ok(text::lock(&report.holders, &report.waiters, now()))
    }
}

pub(super) fn whole(owner: u64, pid: u32) -> LockRequest {
    LockRequest { owner, exclusive: true, start: 0, end: u64::MAX, pid }
}
