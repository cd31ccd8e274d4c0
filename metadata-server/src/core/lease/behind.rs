//! Keeping other sessions away from inodes under a write-behind lease, and recalling it.
//!
//! The state lacks the holder's newest changes, so not even an error may be derived from it. Requests are therefore checked
//! by the inodes that they name, and transactions once more by their keys.

use super::effects::{Effects, Transition};
use super::queue::Obstacle;
use super::recall::Blocked;
use crate::core::{Core, Turn};
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View, Writes};
use crate::state::prep::load;
use crate::state::record::Dentry;
use crate::tree::leases::{creator, holder, holders};
use protocol::lease::{Fetch, Parts};
use protocol::meta::{MetaError, ReadOp, WriteOp};
use protocol::{EntryName, InodeId, SessionId};

/// After all leases were recalled, none is granted for this many milliseconds.
const PAUSE_MS: u64 = 1_000;

/// What the answer to a request depends on.
#[derive(Clone, Copy, Default)]
pub(crate) struct Subjects<'a> {
    inode: Option<InodeId>,
    /// Directories, and what they have under these names.
    names: [Option<(InodeId, &'a EntryName)>; 2],
}

impl<'a> Subjects<'a> {
    pub(crate) fn inode(inode: InodeId) -> Self {
        Self { inode: Some(inode), ..Self::default() }
    }

    fn name(parent: InodeId, name: &'a EntryName) -> Self {
        Self { inode: None, names: [Some((parent, name)), None] }
    }

    pub(crate) fn of_change(op: &'a WriteOp) -> Self {
        match op {
            WriteOp::Create { parent, name, .. }
            | WriteOp::Unlink { parent, name }
            | WriteOp::Rmdir { parent, name } => Self::name(*parent, name),
            WriteOp::Link { inode, parent, name } => {
                Self { inode: Some(*inode), ..Self::name(*parent, name) }
            }
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                Self { inode: None, names: [Some((*parent, name)), Some((*new_parent, new_name))] }
            }
            WriteOp::Tmpfile { parent: inode, .. }
            | WriteOp::Setattr { inode, .. }
            | WriteOp::Setxattr { inode, .. }
            | WriteOp::Removexattr { inode, .. }
            | WriteOp::WriteInline { inode, .. }
            | WriteOp::CommitWrite { inode, .. } => Self::inode(*inode),
            _ => Self::default(),
        }
    }

    pub(crate) fn of_read(op: &'a ReadOp) -> Self {
        match op {
            ReadOp::Lookup { parent, name } | ReadOp::SeeEntry { parent, name } => Self::name(*parent, name),
            ReadOp::Getattr(inode)
            | ReadOp::SeeInode(inode)
            | ReadOp::Path(inode)
            | ReadOp::Getxattr { inode, .. }
            | ReadOp::Listxattr(inode)
            | ReadOp::View { inode, .. }
            | ReadOp::Confirm { inode, .. }
            | ReadOp::Readdir { inode, .. }
            | ReadOp::SeeEntries { inode, .. } => Self::inode(*inode),
            _ => Self::default(),
        }
    }

    pub(super) fn of_fetch(fetch: &'a Fetch) -> Self {
        match fetch {
            Fetch::Entry { parent, name } => Self::name(*parent, name),
            Fetch::Attributes(inode) | Fetch::Entries { parent: inode, .. } | Fetch::View { inode, .. } => {
                Self::inode(*inode)
            }
            _ => Self::default(),
        }
    }

    /// The first of them that another session has leased, and that session.
    fn leased(self, state: &dyn View, asking: SessionId) -> Result<Option<(InodeId, SessionId)>, StoreError> {
        let mut inodes = Vec::from_iter(self.inode);
        for (parent, name) in self.names.into_iter().flatten() {
            inodes.push(parent);
            inodes.extend(load::<Dentry>(state, &key::dentry(parent, name))?.map(|dentry| dentry.inode));
        }
        for inode in inodes {
            if let Some(other) = holder(state, inode)?.filter(|holder| *holder != asking) {
                return Ok(Some((inode, other)));
            }
        }
        Ok(None)
    }
}

impl<D: Disk, T> Core<D, T> {
    /// The holder of an inode's write-behind lease once every proposal is committed.
    pub(crate) fn write_behind_holder(&self, inode: InodeId) -> Result<Option<SessionId>, StoreError> {
        if self.machine.has_write_behind() { holder(&self.machine.proposed(), inode) } else { Ok(None) }
    }

    /// The lease that keeps a read of committed state from being answered.
    pub(crate) fn hiding_lease(
        &self,
        asking: SessionId,
        subjects: Subjects<'_>,
    ) -> Result<Option<(InodeId, SessionId)>, StoreError> {
        if self.machine.has_write_behind() {
            subjects.leased(&self.machine.committed(), asking)
        } else {
            Ok(None)
        }
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// *Busy*, with a recall, if another session may have deferred changes of what a read of committed state is about.
    pub(crate) fn check_read(&mut self, asking: SessionId, subjects: Subjects<'_>) -> Result<(), MetaError> {
        let leased = self.core.hiding_lease(asking, subjects);
        let Some((inode, holder)) = self.core.stored(leased)? else { return Ok(()) };
        if self.core.machine.is_speculative(&key::write_behind(inode)) {
            self.wake_after_proposals(inode);
        }
        Err(self.recall_write_behind(inode, holder))
    }

    /// *Busy*, with a recall, if another session may have deferred the creation of an inode that is not there. Its number can
    /// be known all the same, as part of a file handle.
    pub(super) fn check_creation(&mut self, asking: SessionId, inode: InodeId) -> Result<(), MetaError> {
        let state = self.core.machine.committed();
        if !self.core.machine.has_write_behind() || !matches!(state.get(&key::inode(inode)), Ok(None)) {
            return Ok(());
        }
        let found = creator(&state, inode);
        drop(state);
        let Some(session) = self.core.stored(found)?.filter(|session| *session != asking) else {
            return Ok(());
        };
        self.core.leader.leases.pause_write_behind_until(self.now.ms + PAUSE_MS);
        self.demand_write_behind(session, None);
        Err(MetaError::Busy)
    }

    /// Likewise for a change.
    pub(crate) fn check_change(
        &mut self,
        asking: SessionId,
        subjects: Subjects<'_>,
    ) -> Result<(), MetaError> {
        if !self.core.machine.has_write_behind() {
            return Ok(());
        }
        let leased = subjects.leased(&self.core.machine.proposed(), asking);
        self.core
            .stored(leased)?
            .map_or(Ok(()), |(inode, holder)| Err(self.recall_write_behind(inode, holder)))
    }

    /// Likewise for a transaction.
    pub(super) fn check_writes(
        &mut self,
        asking: Option<SessionId>,
        writes: &Writes,
        effects: &Effects,
    ) -> Result<(), MetaError> {
        let find = || {
            for (inode, effect) in effects.inodes.iter().filter(|(_, effect)| effect.parts != Parts::NONE) {
                let holder = self.core.write_behind_holder(*inode)?.filter(|holder| Some(*holder) != asking);
                // The transaction may end the holder's session.
                if let Some(holder) = holder.filter(|_| !writes.contains_key(&key::write_behind(*inode)))
                    && Transition::new(&self.core.machine.proposed(), writes, *inode, *effect)?.invalidates()
                        != Parts::NONE
                {
                    return Ok(Some((*inode, holder)));
                }
            }
            Ok(None)
        };
        let leased = find();
        self.core
            .stored(leased)?
            .map_or(Ok(()), |(inode, holder)| Err(self.recall_write_behind(inode, holder)))
    }

    pub(super) fn recall_write_behind(&mut self, inode: InodeId, session: SessionId) -> MetaError {
        self.core.leader.leases.contention.note_turn(self.now.ms, inode);
        self.blocked = Some(Blocked { inode, session, obstacle: Obstacle::Writer });
        self.demand_write_behind(session, Some(inode));
        MetaError::Busy
    }

    /// Recalls every write-behind lease, and grants none for a while. `true` once no mount has deferred anything.
    pub(crate) fn end_write_behind(&mut self) -> Result<bool, MetaError> {
        self.core.leader.leases.pause_write_behind_until(self.now.ms + PAUSE_MS);
        let machine = &self.core.machine;
        let all =
            holders(&machine.committed()).and_then(|old| Ok([old, holders(&machine.proposed())?].concat()));
        let all = std::collections::BTreeSet::from_iter(self.core.stored(all)?);
        all.iter().for_each(|session| self.demand_write_behind(*session, None));
        Ok(all.is_empty())
    }
}
