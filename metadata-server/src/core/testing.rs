//! Lets a unit test do what an arm of the edge, and a row of the table of jobs, do.

use super::flow::Asker;
use super::scheduler::{Due, Job, Work};
use super::{Broadcast, ClientId, Core, Now};
use crate::state::Disk;
use crate::tree::{Context, Features, Flow};

impl<D: Disk> Core<D, ()> {
    pub(crate) fn route_to(
        &mut self,
        client: ClientId,
        quorum: &mut impl Broadcast,
        now: Now,
        serve: impl FnOnce(&mut Context<'_>) -> Flow,
    ) {
        let mut turn = self.turn(quorum, now);
        let next = turn.tree(|_, cx| serve(cx));
        turn.go_on(Asker::Client { client, token: () }, next);
    }

    pub(crate) fn add_busy_job(&mut self, name: &'static str, step: fn(&mut Features, &mut Context<'_>)) {
        self.scheduler.add(Job { name, due: Due::At(|_, _, _| Some(0)), step: Work::Tree(step) });
    }
}
