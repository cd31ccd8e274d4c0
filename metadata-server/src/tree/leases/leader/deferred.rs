//! Commits a batch of deferred changes as one transaction.

use super::batch::{choose_grants, describe_outcome, keep_read_leases};
use super::behind::Subjects;
use super::recall::notify;
use super::scarcity::may_stage;
use super::terms::{describe_terms, has_terms};
use crate::replica::{ClientId, Next, Pace};
use crate::state::PrepError;
use crate::tree::guard::{self, Guard, Verdict};
use crate::tree::leases::prep::batch::{Offer, Outcome, execute_batch, holder};
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Operation, Sender};
use crate::tree::{Context, Flow, Prep, Step, coordination};
use protocol::SessionId;
use protocol::batch::Batch;
use protocol::call::{Notice, Reply};
use protocol::meta::{MetaError, MetaReply};
use protocol::terms::Extras;
use std::ops::Range;

/// A [`Batch`], whichever message it came in. Only one with extras is answered with terms.
pub(crate) struct CommitBatch<'a> {
    batch: &'a Batch,
    extras: Option<&'a Extras>,
    offer: Offer,
    /// It has changed a watched path.
    is_watched: bool,
}

impl<'a> CommitBatch<'a> {
    pub(crate) fn new(batch: &'a Batch, extras: Option<&'a Extras>) -> Self {
        Self { batch, extras, offer: Offer::default(), is_watched: false }
    }
}

impl Operation for CommitBatch<'_> {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = true;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.batch(self.batch)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn admit(&mut self, cx: &mut Context<'_>, sender: Sender) -> Result<(), MetaError> {
        let extras = self.extras.filter(|_| has_terms(cx));
        let staging = extras.and_then(|extras| extras.staging.as_ref());
        self.offer.has_space = staging.is_some_and(|(pool, _)| may_stage(cx, *pool));
        let chosen = keep_read_leases(cx, sender.session, self.batch)
            .and_then(|()| choose_grants(cx, sender.session, self.batch, extras.is_some()));
        self.offer.leases = cx.replica.stored(chosen)?;
        guard::retain_in_scope(cx, sender.client, &mut self.offer.leases, |guard, granted| {
            Ok(guard.may_defer(granted.inode)?)
        })
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<MetaReply, PrepError> {
        let outcome =
            execute_batch(prep, session, (self.batch, self.extras), std::mem::take(&mut self.offer))?;
        self.is_watched = coordination::has_followed_steps(prep)?;
        Ok(pipeline::pack(&outcome))
    }

    fn growth(&self) -> Growth {
        Growth::Exempt
    }

    fn recall(&mut self, cx: &mut Context<'_>, session: SessionId, _: bool) -> Result<(), MetaError> {
        if self.is_watched {
            // Its leases are older than the watch. From now on each change there gets a revision of its own.
            notify(cx, session, Notice::ReturnWriteBehind(None));
        }
        Ok(())
    }

    fn answer(self, _: &mut Context<'_>, sender: Sender, attempt: Attempt<MetaReply>) -> Ending {
        let outcome = pipeline::unpack(attempt)?;
        let wanted = self.extras.map(|extras| extras.staging.clone().map_or(0..0, |(_, numbers)| numbers));
        Ok(Step::then(move |cx| answer_batch(cx, sender.client, outcome, wanted)).at(Pace::Urgent))
    }
}

/// The batch is applied. If it had extras, these are the inode numbers that it `wanted` tickets for.
fn answer_batch(
    cx: &mut Context<'_>,
    client: ClientId,
    mut outcome: Outcome,
    wanted: Option<Range<u64>>,
) -> Flow {
    let session = cx.replica.session(client)?;
    if cx.replica.scope(client).is_some() {
        // A repeated batch must not show what has been returned since, and may have left the subtree.
        let state = cx.replica.machine.committed();
        outcome
            .granted
            .retain(|granted| holder(&state, granted.inode).is_ok_and(|held| held == Some(session)));
    }
    let batched = describe_outcome(cx, session, outcome);
    let batched = cx.replica.stored(batched)?;
    let Some(wanted) = wanted.filter(|_| has_terms(cx)) else {
        return Ok(Next::Answer(Reply::Batched(batched)));
    };
    let terms = describe_terms(cx, session, &batched, wanted);
    Ok(Next::Answer(Reply::BatchedWithTerms(batched, cx.replica.stored(terms)?)))
}
