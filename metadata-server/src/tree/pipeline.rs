//! The stages of every request about the namespace. The edge has checked its rights.
//!
//! ```text
//! a change   stored reply ─► guard ─► leases ─► admit ─► prepare ─► space ─► propose ─► queue or answer
//! a read     confirm ─► guard ─► leases ─► answer
//! ```
//!
//! An [`Operation`] or a [`Query`] declares what each stage needs, and does not compile without that.
//!
//! Invariants: a change and its stored reply are one transaction. The result of a preparation is told only after all
//! proposals before it are applied. A change that is queued for a lease has proposed nothing.

use crate::replica::{ClientId, settle, settle_result};
use crate::state::{PrepError, encode};
use crate::tree::guard::{self, Basis, Guard, Verdict};
use crate::tree::leases::{self, Effects, Subjects};
use crate::tree::{Context, Flow, Prep, Step, sessions};
use protocol::SessionId;
use protocol::call::QueueTicket;
use protocol::meta::{MetaError, MetaReply};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The connection that a request came on, and its session.
#[derive(Clone, Copy)]
pub(crate) struct Sender {
    pub(crate) client: ClientId,
    pub(crate) session: SessionId,
}

/// What becomes of a change while a lease is in its way.
#[derive(Clone, Copy)]
pub(crate) enum Waiting {
    /// It is told *busy*.
    Refused,
    /// It gets a place in the lease's queue, or keeps this one.
    Queued(Option<QueueTicket>),
}

/// A change that takes effect exactly once.
#[derive(Clone, Copy)]
pub(crate) struct Numbered {
    pub(crate) client: ClientId,
    pub(crate) sequence: u64,
    /// The client has seen all replies below this sequence.
    pub(crate) low_water: u64,
    pub(crate) waiting: Waiting,
}

/// What a change may do while the leader's disk is nearly full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Growth {
    /// It gets `ENOSPC` if it makes the state grow by more than is left.
    Limited,
    /// It is limited only if it moves a name into the trash.
    IntoTrash,
    /// It is never refused: it frees space, was acknowledged already, or keeps the cluster running.
    Exempt,
    /// Its preparation applies the limit, because the refusal is part of its outcome.
    SelfChecked,
}

impl Growth {
    /// `most` is what the state may grow by, if that is limited.
    pub(super) fn check(self, prep: &Prep<'_>, most: Option<i64>) -> Result<(), PrepError> {
        let is_limited = self == Self::Limited || (self == Self::IntoTrash && prep.has_filled_trash);
        most.filter(|_| is_limited).map_or(Ok(()), |most| prep.check_room(most))
    }
}

/// The outcome of a change, with its effects on leases. A stored reply has none.
pub(crate) type Attempt<V> = Result<(V, Option<Effects>), MetaError>;

/// The step or refusal that follows once all proposals so far are applied.
pub(crate) type Ending = Result<Step, MetaError>;

/// A change of the namespace. The pipeline calls the methods in this order.
pub(crate) trait Operation {
    type Outcome;

    /// Whether the answer brings the sender's cache up to date. Otherwise its own read leases are recalled too.
    const UPDATES_SENDER: bool;

    /// Checks a limited client against the proposed state.
    fn guard(&mut self, guard: &Guard<'_>) -> Verdict;

    /// The inodes whose deferred changes have to commit first.
    fn subjects(&self) -> Subjects<'_>;

    /// Makes the checks and recalls that need leader memory.
    fn admit(&mut self, _cx: &mut Context<'_>, _sender: Sender) -> Result<(), MetaError> {
        Ok(())
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<Self::Outcome, PrepError>;

    fn growth(&self) -> Growth;

    /// Sends the recalls that the preparation has called for. An error is answered at once.
    fn recall(
        &mut self,
        _cx: &mut Context<'_>,
        _session: SessionId,
        _is_proposed: bool,
    ) -> Result<(), MetaError> {
        Ok(())
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender, attempt: Attempt<Self::Outcome>) -> Ending;
}

/// Runs an operation exactly once: a retry is answered from the stored reply.
pub(crate) fn run_once(
    cx: &mut Context<'_>,
    numbered: Numbered,
    mut operation: impl Operation<Outcome = MetaReply>,
) -> Flow {
    let Numbered { client, sequence, low_water, waiting } = numbered;
    let session = cx.replica.session(client)?;
    let sender = Sender { client, session };
    if let Some(reply) = sessions::stored_reply(cx, session, sequence)? {
        return settle_result(operation.answer(cx, sender, Ok((reply, None))));
    }
    let finished = sessions::finished_replies(cx, session, sequence, low_water)?;
    let attempt = admit(cx, sender, &mut operation).and_then(|()| {
        let needless = sessions::kept_by_replies(cx, session, &finished);
        propose(cx, session, &mut operation, |prep, reply| {
            prep.remember_reply(session, sequence, reply, finished.iter().copied());
            sessions::release_pins(prep, session, needless)
        })
    });
    if attempt.is_ok() {
        sessions::forgot_replies(cx, session, &finished);
        cx.replica.clocks.entry(session).and_modify(|clock| _ = clock.replies.insert(sequence));
    }
    conclude(cx, sender, waiting, operation, attempt)
}

/// Runs an operation that is safe to repeat.
pub(super) fn run(
    cx: &mut Context<'_>,
    client: ClientId,
    waiting: Waiting,
    mut operation: impl Operation,
) -> Flow {
    let sender = Sender { client, session: cx.replica.session(client)? };
    let attempt = match admit(cx, sender, &mut operation) {
        Ok(()) => propose(cx, sender.session, &mut operation, |_, _| Ok(())),
        Err(error) if cx.blocked.is_some() => Err(error),
        Err(error) => return Err(error),
    };
    conclude(cx, sender, waiting, operation, attempt)
}

/// Runs only the last stages, for a change that its rights allow in full: it is the superuser's, or concerns the sender's session.
pub(super) fn change<V>(
    cx: &mut Context<'_>,
    growth: Growth,
    decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    then: impl FnOnce(V) -> Step,
) -> Flow {
    cx.replica.check_current()?;
    let most = cx.replica.room.growth_max();
    let result = cx.propose(|prep| decide(prep).and_then(|value| growth.check(prep, most).map(|()| value)));
    settle_result(result.map(then))
}

fn admit(cx: &mut Context<'_>, sender: Sender, operation: &mut impl Operation) -> Result<(), MetaError> {
    guard::enforce(cx, sender.client, Basis::Proposed, |guard| operation.guard(guard))?;
    leases::check_change(cx, sender.session, operation.subjects())?;
    operation.admit(cx, sender)
}

fn propose<O: Operation>(
    cx: &mut Context<'_>,
    session: SessionId,
    operation: &mut O,
    store: impl FnOnce(&mut Prep<'_>, &O::Outcome) -> Result<(), PrepError>,
) -> Attempt<O::Outcome> {
    let most = cx.replica.room.growth_max();
    let (outcome, effects) = cx.propose_in_slices(O::UPDATES_SENDER.then_some(session), |prep| {
        let outcome = operation.prepare(prep, session)?;
        operation.growth().check(prep, most)?;
        store(prep, &outcome).map(|()| outcome)
    })?;
    Ok((outcome, Some(effects)))
}

fn conclude<O: Operation>(
    cx: &mut Context<'_>,
    sender: Sender,
    waiting: Waiting,
    mut operation: O,
    attempt: Attempt<O::Outcome>,
) -> Flow {
    operation.recall(cx, sender.session, attempt.is_ok())?;
    if let Waiting::Queued(ticket) = waiting
        && let Some(queued) = leases::queue_or_leave(cx, sender.session, ticket, attempt.as_ref().err())
    {
        assert!(attempt.is_err(), "a change that is queued has proposed nothing");
        return settle(Step::Answer(queued));
    }
    settle_result(operation.answer(cx, sender, attempt))
}

/// An outcome as a reply that can be stored.
pub(super) fn pack(outcome: &impl Serialize) -> MetaReply {
    MetaReply::Bytes(encode(outcome).into())
}

/// The outcome that [`pack`] has stored.
pub(super) fn unpack<V: DeserializeOwned>(attempt: Attempt<MetaReply>) -> Result<V, MetaError> {
    let outcome =
        if let MetaReply::Bytes(bytes) = attempt?.0 { postcard::from_bytes(&bytes).ok() } else { None };
    outcome.ok_or_else(|| MetaError::Refused("the sequence number was another request's".into()))
}

/// A read of committed state that a limited client may send. The pipeline calls the methods in this order.
pub(crate) trait Query: Send + 'static {
    /// The session that reads, once the read is confirmed.
    fn session(&self, cx: &Context<'_>, client: ClientId) -> Result<SessionId, MetaError> {
        Ok(cx.replica.clients.get(&client).and_then(|client| client.session).unwrap_or_default())
    }

    /// Checks a limited client against the committed state.
    fn guard(&self, guard: &Guard<'_>) -> Verdict;

    /// The inodes whose deferred changes have to commit first.
    fn subjects(&self) -> Subjects<'_>;

    fn answer(self, cx: &mut Context<'_>, sender: Sender) -> Flow;
}

/// Answers a read once it is linearizable.
pub(crate) fn read(cx: &mut Context<'_>, client: ClientId, query: impl Query) -> Flow {
    cx.confirm_read(move |cx| read_confirmed(cx, client, query))
}

/// The stages of a read that is known to be linearizable.
pub(super) fn read_confirmed(cx: &mut Context<'_>, client: ClientId, query: impl Query) -> Flow {
    let session = query.session(cx, client)?;
    leases::check_creation(cx, session, query.subjects())?;
    guard::enforce(cx, client, Basis::Committed, |guard| query.guard(guard))?;
    leases::check_read(cx, session, query.subjects())?;
    query.answer(cx, Sender { client, session })
}
