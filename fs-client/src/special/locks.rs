//! `.zabfs/locks/NAME`.
//!
//! Opening for writing takes the lock, in the order of arrival over all mounts; closing the last descriptor
//! (RELEASE) gives it back. `O_NONBLOCK` answers EAGAIN, a signal ends the wait with EINTR, and a retry within
//! [`PARKED_FOR`] keeps its place. The holder reads its fencing token; whoever opens it read-only reads who holds it
//! and who waits.

use super::listing::Item;
use super::{LOCK_BASE, now, text};
use crate::fs::{Handle, Loss, RELEASE_TIMEOUT, ZabFs};
use crate::fuse::{Interrupt, Opened, Reply, RequestHeader};
use crate::meta::{LockAsk, LockWait, MetaFailure};
use crate::os;
use crate::watch;
use bytes::Bytes;
use protocol::meta::{LockHolderInfo, LockRequest, LockResource, MetaReply, ReadOp};
use protocol::{EntryName, Errno, InodeId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// An interrupted wait keeps its place in the queue for this long, if its process lives on.
const PARKED_FOR: Duration = Duration::from_secs(5);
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
    standing: watch::Sender<Standing>,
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
    Status,
    Waiting,
    Sync,
    LockState(EntryName),
    /// A lock that is held.
    Lock {
        name: EntryName,
        owner: u64,
        token: u64,
        process: u32,
    },
    Directory(Vec<Item>),
}

impl SpecialHandle {
    pub(super) fn new(what: What) -> Self {
        let standing = watch::Sender::new(Standing::Held);
        Self { number: 0, inode: InodeId(0), what, text: RefCell::default(), standing }
    }

    /// As handle `number` of a file.
    pub(super) fn on(self, number: u64, node: u64) -> Self {
        Self { number, inode: InodeId(node), ..self }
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

/// A wait that was interrupted.
pub(super) struct Parked {
    id: u64,
    name: EntryName,
    process: u32,
    owner: u64,
    wait: LockWait,
}

/// Names that the kernel knows, with their node ids and its references.
pub(super) struct LockNames {
    nodes: BTreeMap<EntryName, u64>,
    names: BTreeMap<u64, (EntryName, u64)>,
    next: u64,
}

impl Default for LockNames {
    fn default() -> Self {
        // The first id is what plain listings show for all.
        Self { nodes: BTreeMap::new(), names: BTreeMap::new(), next: LOCK_BASE + 1 }
    }
}

impl LockNames {
    /// The node of a name, with one more reference of the kernel.
    pub(super) fn lookup(&mut self, name: EntryName) -> u64 {
        let node = *self.nodes.entry(name.clone()).or_insert_with(|| {
            self.next += 1;
            self.next - 1
        });
        self.names.entry(node).or_insert((name, 0)).1 += 1;
        node
    }

    pub(super) fn forget(&mut self, node: u64, lookups: u64) {
        let Some((name, references)) = self.names.get_mut(&node) else { return };
        *references = references.saturating_sub(lookups);
        if *references == 0 {
            self.nodes.remove(name);
            self.names.remove(&node);
        }
    }

    pub(super) fn name(&self, node: u64) -> Option<EntryName> {
        self.names.get(&node).map(|(name, _)| name.clone())
    }
}

impl ZabFs {
    pub(super) async fn create_lock(
        self: &Rc<Self>,
        request: RequestHeader,
        name: Vec<u8>,
        flags: u32,
        interrupt: Interrupt,
    ) -> Result<Reply, Errno> {
        let name = EntryName::new(name)?;
        let node = self.special.locks.borrow_mut().lookup(name.clone());
        let opened = if flags as i32 & libc::O_ACCMODE == libc::O_RDONLY {
            Ok(self.special_opened(self.handles.number(), node, What::LockState(name)))
        } else {
            self.take_lock(request, node, name, flags, interrupt).await
        };
        let opened = opened.inspect_err(|_| self.special.forget(node, 1))?;
        Ok(Reply::Created(self.special.entry(node), opened))
    }

    /// Takes the lock for an opening. If its caller is gone by then, the dispatcher closes the handle again.
    pub(super) async fn take_lock(
        self: &Rc<Self>,
        request: RequestHeader,
        node: u64,
        name: EntryName,
        flags: u32,
        interrupt: Interrupt,
    ) -> Result<Opened, Errno> {
        let number = self.handles.number();
        let (process, generation) = (os::process_of(request.pid), self.meta.generation());
        let (owner, token) = if flags as i32 & libc::O_NONBLOCK != 0 {
            self.named_releases_finished(&name).await;
            (number, self.meta.try_lock(self.lock_ask(&name, number, process)).await?)
        } else {
            let (owner, mut wait) = self.unpark(&name, process).unwrap_or_else(|| {
                let ask = self.lock_ask(&name, number, process);
                (number, self.meta.lock(ask))
            });
            tokio::select! {
                biased;
                taken = &mut wait => (owner, taken?),
                () = interrupt.any_signal() => {
                    self.park(name, process, owner, wait);
                    return Err(Errno::EINTR);
                }
            }
        };
        let opened = self.special_opened(number, node, What::Lock { name, owner, token, process });
        self.fence.note_locked(number);
        // The grant may be of the session before.
        if self.meta.generation() != generation
            && self.confirm_held(&self.special_handle(number)?).await.is_err()
        {
            self.special_release(number).await?;
            return Err(Errno::EIO);
        }
        self.fence.lifts_finished().await;
        self.refresh_after_locking(None, &[process], &interrupt).await;
        Ok(opened)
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

    fn lock_ask(&self, name: &EntryName, owner: u64, process: u32) -> LockAsk {
        LockAsk {
            resource: LockResource::Named(name.clone()),
            request: whole(owner, process),
            holder: LockHolderInfo { host: self.config.host.clone(), command: os::command_of(process) },
            generation: None,
        }
    }

    /// Keeps the place of an interrupted wait, until its process comes back, ends, or takes too long.
    fn park(self: &Rc<Self>, name: EntryName, process: u32, owner: u64, wait: LockWait) {
        if self.special.parked.borrow().len() >= PARKED_MAX {
            return;
        }
        let id = self.handles.number();
        self.special.parked.borrow_mut().push(Parked { id, name, process, owner, wait });
        let fs = self.clone();
        tokio::task::spawn_local(async move {
            let deadline = tokio::time::Instant::now() + PARKED_FOR;
            while os::is_running(process) && tokio::time::Instant::now() < deadline {
                tokio::time::sleep(PARKED_LOOK).await;
            }
            // Dropping the wait cancels it, or gives back what was granted.
            fs.special.parked.borrow_mut().retain(|parked| parked.id != id);
        });
    }

    fn unpark(&self, name: &EntryName, process: u32) -> Option<(u64, LockWait)> {
        let mut parked = self.special.parked.borrow_mut();
        let index = parked.iter().position(|one| one.process == process && one.name == *name)?;
        let Parked { owner, wait, .. } = parked.remove(index);
        Some((owner, wait))
    }

    /// Answered when the lock is released: nobody waits for the answer, and what this mount asks for later is
    /// ordered behind it. Until then the mount counts as the holder.
    pub(super) async fn special_release(self: &Rc<Self>, handle: u64) -> Result<Reply, Errno> {
        self.lift_fence(handle);
        let released = match self.handles.get(handle) {
            Some(Handle::Special(special)) => self.release_named(&special, None).await,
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
        match self.meta.read(ReadOp::LockState(LockResource::Named(name.clone()))).await? {
            MetaReply::LockState { holders, waiters } => Ok(text::lock(&holders, &waiters, now())),
            _ => Err(MetaFailure::Unexpected("a lock's state").into()),
        }
    }
}

pub(super) fn whole(owner: u64, pid: u32) -> LockRequest {
    LockRequest { owner, exclusive: true, start: 0, end: u64::MAX, pid }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_its_node_while_the_kernel_refers_to_it() {
        let mut names = LockNames::default();
        let name = EntryName::new("a").expect("legal");
        let node = names.lookup(name.clone());
        assert_eq!(names.lookup(name.clone()), node);
        names.forget(node, 1);
        assert_eq!(names.name(node), Some(name.clone()));
        names.forget(node, 1);
        assert_eq!(names.name(node), None);
        assert_ne!(names.lookup(name), node, "ids are not used again");
    }
}
