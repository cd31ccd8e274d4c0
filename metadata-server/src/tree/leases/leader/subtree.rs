//! Has mounts commit what they defer below a directory, and keeps a leased file from changing its quota.

use super::behind::recall_write_behind;
use super::recall::{demand_write_behind, send_pushes};
use crate::state::{Dentry, Inode, StoreError, View, key, row};
use crate::tree::Context;
use crate::tree::leases::prep::batch::holder;
use crate::tree::quota::read::{deferring_sessions, reservations};
use crate::tree::quota::{Ancestors, Ledger, is_within};
use protocol::meta::{MetaError, Push, RenameMode, WriteOp};
use protocol::{InodeId, SessionId};
use std::collections::{BTreeMap, BTreeSet};

/// After a recall nothing below the directory is deferred anew for this many milliseconds, or until the caller is served.
const PAUSE_MS: u64 = 1_000;
/// Most directories that are paused. Callers beyond it may have to try more often.
const PAUSED_MAX: usize = 1024;

/// Directories below which no write-behind lease or append reservation is granted, and until when.
#[derive(Debug, Default)]
pub(super) struct Paused(BTreeMap<InodeId, u64>);

impl Paused {
    fn add(&mut self, now: u64, directory: InodeId) {
        self.0.retain(|other, until| now < *until && *other != directory);
        if self.0.len() < PAUSED_MAX {
            self.0.insert(directory, now + PAUSE_MS);
        }
    }

    fn has(&self, now: u64, directory: InodeId) -> bool {
        self.0.get(&directory).is_some_and(|until| now < *until)
    }

    fn is_empty(&self, now: u64) -> bool {
        self.0.values().all(|until| now >= *until)
    }
}

/// The leases that a request cannot do with. Only `All` includes those of stale sessions, which end when they are asked.
#[derive(Clone, Copy)]
pub(crate) enum Deferrals {
    /// Write-behind leases in committed state.
    Names,
    /// Those and append reservations in committed state, except the session's own.
    OfOthers(SessionId),
    /// Both kinds, once every proposal is committed.
    All,
}

/// *Busy*, with recalls, while such leases exist at or below `top`. Returns the stale sessions that keep theirs.
pub(crate) fn recall_below(
    cx: &mut Context<'_>,
    top: InodeId,
    which: Deferrals,
) -> Result<BTreeSet<SessionId>, MetaError> {
    let machine = &cx.replica.machine;
    let find = |state: &dyn View| {
        let except = if let Deferrals::OfOthers(session) = which { Some(session) } else { None };
        let sessions = if machine.has_write_behind() {
            deferring_sessions(state, top, except)?
        } else {
            BTreeSet::new()
        };
        let mut files = if let Deferrals::Names = which { Vec::new() } else { reservations(state, top)? };
        files.retain(|(session, _)| Some(*session) != except);
        Ok((sessions, files))
    };
    let found =
        if let Deferrals::All = which { find(&machine.proposed()) } else { find(&machine.committed()) };
    let (mut sessions, mut files) = cx.replica.stored(found)?;
    let mut stale =
        BTreeSet::from_iter(sessions.iter().chain(files.iter().map(|(session, _)| session)).copied());
    stale.retain(|session| !matches!(which, Deferrals::All) && cx.mounts.is_stale(*session));
    sessions.retain(|session| !stale.contains(session));
    files.retain(|(session, _)| !stale.contains(session));
    if sessions.is_empty() && files.is_empty() {
        cx.leases.paused.0.remove(&top);
        return Ok(stale);
    }
    cx.leases.paused.add(cx.now.ms, top);
    sessions.into_iter().for_each(|session| demand_write_behind(cx, session, None));
    send_pushes(cx, files.into_iter().map(|(session, file)| (session, Push::Settle(file))));
    Err(MetaError::Busy)
}

/// Grants no write-behind lease at or below `top` for a moment.
pub(crate) fn pause_write_behind(cx: &mut Context<'_>, top: InodeId) {
    cx.leases.paused.add(cx.now.ms, top);
}

pub(crate) fn resume_write_behind(cx: &mut Context<'_>, top: InodeId) {
    cx.leases.paused.0.remove(&top);
}

/// Recalls the allowances among `recalls`, which name the directory of a quota, and returns the others.
pub(crate) fn recall_allowances(
    cx: &mut Context<'_>,
    mut recalls: Vec<(SessionId, Push)>,
) -> Vec<(SessionId, Push)> {
    recalls.retain(|(session, push)| {
        let Push::Settle(top) = *push else { return true };
        let is_quota = matches!(cx.replica.machine.proposed().get(&key::quota(top)), Ok(Some(_)));
        if is_quota {
            cx.leases.paused.add(cx.now.ms, top);
            demand_write_behind(cx, *session, None);
        }
        !is_quota
    });
    recalls
}

/// Whether a file may get an append reservation, as far as recalls are concerned.
pub(super) fn may_reserve(cx: &mut Context<'_>, id: InodeId) -> Result<bool, MetaError> {
    if cx.leases.paused.is_empty(cx.now.ms) {
        return Ok(true);
    }
    let check = |state: &dyn View| match row::<Inode>(state, &key::inode(id))? {
        Some(file) => is_paused(cx, state, &file).map(|is_paused| !is_paused),
        None => Ok(true),
    };
    let checked = check(&cx.replica.machine.proposed());
    cx.replica.stored(checked)
}

/// Whether an inode is below a directory that is paused.
pub(super) fn is_paused(cx: &Context<'_>, state: &dyn View, inode: &Inode) -> Result<bool, StoreError> {
    let (paused, now) = (&cx.leases.paused, cx.now.ms);
    if paused.is_empty(now) {
        return Ok(false);
    }
    is_within(
        &mut Ancestors::new(state, |directory| Ok(paused.has(now, directory))),
        Ledger::load(state)?,
        inode,
    )
}

/// *Busy*, with a recall, if a rename would take a file to another quota while the caller has its write-behind lease.
pub(crate) fn check_entering_quota(cx: &mut Context<'_>, op: &WriteOp) -> Result<(), MetaError> {
    let WriteOp::Rename { parent, name, new_parent, new_name, mode } = op else { return Ok(()) };
    if parent == new_parent || !cx.replica.machine.has_write_behind() {
        return Ok(());
    }
    let back = (*mode == RenameMode::Exchange).then_some((*new_parent, new_name, *parent));
    let find = |state: &dyn View| {
        let has_quotas = Ledger::load(state)?.quotas > 0;
        for (from, name, to) in [(*parent, name, *new_parent)].into_iter().chain(back).filter(|_| has_quotas)
        {
            if let Some(entry) = row::<Dentry>(state, &key::dentry(from, name))?
                && let Some(session) = holder(state, entry.inode)?
                && let mut quotas = Ancestors::with_quota(state)
                && quotas.nearest(from)? != quotas.nearest(to)?
            {
                return Ok(Some((entry.inode, session)));
            }
        }
        Ok(None)
    };
    let found = find(&cx.replica.machine.proposed());
    cx.replica.stored(found)?.map_or(Ok(()), |(inode, session)| Err(recall_write_behind(cx, inode, session)))
}
