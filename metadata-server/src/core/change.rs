//! Changes of files and locks, exactly once, and the handles that keep unlinked files.

use super::call::Changed;
use super::coordination::needs_space;
use super::flow::{Flow, Next, Step};
use super::inquiries::Verdict;
use super::lease::behind::Subjects;
use super::lease::effects::Effects;
use super::{ClientId, Turn, dispatch};
use crate::state::key;
use crate::state::layers::{Disk, View};
use crate::state::prep::load;
use crate::state::record::{Inode, encode};
use crate::tree::coordination::{coordinate, has_followed_steps};
use crate::tree::files::read::{may_open, opened};
use crate::tree::leases::{self, Allowed, Offer, write_mode};
use crate::tree::object::change_objects;
use crate::tree::sessions;
use crate::tree::znode::{self, Caller};
use protocol::batch::Batch;
use protocol::call::{Notice, QueueTicket, Reply};
use protocol::lease::{LeaseChange, WriteMode};
use protocol::locks::LockTable;
use protocol::meta::{
    LockRequest, LockResource, MetaError, MetaReply, MetaResponse, Push, REPLIES_MAX, WriteOp,
};
use protocol::precondition::Precondition;
use protocol::qualifier::Qualifier;
use protocol::terms::Extras;
use protocol::znode::{DATA_BYTES_MAX, Id, Op};
use protocol::{Errno, FileView, InodeId, SessionId, coordination, object};
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use zab::{Zxid, mutant};

/// Old replies that one transaction forgets at most, so that none grows without bound.
const FORGET_MAX: usize = 256;

/// What is executed exactly once.
#[derive(Clone, Copy)]
pub(super) enum Change<'a> {
    /// A plain request: it is told *busy* while a lease is in its way.
    Plain(&'a WriteOp),
    Called(&'a WriteOp, Option<QueueTicket>, Option<Qualifier>, &'a [Precondition]),
    Lease(&'a LeaseChange, Option<QueueTicket>, Option<Qualifier>),
    /// Its stored reply is [`MetaReply::Bytes`] of its outcomes.
    Znodes(&'a [Op], Option<QueueTicket>),
    /// Likewise.
    Batch(&'a Batch, Option<QueueTicket>, Option<&'a Extras>),
    Coordination(&'a coordination::Op, Option<QueueTicket>),
    /// Its stored reply is [`MetaReply::Bytes`] of its outcome.
    Objects(&'a object::Context, &'a object::Op, Option<QueueTicket>),
}

impl<'a> Change<'a> {
    fn op(self) -> Option<&'a WriteOp> {
        match self {
            Self::Plain(op) | Self::Called(op, ..) => Some(op),
            Self::Lease(..)
            | Self::Znodes(..)
            | Self::Batch(..)
            | Self::Coordination(..)
            | Self::Objects(..) => None,
        }
    }

    fn subjects(self) -> Subjects<'a> {
        match self {
            Self::Plain(op) | Self::Called(op, ..) => Subjects::of_change(op),
            Self::Lease(change, ..) if change.mode != WriteMode::None => Subjects::inode(change.inode),
            _ => Subjects::default(),
        }
    }

    /// The step that answers it.
    fn done(self, session: SessionId, reply: MetaReply, effects: Option<Effects>) -> Step {
        let (leased, created) = match (self, &reply) {
            (Self::Plain(_) | Self::Coordination(..), _) => return Step::Say(Ok(reply)),
            (Self::Znodes(..), reply) => {
                return with_outcome(reply, |outcomes| Step::Answer(Reply::ZnodesChanged(outcomes)));
            }
            (Self::Objects(..), reply) => {
                return with_outcome(reply, |outcome| Step::Answer(Reply::ObjectsChanged(outcome)));
            }
            (Self::Batch(.., extras), reply) => {
                let wanted = extras.map(|extras| extras.staging.clone().map_or(0..0, |(_, numbers)| numbers));
                return with_outcome(reply, |outcome| Step::Batched(outcome, wanted));
            }
            (Self::Lease(change, ..), _) => (Some(change.inode), None),
            (
                Self::Called(WriteOp::Create { .. }, ..),
                MetaReply::Entry(attr) | MetaReply::Opened(FileView { attr, .. }),
            ) => (None, Some(attr.inode)),
            (Self::Called(..), _) => (None, None),
        };
        Step::Changed(Changed { session, reply, effects, leased, created })
    }
}

/// The step for a reply that is stored as bytes.
fn with_outcome<V: DeserializeOwned>(reply: &MetaReply, step: impl FnOnce(V) -> Step) -> Step {
    let outcome = if let MetaReply::Bytes(bytes) = reply { postcard::from_bytes(bytes).ok() } else { None };
    let other = || Step::Say(Err(MetaError::Refused("the sequence number was another request's".into())));
    outcome.map_or_else(other, step)
}

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn write(
        &mut self,
        client: ClientId,
        (sequence, low_water): (u64, u64),
        change: Change<'_>,
    ) -> Flow {
        let session = self.session(client)?;
        if let Some(reply) = self.stored_reply(session, sequence)? {
            self.note_opened(session, change, &reply);
            return self.settle(change.done(session, reply, None));
        }
        let finished = self.finished_replies(session, sequence, low_water)?;
        let (zxid, result) = match self.admit(client, session, change) {
            Ok(allowed) => self.execute(session, (sequence, &finished), change, allowed),
            Err(error) => (self.core.last_proposed, Err(error)),
        };
        if let Change::Called(_, ticket, ..)
        | Change::Lease(_, ticket, _)
        | Change::Znodes(_, ticket)
        | Change::Batch(_, ticket, _)
        | Change::Objects(.., ticket)
        | Change::Coordination(_, ticket) = change
            && let Some(queued) = self.queue_or_leave(session, ticket, result.as_ref().err())
        {
            return Ok(Next::Applied(zxid, Step::Answer(queued)));
        }
        let (result, effects) = match result {
            Ok((reply, effects)) => (Ok(reply), Some(effects)),
            Err(error) => (Err(error), None),
        };
        let result = match change.op() {
            Some(WriteOp::Lock { resource, request, wait: false, .. }) => {
                self.inquire(session, resource, request, result)
            }
            Some(WriteOp::ReturnLocks { resource, .. }) => {
                self.core.leader.inquiries.answered(resource, session);
                result
            }
            _ => result,
        };
        let result = match change {
            Change::Coordination(coordination::Op::Lock { name, request, wait: false, .. }, _) => {
                self.inquire(session, &LockResource::Named(name.clone()), request, result)
            }
            _ => result,
        };
        let step =
            result.map_or_else(|error| Step::Say(Err(error)), |reply| change.done(session, reply, effects));
        Ok(Next::Applied(zxid, step))
    }

    /// What a change of a write lease may get. A stronger lease has to wait for its turn.
    fn admit(
        &mut self,
        client: ClientId,
        session: SessionId,
        change: Change<'_>,
    ) -> Result<Allowed, MetaError> {
        let write = self.core.clients.get(&client).is_some_and(|client| !client.peer.limits.read_only);
        if !write && matches!(change.op(), Some(WriteOp::KeepLocks(_))) {
            // Its mount would grant exclusive locks.
            return Err(MetaError::Busy);
        }
        let write = self.guard_change(client, change)? && write;
        self.check_change(session, change.subjects())?;
        if let Some(WriteOp::Lock { resource, request, wait, .. }) = change.op() {
            self.clear_stale_locks(resource, request, (true, *wait))?;
        }
        change.op().map_or(Ok(()), |op| self.check_entering_quota(op))?;
        if let Change::Coordination(coordination::Op::Transact(steps), _) = change {
            self.check_steps(session, steps)?;
        }
        if let Change::Objects(context, op, _) = change {
            self.admit_objects(session, context, op)?;
        }
        let Change::Lease(change, ticket, _) = change else {
            return Ok(Allowed { upgrade: false, write, reserve: false, stamps: false });
        };
        let state = self.core.machine.proposed();
        let held = load::<Inode>(&state, &key::inode(change.inode))
            .and_then(|inode| inode.map(|inode| write_mode(&state, &inode, session)).transpose());
        drop(state);
        if let Some(held) = self.core.stored(held)?.filter(|held| *held < change.mode) {
            if held == WriteMode::None {
                self.check_writers_go_on(change.inode)?;
            }
            self.check_turn(session, change.inode, ticket)?;
        }
        let reserve = change.reserve && self.may_reserve(change.inode)?;
        Ok(Allowed {
            upgrade: self.may_upgrade(change.inode, ticket),
            write,
            reserve,
            stamps: self.core.knows_stamps(client),
        })
    }

    fn execute(
        &mut self,
        session: SessionId,
        (sequence, finished): (u64, &[u64]),
        change: Change<'_>,
        allowed: Allowed,
    ) -> (Zxid, Result<(MetaReply, Effects), MetaError>) {
        let needless = self.kept_by_replies(session, finished);
        let most = change.op().and_then(|op| self.core.room.most(op));
        let growth_max = self.core.room.growth_max();
        // No update tells a session what its change of znodes did, so its own leases are recalled too.
        let asking = Some(session).filter(|_| {
            !matches!(change, Change::Znodes(..) | Change::Coordination(..) | Change::Objects(..))
        });
        let (mut offer, mut is_watched) = (Offer::default(), false);
        let client = self.core.attached.get(&session).copied().unwrap_or_default();
        if let Change::Batch(batch, _, extras) = change {
            let extras = extras.filter(|_| self.has_terms());
            offer.has_space = extras
                .and_then(|extras| extras.staging.as_ref())
                .is_some_and(|(pool, _)| self.may_stage(*pool));
            let chosen = self.keep_read_leases(session, batch);
            let chosen = chosen.and_then(|()| self.choose_grants(session, batch, extras.is_some()));
            let chosen = self.core.stored(chosen).and_then(|chosen| {
                offer.leases = chosen;
                self.retain_in_scope(client, &mut offer.leases, |guard, granted| {
                    Ok(guard.may_defer(granted.inode)?)
                })
            });
            if let Err(error) = chosen {
                return (self.core.last_proposed, Err(error));
            }
        }
        let scope = matches!(change, Change::Coordination(..)).then(|| self.core.scope(client)).flatten();
        let (zxid, result) = self.propose_in_slices(asking, |prep| {
            let reply = match change {
                Change::Plain(op) => prep.execute(session, op)?,
                Change::Called(op, _, qualifier, preconditions) => {
                    prep.execute_if(session, (op, qualifier), preconditions)?
                }
                Change::Lease(change, _, qualifier) => {
                    prep.qualifier = qualifier;
                    leases::change_lease(prep, session, change, allowed).map(|()| MetaReply::Done)?
                }
                Change::Znodes(ops, _) => {
                    prep.check_open(session)?;
                    let caller = Caller { session, ids: &[Id::superuser()], reply_bytes_max: DATA_BYTES_MAX };
                    MetaReply::Bytes(encode(&znode::change_znodes(prep, caller, ops, growth_max)?).into())
                }
                Change::Batch(batch, _, extras) => {
                    let outcome = leases::execute_batch(prep, session, (batch, extras), offer)?;
                    is_watched = has_followed_steps(prep)?;
                    MetaReply::Bytes(encode(&outcome).into())
                }
                Change::Objects(context, op, _) => {
                    let outcome = change_objects(prep, session, context, op)?;
                    let grows = !op.only_removes() || prep.has_filled_trash;
                    growth_max.filter(|_| grows).map_or(Ok(()), |most| prep.check_room(most))?;
                    MetaReply::Bytes(encode(&outcome).into())
                }
                Change::Coordination(op, _) => {
                    let reply = coordinate(prep, session, scope.as_deref(), op)?;
                    growth_max.filter(|_| needs_space(op)).map_or(Ok(()), |most| prep.check_room(most))?;
                    reply
                }
            };
            // With the trash, a removal makes the state grow.
            let fills_trash = |_: &i64| change.op().is_some() && prep.has_filled_trash;
            most.or(growth_max.filter(fills_trash)).map_or(Ok(()), |most| prep.check_room(most))?;
            prep.remember_reply(session, sequence, &reply, finished.iter().copied());
            sessions::release_pins(prep, session, needless)?;
            Ok(reply)
        });
        if is_watched {
            // Its leases are older than the watch. From now on each change there gets a revision of its own.
            self.notify(session, Notice::ReturnWriteBehind(None));
        }
        if let Ok((reply, _)) = &result {
            self.forgot_replies(session, finished);
            if let Some(clock) = self.core.leader.clocks.get_mut(&session) {
                clock.replies.insert(sequence);
            }
            self.note_opened(session, change, reply);
        }
        (zxid, result)
    }

    /// Turns the refusal of a lock into a retry while the holders' mounts are [asked](crate::core::inquiries).
    fn inquire(
        &mut self,
        session: SessionId,
        resource: &LockResource,
        request: &LockRequest,
        result: MetaResponse,
    ) -> MetaResponse {
        let requester = (resource.clone(), session, request.owner);
        if result == Err(Errno::EAGAIN.into()) {
            let mut holders = self.conflicting_mounts(resource, request)?;
            holders.remove(&session);
            if let Verdict::Retry(to_ask) = self.core.leader.inquiries.judge(self.now.ms, &requester, holders)
            {
                self.send_pushes(
                    to_ask.into_iter().map(|holder| (holder, Push::ReturnLocks(resource.clone()))),
                );
                return Err(MetaError::Busy);
            }
        }
        self.core.leader.inquiries.finish(&requester);
        result
    }

    /// Other clients than mounts release their locks before they report them released, and would not answer.
    fn conflicting_mounts(
        &mut self,
        resource: &LockResource,
        wish: &LockRequest,
    ) -> Result<BTreeSet<SessionId>, MetaError> {
        let table = load::<LockTable>(&self.core.machine.proposed(), &key::lock(resource));
        let table = self.core.stored(table)?.unwrap_or_default();
        let conflicts = |held: &LockRequest| {
            held.start <= wish.end && wish.start <= held.end && (held.exclusive || wish.exclusive)
        };
        let is_mount = |session: &SessionId| {
            self.core
                .leader
                .clocks
                .get(session)
                .is_some_and(|clock| clock.session.info.mountpoint.starts_with('/'))
        };
        let holders = table.holders.iter().filter(|held| conflicts(&held.request));
        Ok(holders.map(|held| held.session).filter(is_mount).collect())
    }

    /// The handle counts from here: an unlink that is prepared next must see it.
    fn note_opened(&mut self, session: SessionId, change: Change<'_>, reply: &MetaReply) {
        if let (Some(handle), MetaReply::Opened(view)) = (change.op().and_then(opened_handle), reply) {
            self.core.machine.open.open(session, view.attr.inode, handle);
        }
    }

    /// What nothing but these replies keeps open: once they are forgotten, it needs no pin.
    pub(super) fn kept_by_replies(&self, session: SessionId, replies: &[u64]) -> Vec<InodeId> {
        let open = &self.core.machine.open;
        if mutant!("forgotten-replies-keep-pins") {
            return Vec::new();
        }
        replies.iter().filter_map(|sequence| open.kept_by_reply(session, *sequence)).collect()
    }

    /// A proposal forgets these replies.
    pub(super) fn forgot_replies(&mut self, session: SessionId, replies: &[u64]) {
        for old in replies {
            self.core.machine.open.seen(session, *old);
            if let Some(clock) = self.core.leader.clocks.get_mut(&session) {
                clock.replies.remove(old);
            }
        }
    }

    /// The reply of an earlier attempt, committed or on its way.
    fn stored_reply(&mut self, session: SessionId, sequence: u64) -> Result<Option<MetaReply>, MetaError> {
        let stored = self.core.leader.clocks.get(&session).is_some_and(|c| c.replies.contains(&sequence));
        if !stored || mutant!("retry-is-executed-again") {
            return Ok(None);
        }
        let found = load(&self.core.machine.proposed(), &key::reply(session, sequence));
        self.core.stored(found)
    }

    /// Replies that the client has seen; an error if it leaves too many unseen or repeats what it has seen.
    fn finished_replies(
        &self,
        session: SessionId,
        sequence: u64,
        low_water: u64,
    ) -> Result<Vec<u64>, MetaError> {
        if sequence < low_water {
            return Err(MetaError::Refused(format!(
                "request {sequence} is below the low-water mark {low_water} that it carries"
            )));
        }
        let clock = self.core.leader.clocks.get(&session).ok_or(MetaError::SessionExpired)?;
        let finished: Vec<u64> = clock.replies.range(..low_water).copied().take(FORGET_MAX).collect();
        if clock.replies.len() as u64 - finished.len() as u64 >= REPLIES_MAX {
            return Err(MetaError::Overloaded);
        }
        Ok(finished)
    }

    pub(super) fn open_file(&mut self, session: SessionId, inode: InodeId, handle: u64) -> Flow {
        let is_there = may_open(&self.core.machine.proposed(), session, inode);
        if !self.core.stored(is_there)? && !mutant!("open-of-what-is-being-let-go") {
            // What is committed may still have it, but this handle would not keep it.
            return self.settle(Step::Say(Err(Errno::ENOENT.into())));
        }
        self.core.machine.open.open(session, inode, handle);
        if self.core.machine.is_speculative(&key::inode(inode)) {
            return self.settle(Step::View { session, inode });
        }
        self.view(session, inode)
    }

    pub(super) fn view(&mut self, session: SessionId, inode: InodeId) -> Flow {
        let opened = opened(&self.core.machine.committed(), session, inode);
        match self.core.stored(opened)? {
            Some(reply) => Ok(Next::Reply(reply)),
            None => Err(Errno::ENOENT.into()),
        }
    }

    pub(super) fn close_file(
        &mut self,
        client: ClientId,
        inode: InodeId,
        handle: u64,
        release_hold: bool,
    ) -> Flow {
        let session = self.session(client)?;
        let machine = &mut self.core.machine;
        let is_last = machine.open.close(session, inode, handle);
        let is_pinned = machine.proposed().get(&key::pin(inode, session)).is_ok_and(|pin| pin.is_some());
        let holder = load::<SessionId>(&machine.proposed(), &key::hold(inode));
        let unpin = is_last && is_pinned && !mutant!("close-keeps-the-pin");
        let release = release_hold && holder.ok().flatten() == Some(session);
        if !unpin && !release {
            return Ok(Next::Reply(MetaReply::Done));
        }
        self.change(
            |prep| {
                if release {
                    prep.execute(session, &WriteOp::ReleaseHold { inode, dirty: false })?;
                }
                if unpin {
                    sessions::release_pins(prep, session, [inode])?;
                }
                Ok(())
            },
            dispatch::done,
        )
    }
}

fn opened_handle(op: &WriteOp) -> Option<u64> {
    match op {
        WriteOp::Create { handle, .. } => *handle,
        WriteOp::Tmpfile { handle, .. } => Some(*handle),
        _ => None,
    }
}
