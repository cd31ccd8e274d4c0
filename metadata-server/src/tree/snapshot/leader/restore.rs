//! The leader's part in a step of a [restore](crate::tree::snapshot::restore): one transaction, and the recalls that make its checks true.

use super::answer;
use crate::replica::ClientId;
use crate::state::{PrepError, key};
use crate::tree::guard::{Guard, Verdict};
use crate::tree::leases::{self, Subjects};
use crate::tree::pipeline::{self, Attempt, Ending, Growth, Operation, Sender, Waiting};
use crate::tree::snapshot::prep::restore::{Doubts, Restorer};
use crate::tree::{Context, Flow, Prep};
use protocol::SessionId;
use protocol::meta::MetaError;
use protocol::snapshot::Reply;
use protocol::snapshot::restore::{Job, Op, Outcome};

pub(super) fn restore_step(cx: &mut Context<'_>, client: ClientId, job: &Job, op: &Op) -> Flow {
    let step = RestoreStep { job, op, growth_max: cx.replica.room.growth_max(), doubts: Doubts::default() };
    pipeline::run(cx, client, Waiting::Refused, step)
}

struct RestoreStep<'a> {
    job: &'a Job,
    op: &'a Op,
    growth_max: Option<i64>,
    doubts: Doubts,
}

impl Operation for RestoreStep<'_> {
    type Outcome = Outcome;
    const UPDATES_SENDER: bool = false;

    fn guard(&mut self, guard: &Guard<'_>) -> Verdict {
        guard.superuser()
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn prepare(&mut self, prep: &mut Prep<'_>, session: SessionId) -> Result<Outcome, PrepError> {
        let (outcome, doubts) = Restorer::new(prep, session, self.job)?.run(self.op, self.growth_max)?;
        self.doubts = doubts;
        Ok(outcome)
    }

    fn growth(&self) -> Growth {
        Growth::SelfChecked
    }

    fn recall(&mut self, cx: &mut Context<'_>, _: SessionId, is_proposed: bool) -> Result<(), MetaError> {
        if !is_proposed {
            return Ok(());
        }
        if let Some((directory, sessions)) = self.doubts.deferring.take() {
            leases::pause_write_behind(cx, directory);
            sessions.into_iter().for_each(|holder| leases::demand_write_behind(cx, holder, None));
            return Err(MetaError::Busy);
        }
        // A mount announces its open files when their names are recalled, as before a removal.
        let removals = self.doubts.open.iter().map(|file| (key::prefix1(key::LINK, file.0), None));
        leases::clear_leases(cx, None, &removals.collect()).map(drop)
    }

    fn answer(self, _: &mut Context<'_>, _: Sender, attempt: Attempt<Outcome>) -> Ending {
        Ok(answer(Reply::Restored(attempt?.0)))
    }
}
