//! Prep: a request becomes a transaction, or an error. Runs on the leader only, against the speculative state.
//!
//! One file per family of operations. Each is a method of [`Prep`] that reads through the draft, checks, and
//! leaves its changes in the draft; the first error abandons the draft, so no operation happens by half.

mod absence;
pub(crate) mod access;
mod acl;
pub(crate) mod adoption;
pub(crate) mod balance;
pub(crate) mod batch;
mod claim;
pub(crate) mod coordination;
pub(crate) mod data;
mod deferral;
mod description;
mod fleet;
mod history;
pub(crate) mod lease;
pub(crate) mod lock;
mod lost;
pub(crate) mod maintenance;
mod map;
pub mod mend;
mod name;
mod node;
mod object;
pub(super) mod placement;
pub(crate) mod pool;
mod precondition;
mod protect;
mod qualified;
mod restore;
mod session;
pub(crate) mod settings;
pub(crate) mod shutdown;
mod slice;
pub(crate) mod snapshot;
pub(crate) mod staging;
pub(crate) mod stale;
pub(crate) mod stand_in;
mod system;
mod trash;
pub(crate) mod usage;
pub(crate) mod version;
pub(crate) mod znode;

pub use map::{PgUpdate, Registration};
pub use session::NewSession;
pub(crate) use slice::Paused;

use super::key;
use super::layers::{Draft, StoreError, View};
use super::open::OpenTable;
use super::record::{Counters, Inode, encode_row};
use super::txn::Txn;
use super::znode::ExportRow;
use protocol::access::Scope;
use protocol::meta::{MetaError, MetaReply, Push, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::{EntryName, Errno, InodeId, MapEpoch, PoolId, SessionId, Timestamp};
use serde::de::DeserializeOwned;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The pool that new files go to.
pub const DEFAULT_POOL: PoolId = PoolId(1);
/// Name at the root that every mount reserves.
pub const RESERVED_NAME: &[u8] = b".zabfs";

/// Why a request did not become a transaction.
#[derive(Debug, thiserror::Error)]
pub enum PrepError {
    /// The client's answer.
    #[error(transparent)]
    Refused(#[from] MetaError),
    /// The store failed: the server has to leave its role.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Errno> for PrepError {
    fn from(errno: Errno) -> Self {
        Self::Refused(MetaError::Errno(errno))
    }
}

type Result<T> = std::result::Result<T, PrepError>;

/// One request on its way to a transaction.
pub struct Prep<'a> {
    draft: Draft<'a>,
    open: &'a OpenTable,
    /// Number that the transaction will have.
    revision: u64,
    /// Time that it will have.
    time: Timestamp,
    /// The same, also while a deferred change is executed at its mount's time.
    leader_time: Timestamp,
    pushes: Vec<(SessionId, Push)>,
    /// How many it has handed out, and the last.
    cookies: u64,
    last_cookie: u64,
    /// Once it has been read.
    export: Cell<Option<Option<ExportRow>>>,
    /// Likewise the cluster's protocol version before this transaction.
    version: Cell<Option<u16>>,
    events: znode::Events,
    /// A mount has acknowledged the change that is being executed.
    is_deferred: bool,
    /// The number that the next new inode gets, if not the counter's.
    reserved_number: Option<InodeId>,
    /// The position that the next new directory entry gets, if not a new one.
    reserved_cookie: Option<u64>,
    /// What is removed now does not go into the trash.
    bypasses_trash: bool,
    /// Of the change that is being executed.
    pub(crate) qualifier: Option<Qualifier>,
    /// The new inodes, which need not be looked for in the state below the draft.
    created: BTreeSet<InodeId>,
    /// A name has gone into the trash.
    pub(crate) has_filled_trash: bool,
    /// The changes need the newest format that the cluster allows.
    needs_format: bool,
    noted: coordination::Noted,
    /// The session whose mount makes the change, and so knows of it.
    pub(crate) origin: Option<SessionId>,
    arrival: Option<coordination::Arrival>,
    /// The directory of the entry that was removed last.
    removed_from: Option<InodeId>,
    /// Of the client whose steps of a transaction are executed.
    pub(crate) scope: Option<Arc<Scope>>,
    slice: slice::Slice<'a>,
}

impl<'a> Prep<'a> {
    /// Starts transaction number `revision` at `time` on top of `base`.
    pub fn new(base: &'a dyn View, open: &'a OpenTable, revision: u64, time: Timestamp) -> Self {
        Self {
            draft: Draft::new(base),
            open,
            revision,
            time,
            leader_time: time,
            pushes: Vec::new(),
            cookies: 0,
            last_cookie: 0,
            export: Cell::new(None),
            version: Cell::new(None),
            events: znode::Events::default(),
            is_deferred: false,
            reserved_number: None,
            reserved_cookie: None,
            bypasses_trash: false,
            qualifier: None,
            created: BTreeSet::new(),
            has_filled_trash: false,
            needs_format: false,
            noted: coordination::Noted::default(),
            origin: None,
            arrival: None,
            removed_from: None,
            scope: None,
            slice: slice::Slice::default(),
        }
    }

    /// Forgets the changes so far.
    fn undo(&mut self) {
        *self =
            Self { origin: self.origin, ..Self::new(self.draft.base(), self.open, self.revision, self.time) };
    }

    /// Executes a client's change. Pushes that must go out even though the request is refused (recalls) are
    /// left in `self`: see [`Self::into_pushes`].
    pub fn execute(&mut self, session: SessionId, op: &WriteOp) -> Result<MetaReply> {
        self.check_open(session)?;
        let reply = self.execute_mounted(session, op)?;
        // Removing a hard link may move the file's charge to another quota, and is allowed all the same.
        let is_allowed = matches!(op, WriteOp::Unlink { .. })
            || (self.is_buffered(session, op)? && self.draw_allowances(session)?);
        if !is_allowed {
            self.check_quotas()?;
        }
        Ok(reply)
    }

    /// Executes a change without regard to znodes.
    fn execute_plain(&mut self, session: SessionId, op: &WriteOp) -> Result<MetaReply> {
        self.check_protection(session, op)?;
        if let WriteOp::Hold(inode) | WriteOp::Seal(inode) | WriteOp::Defer(inode) = op {
            self.check_unstamped(*inode)?;
        }
        match op {
            WriteOp::Create { parent, name, node, handle } => {
                self.create(*parent, name, node, handle.is_some())
            }
            WriteOp::Tmpfile { parent, node, .. } => self.tmpfile(session, *parent, node),
            WriteOp::Link { inode, parent, name } => self.link(*inode, *parent, name),
            WriteOp::Unlink { parent, name } => self.unlink(*parent, name),
            WriteOp::Rmdir { parent, name } => self.rmdir(*parent, name),
            WriteOp::Rename { parent, name, new_parent, new_name, mode } => {
                self.rename((*parent, name), (*new_parent, new_name), *mode)
            }
            WriteOp::Setattr { inode, change } => self.setattr(session, *inode, change),
            WriteOp::Setxattr { inode, name, value, mode } => {
                self.setxattr(session, *inode, name, value, *mode)
            }
            WriteOp::Removexattr { inode, name } => self.removexattr(*inode, name),
            WriteOp::WriteInline { inode, offset, data, kill_privileges } => {
                self.write_inline(session, *inode, *offset, data, *kill_privileges)
            }
            WriteOp::Hold(inode) => self.hold(session, *inode),
            WriteOp::ReleaseHold { inode, dirty: false } => self.release_hold(session, *inode),
            WriteOp::ReleaseHold { inode, dirty: true } => {
                self.abandon_hold(session, *inode)?;
                Ok(MetaReply::Done)
            }
            WriteOp::CommitWrite { inode, truncate_seq, end, allocated, kill_privileges } => {
                self.commit_write(session, *inode, *truncate_seq, *end, *allocated, *kill_privileges)
            }
            WriteOp::Lock { resource, request, wait, holder } => {
                self.lock(session, resource, request, *wait, holder)
            }
            WriteOp::Unlock { resource, owner, start, end } => {
                self.unlock(session, resource, *owner, *start, *end)
            }
            WriteOp::CancelWait { resource, waiter } => self.cancel_wait(session, resource, *waiter),
            WriteOp::StopWaiting { resource, waiter } => self.stop_waiting(session, resource, *waiter),
            WriteOp::BreakLock { name } => self.break_lock(name),
            WriteOp::Defer(inode) => self.defer(session, *inode),
            WriteOp::Seal(inode) => self.seal(session, *inode),
            WriteOp::CommitAppends { inode, truncate_seq, end, allocated, reach, kill_privileges: kill } => {
                let written = self.commit_write(session, *inode, *truncate_seq, *end, *allocated, *kill)?;
                self.lend_end(session, *inode, *reach)?;
                Ok(written)
            }
            WriteOp::Settle { inode, changed, done } => self.settle(session, *inode, *changed, *done),
            WriteOp::KeepLocks(resource) => self.keep_locks(session, resource),
            WriteOp::ReturnLocks { resource, holders } => self.return_locks(session, resource, holders),
        }
    }

    /// Records the reply for retries, and forgets the replies in `finished`.
    pub fn remember_reply(
        &mut self,
        session: SessionId,
        sequence: u64,
        reply: &MetaReply,
        finished: impl IntoIterator<Item = u64>,
    ) {
        self.forget_replies(session, finished);
        self.draft.put(key::reply(session, sequence), encode_row(reply));
    }

    /// Forgets replies that the client has seen.
    pub fn forget_replies(&mut self, session: SessionId, finished: impl IntoIterator<Item = u64>) {
        for old in finished {
            self.draft.delete(key::reply(session, old));
        }
    }

    /// The finished transaction. Whatever touched the map raises its epoch.
    pub fn finish(mut self) -> Result<Txn> {
        self.log_events()?;
        self.finish_coordination()?;
        self.account()?;
        self.save_for_snapshots()?;
        self.finish_format()?;
        let touches_map = |k: &key::Key| matches!(k.first(), Some(&key::MAP | &key::PG));
        if self.draft.writes().keys().any(touches_map) {
            let epoch = self.map_epoch()?;
            self.draft.put(key::system("map_epoch"), encode_row(&MapEpoch(epoch.0 + 1)));
        }
        Ok(Txn {
            revision: self.revision,
            time: self.time,
            writes: self.draft.into_writes(),
            pushes: self.pushes,
        })
    }

    /// The inodes that the changes so far are about, directories of changed entries among them.
    pub fn changed_inodes(&self) -> Vec<InodeId> {
        let keys = self.draft.writes().keys().filter(|key| key.first() == Some(&key::INODE));
        keys.filter_map(|key| key::number_at(key, 1)).map(InodeId).collect()
    }

    /// Refuses what would make the state larger by more than `most` bytes.
    pub fn check_room(&self, most: i64) -> Result<()> {
        if self.draft.growth()? > most { Err(Errno::ENOSPC.into()) } else { Ok(()) }
    }

    /// What a refused request still has to tell others.
    pub fn into_pushes(self) -> Vec<(SessionId, Push)> {
        self.pushes
    }

    fn load<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        Ok(load(&self.draft, key)?)
    }

    fn find_inode(&self, inode: InodeId) -> Result<Option<Inode>> {
        self.load(&key::inode(inode))
    }

    /// The inode, or ENOENT if it is gone.
    fn inode(&self, inode: InodeId) -> Result<Inode> {
        Ok(self.find_inode(inode)?.ok_or(Errno::ENOENT)?)
    }

    /// The directory, which must still have a name.
    fn directory(&self, inode: InodeId) -> Result<Inode> {
        let directory = self.inode(inode)?;
        if !directory.is_directory() {
            return Err(Errno::ENOTDIR.into());
        }
        if directory.attr.nlink == 0 {
            return Err(Errno::ENOENT.into());
        }
        Ok(directory)
    }

    fn put_inode(&mut self, inode: &Inode) {
        self.draft.put(key::inode(inode.attr.inode), encode_row(inode));
    }

    fn counters(&self) -> Result<Counters> {
        Ok(self.load(&key::system("counters"))?.unwrap_or_default())
    }

    fn put_counters(&mut self, counters: &Counters) {
        self.draft.put(key::system("counters"), encode_row(counters));
    }

    fn map_epoch(&self) -> Result<MapEpoch> {
        Ok(self.load(&key::system("map_epoch"))?.unwrap_or_default())
    }

    /// A directory position that no entry ever had. A revision has seven; a transaction that needs more takes those of
    /// later ones, and records how far it went.
    fn next_cookie(&mut self) -> Result<u64> {
        if let Some(cookie) = self.reserved_cookie.take() {
            return Ok(cookie);
        }
        if self.cookies == 0 {
            self.last_cookie =
                self.load(&key::system("last_cookie"))?.unwrap_or(0u64).max(self.revision << 3);
        }
        self.cookies += 1;
        self.last_cookie += 1;
        if self.last_cookie >> 3 > self.revision {
            self.draft.put(key::system("last_cookie"), encode_row(&self.last_cookie));
        }
        Ok(self.last_cookie)
    }

    /// Names that mounts reserve cannot be made, moved or removed.
    fn check_name(&self, parent: InodeId, name: &EntryName) -> Result<()> {
        if parent == InodeId::ROOT && name.as_bytes() == RESERVED_NAME {
            return Err(Errno::EPERM.into());
        }
        Ok(())
    }
}

/// Reads and decodes a value.
pub fn load<T: DeserializeOwned>(view: &dyn View, key: &[u8]) -> std::result::Result<Option<T>, StoreError> {
    match view.get(key)? {
        None => Ok(None),
        Some(bytes) => postcard::from_bytes(&bytes)
            .map(Some)
            .map_err(|e| StoreError(format!("the record under key {key:02x?} does not decode: {e}"))),
    }
}
