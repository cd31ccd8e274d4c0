//! `flock` and `fcntl` on the descriptor of a [named lock](super::locks), as flock(1) and lock libraries call them.
//!
//! Both act on the lock that opening takes, and that belongs to the open file description. Processes that share one
//! description take turns if they use `fcntl`, as they do on any file.

use super::locks::{Asked, SpecialHandle, What};
use super::nodes::{Family, Node};
use crate::fs::{Answer, Handle, ZabFs};
use crate::fuse::operation::{LockKind, LockRequest};
use crate::fuse::{Interrupt, Reply, RequestHeader};
use crate::watch;
use protocol::Errno;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The owners of `fcntl` locks through one description, each with whether its lock is exclusive.
#[derive(Default)]
pub(super) struct Sharers(watch::Sender<BTreeMap<u64, bool>>);

impl Sharers {
    async fn enter(&self, owner: u64, exclusive: bool, waits: bool, caller: &Interrupt) -> Result<(), Errno> {
        let is_free =
            |all: &BTreeMap<u64, bool>| all.iter().all(|(other, is)| *other == owner || !(exclusive || *is));
        let mut all = self.0.subscribe();
        while !is_free(&self.0.borrow()) {
            if !waits {
                return Err(Errno::EAGAIN);
            }
            // Two that upgrade would wait for each other.
            self.leave(owner);
            tokio::select! {
                biased;
                _ = all.wait_for(is_free) => {}
                () = caller.any_signal() => return Err(Errno::EINTR),
            }
        }
        self.0.send_modify(|all| _ = all.insert(owner, exclusive));
        Ok(())
    }

    pub(super) fn leave(&self, owner: u64) {
        self.0.send_modify(|all| _ = all.remove(&owner));
    }

    fn has_others(&self, owner: u64) -> bool {
        self.0.borrow().keys().any(|other| *other != owner)
    }
}

/// One SETLK or SETLKW on a special file.
pub(super) struct LockCall<'a> {
    pub(super) fs: &'a Rc<ZabFs>,
    pub(super) request: RequestHeader,
    pub(super) caller: &'a Interrupt,
}

impl LockCall<'_> {
    pub(super) async fn run(self, node: &Node, wanted: LockRequest, waits: bool) -> Answer {
        let sharers = self.fs.special_handle(wanted.handle)?.sharers.clone();
        let (owner, kind) = (wanted.owner, wanted.lock.kind);
        match kind {
            _ if wanted.flock => return self.change(node, wanted, waits).await,
            LockKind::Unlock if sharers.has_others(owner) => {
                sharers.leave(owner);
                return Ok(Reply::Done);
            }
            LockKind::Unlock => {}
            _ => sharers.enter(owner, kind == LockKind::Write, waits, self.caller).await?,
        }
        let answer = self.change(node, wanted, waits).await;
        if kind == LockKind::Unlock || answer.is_err() {
            sharers.leave(owner);
        }
        answer
    }

    /// Takes or releases the description's lock.
    async fn change(self, node: &Node, wanted: LockRequest, waits: bool) -> Answer {
        let Self { fs, request, caller } = self;
        let is_whole = wanted.flock || (wanted.lock.start == 0 && wanted.lock.end >= i64::MAX as u64);
        let (Node::Named(Family::Locks | Family::RwLocks | Family::Elections, name), true) = (node, is_whole)
        else {
            return Err(Errno::EOPNOTSUPP);
        };
        let (number, special) = (wanted.handle, fs.special_handle(wanted.handle)?);
        if wanted.lock.kind == LockKind::Unlock {
            return unlock(fs, &special, Some(caller)).await.map(|()| Reply::Done);
        }
        let turn = special.turn.clone();
        let _turn = match waits {
            false => turn.try_lock().map_err(|_| Errno::EAGAIN)?,
            true => tokio::select! {
                biased;
                turn = turn.lock() => turn,
                () = caller.any_signal() => return Err(Errno::EINTR),
            },
        };
        let special = fs.special_handle(number)?;
        if fs.fence.has_lost(number) {
            return Err(Errno::ESTALE);
        }
        let is_writable = matches!(special.what, What::Lock { is_writable: true, .. });
        let exclusive = is_writable || wanted.lock.kind == LockKind::Write;
        if special.holds(exclusive) {
            return Ok(Reply::Done);
        }
        if exclusive && !is_writable {
            fs.check_write(request, &fs.special_attr(request.node, node).await?)?;
        }
        // As flock(2) does, an upgrade gives up the shared lock first.
        unlock(fs, &special, Some(caller)).await?;
        let (owner, generation) = (fs.engine.files.next_number(), fs.meta.generation());
        let asked = Asked { name: name.clone(), owner, exclusive, is_writable, waits };
        let held = Rc::new(special.with(fs.wait_for_lock(request, asked, caller).await?));
        // The descriptor of a caller that is gone may be closed.
        let mut confirmed = Err(Errno::EINTR);
        if !caller.is_abandoned() {
            fs.handles.insert(number, Handle::Special(held.clone()));
            confirmed = fs.confirm_grant(&held, generation, caller).await;
        }
        if confirmed.is_err() || caller.is_abandoned() {
            unlock(fs, &held, None).await?;
        }
        confirmed.map(|()| Reply::Done)
    }
}

/// Releases the lock of a descriptor that stays open. The fence of a lost lock stays until it is closed.
async fn unlock(
    fs: &Rc<ZabFs>,
    special: &Rc<SpecialHandle>,
    caller: Option<&Interrupt>,
) -> Result<(), Errno> {
    let released = fs.release_named(special, caller).await;
    if fs.special_handle(special.number).is_ok_and(|current| Rc::ptr_eq(&current, special)) {
        fs.engine.locks.forget(special.number);
    }
    released
}
