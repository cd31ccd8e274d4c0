//! Batches of deferred changes, and the rows of write-behind leases.
//!
//! | row | meaning |
//! |---|---|
//! | [`key::WRITE_BEHIND`] | the session that may have changed the inode without saying so; it outlives the inode until it is returned |
//! | [`key::RESERVED`] | a session's inode numbers and its count of leases; every holder has one |

use super::staging::{Staging, abandon_staged, commit_staged, end_staging, renew_staging};
use crate::state::machine::AHEAD_MAX_S;
use crate::state::{Result, StoreError, View, encode, key, load};
use crate::tree::{Prep, coordination, quota, znode};
use protocol::batch::{self, Batch, Deferred, Tail};
use protocol::inode_flags::FLAGS_XATTR;
use protocol::meta::{MetaError, MetaReply, POOL_XATTR, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::terms::{CAPABILITY_XATTR, Extras};
use protocol::{InodeId, SessionId, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// Leases that one transaction looks through for those of an ended session.
const SEARCHED_MAX: usize = 8192;

/// The value of [`key::RESERVED`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Reserved {
    /// Unused inode numbers, in at most two ranges.
    numbers: Vec<Range<u64>>,
    pub(crate) leases: u32,
}

impl Reserved {
    /// In rising order.
    pub(crate) fn unused(&self) -> impl Iterator<Item = u64> {
        self.numbers.iter().cloned().flatten()
    }

    pub(crate) fn has(&self, id: InodeId) -> bool {
        self.numbers.iter().any(|range| range.contains(&id.0))
    }
}

/// What the leader has decided to give to a batch.
#[derive(Debug, Default)]
pub(crate) struct Offer {
    pub(crate) leases: Vec<Granted>,
    /// The pool in which the session wants to stage files surely has space for them.
    pub(crate) has_space: bool,
}

/// A lease that the leader has decided to grant.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Granted {
    pub(crate) inode: InodeId,
    pub(crate) covers_names: bool,
    /// It was asked for, and comes with its contents.
    pub(crate) is_named: bool,
}

/// The stored reply to a batch.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub(crate) digest: u32,
    pub(crate) numbers: Option<Range<u64>>,
    pub(crate) granted: Vec<Granted>,
    /// A deferred change was to a watched path.
    #[serde(skip)]
    pub(crate) is_watched: bool,
}

/// The time of a batch's transaction. Later changes must get later times than the deferred ones, and those can be ahead: a
/// mount's clock goes on while the cluster's time stands still, after a failover to a server whose clock is behind.
/// The limit is that of a leader's clock, because mounts follow a leader even if it commits nothing.
fn time_after(now: Timestamp, deferred: impl Iterator<Item = Timestamp>) -> Timestamp {
    deferred.filter(|time| time.seconds <= now.seconds.saturating_add(AHEAD_MAX_S)).fold(now, Timestamp::max)
}

pub(crate) fn refuse<T>(why: impl Into<String>) -> Result<T> {
    Err(MetaError::Refused(why.into()).into())
}

/// The session with the write-behind lease on an inode.
pub(crate) fn holder(state: &dyn View, id: InodeId) -> std::result::Result<Option<SessionId>, StoreError> {
    load(state, &key::write_behind(id))
}

/// The sessions that have write-behind leases.
pub(crate) fn holders(state: &dyn View) -> std::result::Result<Vec<SessionId>, StoreError> {
    let mut holders = Vec::new();
    for (row, _) in state.scan(&[key::RESERVED], &[key::RESERVED + 1], usize::MAX)? {
        if load::<Reserved>(state, &row)?.is_some_and(|reserved| reserved.leases > 0) {
            holders.extend(key::number_at(&row, 1).map(SessionId));
        }
    }
    Ok(holders)
}

/// The session that may have created the inode without saying so.
pub(crate) fn creator(state: &dyn View, id: InodeId) -> std::result::Result<Option<SessionId>, StoreError> {
    for session in holders(state)? {
        let reserved = load::<Reserved>(state, &key::reserved(session))?.unwrap_or_default();
        if reserved.has(id) {
            return Ok(Some(session));
        }
    }
    Ok(None)
}

/// Returns the outcome, and the reply to the tail.
pub(crate) fn execute_batch(
    prep: &mut Prep<'_>,
    session: SessionId,
    (batch, extras, tail): (&Batch, &Extras, Option<&Tail>),
    offer: Offer,
) -> Result<(Outcome, Option<MetaReply>)> {
    prep.check_open(session)?;
    if batch.changes.len() > batch::CHANGES_MAX || batch.returns.len() > batch::RETURNS_MAX {
        let (changes, returns) = (batch::CHANGES_MAX, batch::RETURNS_MAX);
        return refuse(format!("a batch has at most {changes} changes and {returns} returns"));
    }
    let stored = prep.load::<Reserved>(&key::reserved(session))?;
    let is_first = stored.is_none();
    let (mut reserved, time) = (stored.unwrap_or_default(), prep.time);
    prep.is_deferred = true;
    let mut qualifiers = extras.qualifiers.iter().peekable();
    for (index, change) in (0..).zip(&batch.changes) {
        prep.time = change.time;
        prep.qualifier = qualifiers.next_if(|(of, _)| *of == index).map(|(_, qualifier)| *qualifier);
        coordination::as_step(prep, |prep| execute_deferred(prep, session, change, &mut reserved))?;
    }
    if !quota::draw_allowances(prep, session)? {
        return refuse("the changes exceed the session's allowance below a quota");
    }
    (prep.is_deferred, prep.time) = (false, time_after(time, batch.changes.iter().map(|change| change.time)));
    let is_watched = coordination::has_followed_steps(prep)?;
    let changed: Result<Vec<_>> = prep.changed_inodes().into_iter().map(|id| prep.find_inode(id)).collect();
    let digest = batch::digest(changed?.iter().flatten().map(|inode| &inode.attr));
    for (id, _) in &batch.returns {
        if holder(&prep.draft, *id)? == Some(session) {
            prep.draft.delete(key::write_behind(*id));
            reserved.leases -= 1;
        }
    }
    let reply = tail.map(|tail| execute_tail(prep, session, tail, &mut reserved)).transpose()?;
    let Some(room) = batch::SESSION_LEASES_MAX.checked_sub(reserved.leases as usize) else {
        return refuse(format!("a session has at most {} write-behind leases", batch::SESSION_LEASES_MAX));
    };
    quota::renew_allowances(prep, session, &extras.quotas)?;
    let mut granted = Vec::new();
    for lease in offer.leases.into_iter().take(room) {
        if quota::allow_lease(prep, session, lease.inode)? {
            lease_to(prep, session, lease.inode, &mut reserved);
            granted.push(lease);
        }
    }
    // Only the lease keeps the new file for the handle that its mount has opened.
    if tail.and_then(|tail| tail.created).is_some_and(|new| granted.iter().all(|lease| lease.inode != new)) {
        return Err(MetaError::Busy.into());
    }
    let numbers = batch.reserve.then(|| reserve_numbers(prep, &mut reserved)).transpose()?;
    let wish = extras.staging.as_ref().map(|(pool, numbers)| (*pool, numbers.end));
    renew_staging(prep, session, (wish, offer.has_space), &reserved)?;
    prep.draft.put(key::reserved(session), encode(&reserved));
    if is_first {
        prep.raise_format();
    }
    Ok((Outcome { digest, numbers, granted, is_watched }, reply))
}

fn execute_tail(
    prep: &mut Prep<'_>,
    session: SessionId,
    tail: &Tail,
    reserved: &mut Reserved,
) -> Result<MetaReply> {
    prep.qualifier = None;
    tail.created.map_or(Ok(()), |number| take_number(prep, number, reserved))?;
    let mut reply = MetaReply::Done;
    coordination::as_step(prep, |prep| {
        reply = prep.execute_if(session, (&tail.op, tail.qualifier), &tail.preconditions)?;
        Ok(())
    })?;
    Ok(reply)
}

/// The next new inode gets this number.
fn take_number(prep: &mut Prep<'_>, number: InodeId, reserved: &mut Reserved) -> Result<()> {
    let Some(range) = reserved.numbers.iter_mut().find(|range| range.contains(&number.0)) else {
        return refuse(format!("the inode number {number} is not reserved for the session"));
    };
    range.start = number.0 + 1;
    prep.reserved_number = Some(number);
    Ok(())
}

fn execute_deferred(
    prep: &mut Prep<'_>,
    session: SessionId,
    change: &Deferred,
    reserved: &mut Reserved,
) -> Result<()> {
    let is_legal = |qualifier| {
        matches!(qualifier, Qualifier::Removal(_) | Qualifier::Unmasked(_) | Qualifier::ClearSetgid)
    };
    let (subject, other) = match &change.op {
        _ if !prep.qualifier.is_none_or(is_legal) => return refuse("this qualifier cannot be deferred"),
        WriteOp::Create { parent, handle: None, .. }
        | WriteOp::Unlink { parent, .. }
        | WriteOp::Rmdir { parent, .. } => (*parent, None),
        WriteOp::Link { parent, inode: other, .. } | WriteOp::Rename { parent, new_parent: other, .. } => {
            (*parent, Some(*other))
        }
        WriteOp::Setattr { inode, .. } | WriteOp::WriteInline { inode, .. } => (*inode, None),
        WriteOp::CommitWrite { inode, .. } => (*inode, None),
        WriteOp::Setxattr { inode, name, .. } | WriteOp::Removexattr { inode, name }
            if ![POOL_XATTR, FLAGS_XATTR, CAPABILITY_XATTR].contains(&&name[..]) =>
        {
            (*inode, None)
        }
        _ => return refuse("a change of this kind cannot be deferred"),
    };
    for id in [subject].into_iter().chain(other) {
        if holder(&prep.draft, id)? != Some(session) {
            return refuse(format!("the session has no write-behind lease on inode {id}"));
        }
    }
    if change.time.nanoseconds >= 1_000_000_000 {
        return refuse("a deferred change has an illegal time");
    }
    if let WriteOp::Create { .. } = change.op {
        let number = change.created.unwrap_or_default();
        take_number(prep, number, reserved)?;
        lease_to(prep, session, number, reserved);
    }
    match change.op {
        WriteOp::CommitWrite { inode, end, allocated, .. } => {
            commit_staged(prep, session, inode, end, allocated)
        }
        _ => znode::execute_mounted(prep, session, &change.op).map(drop),
    }
}

fn lease_to(prep: &mut Prep<'_>, session: SessionId, id: InodeId, reserved: &mut Reserved) {
    prep.draft.put(key::write_behind(id), encode(&session));
    reserved.leases += 1;
}

fn reserve_numbers(prep: &mut Prep<'_>, reserved: &mut Reserved) -> Result<Range<u64>> {
    let mut counters = prep.counters()?;
    let numbers = counters.next_inode..counters.next_inode + batch::NUMBERS;
    counters.next_inode = numbers.end;
    prep.put_counters(&counters);
    reserved.numbers.drain(..reserved.numbers.len().saturating_sub(1));
    reserved.numbers.push(numbers.clone());
    Ok(numbers)
}

/// The session has ended. Looks for its leases from the row `from` on, and returns where to go on. Those of other ended
/// sessions go too, or each of them would read the whole table.
pub(crate) fn release_write_behind(
    prep: &mut Prep<'_>,
    session: SessionId,
    from: &[u8],
) -> Result<Option<key::Key>> {
    let Some(own) = prep.load::<Reserved>(&key::reserved(session))? else { return Ok(None) };
    quota::renew_allowances(prep, session, &[])?;
    let (from, end) = (from.max(&[key::WRITE_BEHIND]), [key::WRITE_BEHIND + 1]);
    let rows = if own.leases > 0 { prep.draft.scan(from, &end, SEARCHED_MAX)? } else { Vec::new() };
    let next = rows.get(SEARCHED_MAX - 1).map(|(row, _)| [&row[..], &[0]].concat());
    let mut by_holder = BTreeMap::<SessionId, Vec<key::Key>>::new();
    for (row, value) in rows {
        if let Ok(holder) = postcard::from_bytes(&value) {
            by_holder.entry(holder).or_default().push(row);
        }
    }
    for (holder, rows) in by_holder {
        if !prep.is_open(holder)?
            && let Some(mut reserved) = prep.load::<Reserved>(&key::reserved(holder))?
        {
            reserved.leases = reserved.leases.saturating_sub(rows.len() as u32);
            prep.draft.put(key::reserved(holder), encode(&reserved));
            let staging = prep.load::<Staging>(&key::staging(holder))?;
            for row in rows {
                let id = InodeId(key::number_at(&row, 1).unwrap_or_default());
                staging.map_or(Ok(()), |staging| abandon_staged(prep, staging, id))?;
                prep.draft.delete(row);
            }
        }
    }
    let has_more = prep.load::<Reserved>(&key::reserved(session))?.is_some_and(|own| own.leases > 0);
    let next = next.filter(|_| has_more);
    if next.is_none() {
        end_staging(prep, session, &own)?;
        prep.draft.delete(key::reserved(session));
    }
    Ok(next)
}
