//! Keeping other sessions away from inodes under a write-behind lease, and recalling it.
//!
//! The state lacks the holder's newest changes, so not even an error may be derived from it. Requests are therefore checked
//! by the inodes that they name, and transactions once more by their keys.

use super::deadlines::describe_holder;
use super::effects::{Effects, Transition};
use super::queue::Obstacle;
use super::recall::{Blocked, demand_write_behind, notify, wake_after_proposals};
use crate::replica::{AnyReplica, Handover, Kind, Next, confirm};
use crate::state::{Dentry, StoreError, View, Writes, key, load};
use crate::tree::leases::prep::batch::{creator, holder, holders};
use crate::tree::{Context, Flow, Step};
use protocol::call::Notice;
use protocol::lease::{Fetch, Parts};
use protocol::meta::{MetaError, ReadOp, WriteOp};
use protocol::{EntryName, InodeId, SessionId};
use std::collections::BTreeSet;

/// Most mounts in one reply.
const NAMED_MAX: usize = 16;

/// After all leases were recalled, none is granted for this many milliseconds.
const PAUSE_MS: u64 = 1_000;

/// What the answer to a request depends on.
#[derive(Clone, Copy, Default)]
pub(crate) struct Subjects<'a> {
    inode: Option<InodeId>,
    /// Directories, and what they have under these names.
    names: [Option<(InodeId, &'a EntryName)>; 2],
    /// The answer is for people, and not worth the end of a stale session.
    spares_stale: bool,
}

impl<'a> Subjects<'a> {
    pub(crate) fn inode(inode: InodeId) -> Self {
        Self { inode: Some(inode), ..Self::default() }
    }

    fn name(parent: InodeId, name: &'a EntryName) -> Self {
        Self { names: [Some((parent, name)), None], ..Self::default() }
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
                Self { names: [Some((*parent, name)), Some((*new_parent, new_name))], ..Self::default() }
            }
            WriteOp::Tmpfile { parent: inode, .. }
            | WriteOp::Setattr { inode, .. }
            | WriteOp::Setxattr { inode, .. }
            | WriteOp::Removexattr { inode, .. }
            | WriteOp::WriteInline { inode, .. }
            | WriteOp::CommitWrite { inode, .. } => Self::inode(*inode),
            WriteOp::Hold(_)
            | WriteOp::Lock { .. }
            | WriteOp::Unlock { .. }
            | WriteOp::CancelWait { .. }
            | WriteOp::StopWaiting { .. }
            | WriteOp::BreakLock { .. }
            | WriteOp::KeepLocks(_)
            | WriteOp::ReturnLocks { .. } => Self::default(),
            protocol::retired_write!(never) => match *never {},
        }
    }

    pub(crate) fn of_read(op: &'a ReadOp) -> Self {
        match op {
            ReadOp::Lookup { parent, name } => Self::name(*parent, name),
            ReadOp::Path(inode) => Self { spares_stale: true, ..Self::inode(*inode) },
            ReadOp::Getattr(inode)
            | ReadOp::Getxattr { inode, .. }
            | ReadOp::Listxattr(inode)
            | ReadOp::View { inode, .. }
            | ReadOp::Confirm { inode, .. }
            | ReadOp::Readdir { inode, .. } => Self::inode(*inode),
            ReadOp::Readlink(_)
            | ReadOp::Parent(_)
            | ReadOp::StatfsAt(_)
            | ReadOp::TestLock { .. }
            | ReadOp::LockState(_)
            | ReadOp::NamedLocks
            | ReadOp::WaitState { .. } => Self::default(),
            ReadOp::RetiredStatfs(never) => match *never {},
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

/// The holder of an inode's write-behind lease once every proposal is committed.
pub(super) fn write_behind_holder(cx: &Context<'_>, inode: InodeId) -> Result<Option<SessionId>, StoreError> {
    if cx.replica.machine.has_write_behind() {
        holder(&cx.replica.machine.proposed(), inode)
    } else {
        Ok(None)
    }
}

/// The lease that keeps a read of committed state from being answered.
pub(crate) fn hiding_lease(
    replica: &AnyReplica<'_>,
    asking: SessionId,
    subjects: Subjects<'_>,
) -> Result<Option<(InodeId, SessionId)>, StoreError> {
    if replica.machine.has_write_behind() {
        subjects.leased(&replica.machine.committed(), asking)
    } else {
        Ok(None)
    }
}

/// *Busy*, with a recall, if another session may have deferred changes of what a read of committed state is about.
pub(crate) fn check_read(
    cx: &mut Context<'_>,
    asking: SessionId,
    subjects: Subjects<'_>,
) -> Result<(), MetaError> {
    let leased = hiding_lease(cx.replica, asking, subjects);
    let Some((inode, holder)) = cx.replica.stored(leased)? else { return Ok(()) };
    if subjects.spares_stale && cx.mounts.is_stale(holder) {
        return Ok(());
    }
    if cx.replica.machine.is_speculative(&key::write_behind(inode)) {
        wake_after_proposals(cx, inode);
    }
    Err(recall_write_behind(cx, inode, holder))
}

/// *Busy*, with a recall, if another session may have deferred the creation of an inode that is not there. Its number can
/// be known all the same, from a file handle or from `stat` on that session's mount.
pub(crate) fn check_creation(
    cx: &mut Context<'_>,
    asking: SessionId,
    subjects: Subjects<'_>,
) -> Result<(), MetaError> {
    let Some(inode) = subjects.inode.filter(|_| cx.replica.machine.has_write_behind()) else { return Ok(()) };
    let state = cx.replica.machine.committed();
    if !matches!(state.get(&key::inode(inode)), Ok(None)) {
        return Ok(());
    }
    let found = creator(&state, inode);
    drop(state);
    let Some(session) = cx.replica.stored(found)?.filter(|session| *session != asking) else {
        return Ok(());
    };
    cx.leases.pause_write_behind_until(cx.now.ms + PAUSE_MS);
    demand_write_behind(cx, session, None);
    Err(MetaError::Busy)
}

/// Likewise for a change.
pub(crate) fn check_change(
    cx: &mut Context<'_>,
    asking: SessionId,
    subjects: Subjects<'_>,
) -> Result<(), MetaError> {
    if !cx.replica.machine.has_write_behind() {
        return Ok(());
    }
    let leased = subjects.leased(&cx.replica.machine.proposed(), asking);
    cx.replica.stored(leased)?.map_or(Ok(()), |(inode, holder)| Err(recall_write_behind(cx, inode, holder)))
}

/// Likewise for a transaction.
pub(super) fn check_writes(
    cx: &mut Context<'_>,
    asking: Option<SessionId>,
    writes: &Writes,
    effects: &Effects,
) -> Result<(), MetaError> {
    let find = || {
        for (inode, effect) in effects.inodes.iter().filter(|(_, effect)| effect.parts != Parts::NONE) {
            let holder = write_behind_holder(cx, *inode)?.filter(|holder| Some(*holder) != asking);
            // The transaction may end the holder's session.
            if let Some(holder) = holder.filter(|_| !writes.contains_key(&key::write_behind(*inode)))
                && Transition::new(&cx.replica.machine.proposed(), writes, *inode, *effect)?.invalidates()
                    != Parts::NONE
            {
                return Ok(Some((*inode, holder)));
            }
        }
        Ok(None)
    };
    let leased = find();
    cx.replica.stored(leased)?.map_or(Ok(()), |(inode, holder)| Err(recall_write_behind(cx, inode, holder)))
}

pub(super) fn recall_write_behind(cx: &mut Context<'_>, inode: InodeId, session: SessionId) -> MetaError {
    cx.leases.contention.note_turn(cx.now.ms, inode);
    cx.blocked = Some(Blocked { inode, session, obstacle: Obstacle::Writer });
    demand_write_behind(cx, session, Some(inode));
    MetaError::Busy
}

/// Recalls the write-behind leases of all live sessions, and grants none for a while. *Busy* until they are back. Returns
/// the stale sessions that keep theirs.
pub(crate) fn end_write_behind(cx: &mut Context<'_>) -> Result<BTreeSet<SessionId>, MetaError> {
    cx.leases.pause_write_behind_until(cx.now.ms + PAUSE_MS);
    let machine = &cx.replica.machine;
    let all = holders(&machine.committed()).and_then(|old| Ok([old, holders(&machine.proposed())?].concat()));
    let (stale, live): (BTreeSet<_>, BTreeSet<_>) =
        cx.replica.stored(all)?.into_iter().partition(|session| cx.mounts.is_stale(*session));
    live.iter().for_each(|session| demand_write_behind(cx, *session, None));
    if live.is_empty() { Ok(stale) } else { Err(MetaError::Busy) }
}

/// A stale session is not asked: that would end it.
pub(crate) fn recall_deferred_work(
    cx: &mut Context<'_>,
) -> Result<Vec<(protocol::meta::ClientInfo, bool)>, MetaError> {
    let (found, mut mounts) = (holders(&cx.replica.machine.proposed()), Vec::new());
    for session in cx.replica.stored(found)? {
        let is_stale = cx.mounts.is_stale(session);
        if !is_stale {
            notify(cx, session, Notice::ReturnWriteBehind(None));
        }
        mounts.extend(cx.replica.clocks.get(&session).map(|clock| (clock.session.info.clone(), is_stale)));
    }
    mounts.sort_by_key(|(_, is_stale)| *is_stale);
    mounts.truncate(NAMED_MAX);
    Ok(mounts)
}

/// A backup begins once this server is known to lead, and only silent mounts have deferred anything.
pub(crate) fn begin_backup(cx: &Context<'_>) -> Flow {
    // Scheduled backups of an outdated state would push the newer ones out.
    cx.replica.check_current()?;
    confirm(Step::then(|cx| {
        for session in end_write_behind(cx)?.into_iter().take(NAMED_MAX) {
            let Some(mount) = describe_holder(cx, session) else { continue };
            let text =
                format!("{mount} is silent; a backup or check of the metadata lacks what it has not sent");
            cx.replica.notes.add(cx.now.wall.seconds, Kind::Mount, &text);
        }
        Ok(Next::HandOver(Handover::Backup(cx.replica.revision())))
    }))
}
