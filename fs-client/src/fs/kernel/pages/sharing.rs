//! Files that programs use as shared memory, which works on one machine only.
//!
//! SQLite in WAL mode and LMDB coordinate through atomic instructions on a mapped file. Two kernels have two copies of it, and
//! both would acknowledge commits that overwrite each other. FUSE never sees `mmap`, so the files are recognised by name, and
//! the fcntl locks that both programs keep on them are granted to one mount at a time.
//!
//! A mount *claims* such a file with an exclusive lock on a byte that programs cannot name, for as long as it has any other fcntl
//! lock on it. Pages are refreshed and flushed when the claim begins and ends, not at each lock.

use super::{FilePages, WHOLE_FILE};
use crate::engine::{LockClass, Lost};
use crate::fs::{FileHandle, ZabFs};
use crate::fuse::Interrupt;
use protocol::meta::{LockRequest, MetaReply, ReadOp};
use protocol::{Errno, InodeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Mutex;

/// The lock that is a mount's claim.
pub(in crate::fs) const CLAIM: LockRequest =
    LockRequest { owner: u64::MAX, exclusive: true, start: u64::MAX, end: u64::MAX, pid: 0 };
/// The first bytes of an LMDB lock file, on a little-endian machine.
const LMDB_MAGIC: [u8; 4] = 0xBEEF_C0DE_u32.to_le_bytes();
/// Most files whose names are remembered between their lookup and their opening.
const NAMED_MAX: usize = 65_536;

/// What a file's name says about its use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::fs) enum Usage {
    #[default]
    Ordinary,
    /// SQLite's `NAME-shm`, LMDB's `lock.mdb`.
    SharedMemory,
    /// `NAME-lock`: LMDB's lock file if it begins with [`LMDB_MAGIC`], else an ordinary one.
    MaybeSharedMemory,
    /// LMDB's `data.mdb`, which only the machine that has the lock file uses.
    Database,
}

impl Usage {
    fn of(name: &[u8]) -> Self {
        match name {
            b"lock.mdb" => Self::SharedMemory,
            b"data.mdb" => Self::Database,
            _ if name.ends_with(b"-shm") => Self::SharedMemory,
            _ if name.ends_with(b"-lock") => Self::MaybeSharedMemory,
            _ => Self::Ordinary,
        }
    }

    /// Whether the file can go through the page cache without weakening a promise between mounts.
    pub(in crate::fs) fn is_on_one_machine(self) -> bool {
        matches!(self, Self::SharedMemory | Self::Database)
    }
}

/// Files that were last looked up under a name that is not ordinary.
#[derive(Default)]
pub(in crate::fs) struct Usages(RefCell<BTreeMap<InodeId, Usage>>);

impl Usages {
    pub(in crate::fs) fn note_name(&self, inode: InodeId, name: &[u8]) {
        let mut usages = self.0.borrow_mut();
        usages.remove(&inode);
        let usage = Usage::of(name);
        if usage != Usage::Ordinary {
            if usages.len() >= NAMED_MAX {
                usages.pop_first();
            }
            usages.insert(inode, usage);
        }
    }

    pub(in crate::fs) fn of(&self, inode: InodeId) -> Usage {
        self.0.borrow().get(&inode).copied().unwrap_or_default()
    }
}

/// How one open file is shared.
#[derive(Default)]
pub(crate) struct Sharing {
    pub(in crate::fs) usage: Cell<Usage>,
    is_claimed: Cell<bool>,
    /// Held while the claim begins or ends.
    turn: Mutex<()>,
    /// Lock requests that are on their way and need the claim.
    requests: Cell<u32>,
    is_refusal_logged: Cell<bool>,
}

impl Sharing {
    pub(in crate::fs) fn is_shared_memory(&self) -> bool {
        self.usage.get() == Usage::SharedMemory
    }

    pub(in crate::fs) fn is_claimed(&self) -> bool {
        self.is_claimed.get()
    }

    /// The session is lost, and the claim with it.
    pub(in crate::fs) fn lose(&self) {
        self.is_claimed.set(false);
    }
}

/// An fcntl lock request on its way: the claim stays until it is dropped.
pub(in crate::fs) struct Claimant(Rc<FilePages>);

impl Claimant {
    pub(in crate::fs) fn new(node: &Rc<FilePages>) -> Self {
        node.sharing.requests.set(node.sharing.requests.get() + 1);
        Self(node.clone())
    }
}

impl Drop for Claimant {
    fn drop(&mut self) {
        self.0.sharing.requests.set(self.0.sharing.requests.get() - 1);
    }
}

impl ZabFs {
    /// Claims the file if it is shared memory. ENOLCK if another mount has.
    pub(in crate::fs) async fn claim(
        self: &Rc<Self>,
        Claimant(node): &Claimant,
        file: &FileHandle,
        request: LockRequest,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        let sharing = &node.sharing;
        // LMDB locks the first byte before anything else.
        if sharing.usage.get() == Usage::MaybeSharedMemory && (request.start, request.end) == (0, 0) {
            self.refresh_pages(node, WHOLE_FILE, caller).await;
            node.write_backs.settle(0..LMDB_MAGIC.len() as u64).await;
            if self.engine.contents.read_inode(node.inode, 0, LMDB_MAGIC.len() as u32).await?.concat()
                == LMDB_MAGIC
            {
                sharing.usage.set(Usage::SharedMemory);
            }
        }
        if !sharing.is_shared_memory() {
            return Ok(());
        }
        if file.is_in_view() {
            tracing::error!(
                inode = %node.inode,
                "locks on a shared-memory file (SQLite in WAL mode, or LMDB) are refused with ENOLCK below .zabfs/fenced, where \
                 the kernel has a second copy of it; use SQLite's locking_mode=EXCLUSIVE or journal_mode=DELETE"
            );
            return Err(Errno::ENOLCK);
        }
        let _turn = sharing.turn.lock().await;
        if sharing.is_claimed() {
            return Ok(());
        }
        if self
            .handles
            .files()
            .iter()
            .any(|file| file.inode() == node.inode && file.open.lost() == Lost::Locks)
        {
            // They share the kernel's pages with whoever would lock now, and hold no locks against it.
            tracing::warn!(
                inode = %node.inode,
                "locks on a shared-memory file are refused with ENOLCK until the processes that lost theirs have closed it"
            );
            return Err(Errno::ENOLCK);
        }
        match self.engine.locks.try_for_session(node.inode, CLAIM, self.lock_holder(std::process::id())).await
        {
            Err(Errno::EAGAIN) => return Err(self.refuse_second_machine(node).await),
            acquired => sharing.is_claimed.set(acquired?),
        }
        self.refresh_pages(node, WHOLE_FILE, caller).await;
        Ok(())
    }

    /// Ends the claim if the mount has no fcntl lock on the file any more.
    pub(in crate::fs) async fn release_idle_claim(self: &Rc<Self>, node: &Rc<FilePages>) {
        let sharing = &node.sharing;
        let is_idle = || {
            sharing.is_claimed() && sharing.requests.get() == 0 && !self.engine.locks.holds_ranges(node.inode)
        };
        if !is_idle() {
            return;
        }
        let _turn = sharing.turn.lock().await;
        if is_idle() {
            sharing.is_claimed.set(false);
            self.flush_before_unlocking(Some(node), &self.unlocking(&[], None)).await;
            if let Err(errno) = self.engine.locks.release(node.inode, LockClass::Range, CLAIM).send().await {
                tracing::warn!(inode = %node.inode, %errno, "a shared-memory file was not released for other machines");
            }
        }
    }

    /// Logs the cause once. SQLite retries for ten seconds on a lock that is merely taken, so this is not EAGAIN.
    pub(in crate::fs) async fn refuse_second_machine(&self, node: &FilePages) -> Errno {
        if !node.sharing.is_refusal_logged.replace(true) {
            let path = match self.meta.read(ReadOp::Path(node.inode)).await {
                Ok(MetaReply::Bytes(path)) => protocol::text::escape(&path).to_string(),
                _ => format!("inode {}", node.inode),
            };
            tracing::error!(
                "locks on {path} are refused with ENOLCK: another mount uses it as shared memory (SQLite in WAL mode, or LMDB), \
                 which works on one machine at a time; close the database there, or use SQLite's journal_mode=DELETE"
            );
        }
        Errno::ENOLCK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_name_says_how_a_file_is_used() {
        let usages = Usages::default();
        for (name, usage) in [
            ("app.db-shm", Usage::SharedMemory),
            ("lock.mdb", Usage::SharedMemory),
            ("data.mdb", Usage::Database),
            ("dpkg-lock", Usage::MaybeSharedMemory),
            ("app.db-wal", Usage::Ordinary),
            ("app.lock", Usage::Ordinary),
            ("shm", Usage::Ordinary),
        ] {
            usages.note_name(InodeId(9), name.as_bytes());
            assert_eq!(usages.of(InodeId(9)), usage, "{name}");
        }
    }

    #[test]
    fn names_are_bounded_and_the_newest_is_kept() {
        let usages = Usages::default();
        (0..=NAMED_MAX as u64).rev().for_each(|inode| usages.note_name(InodeId(inode), b"db-shm"));
        assert_eq!((usages.0.borrow().len(), usages.of(InodeId(0))), (NAMED_MAX, Usage::SharedMemory));
    }
}
