//! The leader's part in a step of a [restore](crate::tree::snapshot::restore): one transaction, and the recalls that make its checks true.

use super::answer;
use crate::core::Turn;
use crate::core::flow::{Flow, Next, Step};
use crate::state::key;
use crate::state::layers::Disk;
use crate::tree::snapshot::Restorer;
use protocol::SessionId;
use protocol::meta::MetaError;
use protocol::snapshot::Reply;
use protocol::snapshot::restore::{Job, Op};

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn restore_step(&mut self, session: SessionId, job: &Job, op: &Op) -> Flow {
        let growth_max = self.core.room.growth_max();
        let (zxid, result) =
            self.propose_in_slices(None, |prep| Restorer::new(prep, session, job)?.run(op, growth_max));
        let (outcome, doubts) = match result {
            Ok((done, _)) => done,
            Err(error) => return Ok(Next::Applied(zxid, Step::Say(Err(error)))),
        };
        if let Some((directory, sessions)) = doubts.deferring {
            self.pause_write_behind(directory);
            sessions.into_iter().for_each(|session| self.demand_write_behind(session, None));
            return Err(MetaError::Busy);
        }
        // A mount announces its open files when their names are recalled, as before a removal.
        self.clear_leases(
            None,
            &doubts.open.iter().map(|file| (key::prefix1(key::LINK, file.0), None)).collect(),
        )?;
        Ok(Next::Applied(zxid, answer(Reply::Restored(outcome))))
    }
}
