//! Files and directories, and the [`Prep`] in which every transaction is drafted.
//!
//! A file operation is a method of [`Prep`] that reads through the draft, checks, and leaves its changes in the draft. The first
//! error abandons the draft, so no operation happens by half. Other features call these methods, and add none.

mod acl;
mod data;
mod deferral;
mod leader;
mod location;
mod name;
mod node;
mod precondition;
mod protect;
mod protection;
mod qualified;
pub mod read;
mod restore;
mod slice;
mod system;

pub(crate) use data::{chunk_size, view};
pub(crate) use leader::write::FileChange;
pub(crate) use leader::{OpenFile, answer_at, close_file, form_cluster, refuse_read, space_at};
pub(crate) use location::{Location, locate, permissions};
pub(crate) use protection::{access_acl, default_acl, flags, without_acl};
pub(crate) use read::ReadError;
pub(crate) use slice::{Paused, Progress};

use crate::cluster::interface::{finish_format, finish_map};
use crate::state::open::OpenTable;
use crate::state::txn::Txn;
use crate::state::{Counters, Draft, Inode, RESERVED_NAME, Result, View, encode_row, key, load};
use crate::tree::coordination::{self, Arrival, Noted};
use crate::tree::znode::{self, Events, ExportRow};
use crate::tree::{locks, quota, snapshot};
use protocol::meta::{MetaError, MetaReply, Push, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::{EntryName, Errno, InodeId, SessionId, Timestamp};
use serde::de::DeserializeOwned;
use slice::Slice;
use std::cell::Cell;
use std::collections::BTreeSet;

/// Changes in bytes after which a transaction that releases things is large enough: the rest follows in others.
/// The last thing may be a full lock table, and a transaction has 4 MiB.
pub(super) const RELEASE_BYTES_MAX: usize = 256 << 10;
/// Likewise of the events of named locks, all of which have to fit a page of the event log.
const RELEASE_EVENT_BYTES_MAX: usize = 256 << 10;

/// One request on its way to a transaction.
pub struct Prep<'a> {
    pub(super) draft: Draft<'a>,
    pub(super) open: &'a OpenTable,
    /// Number that the transaction will have.
    pub(super) revision: u64,
    /// Time that it will have.
    pub(super) time: Timestamp,
    /// The same, also while a deferred change is executed at its mount's time.
    pub(super) leader_time: Timestamp,
    pub(super) pushes: Vec<(SessionId, Push)>,
    /// How many it has handed out, and the last.
    pub(super) cookies: u64,
    last_cookie: u64,
    /// Once it has been read.
    pub(super) export: Cell<Option<Option<ExportRow>>>,
    pub(super) events: Events,
    /// A mount has acknowledged the change that is being executed.
    pub(super) is_deferred: bool,
    /// The number that the next new inode gets, if not the counter's.
    pub(super) reserved_number: Option<InodeId>,
    /// The position that the next new directory entry gets, if not a new one.
    pub(super) reserved_cookie: Option<u64>,
    /// What is removed now does not go into the trash.
    pub(super) bypasses_trash: bool,
    /// Of the change that is being executed.
    pub(super) qualifier: Option<Qualifier>,
    /// The new inodes, which need not be looked for in the state below the draft.
    pub(super) created: BTreeSet<InodeId>,
    /// A name has gone into the trash.
    pub(super) has_filled_trash: bool,
    /// The changes need the newest format that the cluster allows.
    needs_format: bool,
    pub(super) noted: Noted,
    /// The session whose mount makes the change, and so knows of it.
    pub(super) origin: Option<SessionId>,
    pub(super) arrival: Option<Arrival>,
    /// The directory of the entry that was removed last.
    removed_from: Option<InodeId>,
    pub(super) slice: Slice<'a>,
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
            events: Events::default(),
            is_deferred: false,
            reserved_number: None,
            reserved_cookie: None,
            bypasses_trash: false,
            qualifier: None,
            created: BTreeSet::new(),
            has_filled_trash: false,
            needs_format: false,
            noted: Noted::default(),
            origin: None,
            arrival: None,
            removed_from: None,
            slice: Slice::default(),
        }
    }

    /// Forgets the changes so far.
    pub(super) fn undo(&mut self) {
        *self =
            Self { origin: self.origin, ..Self::new(self.draft.base(), self.open, self.revision, self.time) };
    }

    /// Executes a client's change. Pushes that must go out even though the request is refused (recalls) are
    /// left in `self`.
    pub fn execute(&mut self, session: SessionId, op: &WriteOp) -> Result<MetaReply> {
        self.check_open(session)?;
        let reply = znode::execute_mounted(self, session, op)?;
        // Removing a hard link may move the file's charge to another quota, and is allowed all the same.
        let is_allowed = matches!(op, WriteOp::Unlink { .. })
            || (quota::is_buffered(self, session, op)? && quota::draw_allowances(self, session)?);
        if !is_allowed {
            quota::check_quotas(self)?;
        }
        Ok(reply)
    }

    /// Executes a change without regard to znodes.
    pub(super) fn execute_plain(&mut self, session: SessionId, op: &WriteOp) -> Result<MetaReply> {
        self.check_protection(session, op)?;
        if let WriteOp::Hold(inode) = op {
            snapshot::check_unstamped(self, *inode)?;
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
            WriteOp::CommitWrite { inode, truncate_seq, end, allocated, kill_privileges } => {
                self.commit_write(session, *inode, *truncate_seq, *end, *allocated, *kill_privileges)
            }
            WriteOp::Lock { resource, request, wait, holder } => {
                locks::lock(self, session, resource, request, *wait, holder)
            }
            WriteOp::Unlock { resource, owner, start, end } => {
                locks::unlock(self, session, resource, *owner, *start, *end)
            }
            WriteOp::CancelWait { resource, waiter } => locks::cancel_wait(self, session, resource, *waiter),
            WriteOp::StopWaiting { resource, waiter } => {
                locks::stop_waiting(self, session, resource, *waiter)
            }
            WriteOp::BreakLock { name } => locks::break_lock(self, name),
            WriteOp::KeepLocks(resource) => locks::keep_locks(self, session, resource),
            WriteOp::ReturnLocks { resource, holders } => {
                locks::return_locks(self, session, resource, holders)
            }
            protocol::retired_write!(never) => match *never {},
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
    pub(crate) fn forget_replies(&mut self, session: SessionId, finished: impl IntoIterator<Item = u64>) {
        for old in finished {
            self.draft.delete(key::reply(session, old));
        }
    }

    /// The finished transaction. Whatever touched the map raises its epoch.
    pub fn finish(mut self) -> Result<Txn> {
        znode::log_events(&mut self)?;
        coordination::finish_coordination(&mut self)?;
        quota::account(&mut self)?;
        snapshot::save_for_snapshots(&mut self)?;
        if self.needs_format {
            finish_format(&mut self)?;
        }
        finish_map(&mut self)?;
        Ok(Txn {
            revision: self.revision,
            time: self.time,
            writes: self.draft.into_writes(),
            pushes: self.pushes,
        })
    }

    /// The inodes that the changes so far are about, directories of changed entries among them.
    pub(crate) fn changed_inodes(&self) -> Vec<InodeId> {
        let keys = self.draft.writes().keys().filter(|key| key.first() == Some(&key::INODE));
        keys.filter_map(|key| key::number_at(key, 1)).map(InodeId).collect()
    }

    /// Refuses what would make the state larger by more than `most` bytes.
    pub(crate) fn check_room(&self, most: i64) -> Result<()> {
        if self.draft.growth()? > most { Err(Errno::ENOSPC.into()) } else { Ok(()) }
    }

    pub(super) fn load<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>> {
        Ok(load(&self.draft, key)?)
    }

    pub(super) fn find_inode(&self, inode: InodeId) -> Result<Option<Inode>> {
        self.load(&key::inode(inode))
    }

    /// The inode, or ENOENT if it is gone.
    pub(super) fn inode(&self, inode: InodeId) -> Result<Inode> {
        Ok(self.find_inode(inode)?.ok_or(Errno::ENOENT)?)
    }

    /// The directory, which must still have a name.
    pub(super) fn directory(&self, inode: InodeId) -> Result<Inode> {
        let directory = self.inode(inode)?;
        if !directory.is_directory() {
            return Err(Errno::ENOTDIR.into());
        }
        if directory.attr.nlink == 0 {
            return Err(Errno::ENOENT.into());
        }
        Ok(directory)
    }

    pub(super) fn put_inode(&mut self, inode: &Inode) {
        self.draft.put(key::inode(inode.attr.inode), encode_row(inode));
    }

    pub(super) fn counters(&self) -> Result<Counters> {
        Ok(self.load(&key::system("counters"))?.unwrap_or_default())
    }

    pub(super) fn put_counters(&mut self, counters: &Counters) {
        self.draft.put(key::system("counters"), encode_row(counters));
    }

    /// A directory position that no entry ever had. A revision has seven; a transaction that needs more takes those of
    /// later ones, and records how far it went.
    pub(super) fn next_cookie(&mut self) -> Result<u64> {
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
    pub(super) fn check_name(&self, parent: InodeId, name: &EntryName) -> Result<()> {
        if parent == InodeId::ROOT && name.as_bytes() == RESERVED_NAME {
            return Err(Errno::EPERM.into());
        }
        Ok(())
    }

    /// Whether the session is open. One whose end is under way, committed or not, is not: nothing more can become
    /// its own, as nobody would ever take it away again.
    pub(super) fn is_open(&self, id: SessionId) -> Result<bool> {
        Ok(self.draft.get(&key::session(id))?.is_some())
    }

    pub(super) fn check_open(&self, id: SessionId) -> Result<()> {
        if self.is_open(id)? { Ok(()) } else { Err(MetaError::SessionExpired.into()) }
    }

    /// Whether a transaction that releases things is large enough.
    pub(super) fn is_release_full(&self) -> bool {
        self.draft.bytes() > RELEASE_BYTES_MAX || self.events.bytes > RELEASE_EVENT_BYTES_MAX
    }

    /// From this transaction on, only servers that know the format of the cluster's version read the state.
    pub(super) fn raise_format(&mut self) {
        self.needs_format = true;
    }
}
