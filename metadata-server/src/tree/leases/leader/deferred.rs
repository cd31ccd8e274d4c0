//! Commits a batch of deferred changes as one transaction, with its tail if it has one.

use super::batch::{choose_grants, describe_outcome, keep_read_leases, may_lease_new_file};
use super::behind::Subjects;
use super::effects::Effects;
use super::grant::update_for;
use super::recall::notify;
use super::scarcity::may_stage;
use super::subtree::check_entering_quota;
use super::terms::describe_terms;
use crate::replica::{Next, Pace};
use crate::state::PrepError;
use crate::tree::guard::{self, Guard, Verdict};
use crate::tree::leases::prep::batch::{Granted, Offer, Outcome, execute_batch, holder};
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Operation, Sender};
use crate::tree::{Context, Flow, Prep, Step};
use protocol::batch::{Batch, Tail, changes_names};
use protocol::call::{Notice, Reply};
use protocol::meta::{MetaError, MetaReply, WriteOp};
use protocol::terms::Extras;
use protocol::{FileKind, InodeId, SessionId};
use std::ops::Range;

/// A [`Batch`], whichever message it came in.
pub(crate) struct CommitBatch<'a> {
    batch: &'a Batch,
    extras: &'a Extras,
    tail: Option<&'a Tail>,
    offer: Offer,
    /// It has changed a watched path.
    is_watched: bool,
}

impl<'a> CommitBatch<'a> {
    pub(crate) fn new(batch: &'a Batch, extras: &'a Extras, tail: Option<&'a Tail>) -> Self {
        Self { batch, extras, tail, offer: Offer::default(), is_watched: false }
    }

    fn admit_tail(&mut self, cx: &mut Context<'_>, sender: Sender, tail: &Tail) -> Result<(), MetaError> {
        let refuse = |why: &str| Err(MetaError::Refused(why.into()));
        // The guard and the leases were checked against the names before the batch.
        if !changes_names(&tail.op) || self.batch.changes.iter().any(|change| changes_names(&change.op)) {
            return refuse("only the tail of a batch changes names");
        }
        match (&tail.op, tail.created) {
            (WriteOp::Create { handle: Some(_), .. }, _) => refuse("a tail opens no file"),
            (WriteOp::Create { parent, node, .. }, Some(inode)) if node.kind == FileKind::File => {
                let may_lease = may_lease_new_file(cx, sender.session, *parent);
                let mut parents = Vec::from_iter(cx.replica.stored(may_lease)?.then_some(*parent));
                guard::retain_in_scope(cx, sender.client, &mut parents, |guard, id| {
                    Ok(guard.may_defer(*id)?)
                })?;
                self.offer.leases.insert(0, Granted { inode, covers_names: true, is_named: true });
                if parents.is_empty() { Err(MetaError::Busy) } else { Ok(()) }
            }
            (_, Some(_)) => refuse("only a new file gets a number from its tail"),
            (op, None) => check_entering_quota(cx, op),
        }
    }
}

impl Operation for CommitBatch<'_> {
    type Outcome = MetaReply;
    const UPDATES_SENDER: bool = true;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.batch(self.batch)?;
        match self.tail {
            Some(Tail { op, qualifier: Some(qualifier), .. }) => guard.qualified_change(op, *qualifier),
            Some(tail) => guard.change(&tail.op),
            None => Ok(()),
        }
    }

    fn subjects(&self) -> Subjects<'_> {
        self.tail.map(|tail| Subjects::of_change(&tail.op)).unwrap_or_default()
    }

    fn admit(&mut self, cx: &mut Context<'_>, sender: Sender) -> Result<(), MetaError> {
        let staging = self.extras.staging.as_ref();
        self.offer.has_space = staging.is_some_and(|(pool, _)| may_stage(cx, *pool));
        let chosen = keep_read_leases(cx, sender.session, self.batch)
            .and_then(|()| choose_grants(cx, sender.session, self.batch));
        self.offer.leases = cx.replica.stored(chosen)?;
        guard::retain_in_scope(cx, sender.client, &mut self.offer.leases, |guard, granted| {
            Ok(guard.may_defer(granted.inode)?)
        })?;
        self.tail.map_or(Ok(()), |tail| self.admit_tail(cx, sender, tail))
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<MetaReply, PrepError> {
        let parts = (self.batch, self.extras, self.tail);
        let (outcome, reply) = execute_batch(prep, session, parts, std::mem::take(&mut self.offer))?;
        self.is_watched = outcome.is_watched;
        Ok(reply.map_or_else(|| pipeline::pack(&outcome), |reply| pipeline::pack(&(&outcome, reply))))
    }

    fn growth(&self) -> Growth {
        if self.tail.is_some() { Growth::Limited } else { Growth::Exempt }
    }

    fn recall(&mut self, cx: &mut Context<'_>, session: SessionId, _: bool) -> Result<(), MetaError> {
        if self.is_watched {
            // Its leases are older than the watch. From now on each change there gets a revision of its own.
            notify(cx, session, Notice::ReturnWriteBehind(None));
        }
        Ok(())
    }

    fn answer(self, _: &mut Context<'_>, sender: Sender, attempt: Attempt<MetaReply>) -> Ending {
        let (stored, effects) = attempt?;
        // An earlier leader may have committed the batch without its tail.
        let (outcome, tail) = match self.tail.zip(pipeline::unpack(Ok((stored.clone(), None))).ok()) {
            Some((tail, (outcome, reply))) => (outcome, Some((reply, effects, tail.created))),
            None => (pipeline::unpack(Ok((stored, None)))?, None),
        };
        let wanted = self.extras.staging.clone().map_or(0..0, |(_, numbers)| numbers);
        Ok(Step::then(move |cx| answer_batch(cx, sender, outcome, wanted, tail)).at(Pace::Urgent))
    }
}

/// The batch is applied. It `wanted` tickets for these inode numbers.
fn answer_batch(
    cx: &mut Context<'_>,
    sender: Sender,
    mut outcome: Outcome,
    wanted: Range<u64>,
    tail: Option<(MetaReply, Option<Effects>, Option<InodeId>)>,
) -> Flow {
    let client = sender.client;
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
    let terms = describe_terms(cx, session, &batched, wanted);
    let terms = cx.replica.stored(terms)?;
    Ok(Next::Answer(match tail {
        Some((reply, effects, created)) => Reply::BatchedWithTail(
            batched,
            terms,
            Box::new((reply, update_for(cx, sender, effects, created)?)),
        ),
        None => Reply::BatchedWithTerms(batched, terms),
    }))
}
