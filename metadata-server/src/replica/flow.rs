//! How a request goes on: it is answered, or it waits for something and takes another step then.
//!
//! A feature returns its next step as a closure, so no list names the steps of all features. `C` is the type of such a step.

use super::broadcast::Broadcast;
use protocol::Revision;
use protocol::call::Reply;
use protocol::meta::{MetaError, MetaReply, MetaResponse, ReadOp};
use std::panic::AssertUnwindSafe;

/// A step's result. An error is answered at once: one that rests on proposals waits as [`Step::Say`].
pub(crate) type Flow<C> = Result<Next<C>, MetaError>;

/// What comes next.
#[allow(clippy::large_enum_variant, reason = "short-lived, and boxing the common answers would cost more")]
pub(crate) enum Next<C> {
    /// The end of a plain request.
    Reply(MetaReply),
    /// The end of a call.
    Answer(Reply),
    Wait(Wait, Step<C>),
    /// The answer needs more than a leader's memory.
    HandOver(Handover),
}

/// What a step waits for.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    /// Everything that is proposed so far is applied here.
    Applied,
    /// There is proof that this server led after now.
    Round,
    /// The next turn, before anything else: its preparation has paused.
    Slice,
}

pub(crate) enum Handover {
    /// A read, once this server has applied the revision.
    ReadAt(Revision, ReadOp),
    /// The driver begins a backup that contains the revision.
    Backup(Revision),
    BackupNext,
}

/// What a request does after its wait.
#[allow(clippy::large_enum_variant, reason = "the large one is the answer to a write, the common case")]
pub(crate) enum Step<C> {
    Say(MetaResponse),
    Answer(Reply),
    Then(Pace, C),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// The step is held while the work budget is spent.
    Budgeted,
    /// The step is never held. It keeps a session alive, or describes the very revision that was just applied.
    Urgent,
    /// The step is urgent, but its quorum round may be the next periodic one.
    Heartbeat,
}

/// The memories of one half's features.
pub(crate) trait Half: Sized + 'static {
    /// What each of those features is given beside its own memory.
    type Context<'a>;
}

/// The memory of one feature.
pub(crate) trait Part<H>: 'static {
    fn of(features: &mut H) -> &mut Self;
}

/// Names the fields of a half that a [`Step::with`] may ask for.
macro_rules! parts {
    ($half:ty: $($field:ident: $part:ty),*) => {$(
        impl $crate::replica::Part<$half> for $part {
            fn of(features: &mut $half) -> &mut Self {
                &mut features.$field
            }
        }
    )*};
}
pub(crate) use parts;

type Closure<H> = dyn FnOnce(&mut H, &mut <H as Half>::Context<'_>) -> Flow<Then<H>> + Send;

/// A step in the half `H`. It owns plain data only, so it is unwind safe.
pub(crate) struct Then<H: Half>(AssertUnwindSafe<Box<Closure<H>>>);

impl<H: Half> Then<H> {
    pub(crate) fn run(self, features: &mut H, cx: &mut H::Context<'_>) -> Flow<Self> {
        (self.0.0)(features, cx)
    }
}

impl<H: Half> Step<Then<H>> {
    fn boxed(step: Box<Closure<H>>) -> Self {
        Self::Then(Pace::Budgeted, Then(AssertUnwindSafe(step)))
    }

    /// A step that needs no feature's memory.
    pub(crate) fn then(step: impl FnOnce(&mut H::Context<'_>) -> Flow<Then<H>> + Send + 'static) -> Self {
        Self::boxed(Box::new(|_, cx| step(cx)))
    }

    /// A step that gets the memory of one feature.
    pub(crate) fn with<P: Part<H>>(
        step: impl FnOnce(&mut P, &mut H::Context<'_>) -> Flow<Then<H>> + Send + 'static,
    ) -> Self {
        Self::boxed(Box::new(|features, cx| step(P::of(features), cx)))
    }

    /// A step of a background job, which answers nobody.
    pub(crate) fn of_job<P: Part<H>>(
        step: impl FnOnce(&mut P, &mut H::Context<'_>) + Send + 'static,
    ) -> Self {
        Self::with(|own, cx| {
            step(own, cx);
            Ok(Next::Reply(MetaReply::Done))
        })
        .at(Pace::Urgent)
    }
}

impl<C> Step<C> {
    pub(crate) fn at(self, pace: Pace) -> Self {
        if let Self::Then(_, then) = self { Self::Then(pace, then) } else { self }
    }

    pub(crate) fn pace(&self) -> Pace {
        if let Self::Then(pace, _) = self { *pace } else { Pace::Urgent }
    }

    pub(crate) fn map<B>(self, wrap: fn(C) -> B) -> Step<B> {
        match self {
            Self::Say(response) => Step::Say(response),
            Self::Answer(reply) => Step::Answer(reply),
            Self::Then(pace, then) => Step::Then(pace, wrap(then)),
        }
    }
}

impl<C> Next<C> {
    pub(crate) fn map<B>(self, wrap: fn(C) -> B) -> Next<B> {
        match self {
            Self::Reply(reply) => Next::Reply(reply),
            Self::Answer(reply) => Next::Answer(reply),
            Self::Wait(wait, step) => Next::Wait(wait, step.map(wrap)),
            Self::HandOver(handover) => Next::HandOver(handover),
        }
    }
}

/// Takes the step once everything proposed so far is applied.
pub(crate) fn settle<C>(step: Step<C>) -> Flow<C> {
    Ok(Next::Wait(Wait::Applied, step))
}

/// Settles a step or a refusal, as both may rest on proposals.
pub(crate) fn settle_result<C>(result: Result<Step<C>, MetaError>) -> Flow<C> {
    settle(result.unwrap_or_else(|error| Step::Say(Err(error))))
}

/// Takes the step once there is proof that this server led after now.
pub(crate) fn confirm<C>(step: Step<C>) -> Flow<C> {
    Ok(Next::Wait(Wait::Round, step))
}

/// Whether a read of committed state is linearizable without a quorum round.
pub(crate) fn may_read(quorum: &dyn Broadcast) -> bool {
    quorum.lease_valid()
}

/// The answer to a change of which nothing else is to be said.
pub(crate) fn done<C>((): ()) -> Step<C> {
    Step::Say(Ok(MetaReply::Done))
}
